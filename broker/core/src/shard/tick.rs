//! The periodic work of a group's leader. Once a second, it proposes a `Tick` if something is due to expire or log time
//! is ahead of most clocks, begins the wipes that are due, and records the hashes of completed segments.

use std::time::Duration;

use prost::Message;
use unibus_machine::Machine;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_proto::log::{Proposal, SegmentSealed, Tick, WipeBegin, proposal::Command};
use unibus_raft_store::env::{Clock, Env, pause, timeout};

use super::{Shards, clock};
use crate::failure::Failure;

/// Interval of the leader's periodic work, and so the maximum delay of an expiry.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of `Tick` commands, which expire old data, that a group's leader proposes in one round of its
/// periodic work. Several are needed when more expires than one tick may handle.
const TICKS_PER_INTERVAL_MAX: usize = 16;
/// Maximum number of completed segment files whose hashes a group's leader records in one round of its periodic work.
const SEGMENTS_SEALED_PER_INTERVAL_MAX: usize = 64;

pub(super) async fn run<E: Env>(shards: Shards<E>) {
    loop {
        pause::<E>(TICK_INTERVAL).await;
        for group in shards.ids() {
            if let Err(failure) = shards.run_leader_maintenance(group).await {
                tracing::debug!(%group, %failure, "tick not proposed");
            }
        }
    }
}

impl<E: Env> Shards<E> {
    async fn run_leader_maintenance(&self, group: GroupId) -> Result<(), Failure> {
        let slot = self.slot(group)?;
        // On every replica: the next leader goes on from here.
        self.agreed_ms(group)?;
        let log_ms = slot.group.view(|machine| machine.log_time());
        slot.clock.follow(self.inner.env.clock().since_boot(), log_ms);
        if slot.group.leader() != Some(self.node()) || !self.is_at_base_level(group) {
            return Ok(());
        }
        self.start_state_deadline_timer(group)?;
        self.close_segment_if_all_deleted(group).await?;
        self.begin_due_wipe(group).await?;
        self.seal_segments(group).await?;
        for _ in 0..TICKS_PER_INTERVAL_MAX {
            if !self.propose_expiry_tick(group).await? {
                break;
            }
        }
        Ok(())
    }

    /// Proposes a `Tick` command that deletes a group's expired data, if any is due. Returns true if more may be due.
    ///
    /// Ages are measured by the clock of the log's timestamps. While that clock is ahead, the time on which most nodes'
    /// clocks agree is used instead. A time to live always follows the log's timestamps.
    async fn propose_expiry_tick(&self, group: GroupId) -> Result<bool, Failure> {
        let replica = self.group(group)?;
        let Some(agreed) = self.agreed_ms(group)? else { return Ok(false) };
        let (row, due) = replica.view(|machine| (machine.group_row(), machine.next_deadline()));
        let in_doubt = clock::doubt(row.at_ms, agreed) > 0;
        let log_ms = self.stamp(group)?;
        let now = if in_doubt { agreed } else { log_ms };
        let expiry_ms = replica.view(|machine| machine.next_message_expiry_ms());
        if in_doubt && expiry_ms.is_some_and(|due| due <= log_ms) {
            // The tick will carry the agreed time, so another entry must advance log time.
            self.propose_nothing(group).await?;
        } else if due.is_none_or(|due| now < due) && in_doubt == row.time_in_doubt {
            return Ok(false);
        }
        if in_doubt {
            self.propose_time_in_doubt(group, agreed).await?;
        } else {
            self.propose_and_see(group, Command::Tick(Tick::default())).await?;
        }
        Ok(true)
    }

    /// Proposes a `Tick` command that records that the log's timestamps are ahead of most nodes' clocks. The command's
    /// own timestamp is `agreed_ms`, the time on which those clocks agree.
    async fn propose_time_in_doubt(&self, group: GroupId, agreed_ms: u64) -> Result<(), Failure> {
        let tick =
            Proposal { at_ms: agreed_ms, command: Some(Command::Tick(Tick { in_doubt: true })), ..Proposal::default() };
        let (replica, tick) = (self.group(group)?, tick.encode_to_vec().into());
        self.check_disk_space(replica, &tick)?;
        match timeout::<E, _>(self.silence_max(), replica.propose(tick)).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(error)) => Err(Failure::new(ErrorCode::NoLeader, format!("tick of group {group}: {error}"))),
            None => Err(self.no_leader(group)),
        }
    }

    /// Closes the segment that is being written once none of its entries is readable any more, so that its space is
    /// freed even if nothing more is written to the group.
    async fn close_segment_if_all_deleted(&self, group: GroupId) -> Result<(), Failure> {
        let spent = self.group(group)?.view(|machine| machine.spent_segment());
        if let Some(segment) = spent {
            let command = Command::SegmentSealed(SegmentSealed { segment, ..SegmentSealed::default() });
            self.propose_and_see(group, command).await?;
        }
        Ok(())
    }

    async fn begin_due_wipe(&self, group: GroupId) -> Result<(), Failure> {
        let Some(due_ms) = self.group(group)?.view(|machine| machine.wipe_due_ms()) else { return Ok(()) };
        if self.stamp(group).is_ok_and(|now_ms| now_ms >= due_ms) {
            self.begin_wipe(group).await?;
        }
        Ok(())
    }

    /// Starts a wipe, which removes the bytes of a shard's deleted messages from the nodes' files, and returns its
    /// number. If an earlier wipe already covers all deletions that this node has applied, returns the number of that
    /// wipe instead.
    pub async fn begin_wipe(&self, shard: GroupId) -> Result<u64, Failure> {
        let replica = self.group(shard)?;
        let now_ms = self.log_time_now(shard).max(self.time_ms());
        // The leader's stamp decides, and it may be ahead of this node's estimate.
        if replica.view(|machine| machine.needs_wipe(now_ms.max(machine.log_time()) + clock::DOUBT_MS)) {
            self.propose_and_see(shard, Command::WipeBegin(WipeBegin {})).await?;
        }
        Ok(replica.view(|machine| machine.wipes().asked))
    }

    /// Records the length and hash of completed segments in the log, so that each replica compares them with its own
    /// files. The oldest comes first, so that all segments before a recorded one are recorded too.
    async fn seal_segments(&self, group: GroupId) -> Result<(), Failure> {
        let replica = self.group(group)?;
        for segment in replica.view(unsealed_segments) {
            if let Some(sealed) = replica.sealed_segment(segment) {
                let hash = sealed.hash.to_vec().into();
                let command = Command::SegmentSealed(SegmentSealed { segment, length: sealed.length, hash });
                self.propose(group, command).await?;
            }
        }
        Ok(())
    }
}

/// Returns the numbers of the completed segment files whose hash is not recorded in the log yet, in ascending order.
fn unsealed_segments(machine: &Machine) -> Vec<u64> {
    let Some(&(oldest, _)) = machine.complete_segments(0, 1).first() else { return Vec::new() };
    let mut first = machine.group_row().segment;
    while first > oldest && machine.sealed_segment(first - 1).is_none() {
        first -= 1;
    }
    let complete = machine.complete_segments(first, SEGMENTS_SEALED_PER_INTERVAL_MAX);
    complete.into_iter().filter(|(_, is_sealed)| !is_sealed).map(|(segment, _)| segment).collect()
}
