//! Access to rooms. Without the right to read, a room is not found, whether it exists or not. A refusal by the local
//! replica is checked again after a read barrier.

use std::pin::pin;

use futures::future::maybe_done;
use unibus_machine::{RoomAccess, takes_guests, uses_keyrings};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::principal::Principal;
use unibus_proto::row::{DirectoryRow, RoomRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Room, RoomRef, UserStatus, room_ref};
use unibus_raft_store::env::Env;

use crate::service::{Caller, Failure, Outcome, Service};

/// A room that the caller found, with the caller's rights there. Only an admin of the cluster finds a room
/// without any.
#[derive(Clone, Debug)]
pub(in crate::service) struct Access {
    pub(in crate::service) room: RoomId,
    pub(in crate::service) shard: GroupId,
    pub(in crate::service) row: RoomRow,
    pub(in crate::service) may: RoomAccess,
}

impl Access {
    /// The sequence from which the caller is a member; 0 for others.
    pub(in crate::service) fn since(&self) -> u64 {
        self.may.member.as_ref().map_or(0, |member| member.since_sequence)
    }

    /// True if the caller may see the room's roster and its members' devices. Guests need both in order to encrypt.
    pub(in crate::service) fn shows_audience(&self) -> bool {
        self.may.subscribe || (self.may.publish && takes_guests(&self.row))
    }
}

/// A checked [`RoomRef`].
#[derive(Clone, Debug)]
pub(in crate::service) enum Wanted {
    Id(RoomId),
    Subject(unibus_proto::subject::Subject),
}

impl Wanted {
    pub(in crate::service) fn of(reference: Option<&RoomRef>) -> Outcome<Self> {
        match reference.and_then(|reference| reference.room.as_ref()) {
            Some(room_ref::Room::RoomId(id)) => Ok(Self::Id(RoomId::from_bytes(id)?)),
            Some(room_ref::Room::Subject(subject)) => Ok(Self::Subject(subject.parse()?)),
            None => Err(Failure::invalid("room: not set, expected a room id or a subject")),
        }
    }

    /// The id that determines the shard asked for an absent room.
    fn stand_in(&self) -> RoomId {
        match self {
            Self::Id(id) => *id,
            Self::Subject(subject) => {
                let mut id = [0; 16];
                id.copy_from_slice(&sha256(subject.as_str().as_bytes())[..16]);
                RoomId(id)
            }
        }
    }

    /// The same answer for an absent room and for one that the caller may not read.
    pub(in crate::service) fn not_found(&self) -> Failure {
        let name = match self {
            Self::Id(id) => id.to_string(),
            Self::Subject(subject) => subject.to_string(),
        };
        let message = format!("room {name}: not found, or you may not read it; ask one of its admins to add you");
        Failure::new(ErrorCode::RoomNotFound, message)
    }
}

impl<E: Env> Service<E> {
    /// A room that the caller may read, according to the local replica; linearizable when it seems absent.
    pub(in crate::service) async fn readable(&self, caller: &Caller, wanted: &Wanted) -> Outcome<Access> {
        match self.readable_here(caller.user()?.0, wanted) {
            Some(access) => Ok(access),
            None => self.readable_now(caller, wanted).await,
        }
    }

    /// Like [`readable`](Self::readable), but always linearizable.
    pub(in crate::service) async fn readable_now(&self, caller: &Caller, wanted: &Wanted) -> Outcome<Access> {
        let access = self.visible_now(caller, wanted).await?;
        if access.may.subscribe { Ok(access) } else { Err(wanted.not_found()) }
    }

    /// A room that [shows its audience](Access::shows_audience) to the caller, linearizable.
    pub(in crate::service) async fn with_audience_now(&self, caller: &Caller, wanted: &Wanted) -> Outcome<Access> {
        let access = self.visible_now(caller, wanted).await?;
        if access.shows_audience() { Ok(access) } else { Err(wanted.not_found()) }
    }

    /// A room where the caller has any right, linearizable. Callers that may only publish have to find it too.
    pub(in crate::service) async fn visible_now(&self, caller: &Caller, wanted: &Wanted) -> Outcome<Access> {
        let (user, _) = caller.user()?;
        // An absent room takes the same steps as one that the caller may not read, so that not even the time tells
        // them apart.
        let shard_of = |located: Option<(RoomId, GroupId)>| {
            located.map_or_else(|| self.shards().place_room(wanted.stand_in()), |(_, shard)| shard)
        };
        let expected = self.locate(wanted);
        let mut in_shard = pin!(maybe_done(self.shards().barrier(shard_of(expected))));
        let mut in_meta = pin!(self.shards().barrier(GroupId::META));
        tokio::select! {
            biased;
            confirmed = &mut in_meta => confirmed?,
            () = &mut in_shard => in_meta.await?,
        }

        // If the directory was out of date, the barrier that ran beside it may be of another shard, or too early.
        let located = self.locate(wanted);
        if located == expected {
            in_shard.as_mut().await;
            in_shard.take_output().transpose()?;
        } else {
            self.shards().barrier(shard_of(located)).await?;
        }
        self.visible_here(user, wanted).ok_or_else(|| self.gone(user, wanted))
    }

    /// A room that the caller may publish to.
    pub(in crate::service) async fn publishable(&self, caller: &Caller, room: RoomId) -> Outcome<Access> {
        let wanted = Wanted::Id(room);
        if let Some(access) = self.visible_here(caller.user()?.0, &wanted).filter(|access| access.may.publish) {
            return Ok(access);
        }
        let access = self.visible_now(caller, &wanted).await?;
        if access.may.publish {
            return Ok(access);
        }
        let (user, _) = caller.user()?;
        Err(Failure::forbidden(format!(
            "publish to room {room}: {user} is a reader in this room, and readers may not publish; ask an admin of \
             the room to give you the role `member`"
        )))
    }

    /// Refuses a room admin whose user key was replaced, before an action that carries no signature.
    pub(in crate::service) fn check_member_key(&self, user: &Handle, access: &Access) -> Outcome<()> {
        Ok(self
            .shards()
            .group(access.shard)?
            .view(|machine| machine.check_member_key(&access.row, &access.may, user))?)
    }

    /// A room that the user may read, according to the local replica.
    pub(in crate::service) fn readable_here(&self, user: &Handle, wanted: &Wanted) -> Option<Access> {
        self.visible_here(user, wanted).filter(|access| access.may.subscribe)
    }

    /// A room where the user has any right, according to the local replica.
    pub(in crate::service) fn visible_here(&self, user: &Handle, wanted: &Wanted) -> Option<Access> {
        let (room, shard) = self.locate(wanted)?;
        self.access_in(shard, room, user)
    }

    /// The failure for a room that the user does not see: those who had access to a removed room learn that it is
    /// gone.
    pub(in crate::service) fn gone(&self, user: &Handle, wanted: &Wanted) -> Failure {
        match self.removed(user, wanted) {
            Some(Access { row, .. }) => {
                let message = format!("room {}: one of its admins has removed it, with all its messages", row.subject);
                Failure::new(ErrorCode::RoomClosed, message)
            }
            None => wanted.not_found(),
        }
    }

    /// A removed room with the rights that the user had. The directory no longer has it, and its subject may stand
    /// for another room, so it is found by its id.
    pub(in crate::service) fn removed(&self, user: &Handle, wanted: &Wanted) -> Option<Access> {
        let room = match wanted {
            Wanted::Id(room) => *room,
            Wanted::Subject(_) => self.locate(wanted)?.0,
        };
        let in_shard = |shard| {
            let replica = self.shards().group(shard).ok()?;
            let found = replica.view(|machine| machine.removed_room_access(room, user));
            let (row, may) = found.filter(|(_, may)| may.any())?;
            Some(Access { room, shard, row, may })
        };
        self.shards().ids().filter(|group| !group.is_meta()).find_map(in_shard)
    }

    /// The failure of a user who has lost the right to read a room.
    pub(in crate::service) fn lost(&self, user: &Handle, shard: GroupId, room: RoomId, wanted: &Wanted) -> Failure {
        let told = self.shards().group(shard).map(|replica| {
            let principal = Principal::User(user.clone());
            replica.view(|machine| machine.access(&principal).status())
        });
        match told {
            Ok(UserStatus::Revoked) => Failure::forbidden(format!("user {user} is revoked; an admin can reinstate it")),
            _ if self.removed(user, &Wanted::Id(room)).is_some() => self.gone(user, &Wanted::Id(room)),
            _ => wanted.not_found(),
        }
    }

    /// Like [`visible_here`](Self::visible_here), in a given shard, even if the directory does not contain the room.
    pub(in crate::service) fn access_in(&self, shard: GroupId, room: RoomId, user: &Handle) -> Option<Access> {
        let replica = self.shards().group(shard).ok()?;
        let (row, may) = replica.view(|machine| machine.room_access(room, user)).filter(|(_, may)| may.any())?;
        Some(Access { room, shard, row, may })
    }

    /// Finds room and shard in the local directory.
    pub(in crate::service) fn locate(&self, wanted: &Wanted) -> Option<(RoomId, GroupId)> {
        self.shards().meta().view(|machine| {
            let room = match wanted {
                Wanted::Id(room) => *room,
                Wanted::Subject(subject) => machine.room_of(subject)?,
            };
            let DirectoryRow { shard, .. } = machine.directory(room)?;
            Some((room, GroupId(shard)))
        })
    }

    /// A room as its members see it.
    pub(in crate::service) fn describe(&self, access: &Access) -> Room {
        let replica = self.shards().group(access.shard).ok();
        let leader = replica.and_then(|replica| replica.leader());
        let now_ms = self.shards().log_time_now(access.shard);
        let known = replica.map(|it| it.view(|machine| (machine.ids_reach_ms(access.room, now_ms), machine.history())));
        let (ids_reach_ms, history) = known.unwrap_or_default();
        let row = access.row.clone();
        Room {
            room_id: access.room.to_bytes(),
            subject: row.subject,
            policy: row.policy,
            shard: access.shard.0,
            floor: row.floor,
            head: row.next_sequence.saturating_sub(1),
            roster_height: row.roster_height,
            roster_hash: row.roster_hash,
            members: row.members,
            epoch: row.epoch,
            created_ms: row.created_ms,
            size_bytes: row.size_bytes,
            own_role: access.may.role().into(),
            leader: leader.map_or(0, |leader| leader.0),
            until_acked: row.until_acked,
            keyrings: uses_keyrings(&access.row),
            guests: takes_guests(&access.row),
            feature_level: self.shards().feature_level(),
            ids_reach_ms,
            history,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_room_reference_is_checked_at_the_door() {
        let wanted = |room| Wanted::of(Some(&RoomRef { room: Some(room) }));
        assert!(Wanted::of(None).is_err());
        assert!(wanted(room_ref::Room::RoomId(vec![1; 15].into())).is_err());
        assert!(wanted(room_ref::Room::Subject("a.*".into())).is_err());
        let found = wanted(room_ref::Room::Subject("ops.dpkg".into())).expect("a subject");
        assert!(found.not_found().message.contains("ops.dpkg"));
        assert_eq!(found.not_found().code, ErrorCode::RoomNotFound);
    }
}
