//! Grants, which give rights on rooms to users who need not be members. Changing grants needs the cluster's admin role.

use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{self, Grant, Right};

use crate::rpc::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(grant_add, "GrantService/AddGrant", v1::AddGrantRequest, v1::AddGrantResponse);
unary!(grant_remove, "GrantService/RemoveGrant", v1::RemoveGrantRequest, v1::RemoveGrantResponse);
unary!(read grants_page, "GrantService/ListGrants", v1::ListGrantsRequest, v1::ListGrantsResponse);
unary!(read access_check, "GrantService/CheckAccess", v1::CheckAccessRequest, v1::CheckAccessResponse);

#[compiled_once]
impl Client {
    /// Grants rights on all plaintext rooms that match a filter, and returns all grants of the principal. It also
    /// signs a certificate for a user's right to create rooms, so that services accept that user's rooms.
    pub async fn add_grant(
        &self,
        principal: &Principal,
        filter: &SubjectFilter,
        rights: &[Right],
    ) -> Result<v1::AddGrantResponse, Error> {
        let certificate = match principal {
            Principal::User(user) if rights.contains(&Right::Create) => {
                Some(Box::pin(self.prepare_certificate(&format!("let {user} create {filter}"), user)).await?)
            }
            _ => None,
        };
        let (request_id, principal) = (self.request_id(), principal.to_string());
        let request = v1::AddGrantRequest { request_id, principal, grant: Some(build_grant(filter, rights)) };
        let added = self.core.grant_add(&self.core.target(Target::Any), request).await?;
        if let Some(certificate) = certificate {
            self.certify_change(v1::UserCertificate { creates: vec![filter.to_string()], ..certificate }).await?;
        }
        Ok(added)
    }

    /// Withdraws rights that were granted on exactly this filter. Streams that depend on them end.
    pub async fn remove_grant(
        &self,
        principal: &Principal,
        filter: &SubjectFilter,
        rights: &[Right],
    ) -> Result<v1::RemoveGrantResponse, Error> {
        let (request_id, principal) = (self.request_id(), principal.to_string());
        let request = v1::RemoveGrantRequest { request_id, principal, grant: Some(build_grant(filter, rights)) };
        self.core.grant_remove(&self.core.target(Target::Any), request).await
    }

    /// Returns the grants of one principal (a user or a cluster role), or of all principals if `principal` is `None`.
    pub async fn list_grants(&self, principal: Option<&Principal>) -> Result<Vec<v1::PrincipalGrants>, Error> {
        let principal = &principal.map(Principal::to_string).unwrap_or_default();
        list_all(|page_token| async move {
            let request = v1::ListGrantsRequest { principal: principal.clone(), page_size: PAGE_MAX, page_token };
            let page = self.core.grants_page(&self.core.target(Target::Any), request).await?;
            Ok((page.principals, page.next_page_token))
        })
        .await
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

fn build_grant(filter: &SubjectFilter, rights: &[Right]) -> Grant {
    Grant { filter: filter.to_string(), rights: rights.iter().map(|&right| right.into()).collect() }
}
