//! Answers which keys open a room. The answer comes from the same verified data as the keys that a publisher of this
//! device would encrypt for, so a node cannot make the two differ.

use std::collections::BTreeSet;

use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceBundle, Room, RoomRole, RosterEvent, RosterOp, UserStatus};
use unibus_trust::Roster;

use super::rooms::VerifiedRooms;
use super::verifier::{LookupPurpose, Verifier};
use crate::rpc::signing::node_lie_error;
use crate::{Error, ErrorCode};

/// The way in which a key opens a room, or the reason why a member's key does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Opening {
    /// The key is a member's.
    Member,
    /// The key is the root of trust, as the room's spare admin.
    Root,
    /// The key is that of an open invitation. It opens the room's values, and its messages if they are shared history.
    Invitation,
    /// The member is revoked.
    Revoked,
    /// The member has a new key, which the roster does not name yet.
    Replaced,
    /// The member has no active device, or this device knows that the membership or the key has ended.
    Excluded,
}

impl Opening {
    /// Returns whether the key is given the room's new keys.
    pub fn reads(self) -> bool {
        matches!(self, Self::Member | Self::Root | Self::Invitation)
    }
}

/// A user key or an invitation that a room's roster admits.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct RoomReader {
    /// The member, or the invited user.
    pub user: Handle,
    /// The role in the room.
    pub role: RoomRole,
    /// The fingerprint of the member's user key; `None` for an invitation.
    pub key: Option<[u8; 32]>,
    /// The way in which the key opens the room, or the reason why it does not.
    pub opening: Opening,
    /// True if a certificate under this client's root confirms that the key is this user's.
    pub is_certified: bool,
    /// The devices that are given the room's keys, oldest first. If a reading member has none, the user key is.
    pub devices: Vec<DeviceBundle>,
    /// The roster event that added the member; `None` for an invitation.
    pub added: Option<RosterEvent>,
    /// True if the key or the device that signed `added` has ended since.
    pub has_ended_signer: bool,
    /// The end of an invitation, in milliseconds since the Unix epoch; 0 for a member.
    pub expires_ms: u64,
}

/// A verified event of a room's roster.
pub(crate) struct SignedChange {
    pub event: RosterEvent,
    /// The fingerprint of the user key whose device has signed it.
    pub signer: [u8; 32],
    /// False if a later event has replaced its effect.
    pub is_in_effect: bool,
}

/// The verified members and events of an encrypted or signed room.
pub(crate) struct SignedRoom {
    pub members: Vec<(Handle, RoomRole, [u8; 32])>,
    pub changes: Vec<SignedChange>,
}

impl Verifier {
    /// Returns the members and invitations of an encrypted room, each with the devices that a new message or value is
    /// encrypted for. The error is `INVALID` for a plaintext room.
    pub(crate) async fn readers(&self, subject: &Subject) -> Result<Vec<RoomReader>, Error> {
        let room = self.client.room(subject).await?;
        let mut rooms = VerifiedRooms::default();
        let Some(id) = Box::pin(self.verify_room(&mut rooms, subject, &room, LookupPurpose::Read)).await? else {
            let message = format!(
                "room {subject} is not encrypted, so every node reads it, and so does whoever an admin of the cluster \
                 allows; `unibusctl room member list {subject}` and `unibusctl grant list` show those users"
            );
            return Err(Error::new(ErrorCode::Invalid, message));
        };
        let mut given: Vec<(Handle, DeviceId, u64)> = Vec::new();
        if rooms[id].uses_keyrings() {
            let readers = Box::pin(self.read_audience(&mut rooms, id)).await?.state_readers;
            given.extend(readers.into_iter().map(|to| (to.user, to.device, to.expires_ms)));
        } else {
            let recipients = Box::pin(self.fetch_recipients(&mut rooms, id)).await?;
            given.extend(recipients.into_iter().map(|to| (to.user, to.device, 0)));
        }

        let roster = &rooms[id];
        let SignedRoom { members, changes } = self.read_signed_changes(id, roster).await?;
        let mut readers = Vec::new();
        for (user, role, key) in members {
            let devices: Vec<_> = given.extract_if(.., |(to, ..)| *to == user).map(|(_, device, _)| device).collect();
            let mut reader = self.describe_member(user, (role, key), &devices).await?;
            let adds = |event: &RosterEvent| matches!(event.op(), RosterOp::Create | RosterOp::Add);
            let added = changes.iter().rfind(|it| adds(&it.event) && it.event.subject_user == reader.user.as_str());
            if let Some(SignedChange { event, signer, .. }) = added {
                let ids = [KeyId::of(signer), KeyId::of_device(signer, &event.actor_device)];
                reader.has_ended_signer = ids.into_iter().any(|id| self.client.has_ended(id))
                    || roster.has_ended_device(&event.actor_device, u64::MAX);
                reader.added = Some(event.clone());
            }
            readers.push(reader);
        }

        readers.extend(given.into_iter().map(|(user, _, expires_ms)| RoomReader {
            user,
            role: RoomRole::Unspecified,
            key: None,
            opening: Opening::Invitation,
            is_certified: false,
            devices: Vec::new(),
            added: None,
            has_ended_signer: false,
            expires_ms,
        }));
        Ok(readers)
    }

    /// Describes a member whose `given` devices get the room's keys. Only the reason for giving none rests on the
    /// nodes' word.
    async fn describe_member(
        &self,
        user: Handle,
        (role, key): (RoomRole, [u8; 32]),
        given: &[DeviceId],
    ) -> Result<RoomReader, Error> {
        let mut devices = Vec::new();
        let opening = if given.is_empty() {
            let about = self.client.user(&user).await?;
            match about.status() {
                UserStatus::Revoked => Opening::Revoked,
                _ if sha256(&about.user_key) != key => Opening::Replaced,
                _ => Opening::Excluded,
            }
        } else {
            let live = self.fetch_verified_devices(&user).await?.map_or_else(Vec::new, |devices| devices.live);
            // A node that now shows another list must not hide a device that was given keys.
            for id in given.iter().filter(|id| id.0 != KeyId::of(&key).0) {
                let bundle = live.iter().find(|device| device.id == *id).map(|device| device.bundle.clone());
                devices.push(bundle.unwrap_or_else(|| DeviceBundle { device_id: id.to_bytes(), ..Default::default() }));
            }
            devices.sort_by_key(|device| device.created_ms);
            if self.client.root().await?.0 == key { Opening::Root } else { Opening::Member }
        };

        let is_certified = self.client.certified(&user, key).await?.is_some();
        let key = Some(key);
        Ok(RoomReader {
            user,
            role,
            key,
            opening,
            is_certified,
            devices,
            added: None,
            has_ended_signer: false,
            expires_ms: 0,
        })
    }

    /// Verifies a room from a listing, and returns its members and events. Returns `None` for a room without a signed
    /// roster, and for one that this user can no longer see. It pins no subject, because nobody has chosen the room.
    pub(crate) async fn signed_room(&self, room: &Room) -> Result<Option<SignedRoom>, Error> {
        if let (Ok(subject), Ok(id)) = (room.subject.parse(), RoomId::from_bytes(&room.room_id))
            && !self.has_pin(&subject).await?
        {
            let mut rooms = VerifiedRooms::default();
            Box::pin(self.read_roster(&mut rooms, id)).await?;
            return self.read_signed_changes(id, &rooms[id]).await.map(Some);
        }
        let Some((id, rooms)) = Box::pin(self.verify_listed_protected(room)).await? else { return Ok(None) };
        self.read_signed_changes(id, &rooms[id]).await.map(Some)
    }

    /// Fetches the events of a verified roster again, because a roster keeps only their effects.
    async fn read_signed_changes(&self, id: RoomId, roster: &Roster) -> Result<SignedRoom, Error> {
        let mut changes: Vec<SignedChange> = Vec::new();
        while (changes.len() as u64) < roster.next_height() {
            let count = changes.len();
            for entry in self.client.roster(id, count as u64).await? {
                let signed = entry.event.filter(|signed| roster.contains(&signed.payload_hash()));
                let Some(signed) = signed else { break };
                let event: RosterEvent = signed.decode_unverified().unwrap_or_default();
                // The signer of an addition may be the new member, and that of a removal the one who leaves.
                let key_after =
                    |hash: &[u8]| roster.member_key_after(&event.actor_user.parse().ok()?, hash.try_into().ok()?);
                let signer = key_after(&event.previous_hash).or_else(|| key_after(&signed.payload_hash()));
                if event.height == changes.len() as u64 {
                    changes.push(SignedChange { event, signer: signer.unwrap_or_default(), is_in_effect: true });
                }
            }
            if changes.len() == count {
                let subject = roster.subject();
                return Err(node_lie_error(format!("{subject} is shown with two different rosters")));
            }
        }

        // An addition stays in effect through changes of the role. A change of the policy concerns the empty name.
        let mut replaced = BTreeSet::new();
        for SignedChange { event, is_in_effect, .. } in changes.iter_mut().rev() {
            let is_role = event.op() == RosterOp::Role;
            let is_removed = replaced.contains(&(event.subject_user.clone(), false));
            let is_newest = event.ended_devices.is_empty() && replaced.insert((event.subject_user.clone(), is_role));
            *is_in_effect = is_newest && !is_removed;
        }
        let member = |(user, key): (Handle, [u8; 32])| {
            let (role, _) = roster.role_and_key_at(user.as_str(), u64::MAX)?;
            Some((user, role, key))
        };
        Ok(SignedRoom { members: roster.members().into_iter().filter_map(member).collect(), changes })
    }
}
