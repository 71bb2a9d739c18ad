//! Device lists: signed by the users, stored in their shards.

use unibus_machine::verify_device_list;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::log::{DeviceListPut, UserAttach, proposal::Command, reply::Reply};
use unibus_proto::peer::GroupPosition;
use unibus_proto::principal::Principal;
use unibus_proto::reason::credentials::{DEVICE_ENDED, SIGN_IN_DEVICE};
use unibus_proto::row::DeviceListRow;
use unibus_proto::v1::{
    DeviceEnd, DeviceList, EndedDevice, GetDeviceListRequest, GetDeviceListResponse, PublishDeviceListRequest,
    PublishDeviceListResponse, Signed, User,
};
use unibus_raft_store::env::Env;

use crate::service::{Caller, Failure, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Publishes the next version of the caller's device list. Unless it only adds devices, the answer names the nodes that
    /// have not confirmed it. That holds for a repeated list too, whose first request may have lacked confirmations.
    pub async fn publish_device_list(
        &self,
        caller: &Caller,
        request: PublishDeviceListRequest,
    ) -> Outcome<PublishDeviceListResponse> {
        let (user, _) = caller.user()?;
        check::parse_request_id(&request.request_id)?;
        let list = check::require_signed("device_list", &request.device_list)?;
        let before = self.ended_devices(user);
        let (index, version) = self.store_device_list(user, list, &request.bundles).await?;
        let mut missing = Vec::new();
        if request.bundles.is_empty() || self.ended_devices(user) != before {
            missing =
                self.wait_for_confirmations(&[GroupPosition { group: self.shards().of_user(user).0, index }]).await;
        }
        missing.extend(self.rotate_epochs_if_pending(user).await);
        Ok(PublishDeviceListResponse { version, missing })
    }

    /// The newest device list of a user.
    pub async fn get_device_list(
        &self,
        caller: &Caller,
        request: GetDeviceListRequest,
    ) -> Outcome<GetDeviceListResponse> {
        let user = check::parse_handle(&request.user)?;
        if caller != &Caller::Local {
            caller.user()?;
        }
        let shard = self.shards().of_user(&user);
        self.shards().barriers([GroupId::META, shard]).await?;
        self.local_device_list(&user)
    }

    /// Returns a user's public key, device list and device keys, from the local replicas.
    pub(in crate::service) fn local_device_list(&self, user: &Handle) -> Outcome<GetDeviceListResponse> {
        let user_key = self.require_local_user(user)?.user_key;
        Ok(self.shards().group(self.shards().of_user(user))?.view(|machine| GetDeviceListResponse {
            user_key,
            device_list: machine.devices(user).and_then(|row| row.device_list),
            bundles: machine.device_bundles(user),
        }))
    }

    /// Returns the user's revoked and retired devices, from the local replica.
    pub(in crate::service) fn ended_devices(&self, user: &Handle) -> Vec<EndedDevice> {
        let shard = self.shards().group(self.shards().of_user(user));
        let signed = shard.ok().and_then(|shard| shard.view(|machine| machine.devices(user))?.device_list);
        signed.and_then(|signed| signed.decode_unverified::<DeviceList>().ok()).unwrap_or_default().ended
    }

    /// Builds the failure for a sign-in by a device that is not on its user's device list. The message says whether the
    /// device was revoked, retired or never listed.
    pub(in crate::service) fn inactive_device_failure(&self, user: &Handle, device: DeviceId) -> Failure {
        let listed = self.ended_devices(user).into_iter().find(|ended| ended.device_id == device.0[..]);
        let end = self.has_device_ended(user, device).then_some(DeviceEnd::Revoked).or(listed.map(|it| it.reason()));
        let access = self.shards().meta().view(|machine| machine.access(&Principal::User(user.clone())));
        let message = match end {
            Some(DeviceEnd::Revoked) => format!("{SIGN_IN_DEVICE} {device} of user {user} was revoked{DEVICE_ENDED}"),
            Some(_) => format!("{SIGN_IN_DEVICE} {device} of user {user} was retired{DEVICE_ENDED}"),
            // The shards are told a key only if it has replaced another.
            None if !access.user_key.is_empty() => format!(
                "{SIGN_IN_DEVICE} {device} is not on the device list of user {user}: an admin has replaced this user's \
                 key, and older identity files can no longer sign in; on the machine that has the new identity, create \
                 an identity file for this machine: unibusctl device add --out FILE"
            ),
            None => format!(
                "{SIGN_IN_DEVICE} {device} is not on the device list of user {user}; publish a device list that \
                 includes it, or send the user's first device list with the sign-in"
            ),
        };
        Failure::new(ErrorCode::DeviceNotFound, message)
    }

    /// Stores the next version of a user's device list in the user's shard, together with the user's key if the shard
    /// has none yet. Returns the index in the shard's log, and the version of the list.
    pub(in crate::service) async fn store_device_list(
        &self,
        user: &Handle,
        list: &Signed,
        bundles: &[Signed],
    ) -> Outcome<(u64, u64)> {
        let user_key = self.require_local_user(user)?.user_key;
        let put = DeviceListPut { device_list: Some(list.clone()), bundles: bundles.to_vec() };
        self.check_device_list(user, &user_key, &put)?;
        self.check_revocations_are_logged(user, &list.decode_unverified()?).await?;
        let shard = self.shards().of_user(user);
        let is_attached = self.shards().group(shard)?.view(|machine| machine.devices(user)).is_some();
        if !is_attached {
            let attach = UserAttach { handle: user.to_string(), user_key };
            self.shards().propose(shard, Command::UserAttach(attach)).await?;
        }
        match self.shards().propose_and_see(shard, Command::DeviceListPut(put)).await? {
            (index, Reply::DeviceList(reply)) => Ok((index, reply.version)),
            (_, other) => Err(check::unexpected_reply("device list", &other)),
        }
    }

    /// Rejects an invalid device list before it costs a log entry. Checks that depend on the newest stored list are
    /// left to the state machine.
    fn check_device_list(&self, user: &Handle, user_key: &[u8], put: &DeviceListPut) -> Outcome<()> {
        let cluster = self.inner.parts.identity.cluster;
        if let Some(list) = &put.device_list {
            list.verify::<DeviceList>(cluster, &[user_key])?;
        }
        let shard = self.shards().group(self.shards().of_user(user))?;
        let (row, live) = shard.view(|machine| (machine.devices(user), machine.device_bundles(user)));
        let row = row.unwrap_or_else(|| DeviceListRow { user_key: user_key.to_vec().into(), ..Default::default() });
        match verify_device_list(cluster, user, &row, &live, put) {
            Err(reject) if reject.error_code() == ErrorCode::Invalid => Err(reject.into()),
            _ => Ok(()),
        }
    }

    /// Fails with `VERSION_SKEW` if a list revokes a device that the access log has not ended, because other devices
    /// would not learn of that end. A user whom the log lacks has nothing to end there.
    async fn check_revocations_are_logged(&self, user: &Handle, list: &DeviceList) -> Outcome<()> {
        let find_unlogged = || {
            let row = self.require_local_user(user).ok()?;
            self.shards().meta().view(|machine| machine.is_in_access_log(&row)).then_some(())?;
            let stored = self.ended_devices(user);
            let revoked = list.ended.iter().filter(|it| it.reason() == DeviceEnd::Revoked && !stored.contains(it));
            let mut devices = revoked.filter_map(|ended| DeviceId::from_bytes(&ended.device_id).ok());
            devices.find(|device| !self.has_device_ended(user, *device))
        };
        if find_unlogged().is_none() {
            return Ok(());
        }
        self.shards().barriers([GroupId::META, self.shards().of_user(user)]).await?;
        let Some(device) = find_unlogged() else { return Ok(()) };
        let message = format!(
            "revoke device {device} of {user}: the access log has not ended it; upgrade this program's unibus SDK, or \
             unibusctl, to the version of the nodes, and revoke the device again"
        );
        Err(Failure::new(ErrorCode::VersionSkew, message))
    }

    /// Returns a user from this node's copy of the cluster's metadata, or fails with `UserNotFound`.
    pub(in crate::service) fn require_local_user(&self, user: &Handle) -> Outcome<User> {
        let row = self.shards().meta().view(|machine| machine.user(user));
        row.ok_or_else(|| {
            Failure::new(ErrorCode::UserNotFound, format!("user {user}: not found; ask an admin to add it"))
        })
    }
}
