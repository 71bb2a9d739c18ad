//! Answers what the keys of a user hold and have signed, and repairs what remains after one of them has ended. Every
//! way of ending a key leads here, so none needs a list of its own.

use std::collections::{BTreeMap, BTreeSet};

use unibus_macros::compiled_once;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    ActorProof, DeviceBundle, Room, RoomRole, RosterEvent, RosterOp, StateKind, UserRole, UserStatus,
};
use unibus_trust::access::{AccessLog, Effect, Signer, Step};
use unibus_trust::verify_invitation;

use crate::bus::{Unibus, parse_subject};
use crate::e2e::SignedChange;
use crate::{Ending, Error, ErrorCode, Handover};

/// Something that a key holds or has signed.
#[derive(Clone, Debug, PartialEq)]
pub enum Use {
    /// The key is a member of the room.
    Membership(RoomRole),
    /// The key has added a present member, given a present role, or set the present policy of the room.
    Change(Box<RosterEvent>),
    /// The key has signed the room's schedule or delayed message of this name.
    Schedule(String),
    /// The key has signed the open invitation of this user.
    Invitation(String),
    /// The key has given an active user their present key, or their admin role.
    User {
        /// The handle of that user.
        user: String,
        /// True if that user is an admin.
        is_admin: bool,
    },
    /// The user has a key backup, whose recovery key each device that adds to it holds.
    KeyBackup,
}

/// One use of a user's key or device.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct KeyUse {
    /// The room; `None` for a use in the cluster.
    pub subject: Option<Subject>,
    /// The thing that is held or signed.
    pub what: Use,
    /// The signing device; `None` for something that is held.
    pub device: Option<DeviceId>,
    /// True if the key or the device has ended, or its user is revoked.
    pub has_ended: bool,
}

/// The uses of a user's keys, as far as the caller may see them.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct KeyUses {
    /// The uses in the cluster, and then those in each room.
    pub uses: Vec<KeyUse>,
    /// The rooms that could not be examined, each with the reason.
    pub failed: Vec<(Subject, Error)>,
}

/// The user whose keys are examined, and which of them still work.
struct Holder<'a> {
    user: &'a Handle,
    /// The fingerprint of the current user key; `None` if the user is revoked.
    live_key: Option<[u8; 32]>,
    revoked_devices: Vec<DeviceId>,
}

impl Holder<'_> {
    fn use_by(&self, subject: Option<&Subject>, what: Use, key: Option<[u8; 32]>, device: &[u8]) -> KeyUse {
        let device = DeviceId::from_bytes(device).ok();
        let is_live = self.live_key.is_some() && key.is_none_or(|key| Some(key) == self.live_key);
        let has_ended = !is_live || device.is_some_and(|device| self.revoked_devices.contains(&device));
        KeyUse { subject: subject.cloned(), what, device, has_ended }
    }

    /// Returns a use in the cluster, if one of the user's keys is its `signer`.
    fn signed_by(&self, signer: Option<&ActorProof>, what: Use) -> Option<KeyUse> {
        let bundle: DeviceBundle = signer?.bundle.as_ref()?.decode_unverified().ok()?;
        let key = Some(sha256(&signer?.user_key));
        (bundle.user == self.user.as_str()).then(|| self.use_by(None, what, key, &bundle.device_id))
    }

    /// Returns the active users who have their key or their admin role from one of the holder's keys, of which `key` is
    /// the current one.
    fn users_in(&self, log: &AccessLog, key: [u8; 32]) -> Vec<KeyUse> {
        let mut inviters = BTreeMap::new();
        let mut givers = BTreeMap::new();
        for Step { signer, effects, .. } in log.history() {
            for effect in effects {
                match effect {
                    Effect::Invited(invite) => _ = inviters.insert(invite.user, signer.clone()),
                    Effect::Accepted { user, .. } => givers.extend(inviters.remove(&user).map(|by| (user, vec![by]))),
                    Effect::User { name, before, after, .. } if !after.is_revoked => {
                        let kept = before.filter(|before| before.user_key == after.user_key && !before.is_revoked);
                        let signers: &mut Vec<Signer> = givers.entry(name).or_default();
                        match kept {
                            None => *signers = vec![signer.clone()],
                            Some(before) if after.is_admin && !before.is_admin => signers.push(signer.clone()),
                            Some(before) if before.is_admin && !after.is_admin => signers.truncate(1),
                            Some(_) => {}
                        }
                    }
                    _ => {}
                }
            }
        }

        let mut uses = Vec::new();
        for (user, signers) in givers {
            let Some(state) = log.user(&user).filter(|state| !state.is_revoked) else { continue };
            let is_root = log.root().is_some_and(|root| root.user == user);
            let Some(signer) = signers.iter().rfind(|signer| signer.user == self.user.as_str()) else { continue };
            if !is_root && user != self.user.as_str() {
                let what = Use::User { user, is_admin: state.is_admin };
                let device = signer.device.map(DeviceId::to_bytes).unwrap_or_default();
                let mut found = self.use_by(None, what, None, &device);
                found.has_ended |= signer.key != KeyId::of(&key) || signer.ids().any(|id| log.has_ended(id));
                uses.push(found);
            }
        }
        uses
    }
}

#[compiled_once]
impl Unibus {
    /// Lists what the present and earlier keys of a user hold and have signed. Rooms come from their verified rosters, so
    /// only the caller's own rooms are covered. Users and invitations need the cluster's admin role, and a key
    /// backup is visible only to its user.
    #[doc(hidden)]
    pub async fn key_uses(&self, user: &Handle, ending: &Ending) -> Result<KeyUses, Error> {
        let about = self.client.user(user).await?;
        let key = sha256(&about.user_key);
        let is_revoked = about.status() == UserStatus::Revoked || *ending == Ending::Access;
        let revoked_devices = self.client.revoked_devices(user, key, ending).await?;
        let holder = Holder { user, live_key: Some(key).filter(|_| !is_revoked), revoked_devices };

        let mut found = KeyUses::default();
        let caller = &self.client.identity().handle;
        if caller == user
            && let Some(is_exposed) = Box::pin(self.keys.is_backup_exposed(ending)).await?
        {
            found.uses.push(KeyUse { subject: None, what: Use::KeyBackup, device: None, has_ended: is_exposed });
        }
        if self.client.user(caller).await?.role() == UserRole::Admin {
            found.uses.extend(self.find_uses_in_cluster(&holder, key).await?);
        }

        let with_schedules = self.client.dependencies(user).await?.into_iter().filter(|room| room.schedules > 0);
        let with_schedules: BTreeSet<String> = with_schedules.map(|room| room.subject).collect();
        for room in self.client.list_rooms(None).await? {
            let has_schedules = with_schedules.contains(&room.subject);
            match Box::pin(self.find_uses_in_room(&holder, &room, has_schedules)).await {
                Ok(uses) => found.uses.extend(uses),
                Err(error) if error.is_transient() => return Err(error),
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
                Err(error) => found.failed.push((parse_subject(&room.subject)?, error)),
            }
        }
        Ok(found)
    }

    async fn find_uses_in_cluster(&self, holder: &Holder<'_>, key: [u8; 32]) -> Result<Vec<KeyUse>, Error> {
        let cluster = self.client.cluster_id();
        let mut uses = Vec::new();
        for stored in self.client.list_invitations().await?.into_iter().filter(|it| it.acceptance.is_none()) {
            let signer = stored.actor.unwrap_or_default();
            if let Ok((invitation, _)) = verify_invitation(cluster, &stored.invitation.unwrap_or_default(), &signer) {
                uses.extend(holder.signed_by(Some(&signer), Use::Invitation(invitation.user)));
            }
        }

        if self.client.find_root().await?.is_some() {
            uses.extend(holder.users_in(&*self.client.access_log().await?, key));
        }
        Ok(uses)
    }

    async fn find_uses_in_room(
        &self,
        holder: &Holder<'_>,
        room: &Room,
        has_schedules: bool,
    ) -> Result<Vec<KeyUse>, Error> {
        let subject = parse_subject(&room.subject)?;
        let name = holder.user.as_str();
        let mut uses = Vec::new();
        let is_protected = room.policy.is_some_and(|policy| policy.encrypt || policy.sign);
        if is_protected
            && room.own_role() != RoomRole::Unspecified
            && let Some(signed) = self.keys.verifier().signed_room(room).await?
        {
            for (_, role, key) in signed.members.into_iter().filter(|(user, ..)| user == holder.user) {
                uses.push(holder.use_by(Some(&subject), Use::Membership(role), Some(key), &[]));
            }
            let root = self.client.root().await?;
            for SignedChange { event, signer, is_in_effect } in signed.changes {
                let gives = matches!(event.op(), RosterOp::Add | RosterOp::Role | RosterOp::Policy);
                let adds_root = event.subject_key_fingerprint == root.0[..];
                if is_in_effect && gives && !adds_root && event.actor_user == name && event.subject_user != name {
                    let device = event.actor_device.clone();
                    uses.push(holder.use_by(Some(&subject), Use::Change(event.into()), Some(signer), &device));
                }
            }
        }

        if has_schedules {
            let schedules = self.state(subject.as_str()).await?.list_of(StateKind::Schedule, "").await?.entries;
            for entry in schedules.into_iter().filter(|entry| entry.user == name) {
                let mut found =
                    holder.use_by(Some(&subject), Use::Schedule(entry.name.clone()), None, entry.device_id());
                // The devices of a replaced key are in no list any more, and the nodes suspend their schedules.
                found.has_ended |= entry.suspended().is_some();
                uses.push(found);
            }
        }
        Ok(uses)
    }

    /// Records a user's revoked devices in the rosters of that user's encrypted and signed rooms, as far as the caller
    /// administers them. Members then refuse whatever those devices sign later.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    #[doc(hidden)]
    pub async fn end_devices_in_rooms(&self, user: &Handle, ending: &Ending) -> Result<Handover, Error> {
        let key = sha256(&self.client.user(user).await?.user_key);
        let devices = self.client.revoked_devices(user, key, ending).await?;
        let mut done = Handover::default();
        if devices.is_empty() {
            return Ok(done);
        }

        let joined: BTreeSet<String> = self.client.dependencies(user).await?.into_iter().map(|it| it.subject).collect();
        for room in self.client.list_rooms(None).await? {
            let is_protected = room.policy.is_some_and(|policy| policy.encrypt || policy.sign);
            if is_protected && room.own_role() == RoomRole::Admin && joined.contains(&room.subject) {
                let subject = parse_subject(&room.subject)?;
                let ended = Box::pin(self.client.end_member_devices(&subject, user, key, &devices)).await;
                done.rooms.extend(ended.as_ref().is_ok_and(|has_changed| *has_changed).then(|| subject.clone()));
                done.note(&subject, super::succession::ignore_removed_room(ended.map(drop)))?;
            }
        }
        Ok(done)
    }
}
