//! The cluster's users, which are read linearizably. The unsigned changes here work only until the access log begins,
//! except that the local socket can always add an admin.

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::{UserAdd, UserChange, proposal::Command, reply::Reply};
use unibus_proto::principal::Principal;
use unibus_proto::v1::{
    AddUserRequest, AddUserResponse, DeviceList, GetUserRequest, GetUserResponse, ListUsersRequest, ListUsersResponse,
    ReinstateUserRequest, RevokeUserRequest, SetUserRoleRequest, User, UserRole, UserStatus,
};
use unibus_raft_store::env::Env;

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
                self.write_fences_and_confirm(&[Principal::User(handle.clone())]).await;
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
        let asks_again = matches!(command, Command::UserChange(_));
        let (index, reply) = self.shards().propose(GroupId::META, command).await?;
        self.shards().wait_applied(GroupId::META, index, PROPOSE_PATIENCE).await?;
        match reply {
            Reply::User(reply) => {
                let user = reply.user.unwrap_or_default();
                let missing = match reply.access_version {
                    0 if !asks_again => Vec::new(),
                    _ => self.write_fences_and_confirm(&[Principal::User(user.handle.parse()?)]).await,
                };
                Ok(UserChangeResult { index, user, created: reply.created, missing })
            }
            other => Err(unexpected_reply("user", &other)),
        }
    }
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
