//! The API with which clients recover after a restore of the cluster: where each room's timeline was cut, the signed
//! restore notices, and restoring one room with its consumers.

use std::time::Duration;

use unibus_machine::Machine;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{ConsumerName, GroupId, Handle, RoomId};
use unibus_proto::log::{ConsumerRestore, RoomRestore, proposal::Command};
use unibus_proto::position::DatedHistory;
use unibus_proto::v1::restore_room_request::Step;
use unibus_proto::v1::{
    FindCutRequest, FindCutResponse, ListRestoresResponse, PublishRequest, RestoreConsumerRequest,
    RestoreConsumerResponse, RestoreRoomRequest, RestoreRoomResponse, RoomCopy,
};
use unibus_raft_store::env::Env;
use unibus_trust::mutants;

use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service};

/// Retry delay for a publisher whose room is being filled from a backup. Most copies take a few seconds.
const COPY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns the time that the history of a position carries, or 0 if it is not dated.
pub(super) fn time_in(history: u64) -> u64 {
    DatedHistory::from_number(history).map_or(0, DatedHistory::time_ms)
}

/// Combines the cuts of a restore and of a rollback.
pub(super) fn earlier_cut(restored: Option<u64>, rolled_back: Option<u64>) -> Option<u64> {
    restored.into_iter().chain(rolled_back).min()
}

impl<E: Env> Service<E> {
    /// Carries out one step of filling a room from a backup. The caller must be an admin of the room, and also one of the
    /// cluster if the copy restores the senders.
    pub async fn restore_room(&self, caller: &Caller, request: RestoreRoomRequest) -> Outcome<RestoreRoomResponse> {
        let permit =
            self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Moderate).await?;
        if request.step() == Step::Unspecified {
            return Ok(RestoreRoomResponse { copy: permit.row.copy.clone() });
        }
        let (user, _) = caller.user()?;
        let copy = RoomCopy { user: user.to_string(), ..request.copy.unwrap_or_default() };
        if copy.restores_senders {
            self.admin_permit(caller, "restore the senders of messages").await?;
        }
        if self.shards().served_level() < FEATURE_LEVEL {
            let message =
                format!("restore a room: the cluster is below feature level {FEATURE_LEVEL}; upgrade all nodes");
            return Err(Failure::new(ErrorCode::VersionSkew, message));
        }

        let restore =
            RoomRestore { room_id: permit.room.to_bytes(), step: request.step, copy: Some(copy), ids: request.ids };
        self.shards().propose_and_see(permit.shard, Command::RoomRestore(restore)).await?;
        let room = self.shards().group(permit.shard)?.view(|machine| machine.room(permit.room));
        Ok(RestoreRoomResponse { copy: room.and_then(|room| room.copy) })
    }

    /// Makes a publisher wait while its room is being filled from a backup. The machine's refusal would be final.
    pub(super) fn check_copy_is_complete(
        &self,
        permit: &Permit,
        user: &Handle,
        request: &PublishRequest,
    ) -> Outcome<()> {
        let waits = |machine: &Machine| {
            machine.waits_for_copy(permit.room, user.as_str(), &request.producer_id, &request.messages)
        };
        // A stream keeps its permit, whose row may be older than the end of the copy.
        if permit.row.copy.as_ref().is_none_or(|copy| copy.is_complete)
            || !self.shards().group(permit.shard)?.view(waits)
        {
            return Ok(());
        }
        let message = format!(
            "publish: {} is being filled from a backup; wait for `unibusctl backup extract`, or repeat that command if \
             it was interrupted",
            permit.row.subject
        );
        Err(Failure::new(ErrorCode::RateLimited, message).after(COPY_RETRY_DELAY))
    }

    /// Carries out one step of recreating a consumer with its saved state; the request names the step. The caller must
    /// be an admin of the room, and the consumer may belong to any user.
    pub async fn restore_consumer(
        &self,
        caller: &Caller,
        request: RestoreConsumerRequest,
    ) -> Outcome<RestoreConsumerResponse> {
        let permit =
            self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Moderate).await?;
        let consumer = request.consumer.unwrap_or_default();
        let user: Handle = consumer.user.parse()?;
        let name: ConsumerName = consumer.name.parse()?;
        self.shards().barrier(GroupId::META).await?;
        if self.shards().meta().view(|machine| machine.user(&user)).is_none() {
            let message = format!("restore consumer {name}: there is no user {user}; an admin can add that user");
            return Err(Failure::new(ErrorCode::UserNotFound, message));
        }

        let restore = ConsumerRestore { room_id: permit.room.to_bytes(), consumer: Some(consumer), step: request.step };
        self.shards().propose_and_see(permit.shard, Command::ConsumerRestore(restore)).await?;
        let replica = self.shards().group(permit.shard)?;
        Ok(RestoreConsumerResponse {
            is_held: replica.view(|machine| machine.is_consumer_held(permit.room, &user, &name)),
        })
    }

    /// Returns the time of the cluster's last restore or recovery according to the local replica of `group`; 0 if there
    /// was none. Clients use this value as the id of the restore.
    pub(super) fn history_id_of(&self, group: GroupId) -> Outcome<u64> {
        Ok(self.shards().group(group)?.view(|machine| machine.restored_ms()))
    }

    /// Returns the first sequence of a room that a restore of the cluster may have changed since a client read it.
    /// `history` identifies the last restore that the client knows; the result is `None` if there was no later one.
    pub(super) fn first_sequence_changed_by_restore(&self, permit: &Permit, history: u64) -> Outcome<Option<u64>> {
        let cut = self.shards().group(permit.shard)?.view(|machine| machine.cut(&permit.row, history));
        Ok(cut.filter(|_| !mutants::is(mutants::CUT_IGNORED)))
    }

    /// Returns the sequence from which a reader must read a room again after a restore, in order to miss nothing;
    /// `None` if no restore affects the reader.
    ///
    /// `history` identifies the last restore that the reader knows. Normally the result is
    /// [`first_sequence_changed_by_restore`](Self::first_sequence_changed_by_restore). If the cluster does not know
    /// that restore, everything that was read since then may differ, so the result goes back to `restored_from`, where
    /// that reading began.
    pub(super) fn safe_resume_sequence_after_restore(
        &self,
        permit: &Permit,
        history: u64,
        restored_from: u64,
    ) -> Outcome<Option<u64>> {
        let cut = self.first_sequence_changed_by_restore(permit, history)?;
        if !self.is_history_unknown(permit, history)? {
            return Ok(cut);
        }
        // The room's creation, at sequence 0, is the same in every history.
        Ok(cut.map(|cut| cut.min(restored_from.max(permit.row.floor).max(1))))
    }

    /// Returns the sequence from which a reader must read a room again because all disks were rolled back; `None` if it
    /// has lost nothing. The reader knows the entries before `end`, and the newest of them was stored at `time_ms`.
    pub(super) fn cut_of_rollback(&self, permit: &Permit, end: u64, time_ms: u64) -> Outcome<Option<u64>> {
        let cut = self.shards().group(permit.shard)?.view(|machine| machine.cut_of_rollback(permit.room, end, time_ms));
        Ok(cut.filter(|_| !mutants::is(mutants::CUT_IGNORED)))
    }

    /// Returns the time of a room's newest entry if that is the one before `end`, and otherwise 0.
    pub(super) fn head_time_ms(&self, shard: GroupId, room: RoomId, end: u64) -> u64 {
        self.shards().group(shard).map_or(0, |replica| replica.view(|machine| machine.head_time_ms(room, end)))
    }

    fn is_history_unknown(&self, permit: &Permit, history: u64) -> Outcome<bool> {
        Ok(self.shards().group(permit.shard)?.view(|machine| machine.is_history_unknown(history)))
    }

    /// Returns the first sequence of a room that a restore of the cluster may have changed since the client last read
    /// the room.
    pub async fn find_cut(&self, caller: &Caller, request: FindCutRequest) -> Outcome<FindCutResponse> {
        let permit = self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Read).await?;
        let restored = self.first_sequence_changed_by_restore(&permit, request.history)?;
        let end = request.sequence.map_or(0, |sequence| sequence.saturating_add(1));
        let sequence = earlier_cut(restored, self.cut_of_rollback(&permit, end, time_in(request.history))?);
        let is_history_unknown = self.is_history_unknown(&permit, request.history)?;
        Ok(FindCutResponse { sequence, history: self.history_id_of(permit.shard)?, is_history_unknown })
    }

    /// Returns the id of the cluster's last restore or recovery, and the signed notices of all restores.
    pub async fn list_restores(&self) -> Outcome<ListRestoresResponse> {
        self.shards().barrier(GroupId::META).await?;
        let meta = self.shards().meta();
        Ok(meta.view(|machine| ListRestoresResponse {
            history: machine.restored_ms(),
            notices: machine.restore_notices(),
        }))
    }
}
