//! Changes the cluster's users. Each change is one signed entry of the access log, and needs the cluster's admin role.
//!
//! A cluster whose log has not begun takes losses of access unsigned, so that any admin can stop a stolen key.

use std::sync::Arc;

use futures::future::{self, BoxFuture};
use futures::{StreamExt, TryStreamExt, stream};
use unibus_host::files::PublicCard;
use unibus_macros::compiled_once;
use unibus_proto::ended::KeyId;
use unibus_proto::id::Handle;
use unibus_proto::reason::phrase::NOT_CERTIFIED;
use unibus_proto::row::LoggedUser;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{self, AccessChange, UserRole, UserStatus};
use unibus_trust::access::{AccessLog, Effect};

use crate::rpc::access::{Plan, keeping_rooms, user_change};
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Reason};

unary!(user_add, "UserService/AddUser", v1::AddUserRequest, v1::AddUserResponse);
unary!(user_set_role, "UserService/SetUserRole", v1::SetUserRoleRequest, v1::SetUserRoleResponse);
unary!(user_revoke, "UserService/RevokeUser", v1::RevokeUserRequest, v1::RevokeUserResponse);
unary!(user_reinstate, "UserService/ReinstateUser", v1::ReinstateUserRequest, v1::ReinstateUserResponse);

/// Maximum number of users who are looked up concurrently.
const CONCURRENT_LOOKUPS: usize = 32;

/// The result of replacing a user's key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rekeyed {
    /// The user, with the new key.
    pub user: v1::User,
    /// The nodes, shards and rooms that have not applied the change yet.
    pub missing: Vec<String>,
}

/// A change of an existing user.
#[derive(Clone, Copy)]
enum Edit<'a> {
    Role(UserRole),
    Revoke,
    Reinstate,
    Rekey(&'a PublicCard),
}

/// Returns a user's state according to the nodes.
pub(super) fn state_in_rows(row: &v1::User) -> LoggedUser {
    LoggedUser {
        user_key: row.user_key.clone(),
        is_admin: row.role() == UserRole::Admin,
        is_revoked: row.status() == UserStatus::Revoked,
    }
}

/// Returns the change that adds a user, or `None` if the log has the user already. `row` is the user according to the
/// nodes, which can take rights away but give none.
fn plan_addition(
    card: &PublicCard,
    role: UserRole,
    logged: Option<&LoggedUser>,
    row: Option<&v1::User>,
) -> Result<Option<AccessChange>, Error> {
    let name = card.handle.as_str();
    let mut keys = logged.map(|it| &it.user_key).into_iter().chain(row.map(|it| &it.user_key));
    if keys.any(|key| *key != card.user_key[..]) {
        let message = format!(
            "add user {name}: the user exists with another key; choose another name, or replace the key with: \
             unibusctl user rekey {name}"
        );
        return Err(Error::new(ErrorCode::AlreadyExists, message));
    }

    let is_admin = role == UserRole::Admin;
    let state = match (logged, row.map(state_in_rows)) {
        (Some(_), _) => return Ok(None),
        (None, Some(row)) => LoggedUser { is_admin: row.is_admin && is_admin, ..row },
        (None, None) => LoggedUser { user_key: card.user_key.to_vec().into(), is_admin, is_revoked: false },
    };
    Ok(Some(user_change(name, &state, Vec::new())))
}

#[compiled_once]
impl Client {
    /// Adds a user from their public card, which holds the handle and the public user key. If the user exists with that
    /// key, returns their current state.
    pub async fn add_user(&self, card: &PublicCard, role: UserRole) -> Result<v1::AddUserResponse, Error> {
        let existing = self.log_new_users(&format!("add user {}", card.handle), &[(card, role)]).await?;
        let user = self.user(&card.handle).await.map_err(Error::after_partial_effect)?;
        Ok(v1::AddUserResponse { user: Some(user), created: existing[0].is_none(), ..Default::default() })
    }

    /// Like [`add_user`](Self::add_user) for several users, who share one entry of the access log if they fit. If one of
    /// them is refused, none in that entry is added.
    #[doc(hidden)]
    pub async fn add_users(&self, users: &[(&PublicCard, UserRole)]) -> Result<(), Error> {
        self.log_new_users("add users", users).await.map(drop)
    }

    /// Adds those of `users` whom the access log lacks. Returns what the nodes knew of each before.
    async fn log_new_users(
        &self,
        step: &str,
        users: &[(&PublicCard, UserRole)],
    ) -> Result<Vec<Option<v1::User>>, Error> {
        self.check_can_certify(step).await?;
        let lookups: Vec<_> = users.iter().map(|(card, _)| self.find_user(&card.handle)).collect();
        let existing: Vec<_> = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).try_collect().await?;

        let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
            let changes = users.iter().zip(&existing).filter_map(|((card, role), row)| {
                plan_addition(card, *role, log.user(card.handle.as_str()), row.as_ref()).transpose()
            });
            Box::pin(future::ready(changes.collect::<Result<_, _>>().map(Plan::Changes)))
        };
        self.change_access(step, &plan).await?;
        Ok(existing)
    }

    /// Adds a user to a cluster whose access log has not begun. Nothing is signed.
    #[doc(hidden)]
    pub async fn register_user(&self, card: &PublicCard, role: UserRole) -> Result<v1::AddUserResponse, Error> {
        let request = v1::AddUserRequest {
            request_id: self.request_id(),
            handle: card.handle.as_str().into(),
            user_key: card.user_key.to_vec().into(),
            role: role.into(),
            ..v1::AddUserRequest::default()
        };
        self.core.user_add(&self.core.target(Target::Any), request).await
    }

    /// Changes a user's role in the cluster. The response lists the nodes, shards and rooms that have not applied the
    /// change yet.
    pub async fn set_user_role(&self, handle: &Handle, role: UserRole) -> Result<v1::SetUserRoleResponse, Error> {
        let step = format!("change the role of {handle}");
        let signer = match role {
            UserRole::Unspecified => return Err(Error::new(ErrorCode::Invalid, format!("{step}: no role is given"))),
            UserRole::Admin => {
                let step = format!("make {handle} an admin");
                self.check_can_certify(&step).await?;
                self.check_key_is_trusted(&step, handle).await?;
                Some(self.clone())
            }
            _ => self.client_for_loss().await?,
        };
        let Some(signer) = signer else {
            let request =
                v1::SetUserRoleRequest { request_id: self.request_id(), handle: handle.to_string(), role: role.into() };
            return self.core.user_set_role(&self.core.target(Target::Any), request).await;
        };
        let (user, missing) = signer.edit_user(&step, handle, Edit::Role(role)).await?;
        Ok(v1::SetUserRoleResponse { user: Some(user), missing })
    }

    /// Ends a user's access, including open streams. The user's existing rooms stay valid. The response lists the nodes,
    /// shards and rooms that have not applied the change yet.
    ///
    /// [`Unibus::revoke_user`](crate::Unibus::revoke_user) also lists what the user has signed.
    pub async fn revoke_user(&self, handle: &Handle) -> Result<v1::RevokeUserResponse, Error> {
        let Some(signer) = self.client_for_loss().await? else {
            let request = v1::RevokeUserRequest { request_id: self.request_id(), handle: handle.as_str().into() };
            return self.core.user_revoke(&self.core.target(Target::Any), request).await;
        };
        let (user, missing) = signer.edit_user(&format!("revoke {handle}"), handle, Edit::Revoke).await?;
        Ok(v1::RevokeUserResponse { user: Some(user), missing })
    }

    /// Gives a revoked user access again, with the role and the grants that the user still has. The response lists the
    /// nodes, shards and rooms that have not applied the change yet.
    pub async fn reinstate_user(&self, handle: &Handle) -> Result<v1::ReinstateUserResponse, Error> {
        let step = format!("give {handle} access again");
        if self.client_for_loss().await?.is_none() {
            // An admin who cannot sign may still undo a revocation that nobody has signed.
            if self.has_ended(KeyId::of(&sha256(&self.user(handle).await?.user_key))) {
                self.check_can_certify(&step).await?;
            }
            let request = v1::ReinstateUserRequest { request_id: self.request_id(), handle: handle.as_str().into() };
            return self.core.user_reinstate(&self.core.target(Target::Any), request).await;
        }
        let (user, missing) = self.edit_user(&step, handle, Edit::Reinstate).await?;
        Ok(v1::ReinstateUserResponse { user: Some(user), missing })
    }

    /// Replaces a user's lost or stolen key with the key in `card`, the public card of the user's new identity. The old key
    /// ends for good, and all its devices lose access, including open streams. A revoked user has access again. Repeating
    /// the call is harmless.
    ///
    /// [`Unibus::rekey_user`](crate::Unibus::rekey_user) also lists what the old key has signed.
    pub async fn rekey_user(&self, card: &PublicCard) -> Result<Rekeyed, Error> {
        let step = format!("replace the key of {}", card.handle);
        self.check_can_certify(&step).await?;
        let (user, missing) = self.edit_user(&step, &card.handle, Edit::Rekey(card)).await?;
        Ok(Rekeyed { user, missing })
    }

    /// Fails unless the access log and this device agree on the key of a user who is about to gain a right.
    pub(super) async fn check_key_is_trusted(&self, step: &str, user: &Handle) -> Result<(), Error> {
        if self.fetch_signable_fingerprint(user).await? == self.fetch_reported_fingerprint(user).await? {
            return Ok(());
        }
        let message = format!(
            "{step}: the nodes report another key for {user} than the one that was compared on this device; nothing was \
             changed. Ask {user} for their device id, and run: unibusctl device verify ID {user}"
        );
        Err(Error::new(ErrorCode::Forbidden, message))
    }

    /// Fails if a revoked user's key has entered the log only on the nodes' word. Revoking such a key needs no proof, but
    /// giving it access does.
    async fn check_key_is_proven(&self, step: &str, log: &AccessLog, user: &Handle, key: &[u8]) -> Result<(), Error> {
        let gives_access = |effect: &Effect| match effect {
            Effect::User { after, .. } => after.user_key == key && !after.is_revoked,
            Effect::Accepted { user_key, .. } => user_key == key,
            _ => false,
        };
        if log.history().iter().any(|step| step.effects.iter().any(gives_access))
            || self.had_certificate(user, sha256(key)).await?
            || self.fetch_signable_fingerprint(user).await.is_ok_and(|compared| compared == sha256(key))
        {
            return Ok(());
        }
        let message = format!(
            "{step}: the key that the nodes report for {user} {NOT_CERTIFIED}, and never was; nothing was changed. Ask \
             {user} for their device id and run `unibusctl device verify ID {user}` first, or give them a new key with \
             `unibusctl user rekey {user}`"
        );
        Err(Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified))
    }

    pub(super) async fn find_user(&self, handle: &Handle) -> Result<Option<v1::User>, Error> {
        match self.user(handle).await {
            Err(error) if error.code == ErrorCode::UserNotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Changes an existing user. Returns the user afterwards, and the places that have not applied the change yet.
    async fn edit_user(&self, step: &str, handle: &Handle, edit: Edit<'_>) -> Result<(v1::User, Vec<String>), Error> {
        let planned = &parking_lot::Mutex::new(v1::User::default());
        let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let row = self.user(handle).await?;
                self.check_admin_in(step, &log)?;
                let (state, plan) = self.plan_edit(step, &log, handle, &state_in_rows(&row), edit).await?;
                let role = if state.is_admin { UserRole::Admin } else { UserRole::Member };
                let status = if state.is_revoked { UserStatus::Revoked } else { UserStatus::Active };
                *planned.lock() =
                    v1::User { user_key: state.user_key, role: role.into(), status: status.into(), ..row };
                Ok(plan)
            })
        };
        // An admin who has just given up their own access could not look the user up again.
        let missing = self.change_access(step, &plan).await?;
        let user = planned.lock().clone();
        Ok((user, missing))
    }

    /// Returns the state that `edit` gives a user, and what the log needs for it.
    async fn plan_edit(
        &self,
        step: &str,
        log: &AccessLog,
        handle: &Handle,
        row: &LoggedUser,
        edit: Edit<'_>,
    ) -> Result<(LoggedUser, Plan), Error> {
        let name = handle.as_str();
        let logged = log.user(name);
        let mut state = match logged {
            // An opening may have enforced a loss unsigned. The nodes' word can thus take rights away, but give none.
            Some(logged) => LoggedUser {
                is_admin: logged.is_admin && row.is_admin,
                is_revoked: logged.is_revoked || row.is_revoked,
                ..logged.clone()
            },
            None if matches!(edit, Edit::Revoke | Edit::Rekey(_)) => LoggedUser { is_admin: false, ..row.clone() },
            None => {
                let message = format!(
                    "{step}: the key that the nodes report for {name} {NOT_CERTIFIED}; nothing was changed. Confirm its \
                     fingerprint with {name} and run `unibusctl trust init`, or run `unibusctl user revoke {name}`"
                );
                return Err(Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified));
            }
        };
        match edit {
            Edit::Role(role) => state.is_admin = role == UserRole::Admin,
            Edit::Revoke => state.is_revoked = true,
            Edit::Reinstate => {
                self.check_key_is_proven(step, log, handle, &state.user_key).await?;
                state.is_revoked = false;
            }
            // The nodes show the user as revoked until all of them have applied an earlier attempt.
            Edit::Rekey(card) if logged.is_some_and(|it| it.user_key == card.user_key[..]) => {
                return Ok((logged.cloned().unwrap_or(state), Plan::Confirm(name.into())));
            }
            Edit::Rekey(card) => {
                state.user_key = card.user_key.to_vec().into();
                state.is_revoked = false;
            }
        }

        // Devices lift a revocation that a restore has lost only for a reinstatement that follows one in the log.
        let mut changes = Vec::new();
        let may_be_remembered = self.has_ended(KeyId::of(&sha256(&state.user_key))) || row.is_revoked;
        if matches!(edit, Edit::Reinstate) && may_be_remembered && logged.is_some_and(|it| !it.is_revoked) {
            let revoked = LoggedUser { is_revoked: true, ..state.clone() };
            changes = self.changes_to(handle, logged, &revoked).await?;
            changes.push(user_change(name, &state, Vec::new()));
        } else if logged != Some(&state) || *row != state {
            changes = self.changes_to(handle, logged, &state).await?;
        }
        let plan = if changes.is_empty() { Plan::Confirm(name.into()) } else { Plan::Changes(changes) };
        Ok((state, plan))
    }

    /// Returns the changes that take a user from the state `before` to `after`, and keep the user's rooms valid.
    pub(super) async fn changes_to(
        &self,
        handle: &Handle,
        before: Option<&LoggedUser>,
        after: &LoggedUser,
    ) -> Result<Vec<AccessChange>, Error> {
        let name = handle.as_str();
        let loses = |before: &&LoggedUser| {
            !before.is_revoked
                && (after.is_revoked || after.user_key != before.user_key || (before.is_admin && !after.is_admin))
        };
        let Some(before) = before.filter(loses) else { return Ok(vec![user_change(name, after, Vec::new())]) };
        let rooms = self.rooms_to_keep(handle, |_| true).await?;
        Ok(keeping_rooms(name, before, &rooms, |kept| user_change(name, after, kept)))
    }
}
