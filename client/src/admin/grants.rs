//! Grants, which give rights on rooms to users who need not be members. Changing grants needs the cluster's admin role.

use std::sync::Arc;

use futures::future::BoxFuture;
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{self, Grant, Right};
use unibus_trust::access::AccessLog;

use crate::rpc::access::{Plan, keeping_rooms};
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(grant_add, "GrantService/AddGrant", v1::AddGrantRequest, v1::AddGrantResponse);
unary!(grant_remove, "GrantService/RemoveGrant", v1::RemoveGrantRequest, v1::RemoveGrantResponse);
unary!(read access_check, "GrantService/CheckAccess", v1::CheckAccessRequest, v1::CheckAccessResponse);

#[compiled_once]
impl Client {
    /// Grants rights on all plaintext rooms that match a filter, and returns all grants of the principal. Services accept
    /// the rooms of a user who is granted the right to create them.
    pub async fn add_grant(
        &self,
        principal: &Principal,
        filter: &SubjectFilter,
        rights: &[Right],
    ) -> Result<v1::AddGrantResponse, Error> {
        let step = format!("grant {principal} rights on {filter}");
        if let Some(user) = creating_user(principal, rights) {
            let step = format!("let {user} create {filter}");
            self.check_can_certify(&step).await?;
            self.check_key_is_trusted(&step, user).await?;
        }
        if self.client_for_loss().await?.is_none() {
            let grant = Some(build_grant(filter, rights));
            let request =
                v1::AddGrantRequest { request_id: self.request_id(), principal: principal.to_string(), grant };
            return self.core.grant_add(&self.core.target(Target::Any), request).await;
        }
        let (grants, missing) = self.change_grant(&step, principal, filter, rights, false).await?;
        Ok(v1::AddGrantResponse { grants, missing })
    }

    /// Withdraws rights that were granted on exactly this filter. Streams that depend on them end. The rooms that a user
    /// has created under the filter stay valid.
    pub async fn remove_grant(
        &self,
        principal: &Principal,
        filter: &SubjectFilter,
        rights: &[Right],
    ) -> Result<v1::RemoveGrantResponse, Error> {
        let Some(signer) = self.client_for_loss().await? else {
            let grant = Some(build_grant(filter, rights));
            let request =
                v1::RemoveGrantRequest { request_id: self.request_id(), principal: principal.to_string(), grant };
            return self.core.grant_remove(&self.core.target(Target::Any), request).await;
        };
        let step = format!("withdraw rights of {principal} on {filter}");
        let (grants, missing) = signer.change_grant(&step, principal, filter, rights, true).await?;
        Ok(v1::RemoveGrantResponse { grants, missing })
    }

    /// Signs a change of a grant. Returns the principal's grants afterwards, and the places that have not applied it yet.
    async fn change_grant(
        &self,
        step: &str,
        principal: &Principal,
        filter: &SubjectFilter,
        rights: &[Right],
        is_removal: bool,
    ) -> Result<(Vec<Grant>, Vec<String>), Error> {
        let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
            Box::pin(async move {
                self.check_admin_in(step, &log)?;
                let grant = Some(build_grant(filter, rights));
                let change =
                    v1::AccessGrant { principal: principal.to_string(), grant, is_removal, ..Default::default() };
                let creator = creating_user(principal, rights).and_then(|user| Some((user, log.user(user.as_str())?)));
                let logged = creator.and_then(|(_, state)| log.certified(&sha256(&state.user_key)));

                let held = self.grants_of(principal).await?;
                let held = held.iter().filter(|grant| grant.filter == filter.as_str()).flat_map(Grant::rights);
                let held: Vec<Right> = held.collect();
                let is_in_rows = rights.iter().all(|right| held.contains(right) != is_removal);
                // The fold does not show the filters of a revoked user, so such a change is always signed.
                let is_in_log = creator.is_none() || logged.is_some_and(|it| it.creates.contains(filter) != is_removal);
                if is_in_rows && is_in_log && !rights.is_empty() {
                    return Ok(Plan::Confirm(change.principal));
                }

                let Some((user, state)) = creator.filter(|_| is_removal) else {
                    return Ok(Plan::Changes(vec![change.into()]));
                };
                let is_covered = |room: &v1::CreatedRoom| room.subject.parse().is_ok_and(|it| filter.matches(&it));
                let rooms = self.rooms_to_keep(user, is_covered).await?;
                let removal = |kept_rooms| v1::AccessGrant { kept_rooms, ..change }.into();
                Ok(Plan::Changes(keeping_rooms(user.as_str(), state, &rooms, removal)))
            })
        };
        let missing = self.change_access(step, &plan).await?;
        Ok((self.grants_of(principal).await.map_err(Error::after_partial_effect)?, missing))
    }

    async fn grants_of(&self, principal: &Principal) -> Result<Vec<Grant>, Error> {
        Ok(self.list_grants(Some(principal)).await?.into_iter().flat_map(|own| own.grants).collect())
    }

    /// Checks whether `user` has a right on a subject, and returns the rule that decides it. `None` stands for the
    /// caller. Checking another user needs the cluster's admin role.
    #[doc(hidden)]
    pub async fn check_access(
        &self,
        user: Option<&Handle>,
        right: Right,
        subject: &Subject,
    ) -> Result<v1::CheckAccessResponse, Error> {
        let user = user.map(Handle::to_string).unwrap_or_default();
        let request = v1::CheckAccessRequest { user, right: right.into(), subject: subject.to_string() };
        self.core.access_check(&self.core.target(Target::Any), request).await
    }
}

/// Returns the user whose right to create rooms a grant concerns, if it does.
fn creating_user<'a>(principal: &'a Principal, rights: &[Right]) -> Option<&'a Handle> {
    match principal {
        Principal::User(user) if rights.contains(&Right::Create) => Some(user),
        _ => None,
    }
}

fn build_grant(filter: &SubjectFilter, rights: &[Right]) -> Grant {
    Grant { filter: filter.to_string(), rights: rights.iter().map(|&right| right.into()).collect() }
}
