//! Tells a shard's log when the shard may have been unable to commit, so that this time uses up no lease of a job.
//!
//! A leader knows only its own time in office. It therefore counts as an outage all time between the last entry and the
//! moment from which it has led without a break, with a majority that answers. A jump of log time, as when
//! the clocks are corrected, counts as a break too.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use unibus_proto::id::GroupId;
use unibus_proto::log::Proposal;
use unibus_raft_store::env::{Env, pause};

use super::{Shards, clock};

/// Interval at which a leader without proposals checks that it can still commit.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A longer time between two checks means that the node itself has stood still.
const CHECK_DISTANCE_MAX: Duration = Duration::from_millis(2_500);
/// A leader that no majority has answered for this long, plus the allowance for latency, counts as unable to commit.
const MAJORITY_SILENCE_MAX: Duration = Duration::from_secs(1);

/// The time for which this node has been able to commit a shard's entries without a break.
#[derive(Default)]
pub(super) struct Uptime(Mutex<Option<UnbrokenTime>>);

#[derive(Clone, Copy)]
struct UnbrokenTime {
    /// The log time at which it began.
    since_ms: u64,
    /// The time since boot of the last check.
    checked_at: Duration,
    /// The log time of the last check.
    checked_ms: u64,
}

impl UnbrokenTime {
    /// Returns whether neither the node has stood still nor log time has jumped since the last check.
    fn lasts_until(&self, checked_at: Duration, now_ms: u64) -> bool {
        let distance = checked_at.saturating_sub(self.checked_at);
        distance <= CHECK_DISTANCE_MAX && clock::doubt(now_ms, self.checked_ms + distance.as_millis() as u64) == 0
    }
}

impl Uptime {
    /// Records one check, and returns the log time since which the node has been able to commit. That is `now_ms` if it
    /// cannot commit now.
    fn record_check(&self, checked_at: Duration, now_ms: u64, can_commit: bool) -> u64 {
        let mut known = self.0.lock();
        let unbroken = known.filter(|known| can_commit && known.lasts_until(checked_at, now_ms));
        let since_ms = unbroken.map_or(now_ms, |known| known.since_ms);
        *known = can_commit.then_some(UnbrokenTime { since_ms, checked_at, checked_ms: now_ms });
        since_ms
    }
}

pub(super) async fn run<E: Env>(shards: Shards<E>) {
    loop {
        pause::<E>(CHECK_INTERVAL).await;
        for shard in shards.ids().filter(|group| !group.is_meta()) {
            let is_leader = shards.group(shard).is_ok_and(|replica| replica.is_leader());
            let now_ms = if is_leader { shards.stamp(shard).ok() } else { None };
            shards.check_uptime(shard, now_ms);
        }
    }
}

impl<E: Env> Shards<E> {
    /// Marks a proposal with the timestamp `at_ms` if an outage may lie between it and the last applied entry.
    pub(super) fn mark_if_after_outage(&self, group: GroupId, at_ms: u64, stamped: Bytes) -> Bytes {
        let Ok(replica) = self.group(group) else { return stamped };
        if group.is_meta()
            || replica.view(|machine| machine.log_time()) >= self.check_uptime(group, Some(at_ms))
            || !self.is_at_base_level(group)
        {
            return stamped;
        }
        [stamped, Proposal { follows_outage: true, ..Proposal::default() }.encode_to_vec().into()].concat().into()
    }

    /// Returns the log time since which this node has been able to commit the shard's entries. `now_ms` is its timestamp
    /// for a new entry, if it can give one.
    fn check_uptime(&self, shard: GroupId, now_ms: Option<u64>) -> u64 {
        let Ok(slot) = self.slot(shard) else { return 0 };
        let has_majority =
            || slot.group.is_followed(MAJORITY_SILENCE_MAX + self.peers().allowance()) || slot.group.voter_count() == 1;
        let can_commit = now_ms.is_some() && slot.group.is_leader() && has_majority();
        slot.uptime.record_check(self.since_boot(), now_ms.unwrap_or(0), can_commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uptime_begins_again_after_a_failed_or_missing_check() {
        let uptime = Uptime::default();
        let check =
            |second: u64, can_commit| uptime.record_check(Duration::from_secs(second), 1_000 * second, can_commit);
        assert_eq!([check(1, true), check(2, true), check(4, true)], [1_000; 3]);
        assert_eq!([check(5, false), check(6, false), check(7, true), check(8, true)], [5_000, 6_000, 7_000, 7_000]);
        assert_eq!([check(40, true), check(41, true)], [40_000; 2]);
        assert_eq!(uptime.record_check(Duration::from_secs(42), 600_000, true), 600_000, "log time has jumped");
    }
}
