//! One-time keys and mailboxes of devices, and key backups of users. A request about devices in several shards is
//! split, and each shard decides its part once, whichever node a retry goes to.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::limits::DEVICES_PER_REQUEST_MAX;
use unibus_proto::log::{
    BackupBegin, BackupPut, KeysClaim, KeysPublish, MailSend, MailTaken, proposal::Command, reply::Reply,
};
use unibus_proto::v1::{
    BeginBackupRequest, BeginBackupResponse, ClaimKeysRequest, ClaimKeysResponse, ClaimedKey, DeviceBundle, DeviceName,
    KeyBackup, LastSealedRequest, LastSealedResponse, OneTimeKey, OutgoingMail, PublishKeysRequest,
    PublishKeysResponse, PutBackupRequest, PutBackupResponse, ReadBackupRequest, ReadBackupResponse,
    ReadMailboxRequest, ReadMailboxResponse, RoomRef, SendMailRequest, SendMailResponse, TakeMailRequest,
    TakeMailResponse, Undelivered,
};
use unibus_raft_store::env::{Env, Instant, now};

use crate::service::check::unexpected_reply;
use crate::service::permit::{Action, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

/// Maximum time that a device's read of its empty mailbox waits for a letter, which is a message that carries an
/// encryption key.
const MAILBOX_WAIT_MAX: Duration = Duration::from_secs(10);

/// The items of a request, grouped by shard. Each shard has the items' indexes in the request, and the items.
type ItemsByShard<T> = BTreeMap<GroupId, (Vec<usize>, Vec<T>)>;

impl<E: Env> Service<E> {
    /// Uploads one-time public keys for the caller's device. Other devices each take one to start an encrypted session
    /// with it.
    pub async fn publish_keys(&self, caller: &Caller, request: PublishKeysRequest) -> Outcome<PublishKeysResponse> {
        let (user, device) = caller.user()?;
        let bundle: DeviceBundle = self.device_bundle(user, device)?.decode_unverified()?;
        let cluster = self.inner.parts.identity.cluster;
        for signed in request.one_time_keys.iter().chain(&request.fallback_key) {
            signed.verify::<OneTimeKey>(cluster, &[&bundle.ed25519_key])?;
        }
        let PublishKeysRequest { one_time_keys, fallback_key, replace } = request;
        let device = Some(device_name(user, device));
        let publish = KeysPublish { device, one_time_keys, fallback_key, replace, reads_keyrings: true };
        match self.shards().propose_and_see(self.shards().of_user(user), Command::KeysPublish(publish)).await? {
            (_, Reply::Keys(reply)) => Ok(reply),
            (_, other) => Err(unexpected_reply("publish keys", &other)),
        }
    }

    /// Removes and returns one one-time public key of each requested device, for starting encrypted sessions.
    ///
    /// The caller must share a room with the device's user. Otherwise anybody could use up a device's keys, and force
    /// senders to use its reusable fallback key.
    pub async fn claim_keys(&self, caller: &Caller, request: ClaimKeysRequest) -> Outcome<ClaimKeysResponse> {
        let (user, device) = caller.user()?;
        check::parse_request_id(&request.request_id)?;
        let ClaimKeysRequest { request_id, devices, room } = request;
        let mut keys: Vec<_> =
            devices.iter().map(|device| ClaimedKey { device: Some(device.clone()), key: None }).collect();
        let parts = self.group_by_user_shard(devices, |device| Some(device))?;
        let users = parts.values().flat_map(|(_, devices)| devices).map(|device| check::parse_handle(&device.user));
        let met = self.users_sharing_room(caller, room.as_ref(), users.collect::<Outcome<_>>()?).await?;
        let claims = parts.into_iter().map(|(shard, (places, devices))| {
            let of_met = places.into_iter().zip(devices).filter(|(_, device)| met.contains(&device.user));
            let (places, devices): (Vec<_>, Vec<_>) = of_met.unzip();
            let claim =
                KeysClaim { request_id: request_id.clone(), claimant: Some(device_name(user, device)), devices };
            async move {
                if claim.devices.is_empty() {
                    return Ok(Vec::new());
                }
                match self.shards().propose(shard, Command::KeysClaim(claim)).await? {
                    (_, Reply::Claimed(reply)) => Ok(places.into_iter().zip(reply.keys).collect::<Vec<_>>()),
                    (_, other) => Err(unexpected_reply("claim keys", &other)),
                }
            }
        });
        try_join_all(claims).await?.into_iter().flatten().for_each(|(place, key)| keys[place] = key);
        Ok(ClaimKeysResponse { keys })
    }

    /// Returns those of `users` who have access to `room`. The caller's own user is always kept. Fails if `users` names
    /// anybody else and the caller has no access to the room.
    async fn users_sharing_room(
        &self,
        caller: &Caller,
        room: Option<&RoomRef>,
        mut users: BTreeSet<Handle>,
    ) -> Outcome<BTreeSet<String>> {
        let (own, _) = caller.user()?;
        if users.iter().any(|user| user != own) {
            let wanted = RoomLookup::of(room)?;
            let is_in = |user: &Handle| self.local_permit(user, &wanted, Action::Find).is_some();
            if !is_in(own) || !users.iter().all(is_in) {
                // This node may not know the room's newest members yet.
                self.linearizable_permit(caller, &wanted, Action::Find).await?;
            }
            users.retain(|user| user == own || is_in(user));
        }
        Ok(users.iter().map(Handle::to_string).collect())
    }

    /// Returns the session id and index of the newest message that the caller's device has encrypted for a room.
    pub async fn last_sealed(&self, caller: &Caller, request: LastSealedRequest) -> Outcome<LastSealedResponse> {
        let (_, device) = caller.user()?;
        let permit = self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Find).await?;
        let last = self.shards().group(permit.shard)?.view(|machine| machine.last_sealed(permit.room, device));
        let (session_id, index) = last.unwrap_or_default();
        Ok(LastSealedResponse { session_id, index })
    }

    /// Puts letters, which carry encryption keys, into the mailboxes of devices. Only users who share a room may send
    /// each other letters.
    pub async fn send_mail(&self, caller: &Caller, request: SendMailRequest) -> Outcome<SendMailResponse> {
        let (user, device) = caller.user()?;
        check::parse_request_id(&request.request_id)?;
        let SendMailRequest { request_id, mail, room } = request;
        let parts = self.group_by_user_shard(mail, |mail| mail.to.as_ref())?;
        let users = parts.values().flat_map(|(_, mail)| mail).map(|mail| check::parse_handle(recipient_handle(mail)));
        let met = self.users_sharing_room(caller, room.as_ref(), users.collect::<Outcome<_>>()?).await?;
        let sends = parts.into_iter().map(|(shard, (_, mail))| {
            let (mail, strange): (Vec<_>, Vec<_>) =
                mail.into_iter().partition(|mail| met.contains(recipient_handle(mail)));
            let send = MailSend { request_id: request_id.clone(), from: Some(device_name(user, device)), mail };
            async move {
                if send.mail.is_empty() {
                    return Ok(strange.into_iter().map(to_undelivered).collect());
                }
                match self.shards().propose(shard, Command::MailSend(send)).await? {
                    (_, Reply::Sent(reply)) => {
                        Ok(reply.undelivered.into_iter().chain(strange.into_iter().map(to_undelivered)).collect())
                    }
                    (_, other) => Err(unexpected_reply("send mail", &other)),
                }
            }
        });
        let undelivered: Vec<Vec<Undelivered>> = try_join_all(sends).await?;
        Ok(SendMailResponse { undelivered: undelivered.concat() })
    }

    /// Returns the letters, which carry encryption keys, in the mailbox of the caller's device.
    pub async fn read_mailbox(&self, caller: &Caller, request: ReadMailboxRequest) -> Outcome<ReadMailboxResponse> {
        let (user, device) = caller.user()?;
        let shard = self.shards().of_user(user);
        self.shards().barrier(shard).await?;
        let deadline = now::<E>() + Duration::from_millis(request.wait_ms.into()).min(MAILBOX_WAIT_MAX);
        let replica = self.shards().group(shard)?;
        loop {
            let (applied, time_ms) = (replica.status().applied_index, self.now_ms());
            let mail = replica.view(|machine| machine.mail(user, device, request.after));
            let left = deadline.saturating_duration_since(now::<E>());
            if !mail.is_empty() || left.is_zero() {
                return Ok(ReadMailboxResponse { mail, time_ms });
            }
            // The next entry in the shard may be a letter.
            self.while_running(replica.wait_applied(applied + 1, left)).await?.ok();
        }
    }

    /// Removes letters, which carry encryption keys, from the mailbox of the caller's device.
    pub async fn take_mail(&self, caller: &Caller, request: TakeMailRequest) -> Outcome<TakeMailResponse> {
        let (user, device) = caller.user()?;
        let taken = MailTaken { device: Some(device_name(user, device)), up_to: request.up_to };
        self.shards().propose(self.shards().of_user(user), Command::MailTaken(taken)).await?;
        Ok(TakeMailResponse {})
    }

    /// Starts a backup of the caller's room keys.
    pub async fn begin_backup(&self, caller: &Caller, request: BeginBackupRequest) -> Outcome<BeginBackupResponse> {
        let (user, _) = caller.user()?;
        let signed = request.backup.as_ref().ok_or_else(|| Failure::invalid("backup: not set"))?;
        let owner = signed.decode_unverified::<KeyBackup>()?.user;
        if owner != user.as_str() {
            return Err(Failure::invalid(format!("backup: the key backup belongs to user {owner:?}, expected {user}")));
        }
        let begin = Command::BackupBegin(BackupBegin { backup: request.backup });
        self.shards().propose(self.shards().of_user(user), begin).await?;
        Ok(BeginBackupResponse {})
    }

    /// Adds keys to the caller's backup.
    pub async fn put_backup(&self, caller: &Caller, request: PutBackupRequest) -> Outcome<PutBackupResponse> {
        let (user, _) = caller.user()?;
        let PutBackupRequest { version, keys } = request;
        let put = Command::BackupPut(BackupPut { user: user.to_string(), version, keys });
        self.shards().propose(self.shards().of_user(user), put).await?;
        Ok(PutBackupResponse {})
    }

    /// Returns the description of the caller's backup of room keys, and a page of those keys.
    pub async fn read_backup(&self, caller: &Caller, request: ReadBackupRequest) -> Outcome<ReadBackupResponse> {
        let (user, _) = caller.user()?;
        let mut after = match &request.after[..] {
            [] => None,
            session => Some(session.try_into().map_err(|_| {
                Failure::invalid(format!("after: found {} bytes, expected a session id of 32 bytes", session.len()))
            })?),
        };
        let shard = self.shards().of_user(user);
        self.shards().barrier(shard).await?;
        let found = self.shards().group(shard)?.view(|machine| {
            let backup = machine.key_backup(user)?;
            // An empty page ends the backup, so pages that hold only unwanted keyrings are skipped.
            let page = loop {
                let mut page = machine.backed_up_keys(user, backup.version, after);
                after = page.last().and_then(|key| key.session_id[..].try_into().ok());
                page.retain(|key| request.with_keyrings || !key.is_keyring);
                if !page.is_empty() || after.is_none() {
                    break page;
                }
            };
            Some(ReadBackupResponse { backup: backup.backup, keys: backup.keys, page })
        });
        Ok(found.unwrap_or_default())
    }

    /// Groups the items of a request by the shard of each item's user, keeping their indexes. `device` returns the
    /// device that an item names.
    fn group_by_user_shard<T>(
        &self,
        all: Vec<T>,
        device: impl Fn(&T) -> Option<&DeviceName>,
    ) -> Outcome<ItemsByShard<T>> {
        if all.is_empty() || all.len() > DEVICES_PER_REQUEST_MAX {
            let found = all.len();
            return Err(Failure::invalid(format!(
                "devices: found {found}, expected 1 to {DEVICES_PER_REQUEST_MAX} devices in one request"
            )));
        }
        let mut parts = ItemsByShard::<T>::new();
        for (place, one) in all.into_iter().enumerate() {
            let user = check::parse_handle(device(&one).map_or("", |device| &device.user))?;
            let (places, part) = parts.entry(self.shards().of_user(&user)).or_default();
            places.push(place);
            part.push(one);
        }
        Ok(parts)
    }
}

fn recipient_handle(mail: &OutgoingMail) -> &str {
    mail.to.as_ref().map_or("", |to| &to.user)
}

fn to_undelivered(mail: OutgoingMail) -> Undelivered {
    Undelivered { to: mail.to, code: ErrorCode::DeviceNotFound.as_str().into() }
}

fn device_name(user: &Handle, device: DeviceId) -> DeviceName {
    DeviceName { user: user.to_string(), device_id: device.to_bytes() }
}
