//! Permits: a handler finds a room only through a [`Permit`], and builds an audited command only with an
//! [`AdminPermit`]. No other module can make either.
//!
//! A caller who has no right in a room gets "not found", whether the room exists or not. A refusal by the local replica
//! is checked again after a read barrier.

use std::pin::pin;

use bytes::Bytes;
use futures::future::maybe_done;
use unibus_machine::{AccessTarget, RoomAccess, decide, id_window_ms, other_key, takes_guests};
pub(super) use unibus_machine::{Action, Refusal};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::principal::Principal;
use unibus_proto::reason::credentials::user_revoked;
use unibus_proto::row::{DirectoryRow, MemberRow, RoomRow};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{CheckAccessResponse, Right, Room, RoomRef, UserRole, UserStatus, room_ref};
use unibus_raft_store::env::Env;
use unibus_trust::uses_keyrings;

use crate::service::{Caller, Failure, Outcome, Service};

/// Proof that the caller may take a certain action in a room, with the room's id, shard and row.
#[derive(Clone, Debug)]
pub(super) struct Permit {
    pub(super) room: RoomId,
    pub(super) shard: GroupId,
    pub(super) row: RoomRow,
    rights: RoomAccess,
}

impl Permit {
    /// Returns the caller's membership in the room; `None` if the caller is not a member.
    pub(super) fn member(&self) -> Option<&MemberRow> {
        self.rights.member.as_ref()
    }

    /// Returns the sequence at which the caller became a member of the room; 0 if the caller is not a member.
    pub(super) fn member_since_sequence(&self) -> u64 {
        self.member().map_or(0, |member| member.since_sequence)
    }

    /// True if the caller may publish a message that is signed under the user key with this fingerprint.
    pub(super) fn accepts_signer(&self, key: &[u8; 32]) -> bool {
        self.rights.decide(Action::Publish, &self.row, key).is_ok()
    }
}

/// Proof that the caller is an admin of the cluster, or came through the node's local socket.
#[derive(Clone, Copy)]
pub(super) struct AdminPermit<'a>(&'a Caller);

impl AdminPermit<'_> {
    /// The admin's name for the audit log.
    pub(super) fn actor(self) -> String {
        self.0.actor()
    }
}

/// The room that a request names, by id or by subject: a parsed [`RoomRef`].
#[derive(Clone, Debug)]
pub(super) enum RoomLookup {
    Id(RoomId),
    Subject(Subject),
}

impl RoomLookup {
    pub(super) fn of(reference: Option<&RoomRef>) -> Outcome<Self> {
        match reference.and_then(|reference| reference.room.as_ref()) {
            Some(room_ref::Room::RoomId(id)) => Ok(Self::Id(RoomId::from_bytes(id)?)),
            Some(room_ref::Room::Subject(subject)) => Ok(Self::Subject(subject.parse()?)),
            None => Err(Failure::invalid("room: not set, expected a room id or a subject")),
        }
    }

    /// Returns the room's id, or a hash of its subject if the request names no id. The result serves to choose a shard
    /// for a room that does not exist.
    fn placement_id(&self) -> RoomId {
        match self {
            Self::Id(id) => *id,
            Self::Subject(subject) => {
                let mut id = [0; 16];
                id.copy_from_slice(&sha256(subject.as_str().as_bytes())[..16]);
                RoomId(id)
            }
        }
    }

    /// Builds the `RoomNotFound` failure, which is the same for an absent room and for a room that the caller may not
    /// read.
    pub(super) fn not_found(&self) -> Failure {
        let name = match self {
            Self::Id(id) => id.to_string(),
            Self::Subject(subject) => subject.to_string(),
        };
        let message = format!("room {name}: not found, or you may not read it; ask one of its admins to add you");
        Failure::new(ErrorCode::RoomNotFound, message)
    }
}

fn revoked_failure(user: &Handle) -> Failure {
    Failure::forbidden(format!("{}; an admin can reinstate it", user_revoked(user)))
}

impl<E: Env> Service<E> {
    /// Returns proof that the caller is an admin of the cluster or uses the local socket, and fails otherwise. Before
    /// it refuses a caller, this node catches up with the metadata's leader, because it may not know a new admin yet.
    pub(super) async fn admin_permit<'a>(&self, caller: &'a Caller, what: &str) -> Outcome<AdminPermit<'a>> {
        let handle = match caller {
            Caller::Local | Caller::User { role: UserRole::Admin, .. } => return Ok(AdminPermit(caller)),
            Caller::User { handle, .. } => handle,
        };
        self.shards().barrier(GroupId::META).await?;
        let user = self.shards().meta().view(|machine| machine.user(handle));
        if user.is_some_and(|user| user.role() == UserRole::Admin && user.status() != UserStatus::Revoked) {
            return Ok(AdminPermit(caller));
        }
        Err(Failure::forbidden(format!("{what}: {handle} is not an admin of the cluster; ask an admin to do this")))
    }

    /// Describes the device and node through which an admin's request came, for the `origin` field of audited commands.
    pub(super) fn audit_origin(&self, AdminPermit(caller): AdminPermit<'_>) -> String {
        self.origin_of(caller)
    }

    /// Like [`audit_origin`](Self::audit_origin), for a command whose own signatures authorize it.
    pub(super) fn origin_of(&self, caller: &Caller) -> String {
        let node = self.shards().name_of(self.node());
        match caller {
            Caller::User { device, .. } => format!("device {device} through {node}"),
            Caller::Local => format!("local socket of {node}"),
        }
    }

    /// Returns a permit with which an admin of the cluster can describe, purge or wipe any room; `None` if the local
    /// replicas lack the room.
    pub(super) fn operator_permit(&self, AdminPermit(caller): AdminPermit<'_>, wanted: &RoomLookup) -> Option<Permit> {
        self.look_up_room_access(caller.user().ok()?.0, self.locate_room(wanted)?)
    }

    /// Returns a permit without any right, with which the roster of any room can be read for an opening; `None` if the
    /// local replicas lack the room.
    pub(super) fn roster_permit(&self, _: AdminPermit<'_>, wanted: &RoomLookup) -> Option<Permit> {
        let (room, shard) = self.locate_room(wanted)?;
        let row = self.shards().group(shard).ok()?.view(|machine| machine.room(room))?;
        Some(Permit { room, shard, row, rights: RoomAccess::default() })
    }

    /// Checks that the caller may take `action` in a room, and returns a permit as proof. The local replicas suffice to
    /// allow the action. Before refusing it, this node catches up with the leaders and checks again.
    pub(super) async fn permit(&self, caller: &Caller, wanted: &RoomLookup, action: Action) -> Outcome<Permit> {
        match self.local_permit(caller.user()?.0, wanted, action) {
            Some(permit) => Ok(permit),
            None => self.linearizable_permit(caller, wanted, action).await,
        }
    }

    /// Returns a permit if the local replicas allow `user` to take `action` in a room. The replicas may be out of date,
    /// because no leader is asked.
    pub(super) fn local_permit(&self, user: &Handle, wanted: &RoomLookup, action: Action) -> Option<Permit> {
        self.look_up_room_access(user, self.locate_room(wanted)?)
            .filter(|permit| self.decide_action(user, permit, action).is_ok())
    }

    /// Returns a permit if the local replicas allow `user` to read `room`. Searches all shards, because a new room may
    /// appear in its shard before it appears in this node's copy of the list of rooms.
    pub(super) fn find_read_permit_in_shards(&self, user: &Handle, room: RoomId) -> Option<Permit> {
        let shards = self.shards().ids().filter(|group| !group.is_meta());
        let places = self.locate_room(&RoomLookup::Id(room)).into_iter().chain(shards.map(|shard| (room, shard)));
        places
            .filter_map(|place| self.look_up_room_access(user, place))
            .find(|it| self.decide_action(user, it, Action::Read).is_ok())
    }

    /// Returns whether `user` could read the permit's room without being a member.
    pub(super) fn reads_by_grant(&self, user: &Handle, permit: &Permit) -> bool {
        let (Ok(replica), Ok(subject)) = (self.shards().group(permit.shard), permit.row.subject.parse()) else {
            return false;
        };
        let target = AccessTarget::of_room(subject, &permit.row, None, Right::Subscribe);
        decide(Right::Subscribe, &target, &replica.view(|machine| machine.standing(user))).allows()
    }

    /// Returns a permit for `action` in a room after read barriers, so that the decision reflects all committed
    /// changes.
    pub(super) async fn linearizable_permit(
        &self,
        caller: &Caller,
        wanted: &RoomLookup,
        action: Action,
    ) -> Outcome<Permit> {
        let (user, _) = caller.user()?;
        // An absent room takes the same steps as one that the caller may not read, so that not even the time tells
        // them apart.
        let shard_of = |located: Option<(RoomId, GroupId)>| {
            located.map_or_else(|| self.shards().place_room(wanted.placement_id()), |(_, shard)| shard)
        };
        let expected = self.locate_room(wanted);
        let mut in_shard = pin!(maybe_done(self.shards().barrier(shard_of(expected))));
        let mut in_meta = pin!(self.shards().barrier(GroupId::META));
        tokio::select! {
            biased;
            confirmed = &mut in_meta => confirmed?,
            () = &mut in_shard => in_meta.await?,
        }

        // If the directory was out of date, the barrier that ran beside it may be of another shard, or too early.
        let located = self.locate_room(wanted);
        if located == expected {
            in_shard.as_mut().await;
            in_shard.take_output().transpose()?;
        } else {
            self.shards().barrier(shard_of(located)).await?;
        }
        let found =
            self.local_permit(user, wanted, Action::Find).ok_or_else(|| self.no_access_failure(user, wanted))?;
        self.require_action(user, wanted, found, action)
    }

    /// Decides whether the holder of a permit may take an action in its room.
    pub(super) fn decide_action(&self, user: &Handle, permit: &Permit, action: Action) -> Result<(), Refusal> {
        // Messages, keyrings and roster events name their user key, which is compared when their signature is verified.
        let mut key = Bytes::new();
        if permit.rights.manage && matches!(action, Action::Moderate | Action::Purge) {
            let replica = self.shards().group(permit.shard).map_err(|_| Refusal::NoRight)?;
            key = replica.view(|machine| machine.access(&Principal::User(user.clone())).key_fingerprint);
        }
        permit.rights.decide(action, &permit.row, &key)
    }

    /// Returns `permit` if it also allows `action`, and otherwise the failure that explains the refusal.
    pub(super) fn require_action(
        &self,
        user: &Handle,
        wanted: &RoomLookup,
        permit: Permit,
        action: Action,
    ) -> Outcome<Permit> {
        let Err(refusal) = self.decide_action(user, &permit, action) else { return Ok(permit) };
        let subject = &permit.row.subject;
        let message = match action {
            _ if refusal == Refusal::OtherKey => other_key(&permit.row, user.as_str()).message,
            Action::Find | Action::SeeAudience | Action::Read => return Err(wanted.not_found()),
            Action::Publish => format!(
                "publish to room {}: {user} is a reader in this room, and readers may not publish; ask an admin of \
                 the room to give you the role `member`",
                permit.room
            ),
            Action::Purge => format!("purge {subject}: {user} is not an admin of the room; ask one of its admins"),
            _ => format!("{user} is not an admin of room {subject}; ask one of its admins"),
        };
        Err(self.advise_if_no_admin(permit.shard, permit.room, Failure::forbidden(message)))
    }

    /// Returns whether a user, with their current key, has `right` on a subject, and the rule that decides it. A room
    /// that does not exist is treated like a new room.
    pub(super) async fn explain_access(
        &self,
        user: &Handle,
        subject: Subject,
        right: Right,
    ) -> Outcome<CheckAccessResponse> {
        let place = self.locate_room(&RoomLookup::Subject(subject.clone()));
        if let Some((_, shard)) = place {
            self.shards().barrier(shard).await?;
        }
        let (row, rights) =
            place.and_then(|at| self.look_up_room_access(user, at)).map(|it| (it.row, it.rights)).unwrap_or_default();
        let standing = self.shards().meta().view(|machine| machine.standing(user));
        let target = AccessTarget::of_room(subject.clone(), &row, rights.member.as_ref().map(MemberRow::role), right);
        let rule = decide(right, &target, &standing);
        let refusal = Action::of(right).and_then(|it| rights.decide(it, &row, &standing.own.key_fingerprint).err());
        if rule.allows() && refusal == Some(Refusal::OtherKey) {
            return Ok(CheckAccessResponse { allowed: false, rule: other_key(&row, user.as_str()).message });
        }
        if rule.allows()
            && right == Right::Create
            && let Err(refusal) = self.shards().meta().view(|machine| machine.check_entitlement(user, &subject))
        {
            return Ok(CheckAccessResponse { allowed: false, rule: refusal.message });
        }
        Ok(CheckAccessResponse { allowed: rule.allows(), rule: rule.to_string() })
    }

    /// Builds the failure for a room that the user cannot access. A revoked user learns of the revocation, a user who
    /// had access to a removed room learns of the removal, and all others get "not found".
    pub(super) fn no_access_failure(&self, user: &Handle, wanted: &RoomLookup) -> Failure {
        // The user may have been revoked during the call.
        if self.shards().meta().view(|machine| machine.user(user)).is_some_and(|it| it.status() == UserStatus::Revoked)
        {
            return revoked_failure(user);
        }
        match self.removed_room_permit(user, wanted) {
            Some(Permit { row, .. }) => {
                let message = format!(
                    "room {}: an admin of the room or of the cluster has removed it, with all its messages",
                    row.subject
                );
                Failure::new(ErrorCode::RoomClosed, message)
            }
            None => wanted.not_found(),
        }
    }

    /// Returns a permit for a removed room, if the user had any right in it. The room can be found only by id, because
    /// its subject was freed and may name another room by now.
    pub(super) fn removed_room_permit(&self, user: &Handle, wanted: &RoomLookup) -> Option<Permit> {
        let room = match wanted {
            RoomLookup::Id(room) => *room,
            RoomLookup::Subject(_) => self.locate_room(wanted)?.0,
        };
        self.look_up_removed_room(user, room).filter(|permit| permit.rights.any())
    }

    /// Returns a permit with which an admin of the cluster can wipe any removed room; `None` if no shard knows the room
    /// as removed.
    pub(super) fn removed_room_operator_permit(
        &self,
        AdminPermit(caller): AdminPermit<'_>,
        room: RoomId,
    ) -> Option<Permit> {
        self.look_up_removed_room(caller.user().ok()?.0, room)
    }

    fn look_up_removed_room(&self, user: &Handle, room: RoomId) -> Option<Permit> {
        let in_shard = |shard| {
            let (row, rights) =
                self.shards().group(shard).ok()?.view(|machine| machine.removed_room_access(room, user))?;
            Some(Permit { room, shard, row, rights })
        };
        self.shards().ids().filter(|group| !group.is_meta()).find_map(in_shard)
    }

    /// Builds the failure that tells a user why they may no longer read a room.
    pub(super) fn lost_access_failure(
        &self,
        user: &Handle,
        shard: GroupId,
        room: RoomId,
        wanted: &RoomLookup,
    ) -> Failure {
        let told = self.shards().group(shard).map(|replica| {
            let principal = Principal::User(user.clone());
            replica.view(|machine| machine.access(&principal).status())
        });
        match told {
            Ok(UserStatus::Revoked) => revoked_failure(user),
            _ if self.removed_room_permit(user, &RoomLookup::Id(room)).is_some() => {
                self.no_access_failure(user, &RoomLookup::Id(room))
            }
            _ => wanted.not_found(),
        }
    }

    /// Returns a room's shard without checking any right. It serves membership changes that a non-member submits, which
    /// their own signatures must authorize.
    pub(super) fn shard_for_outsider(&self, wanted: &RoomLookup) -> Option<GroupId> {
        Some(self.locate_room(wanted)?.1)
    }

    /// Reads a room and the user's rights in it from the local replica. The result is not checked against any action
    /// yet.
    fn look_up_room_access(&self, user: &Handle, (room, shard): (RoomId, GroupId)) -> Option<Permit> {
        let (row, rights) = self.shards().group(shard).ok()?.view(|machine| machine.room_access(room, user))?;
        Some(Permit { room, shard, row, rights })
    }

    /// Returns a room's id and shard, according to this node's copy of the cluster's list of rooms.
    fn locate_room(&self, wanted: &RoomLookup) -> Option<(RoomId, GroupId)> {
        self.shards().meta().view(|machine| {
            let room = match wanted {
                RoomLookup::Id(room) => *room,
                RoomLookup::Subject(subject) => machine.room_of(subject)?,
            };
            let DirectoryRow { shard, .. } = machine.directory(room)?;
            Some((room, GroupId(shard)))
        })
    }

    /// Builds the API's description of the permit's room, including the caller's role in it.
    pub(super) fn describe_room(&self, permit: &Permit) -> Room {
        let replica = self.shards().group(permit.shard).ok();
        let leader = replica.and_then(|replica| replica.leader());
        let id_reach_ms = replica.as_ref().and_then(|it| it.view(|machine| machine.id_reach_ms(permit.room)));
        let ids_since_ms = replica.as_ref().map_or(0, |it| it.view(|machine| machine.ids_since_ms(permit.room)));
        let history = replica.map(|it| it.view(|machine| machine.history())).unwrap_or_default();
        let row = permit.row.clone();
        Room {
            room_id: permit.room.to_bytes(),
            subject: row.subject,
            policy: row.policy,
            shard: permit.shard.0,
            floor: row.floor,
            head: row.next_sequence.saturating_sub(1),
            roster_height: row.roster_height,
            roster_hash: row.roster_hash,
            members: row.members,
            epoch: row.epoch,
            created_ms: row.created_ms,
            size_bytes: row.size_bytes,
            own_role: permit.rights.role().into(),
            leader: leader.map_or(0, |leader| leader.0),
            until_acked: row.until_acked,
            keyrings: uses_keyrings(&permit.row),
            guests: takes_guests(&permit.row),
            feature_level: self.shards().served_level(),
            id_window_ms: id_window_ms(&permit.row).min(id_reach_ms.unwrap_or(u64::MAX)),
            history,
            ids_since_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_room_reference_is_checked_at_the_door() {
        let wanted = |room| RoomLookup::of(Some(&RoomRef { room: Some(room) }));
        assert!(RoomLookup::of(None).is_err());
        assert!(wanted(room_ref::Room::RoomId(vec![1; 15].into())).is_err());
        assert!(wanted(room_ref::Room::Subject("a.*".into())).is_err());
        let found = wanted(room_ref::Room::Subject("ops.dpkg".into())).expect("a subject");
        assert!(found.not_found().message.contains("ops.dpkg"));
        assert_eq!(found.not_found().code, ErrorCode::RoomNotFound);
    }
}
