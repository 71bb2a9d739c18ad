//! The cluster's users: changed by admins or through the local socket, read linearizably.

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::{UserAdd, UserChange, UserRekey, proposal::Command, reply::Reply};
use unibus_proto::principal::Principal;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    AddUserRequest, AddUserResponse, DeviceList, GetUserRequest, GetUserResponse, ListUsersRequest, ListUsersResponse,
    ReinstateUserRequest, RekeyUserRequest, RekeyUserResponse, RevokeUserRequest, SetUserRoleRequest, User, UserRole,
    UserStatus,
};
use unibus_raft_store::env::Env;
use unibus_trust::verify_key_change;

use crate::service::check::unexpected_reply;
use crate::service::{Caller, Failure, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Adds a user, with a first device list if the request has one.
    pub async fn add_user(&self, caller: &Caller, request: AddUserRequest) -> Outcome<AddUserResponse> {
        let admin = self.admin_permit(caller, "add user").await?;
        let handle = check::parse_handle(&request.handle)?;
        let user_key = check::parse_key("user_key", &request.user_key)?;
        let role = check::parse_user_role(request.role)?;
        check::parse_request_id(&request.request_id)?;
        if let Some(list) = &request.device_list {
            list.verify::<DeviceList>(self.inner.parts.identity.cluster, &[&user_key])?;
        }
        let add = UserAdd {
            request_id: request.request_id,
            handle: request.handle,
            user_key: request.user_key,
            role: role.into(),
            actor: admin.actor(),
            origin: self.audit_origin(admin),
        };
        let UserChangeResult { index: applied_index, user, created, .. } =
            self.commit_user_command(Command::UserAdd(add)).await?;
        if let Some(list) = &request.device_list {
            self.store_device_list(&handle, list, &request.bundles).await?;
        }
        Ok(AddUserResponse { user: Some(user), created, applied_index })
    }

    /// Returns one user. Any user may ask, because a caller who adds a member to a room needs that member's key.
    pub async fn get_user(&self, caller: &Caller, request: GetUserRequest) -> Outcome<GetUserResponse> {
        let handle = check::parse_handle(&request.handle)?;
        self.shards().barrier(GroupId::META).await?;
        tracing::trace!(caller = caller.actor(), %handle, "user read");
        Ok(GetUserResponse { user: Some(self.require_local_user(&handle)?) })
    }

    /// Lists a page of users.
    pub async fn list_users(&self, caller: &Caller, request: ListUsersRequest) -> Outcome<ListUsersResponse> {
        self.admin_permit(caller, "list users").await?;
        let size = check::resolve_page_size("page_size", request.page_size)?;
        let after: Option<Handle> = check::parse_page_token(&request.page_token)?;
        self.shards().barrier(GroupId::META).await?;
        let mut users = self.shards().meta().view(|machine| machine.users(after.as_ref(), size + 1));
        let is_more = check::truncate_to_page(&mut users, size, Message::encoded_len);
        let next_page_token = users.last().filter(|_| is_more).map_or(String::new(), |last| last.handle.clone());
        Ok(ListUsersResponse { users, next_page_token })
    }

    /// Changes a user's role.
    pub async fn set_user_role(&self, caller: &Caller, request: SetUserRoleRequest) -> Outcome<(User, Vec<String>)> {
        let role = check::parse_user_role(request.role)?;
        self.change_user(caller, "set role", request.request_id, request.handle, role, UserStatus::Unspecified).await
    }

    /// Ends a user's access.
    pub async fn revoke_user(&self, caller: &Caller, request: RevokeUserRequest) -> Outcome<(User, Vec<String>)> {
        let RevokeUserRequest { request_id, handle } = request;
        self.change_user(caller, "revoke user", request_id, handle, UserRole::Unspecified, UserStatus::Revoked).await
    }

    /// Restores a revoked user's access.
    pub async fn reinstate_user(&self, caller: &Caller, request: ReinstateUserRequest) -> Outcome<(User, Vec<String>)> {
        let ReinstateUserRequest { request_id, handle } = request;
        self.admin_permit(caller, "reinstate user").await?;
        self.check_old_devices_removed(&check::parse_handle(&handle)?).await?;
        self.change_user(caller, "reinstate user", request_id, handle, UserRole::Unspecified, UserStatus::Active).await
    }

    /// Replaces a user's key that was lost or stolen. If the request repeats the user's last change, and that is complete,
    /// the nodes are only asked to confirm it.
    pub async fn rekey_user(&self, caller: &Caller, request: RekeyUserRequest) -> Outcome<RekeyUserResponse> {
        let admin = self.admin_permit(caller, "change the key of a user").await?;
        let (signer, device) = caller.user().map_err(|_| {
            Failure::forbidden(
                "change the key of a user: an admin must sign the change, but requests through the node's local Unix \
                 socket have no signing key; add an admin with `unibus-node admin add`, and run `unibusctl user \
                 rekey` as that admin",
            )
        })?;
        check::parse_request_id(&request.request_id)?;
        let proof =
            request.change.ok_or_else(|| Failure::invalid("change: not set, expected a signed change of a key"))?;
        let change = verify_key_change(self.inner.parts.identity.cluster, &proof)?;
        let handle = check::parse_handle(&change.user)?;
        self.shards().barrier(GroupId::META).await?;
        let is_complete = |user: &User| user.key_change.as_ref() == Some(&proof) && user.status() == UserStatus::Active;
        if let Some(user) = self.require_local_user(&handle).ok().filter(is_complete) {
            let missing = self.write_fences_and_confirm(&Principal::User(handle)).await;
            return Ok(RekeyUserResponse { user: Some(user), missing });
        }
        if change.actor_user != signer.as_str() || change.actor_device != device.0[..] {
            return Err(Failure::forbidden(format!(
                "change: it was signed by {}, expected {signer}",
                change.actor_user
            )));
        }
        let request_id = request.request_id;
        let rekey = UserRekey {
            request_id: request_id.clone(),
            change: Some(proof),
            actor: admin.actor(),
            origin: self.audit_origin(admin),
        };
        let UserChangeResult { missing, .. } = self.commit_user_command(Command::UserRekey(rekey)).await?;
        // The devices of the old key have ended: the user may sign in with the new key.
        let request_id = reinstate_request_id(&request_id);
        let answer = self.reinstate_user(caller, ReinstateUserRequest { request_id, handle: change.user }).await;
        let (user, _) = answer.map_err(|failure| {
            let what = "the key was changed, but the user stays revoked until `unibusctl user reinstate` succeeds";
            Failure { message: format!("{what}: {}", failure.message), ..failure }
        })?;
        Ok(RekeyUserResponse { user: Some(user), missing })
    }

    /// Fails while the user's shard still lists the devices of a replaced user key, because reinstating the user would
    /// let those devices sign in again.
    async fn check_old_devices_removed(&self, handle: &Handle) -> Outcome<()> {
        self.shards().barrier(GroupId::META).await?;
        let user = self.require_local_user(handle)?;
        if user.key_change.is_none() {
            return Ok(());
        }
        let home = self.shards().of_user(handle);
        for is_last in [false, true] {
            self.shards().barrier(home).await?;
            let row = self.shards().group(home)?.view(|machine| machine.devices(handle));
            if row.is_none_or(|row| row.user_key == user.user_key) {
                return Ok(());
            }
            if !is_last {
                self.write_fences_and_confirm(&Principal::User(handle.clone())).await;
            }
        }
        let message = format!(
            "the key of user {handle} was replaced, but shard {home} has not yet deactivated the devices that belong \
             to the previous key; try again in a moment"
        );
        Err(Failure::new(ErrorCode::NoLeader, message))
    }

    async fn change_user(
        &self,
        caller: &Caller,
        what: &str,
        request_id: Bytes,
        handle: String,
        role: UserRole,
        status: UserStatus,
    ) -> Outcome<(User, Vec<String>)> {
        let admin = self.admin_permit(caller, what).await?;
        check::parse_handle(&handle)?;
        check::parse_request_id(&request_id)?;
        let (role, status) = (role.into(), status.into());
        let change =
            UserChange { request_id, handle, role, status, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.commit_user_command(Command::UserChange(change)).await.map(|changed| (changed.user, changed.missing))
    }

    async fn commit_user_command(&self, command: Command) -> Outcome<UserChangeResult> {
        // An earlier change may not hold everywhere yet, and a retry reports that.
        let asks_again = matches!(command, Command::UserChange(_) | Command::UserRekey(_));
        let (index, reply) = self.shards().propose(GroupId::META, command).await?;
        self.shards().wait_applied(GroupId::META, index, PROPOSE_PATIENCE).await?;
        match reply {
            Reply::User(reply) => {
                let user = reply.user.unwrap_or_default();
                let missing = match reply.access_version {
                    0 if !asks_again => Vec::new(),
                    _ => self.write_fences_and_confirm(&Principal::User(user.handle.parse()?)).await,
                };
                Ok(UserChangeResult { index, user, created: reply.created, missing })
            }
            other => Err(unexpected_reply("user", &other)),
        }
    }
}

/// Derives the request id for the reinstatement that follows a key change. Each retry of the request gets the same id.
fn reinstate_request_id(request_id: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&sha256(&[request_id, b"reinstate"].concat())[..16])
}

/// The result of adding or changing a user.
struct UserChangeResult {
    /// Index of the change in the Raft log of the metadata group.
    index: u64,
    user: User,
    created: bool,
    /// A message for each shard or node where the change is not yet in effect.
    missing: Vec<String>,
}
