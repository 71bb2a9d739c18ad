//! Detects a leader whose entries are no longer committed although the others hear it, as behind a jammed link: its
//! small heartbeats pass, so no other node would ever stand for election.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_raft_store::env::{Env, Instant, InstantOf, now};
use unibus_raft_store::{Group, GroupStatus};

use super::Shards;

/// A group counts as stalled when an entry is still uncommitted after this many checks in which a majority was heard.
/// At 200 to 400 ms per check, this is about a second. Checks are counted instead of time, so that a pause of the
/// process does not count.
const CHECKS_UNTIL_STALLED: u32 = 4;
/// Initial time for which a node leads nothing after a stall. It doubles whenever another stall follows soon.
const BACKOFF_MIN: Duration = Duration::from_secs(30);
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// A group that replicates at least this many bytes per second counts as slow rather than stalled, and so keeps its
/// leader. A 1 Mbit/s line gives each of two followers more than this.
const REPLICATION_RATE_MIN: u64 = 40_000;
/// A group that replicates at least this many bytes per round trip does not count as stalled, even if its rate per
/// second is low. After packet loss, a link with high latency carries only a few packets per round trip.
const BYTES_PER_ROUND_TRIP_MIN: f64 = 1_200.0;
/// Time over which the replication rate is measured on a local network. It is about as long as [`CHECKS_UNTIL_STALLED`]
/// checks.
const REPLICATION_RATE_WINDOW: Duration = Duration::from_secs(1);

impl<E: Env> Shards<E> {
    /// Returns true if the entries of a group that this node leads still make progress towards a majority, so that the
    /// group is slow but not stalled.
    pub(super) fn is_replicating(&self, replica: &Group<E>) -> bool {
        let time = REPLICATION_RATE_WINDOW + self.peers().allowance();
        let rate_min =
            REPLICATION_RATE_MIN.min((BYTES_PER_ROUND_TRIP_MIN / self.peers().round_trip().as_secs_f64()) as u64);
        // A resting node that leads again has found that the links of the others are no better.
        let is_enough = replica.majority_rate(time) >= rate_min || self.unfit().is_some();
        is_enough && replica.replicated_at().is_some_and(|at| at.elapsed() < time)
    }
}

/// Tracks the uncommitted entries of the groups that this node leads, to detect stalls. `I` is the type of an instant.
pub(super) struct StallDetector<I>(BTreeMap<GroupId, UncommittedLogIndexes<I>>);

/// The indexes at which a group's log ended at the leader's earlier checks in one term, oldest first. An index is
/// removed once it is committed.
struct UncommittedLogIndexes<I> {
    term: u64,
    ends: VecDeque<UncommittedLogIndex<I>>,
}

struct UncommittedLogIndex<I> {
    index: u64,
    since: I,
    checks_uncommitted: u32,
}

impl<I: Copy> StallDetector<I> {
    pub fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records the commit progress of a group that this node leads, and returns true if an entry has been uncommitted
    /// for too many checks. A check counts only if `was_heard_since` says that a majority was heard since the entry was
    /// first seen, because a leader that is cut off is not at fault.
    pub fn record_progress(&mut self, status: &GroupStatus, now: I, was_heard_since: impl Fn(I) -> bool) -> bool {
        let begin = || UncommittedLogIndexes { term: status.term, ends: VecDeque::new() };
        let waiting = self.0.entry(status.group).or_insert_with(begin);
        if waiting.term != status.term {
            *waiting = begin();
        }
        let ends = &mut waiting.ends;
        while ends.front().is_some_and(|end| end.index <= status.committed_index) {
            ends.pop_front();
        }
        ends.iter_mut().filter(|end| was_heard_since(end.since)).for_each(|end| end.checks_uncommitted += 1);
        if ends.back().map_or(status.committed_index, |end| end.index) < status.last_index {
            ends.push_back(UncommittedLogIndex { index: status.last_index, since: now, checks_uncommitted: 0 });
        }
        ends.front().is_some_and(|end| end.checks_uncommitted >= CHECKS_UNTIL_STALLED)
    }

    /// Stops tracking a group, for example because another node now leads it.
    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }
}

/// A period in which a node leads no group, because its entries were not committed in time while it led.
pub(super) struct LeadershipBackoff<E: Env> {
    since: InstantOf<E>,
    duration: Duration,
}

impl<E: Env> LeadershipBackoff<E> {
    /// Starts a new period now. It is twice as long as `last`, up to a maximum, if `last` ended recently.
    pub fn after(last: Option<&Self>) -> Self {
        let soon = last.filter(|last| last.since.elapsed() < 3 * last.duration);
        Self { since: now::<E>(), duration: soon.map_or(BACKOFF_MIN, |last| BACKOFF_MAX.min(2 * last.duration)) }
    }

    pub fn is_over(&self) -> bool {
        self.since.elapsed() >= self.duration
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use unibus_proto::id::{GroupId, NodeId};
    use unibus_raft_store::Role;

    use super::*;

    fn status(term: u64, last_index: u64, committed_index: u64) -> GroupStatus {
        GroupStatus {
            group: GroupId(1),
            role: Role::Leader,
            term,
            leader: Some(NodeId(1)),
            last_index,
            committed_index,
            applied_index: committed_index,
            purged_index: 0,
            snapshot_index: 0,
            checkpoint_index: 0,
            voters: Vec::new(),
            matched: BTreeMap::new(),
            state_hash: (0, [0; 32]),
        }
    }

    /// The look at which the group is found to stand still, if a majority was last heard at `heard(look)`.
    fn found(checks: impl IntoIterator<Item = (u64, u64, u64)>, heard: impl Fn(usize) -> usize) -> Option<usize> {
        let (mut uncommitted, mut checks) = (StallDetector::new(), checks.into_iter().enumerate());
        let stands = |(look, (term, last, committed))| {
            uncommitted.record_progress(&status(term, last, committed), look, |since| heard(look) > since)
        };
        checks.position(stands)
    }

    /// A majority that is heard right before each look.
    fn always(look: usize) -> usize {
        look
    }

    #[test]
    fn p11_what_is_not_committed_for_some_looks_is_found() {
        let at = Some(CHECKS_UNTIL_STALLED as usize);
        assert_eq!(found([(1, 9, 8); 9], always), at);
        assert_eq!(found((0..50).map(|look| (1, 10 * look + 9, 10 * look)), always), None, "behind, but going on");
        assert_eq!(found((0..50).map(|look| (1, 10 * look + 99, 10 * look)), always), at, "going on, far too slowly");
        assert_eq!(found([(1, 9, 9); 9], always), None, "nothing to do");
        let slower = |look: u64| (1, 10 * look + 9, 10 * look.min(20).saturating_sub(3));
        assert_eq!(
            found((0..50).map(slower), always),
            Some(17 + CHECKS_UNTIL_STALLED as usize),
            "three looks behind, then none goes on"
        );
        assert_eq!(
            found((0..50).map(|look| (look / u64::from(CHECKS_UNTIL_STALLED), 9, 8)), always),
            None,
            "new terms begin anew"
        );
    }

    #[test]
    fn a_node_that_is_cut_off_is_not_found_and_one_that_hears_late_is() {
        let stuck = || [(1, 9, 8); 50];
        assert_eq!(found(stuck(), |look| look.min(20)), Some(CHECKS_UNTIL_STALLED as usize));
        assert_eq!(found(stuck(), |_| 0), None, "cut off when the entry was there");
        let late = 6;
        assert_eq!(found(stuck(), |look| look.saturating_sub(late)), Some(late + CHECKS_UNTIL_STALLED as usize));
        let healed = |look: usize| if look < 30 { 0 } else { look };
        assert_eq!(
            found(stuck(), healed),
            Some(30 + CHECKS_UNTIL_STALLED as usize - 1),
            "the time before does not count"
        );
    }
}
