//! Runs operations that span several Raft groups as a series of steps. A new room is reserved in meta, created in its
//! shard, and then activated in meta. A removed room is closed in its shard, and then deleted from meta. Each step may
//! be repeated and may arrive late; the leader of meta completes interrupted operations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, GroupId, RoomId};
use unibus_proto::log::{RoomActivate, RoomCreate, RoomForget, RoomReserve, proposal::Command, reply::Reply};
use unibus_proto::row::DirectoryRow;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ActorProof, RosterEvent, RosterOp, Signed};
use unibus_raft_store::env::{Env, pause};

use super::check::unexpected_reply;
use super::{Outcome, Service};

/// Pause between two rounds of completing interrupted operations. An operation is resumed only when two rounds have
/// seen it pending, because until then its original call may still be running.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of rooms with an unfinished creation or removal that the background task reads from a Raft group in
/// one round.
const ROOMS_PER_ROUND_MAX: usize = 256;

impl<E: Env> Service<E> {
    /// Creates a room in three steps: reserves it in the cluster's metadata, creates it in its shard, and marks it as
    /// active. Returns true if this call created the room.
    pub(super) async fn run_room_creation(
        &self,
        room: RoomId,
        subject: &Subject,
        event: &Signed,
        actor: &ActorProof,
        spare_admin: Option<Signed>,
    ) -> Outcome<bool> {
        let shard = self.shards().place_room(room).0;
        let reserve = RoomReserve { event: Some(event.clone()), actor: Some(actor.clone()), shard, spare_admin };
        let reserved = loop {
            match self.shards().propose(GroupId::META, Command::RoomReserve(reserve.clone())).await {
                Ok((_, Reply::Room(reply))) => break reply,
                Ok((_, other)) => return Err(unexpected_reply("room reserve", &other)),
                Err(failure) if failure.code == ErrorCode::AlreadyExists => {
                    let is_freed = self.complete_operation_on(subject).await?;
                    if !is_freed {
                        return Err(failure);
                    }
                }
                Err(failure) => return Err(failure),
            }
        };
        // The recorded shard is authoritative: the room may have been placed by other rules.
        let created = self.create_and_activate_room(room, RoomReserve { shard: reserved.shard, ..reserve }).await?;
        Ok(reserved.created || created)
    }

    /// Completes the creation or the removal of the room that holds `subject`, and returns whether that has freed the
    /// subject. A caller who is told that the room exists must also find it, even if the call that creates or removes
    /// it is still running or was interrupted.
    async fn complete_operation_on(&self, subject: &Subject) -> Outcome<bool> {
        self.shards().barrier(GroupId::META).await?;
        let holder = self.shards().meta().view(|machine| {
            let room = machine.room_of(subject)?;
            Some((room, machine.directory(room)?))
        });
        let Some((room, entry)) = holder else { return Ok(false) };
        let shard = GroupId(entry.shard);
        if let Some(reservation) = pending_reservation(entry) {
            self.create_and_activate_room(room, reservation).await?;
            return Ok(false);
        }

        // Without a barrier, so that the answer for a room in use needs no leader of its shard.
        let row = self.shards().group(shard).ok().and_then(|replica| replica.view(|machine| machine.room(room)));
        let is_removed = row.is_some_and(|row| row.closed_ms > 0);
        if is_removed {
            self.remove_room_from_directory(room, shard).await?;
        }
        Ok(is_removed)
    }

    async fn create_and_activate_room(&self, room: RoomId, reservation: RoomReserve) -> Outcome<bool> {
        let RoomReserve { event, actor, shard, spare_admin } = reservation;
        let shard = GroupId(shard);
        let create = RoomCreate { event, actor, until_acked: true, spare_admin };
        let created = match self.shards().propose_and_see(shard, Command::RoomCreate(create)).await {
            Ok((_, Reply::Room(reply))) => reply.created,
            Ok((_, other)) => return Err(unexpected_reply("room create", &other)),
            // A late repetition: the room was removed meanwhile, and must not stay reserved.
            Err(failure) if failure.code == ErrorCode::RoomClosed => {
                self.shards().barrier(shard).await?;
                self.remove_room_from_directory(room, shard).await?;
                return Err(failure);
            }
            Err(failure) => return Err(failure),
        };
        let activate = RoomActivate { room_id: room.to_bytes() };
        self.shards().propose_and_see(GroupId::META, Command::RoomActivate(activate)).await?;
        Ok(created)
    }

    /// Deletes a removed room from the cluster's list of rooms, which frees its subject. Before that, all shards are
    /// told which locks were held in the room, so that those locks cannot be taken again at once. This node must have
    /// applied the removal.
    pub(super) async fn remove_room_from_directory(&self, room: RoomId, shard: GroupId) -> Outcome<()> {
        if let Some(orphaned) = self.shards().group(shard)?.view(|machine| machine.orphaned_locks(room)) {
            let pause_locks = |shard| self.shards().propose(shard, Command::LocksOrphaned(orphaned.clone()));
            let pauses: Vec<_> = self.shards().ids().filter(|group| !group.is_meta()).map(pause_locks).collect();
            try_join_all(pauses).await?;
        }

        let (actor, origin) = self.room_removal_signer(room, shard).unwrap_or_default();
        let forget = Command::RoomForget(RoomForget { room_id: room.to_bytes(), actor, origin });
        self.shards().propose_and_see(GroupId::META, forget.clone()).await?;
        // If this fails, the leader of meta repeats all steps, which at most prolongs the pause of the locks.
        drop(self.shards().propose(shard, forget).await);
        Ok(())
    }

    /// The user and the device that have signed the removal of a room, for the audit log.
    fn room_removal_signer(&self, room: RoomId, shard: GroupId) -> Option<(String, String)> {
        let replica = self.shards().group(shard).ok()?;
        let row = replica.view(|machine| machine.room(room))?;
        let last = replica.view(|machine| machine.roster(room, row.roster_height, 1)).pop()?;
        let event: RosterEvent = last.event?.decode_unverified().ok()?;
        let device = DeviceId::from_bytes(&event.actor_device).ok()?;
        // Monitoring runs `unibusctl check` every minute, whose rooms would push all else out of the audit log.
        let is_probe = ["check", "check.sealed"].iter().any(|prefix| row.subject == format!("{prefix}.{device}"));
        (event.op() == RosterOp::Close && !is_probe).then(|| (event.actor_user, format!("device {device}")))
    }

    /// Completes interrupted room removals. `seen` has the rooms that were pending in the last round.
    async fn resume_pending_room_removals(&self, seen: &mut BTreeSet<RoomId>) {
        let mut waiting = BTreeSet::new();
        for shard in self.shards().ids().filter(|group| !group.is_meta()) {
            let Ok(replica) = self.shards().group(shard) else { continue };
            for room in replica.view(|machine| machine.pending_removals(ROOMS_PER_ROUND_MAX)) {
                if !seen.contains(&room) {
                    waiting.insert(room);
                    continue;
                }
                match self.remove_room_from_directory(room, shard).await {
                    Ok(()) => tracing::info!(%room, "finished the interrupted removal of a room"),
                    Err(failure) => tracing::warn!(%room, %failure, "a room's removal is not finished yet"),
                }
            }
        }
        *seen = waiting;
    }

    /// Periodically completes interrupted operations while this node leads the metadata group: creations and removals
    /// of rooms, changes to access rights, and revocations. Also cleans up after invitations. Never returns.
    pub(super) async fn resume_interrupted_operations(self) {
        let (mut seen, mut told, mut revoked) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let mut removed = BTreeSet::new();
        let mut invitee_cursors = BTreeMap::new();
        loop {
            pause::<E>(RECONCILE_INTERVAL).await;
            self.drop_journals_if_open();
            let meta = self.shards().meta();
            if meta.leader() != Some(self.node()) {
                (seen, told, revoked) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
                removed.clear();
                continue;
            }
            self.resume_pending_fences(&mut told).await;
            self.resume_pending_revocations(&mut revoked).await;
            self.resume_pending_room_removals(&mut removed).await;
            let pending = meta.view(|machine| machine.pending_rooms(ROOMS_PER_ROUND_MAX));
            let waiting: BTreeSet<RoomId> = pending.iter().map(|(room, _)| *room).collect();
            for (room, row) in pending {
                if seen.contains(&room) {
                    self.resume_room_creation(room, row).await;
                }
            }
            seen = waiting;
            Box::pin(self.delete_ended_invitees(&mut invitee_cursors)).await;
        }
    }

    async fn resume_room_creation(&self, room: RoomId, row: DirectoryRow) {
        let Some(reservation) = pending_reservation(row) else { return };
        match self.create_and_activate_room(room, reservation).await {
            Ok(_) => tracing::info!(%room, "finished the interrupted creation of a room"),
            Err(failure) => tracing::warn!(%room, %failure, "a room's creation is not finished yet"),
        }
    }
}

/// Returns the reservation of a room whose creation is unfinished, or `None` if the room is active.
fn pending_reservation(row: DirectoryRow) -> Option<RoomReserve> {
    let DirectoryRow { active, event, actor, shard, spare_admin, .. } = row;
    (!active).then_some(RoomReserve { event, actor, shard, spare_admin })
}
