//! Determines the sequence at which a subscription starts in each room.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::position::is_same_history;
use unibus_proto::v1::{Restore, RoomPosition, SubscribeRequest, start_from::From};
use unibus_raft_store::env::Env;

use super::ROOMS_PER_SUBSCRIPTION_MAX;
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::rooms::messages::check_sequence_in_range;
use crate::service::rooms::restores::{earlier_cut, time_in};
use crate::service::{Failure, Outcome, Service};

/// Returns the sequence at which a request resumes each room. Fails if the request names too many rooms.
pub(super) fn resume_positions(request: &SubscribeRequest) -> Outcome<BTreeMap<RoomId, u64>> {
    let found = request.resume.len();
    if found > ROOMS_PER_SUBSCRIPTION_MAX {
        return Err(Failure::invalid(format!(
            "resume: found {found} positions, but a subscription can resume at most {ROOMS_PER_SUBSCRIPTION_MAX} \
             rooms, with one position each; use several subscriptions with narrower filters"
        )));
    }
    let position = |position: &RoomPosition| Ok((RoomId::from_bytes(&position.room_id)?, position.next_sequence));
    request.resume.iter().map(position).collect()
}

/// Returns the rooms in which the subscriber accepts that its position was deleted.
pub(super) fn interrupted_rooms(request: &SubscribeRequest) -> Outcome<BTreeSet<RoomId>> {
    let ids = request.interrupted_room_ids.iter().filter(|_| request.accepts_interruptions);
    ids.map(|id| Ok(RoomId::from_bytes(id)?)).collect()
}

impl<E: Env> Service<E> {
    /// Returns, for each room, the first sequence that the subscriber read from a restored cluster whose restore this
    /// cluster has no record of. The entries from that sequence on may differ here.
    fn first_sequences_after_unknown_restores(&self, request: &SubscribeRequest) -> Outcome<BTreeMap<RoomId, u64>> {
        let meta = self.shards().group(GroupId::META)?;
        let mut lowest = BTreeMap::new();
        for first in
            request.restored_from.iter().filter(|it| meta.view(|machine| machine.is_history_unknown(it.history)))
        {
            let sequence = lowest.entry(RoomId::from_bytes(&first.room_id)?).or_insert(first.sequence);
            *sequence = first.sequence.min(*sequence);
        }
        Ok(lowest)
    }

    /// Returns the rooms whose position in a request this node's replicas do not know, each with its cut. After a
    /// barrier, that means that all disks were rolled back.
    fn cuts_of_rollback(&self, user: &Handle, request: &SubscribeRequest) -> Outcome<BTreeMap<RoomId, u64>> {
        let mut cuts = BTreeMap::new();
        for position in &request.resume {
            let room = RoomId::from_bytes(&position.room_id)?;
            let time_ms = if position.time_ms > 0 { position.time_ms } else { request.history.map_or(0, time_in) };
            if time_ms > 0
                && let Some(permit) = self.local_permit(user, &RoomLookup::Id(room), Action::Read)
                && let Some(cut) = self.cut_of_rollback(&permit, position.next_sequence, time_ms)?
            {
                cuts.insert(room, cut);
            }
        }
        Ok(cuts)
    }

    /// Moves the positions in `resume` that were read before a restore or a rollback back to the first sequence that it
    /// may have changed. Returns the notice for the subscriber; `None` if the subscriber already knows the last restore,
    /// and has lost nothing.
    pub(super) async fn rewind_positions_after_restore(
        &self,
        user: &Handle,
        request: &SubscribeRequest,
        resume: &mut BTreeMap<RoomId, u64>,
    ) -> Outcome<Option<Restore>> {
        let history = self.history_id_of(GroupId::META)?;
        let Some(read_in) = request.history else {
            return Ok((history != 0).then(|| Restore { history, ..Restore::default() }));
        };
        // A subscriber that names a dated history learns the plain one.
        let without_loss = |history| (history != read_in).then(|| Restore { history, ..Restore::default() });
        if is_same_history(history, read_in) && self.cuts_of_rollback(user, request)?.is_empty() {
            return Ok(without_loss(history));
        }

        // A node that has joined since the restore may not have applied it yet, and one that lags lacks entries too.
        self.shards().barriers(self.shards().ids()).await?;
        let mut restore = Restore { history: self.history_id_of(GroupId::META)?, ..Restore::default() };
        let rolled_back = self.cuts_of_rollback(user, request)?;
        if is_same_history(restore.history, read_in) && rolled_back.is_empty() {
            return Ok(without_loss(restore.history));
        }
        let lost_from = self.first_sequences_after_unknown_restores(request)?;
        for (room, next) in std::mem::take(resume) {
            let Some(permit) = self.local_permit(user, &RoomLookup::Id(room), Action::Read) else {
                restore.missing_room_ids.push(room.to_bytes());
                continue;
            };
            let restored_from = lost_from.get(&room).copied().unwrap_or(next);
            let restored = self.safe_resume_sequence_after_restore(&permit, read_in, restored_from)?;
            // After an unknown restore, `restored_from` says more exactly than the times where the two timelines part.
            let has_exact_cut = lost_from.contains_key(&room);
            let rollback_cut = rolled_back.get(&room).copied().filter(|_| !has_exact_cut);
            let cut = earlier_cut(restored, rollback_cut).filter(|cut| *cut < next);
            let position = |next_sequence| RoomPosition { room_id: room.to_bytes(), next_sequence, time_ms: 0 };
            restore.cuts.extend(cut.map(position));
            resume.insert(room, cut.unwrap_or(next));
        }
        Ok(Some(restore))
    }

    /// Resolves `start` to the first sequence to deliver from a room.
    pub(in crate::service) async fn start_position(&self, permit: &Permit, start: From) -> Outcome<u64> {
        match start {
            From::Latest(_) => Ok(permit.row.next_sequence),
            From::Earliest(_) => Ok(permit.row.floor),
            From::Sequence(sequence) => check_sequence_in_range(&permit.row, sequence).map(|()| sequence),
            From::TimeMs(time_ms) => self.first_sequence_at(permit, time_ms).await,
        }
    }

    /// Returns the sequence of the first entry that was stored at or after the log time `time_ms`. It uses a binary
    /// search, since log time never decreases along a timeline.
    pub(in crate::service) async fn first_sequence_at(&self, permit: &Permit, time_ms: u64) -> Outcome<u64> {
        let mut low = permit.row.floor;
        let mut high = permit.row.next_sequence;
        while low < high {
            let middle = low + (high - low) / 2;
            // Deleted entries have no exact time, so the next stored entry stands in for them.
            let gaps = self.shards().group(permit.shard)?.view(|machine| machine.gaps(permit.room, middle..middle + 1));
            let stored = gaps.first().map_or(middle, |(gap, _)| gap.end);
            if stored >= high {
                high = middle;
                continue;
            }
            match self.read_timeline(permit.shard, permit.room, stored, 1, 1).await {
                Ok(found) if found.first().is_some_and(|entry| entry.at_ms < time_ms) => low = stored + 1,
                Ok(_) => high = middle,
                // Retention removed the entry meanwhile: it is too old for any subscriber.
                Err(failure) if failure.code == ErrorCode::OutOfRange => low = stored + 1,
                Err(failure) => return Err(failure),
            }
        }
        Ok(low)
    }
}
