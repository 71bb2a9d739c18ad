//! The calls of `SuccessionService`, and the roster events that pass a membership on to another user or key. The new
//! member's role is taken from the roster chain that the event continues, so a node cannot choose it.

use std::collections::BTreeMap;

use bytes::Bytes;
use unibus_macros::compiled_once;
use unibus_proto::id::{ConsumerName, DeviceId, Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, RoomRole, RosterEvent, RosterOp};

use super::signing::RosterChain;
use crate::rpc::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, RoomKey};

unary!(
    read dependencies_page,
    "SuccessionService/ListDependencies",
    v1::ListDependenciesRequest,
    v1::ListDependenciesResponse
);
unary!(
    consumer_hand_over,
    "SuccessionService/HandOverConsumer",
    v1::HandOverConsumerRequest,
    v1::HandOverConsumerResponse
);
unary!(room_free, "SuccessionService/FreeRoom", v1::FreeRoomRequest, v1::FreeRoomResponse);

/// Maximum number of devices that one roster event ends. They take 10 KiB of the 16 KiB that an event may have.
const ENDED_DEVICES_PER_EVENT: usize = 512;

/// The result of passing a user's memberships on to a successor or a new key: what has changed, and which rooms failed.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use = "some rooms may be left"]
pub struct Handover {
    /// The rooms whose members have changed.
    pub rooms: Vec<Subject>,
    /// The schedules that were signed again, each as its room and its name.
    pub schedules: Vec<(Subject, String)>,
    /// The consumers that were moved to the successor, each as its room and its name.
    pub consumers: Vec<(Subject, String)>,
    /// The rooms in which the keys of some earlier messages were not passed on, because this device lacks them or the
    /// room is forward secret.
    pub lacking_keys: Vec<Subject>,
    /// The rooms in which a step failed, each with the error. A room may appear several times.
    pub left: Vec<(Subject, Error)>,
}

impl Handover {
    /// Handles the result of one step for `room`. A permanent error is recorded in `left`, and the handover goes on. A
    /// transient error is returned and ends the handover, because each further room would wait for the same outage.
    pub(crate) fn note(&mut self, room: &Subject, result: Result<(), Error>) -> Result<(), Error> {
        match result {
            Err(error) if !error.is_transient() => self.left.push((room.clone(), error)),
            result => result?,
        }
        Ok(())
    }
}

#[derive(Clone)]
struct Membership {
    id: u64,
    role: RoomRole,
    key: Bytes,
    /// True if the user was removed in order to be added again with the new key in `key`.
    is_returning: bool,
}

/// The members of a room by handle, as a series of roster events leaves them.
#[derive(Clone, Default)]
pub(crate) struct Memberships(BTreeMap<String, Membership>);

impl Memberships {
    /// Applies a roster event whose payload has this `hash`, and returns the resulting members.
    pub(super) fn after(mut self, event: &RosterEvent, hash: &[u8; 32]) -> Self {
        let before = self.0.remove(&event.subject_user);
        let role = event.role();
        let after = match event.op() {
            RosterOp::Create | RosterOp::Add => {
                let key = event.subject_key_fingerprint.clone();
                Some(Membership { id: unibus_trust::membership_id(hash), role, key, is_returning: false })
            }
            RosterOp::Role => before.map(|before| Membership { role, ..before }),
            RosterOp::Remove if !event.returning_key.is_empty() => {
                before.map(|before| Membership { key: event.returning_key.clone(), is_returning: true, ..before })
            }
            _ => None,
        };
        self.0.extend(after.map(|after| (event.subject_user.clone(), after)));
        self
    }

    /// Returns whether `user` is not a member. A user who was removed only to return with a new key still counts as a
    /// member.
    pub(super) fn has_left(&self, user: &str) -> bool {
        !self.0.contains_key(user)
    }

    /// Returns whether a member was removed only in order to be added again with the user key that has this
    /// fingerprint.
    pub(super) fn awaits_key(&self, key: [u8; 32]) -> bool {
        self.0.values().any(|member| member.is_returning && member.key == key[..])
    }

    /// Returns the id of a member's membership, and the role.
    pub(super) fn membership_of(&self, user: &str) -> Option<(u64, RoomRole)> {
        self.0.get(user).filter(|member| !member.is_returning).map(|member| (member.id, member.role))
    }

    fn current(&self, user: &Handle) -> Option<&Membership> {
        self.0.get(user.as_str()).filter(|member| !member.is_returning)
    }
}

fn membership_event(op: RosterOp, user: &Handle, role: RoomRole, key: &[u8]) -> RosterEvent {
    RosterEvent {
        op: op.into(),
        subject_user: user.to_string(),
        role: role.into(),
        subject_key_fingerprint: Bytes::copy_from_slice(key),
        ..RosterEvent::default()
    }
}

#[compiled_once]
impl Client {
    /// Returns the rooms in which a user is a member, or has schedules or consumers, as the nodes report them. A
    /// cluster admin sees all such rooms, and other callers see those that they may read.
    #[doc(hidden)]
    pub async fn dependencies(&self, user: &Handle) -> Result<Vec<v1::Dependency>, Error> {
        list_all(|page_token| async move {
            let request = v1::ListDependenciesRequest { user: user.to_string(), page_token };
            let page = self.core.dependencies_page(&self.core.target(Target::Any), request).await?;
            Ok((page.rooms, page.next_page_token))
        })
        .await
    }

    /// Transfers the consumer `name` from the user `from` to the user `to`, with its position, waiting jobs and dead
    /// letters, but without any encryption keys. The caller must manage the room. Succeeds if the consumer does not
    /// exist.
    #[doc(hidden)]
    pub async fn hand_over_consumer(
        &self,
        room: impl Into<RoomKey>,
        from: &Handle,
        name: &ConsumerName,
        to: &Handle,
    ) -> Result<(), Error> {
        let request = v1::HandOverConsumerRequest {
            room: Some(room.into().wire()),
            user: from.to_string(),
            name: name.to_string(),
            successor: to.to_string(),
        };
        self.core.consumer_hand_over(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Removes a room that nobody can manage any more, because each of its admins is revoked or has a new key. Needs
    /// the cluster's admin role. Devices that remember the room refuse a new room with the same subject until they
    /// [accept it](crate::e2e::Sealer::replacement).
    #[doc(hidden)]
    pub async fn free_room(&self, room: RoomId) -> Result<(), Error> {
        let request = v1::FreeRoomRequest { room_id: room.to_bytes() };
        self.core.room_free(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Gives the user `to` at least the role that `from` has in a room, adding `to` under `key` if needed. Returns
    /// whether the roster changed.
    pub(crate) async fn pass_role(
        &self,
        subject: &Subject,
        from: &Handle,
        to: &Handle,
        key: [u8; 32],
    ) -> Result<bool, Error> {
        let change = |chain: &RosterChain| {
            let role = chain.members.current(from)?.role;
            match chain.members.current(to) {
                Some(successor) => (successor.role < role).then(|| membership_event(RosterOp::Role, to, role, &key)),
                None => Some(membership_event(RosterOp::Add, to, role, &key)),
            }
        };
        Ok(self.append_optional_event(&subject.into(), Some(subject), change).await?.is_some())
    }

    /// Records in a room's roster that these devices of a member with the user key `key` are revoked. Returns whether the
    /// roster changed.
    pub(crate) async fn end_member_devices(
        &self,
        subject: &Subject,
        user: &Handle,
        key: [u8; 32],
        devices: &[DeviceId],
    ) -> Result<bool, Error> {
        let mut has_changed = false;
        for part in devices.chunks(ENDED_DEVICES_PER_EVENT) {
            // Older clients take the event for a change of the role that changes nothing.
            let change = |chain: &RosterChain| {
                let member = chain.members.current(user).filter(|member| member.key == key[..])?;
                let lacking = part.iter().filter(|device| !chain.ended_devices.contains(device));
                let ended_devices: Vec<_> = lacking.map(|device| device.to_bytes()).collect();
                let event = RosterEvent { ended_devices, ..membership_event(RosterOp::Role, user, member.role, &key) };
                Some(event).filter(|event| !event.ended_devices.is_empty())
            };
            has_changed |= self.append_optional_event(&subject.into(), Some(subject), change).await?.is_some();
        }
        Ok(has_changed)
    }

    /// Replaces a member's user key in a room, by removing the member and adding them again with `key` and the same
    /// role. Returns whether the roster changed. The removal names the new key, so that a repeated call can tell it
    /// from an ordinary removal.
    pub(crate) async fn replace_member_key(
        &self,
        subject: &Subject,
        user: &Handle,
        key: [u8; 32],
    ) -> Result<bool, Error> {
        let remove = |chain: &RosterChain| {
            let earlier = chain.members.current(user).filter(|member| member.key != key[..])?;
            let removal = membership_event(RosterOp::Remove, user, RoomRole::Unspecified, &earlier.key);
            Some(RosterEvent { returning_key: Bytes::copy_from_slice(&key), ..removal })
        };
        let add = |chain: &RosterChain| {
            let member = chain.members.0.get(user.as_str()).filter(|member| member.is_returning)?;
            Some(membership_event(RosterOp::Add, user, member.role, &key))
        };
        self.append_optional_event(&subject.into(), Some(subject), remove).await?;
        Ok(self.append_optional_event(&subject.into(), Some(subject), add).await?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_removal_that_names_the_next_key_keeps_the_role() {
        let bob = "bob".parse().unwrap();
        let members = Memberships::default()
            .after(&membership_event(RosterOp::Add, &bob, RoomRole::Reader, &[1; 32]), &[0; 32])
            .after(&membership_event(RosterOp::Role, &bob, RoomRole::Admin, &[]), &[0; 32]);
        let removal = membership_event(RosterOp::Remove, &bob, RoomRole::Unspecified, &[]);

        assert!(members.clone().after(&removal, &[0; 32]).0.is_empty());
        let interrupted = members.after(&RosterEvent { returning_key: vec![2; 32].into(), ..removal }, &[0; 32]);
        assert!(interrupted.current(&bob).is_none());
        assert_eq!(interrupted.0["bob"].role, RoomRole::Admin);
    }
}
