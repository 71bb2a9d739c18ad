//! The calls of `SuccessionService`, and the roster events that pass a membership on to another user or key. The role
//! comes from the chain that an event continues, so a node cannot choose it.

use std::collections::BTreeMap;

use bytes::Bytes;
use unibus_proto::feature::SUCCESSION_LEVEL;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::DECODE_BYTES_MAX;
use unibus_proto::subject::Subject;
use unibus_proto::v1::succession_service_client::SuccessionServiceClient;
use unibus_proto::v1::{self, RoomRole, RosterEvent, RosterOp};

use super::signing::Chain;
use crate::transport::core::{CallFuture, Rpc, if_known, unary};
use crate::transport::nodes::Target;
use crate::{Client, Error, ErrorCode, Platform, RoomKey};

unary!(
    consumer_hand_over,
    SuccessionServiceClient,
    hand_over_consumer,
    v1::HandOverConsumerRequest,
    v1::HandOverConsumerResponse
);
unary!(room_free, SuccessionServiceClient, free_room, v1::FreeRoomRequest, v1::FreeRoomResponse);

/// The changes that a call has made in many rooms, and the rooms that it could not finish.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use = "some rooms may be left"]
pub struct Handover {
    /// The rooms whose members have changed.
    pub rooms: Vec<Subject>,
    /// The schedules that were signed again.
    pub schedules: Vec<(Subject, String)>,
    /// The consumers that have moved.
    pub consumers: Vec<(Subject, String)>,
    /// The rooms with earlier messages whose keys were not passed on: this device lacks them, or they are forward secret.
    pub lacking_keys: Vec<Subject>,
    /// The failures, of which a room may have several.
    pub left: Vec<(Subject, Error)>,
}

impl Handover {
    /// Records a failure in one room. An outage ends the whole call, because each further room would wait for it too.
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
    role: RoomRole,
    key: Bytes,
    /// The user was removed in order to be added again with `key`.
    is_returning: bool,
}

/// The members of a room after some events.
#[derive(Clone, Default)]
pub(crate) struct Memberships(BTreeMap<String, Membership>);

impl Memberships {
    /// The members after one more event.
    pub(super) fn after(mut self, event: &RosterEvent) -> Self {
        let before = self.0.remove(&event.subject_user);
        let role = event.role();
        let after = match event.op() {
            RosterOp::Create | RosterOp::Add => {
                Some(Membership { role, key: event.subject_key_fingerprint.clone(), is_returning: false })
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

    /// Returns whether a user is neither a member, nor was removed to make way for another key.
    pub(super) fn has_left(&self, user: &str) -> bool {
        !self.0.contains_key(user)
    }

    /// Returns whether a member was removed to make way for this key.
    pub(super) fn awaits(&self, key: [u8; 32]) -> bool {
        self.0.values().any(|member| member.is_returning && member.key == key[..])
    }

    fn current(&self, user: &Handle) -> Option<&Membership> {
        self.0.get(user.as_str()).filter(|member| !member.is_returning)
    }
}

fn event(op: RosterOp, user: &Handle, role: RoomRole, key: &[u8]) -> RosterEvent {
    RosterEvent {
        op: op.into(),
        subject_user: user.to_string(),
        role: role.into(),
        subject_key_fingerprint: Bytes::copy_from_slice(key),
        ..RosterEvent::default()
    }
}

impl<P: Platform> Client<P> {
    /// The rooms in which a user is a member, or has schedules or consumers, as the nodes report them. An admin of the
    /// cluster sees all rooms, and other callers those that they may read.
    #[doc(hidden)]
    pub async fn dependencies(&self, user: &Handle) -> Result<Vec<v1::Dependency>, Error> {
        let mut request = v1::ListDependenciesRequest { user: user.to_string(), page_token: String::new() };
        let mut rooms = Vec::new();
        loop {
            let attempt = |rpc: Rpc| -> CallFuture<Option<v1::ListDependenciesResponse>> {
                let request = rpc.request(request.clone());
                let mut client = SuccessionServiceClient::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
                Box::pin(async move { if_known(client.list_dependencies(request).await) })
            };
            let page = self.core.read(&self.core.target(Target::Any), attempt).await?.ok_or_else(|| {
                let message = format!("list the rooms of {user}: the node's version is too old for this; upgrade it");
                Error::new(ErrorCode::VersionSkew, message)
            })?;
            rooms.extend(page.rooms);
            if page.next_page_token.is_empty() {
                return Ok(rooms);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Gives a consumer of `from` to `to`, with its position, waiting jobs and dead letters, but without any keys. The
    /// caller must manage the room. A consumer that does not exist is no error.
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
        self.check_level(&format!("consumer {name}"), SUCCESSION_LEVEL, "hand a consumer over").await?;
        self.core.consumer_hand_over(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Removes a room whose admins are all revoked or have a new key. Needs the cluster's admin role. Devices that have
    /// pinned the room refuse the next one with its subject until they [accept it](crate::e2e::Sealer::replacement).
    #[doc(hidden)]
    pub async fn free_room(&self, room: RoomId) -> Result<(), Error> {
        self.check_level("remove room", SUCCESSION_LEVEL, "remove a room without a working admin").await?;
        let request = v1::FreeRoomRequest { room_id: room.to_bytes() };
        self.core.room_free(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Gives `to` at least the role of `from`, and returns whether that has changed the roster.
    pub(crate) async fn pass_role(
        &self,
        subject: &Subject,
        from: &Handle,
        to: &Handle,
        key: [u8; 32],
    ) -> Result<bool, Error> {
        let change = |chain: &Chain| {
            let role = chain.members.current(from)?.role;
            match chain.members.current(to) {
                Some(successor) => (successor.role < role).then(|| event(RosterOp::Role, to, role, &key)),
                None => Some(event(RosterOp::Add, to, role, &key)),
            }
        };
        Ok(self.append_if(&subject.into(), Some(subject), change).await?.is_some())
    }

    /// Removes a member who has another key, and adds the member with this key and the same role. Returns whether that
    /// has changed the roster. The removal names the key, so that a later call can tell it from any other removal.
    pub(crate) async fn replace_member_key(
        &self,
        subject: &Subject,
        user: &Handle,
        key: [u8; 32],
    ) -> Result<bool, Error> {
        let remove = |chain: &Chain| {
            let earlier = chain.members.current(user).filter(|member| member.key != key[..])?;
            let removal = event(RosterOp::Remove, user, RoomRole::Unspecified, &earlier.key);
            Some(RosterEvent { returning_key: Bytes::copy_from_slice(&key), ..removal })
        };
        let add = |chain: &Chain| {
            let member = chain.members.0.get(user.as_str()).filter(|member| member.is_returning)?;
            Some(event(RosterOp::Add, user, member.role, &key))
        };
        self.append_if(&subject.into(), Some(subject), remove).await?;
        Ok(self.append_if(&subject.into(), Some(subject), add).await?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_removal_that_names_the_next_key_keeps_the_role() {
        let bob = "bob".parse().unwrap();
        let members = Memberships::default()
            .after(&event(RosterOp::Add, &bob, RoomRole::Reader, &[1; 32]))
            .after(&event(RosterOp::Role, &bob, RoomRole::Admin, &[]));
        let removal = event(RosterOp::Remove, &bob, RoomRole::Unspecified, &[]);

        assert!(members.clone().after(&removal).0.is_empty());
        let interrupted = members.after(&RosterEvent { returning_key: vec![2; 32].into(), ..removal });
        assert!(interrupted.current(&bob).is_none());
        assert_eq!(interrupted.0["bob"].role, RoomRole::Admin);
    }
}
