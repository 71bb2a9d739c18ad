//! Detects a leader whose entries are no longer committed although the others hear it, as behind a jammed link: its
//! small heartbeats pass, so no other node would ever stand for election.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_raft_store::env::{Env, Instant, InstantOf, now};
use unibus_raft_store::{Group, GroupStatus};

use super::Shards;

/// Number of looks after which an entry should have been committed, if a majority was heard meanwhile. Looks are
/// counted instead of time, as a paused node has not looked; at 200 to 400 ms each this is about a second.
const LOOKS: u32 = 4;
/// First rest, during which the node leads nothing; doubled each time that a stall soon follows.
const REST_MIN: Duration = Duration::from_secs(30);
const REST_MAX: Duration = Duration::from_secs(600);
/// Bytes per second from which a link is thin and not jammed: a 1 Mbit/s line gives each of two followers more.
const RATE_MIN: u64 = 40_000;
/// Bytes per round trip that suffice too: after losses, a long link carries only a few packets in each.
const BYTES_PER_ROUND_TRIP_MIN: f64 = 1_200.0;
/// Time over which the rate is measured between local nodes: about that of [`LOOKS`] looks.
const RATE_TIME: Duration = Duration::from_secs(1);

impl<E: Env> Shards<E> {
    /// Returns true if the entries of a group that this node leads are slow, but on their way to a majority.
    pub(super) fn is_replicating(&self, replica: &Group<E>) -> bool {
        let time = RATE_TIME + self.peers().allowance();
        let rate_min = RATE_MIN.min((BYTES_PER_ROUND_TRIP_MIN / self.peers().round_trip().as_secs_f64()) as u64);
        // A resting node that leads again has found that the links of the others are no better.
        let is_enough = replica.majority_rate(time) >= rate_min || self.unfit().is_some();
        is_enough && replica.replicated_at().is_some_and(|at| at.elapsed() < time)
    }
}

/// Uncommitted entries of the groups that this node leads; `I` is a point in time.
pub(super) struct Uncommitted<I>(BTreeMap<GroupId, Waiting<I>>);

/// The uncommitted log ends of one leader's term, one per look, the oldest first.
struct Waiting<I> {
    term: u64,
    ends: VecDeque<End<I>>,
}

struct End<I> {
    index: u64,
    since: I,
    looks: u32,
}

impl<I: Copy> Uncommitted<I> {
    pub fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records the progress of a group that this node leads; returns true if an entry has waited for too long. A look
    /// counts only if a majority `was_heard_since` the entry was there: a node that is cut off is not at fault.
    pub fn look(&mut self, status: &GroupStatus, now: I, was_heard_since: impl Fn(I) -> bool) -> bool {
        let begin = || Waiting { term: status.term, ends: VecDeque::new() };
        let waiting = self.0.entry(status.group).or_insert_with(begin);
        if waiting.term != status.term {
            *waiting = begin();
        }
        let ends = &mut waiting.ends;
        while ends.front().is_some_and(|end| end.index <= status.committed_index) {
            ends.pop_front();
        }
        ends.iter_mut().filter(|end| was_heard_since(end.since)).for_each(|end| end.looks += 1);
        if ends.back().map_or(status.committed_index, |end| end.index) < status.last_index {
            ends.push_back(End { index: status.last_index, since: now, looks: 0 });
        }
        ends.front().is_some_and(|end| end.looks >= LOOKS)
    }

    /// Forgets a group, as when another node leads it.
    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }
}

/// The time for which a node leads nothing after it led without success.
pub(super) struct Rest<E: Env> {
    since: InstantOf<E>,
    time: Duration,
}

impl<E: Env> Rest<E> {
    /// Starts a rest now. It is longer when the last one ended recently.
    pub fn after(last: Option<&Self>) -> Self {
        let soon = last.filter(|last| last.since.elapsed() < 3 * last.time);
        Self { since: now::<E>(), time: soon.map_or(REST_MIN, |last| REST_MAX.min(2 * last.time)) }
    }

    pub fn is_over(&self) -> bool {
        self.since.elapsed() >= self.time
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
            damaged_segments: Vec::new(),
        }
    }

    /// The look at which the group is found to stand still, if a majority was last heard at `heard(look)`.
    fn found(looks: impl IntoIterator<Item = (u64, u64, u64)>, heard: impl Fn(usize) -> usize) -> Option<usize> {
        let (mut uncommitted, mut looks) = (Uncommitted::new(), looks.into_iter().enumerate());
        let stands = |(look, (term, last, committed))| {
            uncommitted.look(&status(term, last, committed), look, |since| heard(look) > since)
        };
        looks.position(stands)
    }

    /// A majority that is heard right before each look.
    fn always(look: usize) -> usize {
        look
    }

    #[test]
    fn p11_what_is_not_committed_for_some_looks_is_found() {
        let at = Some(LOOKS as usize);
        assert_eq!(found([(1, 9, 8); 9], always), at);
        assert_eq!(found((0..50).map(|look| (1, 10 * look + 9, 10 * look)), always), None, "behind, but going on");
        assert_eq!(found((0..50).map(|look| (1, 10 * look + 99, 10 * look)), always), at, "going on, far too slowly");
        assert_eq!(found([(1, 9, 9); 9], always), None, "nothing to do");
        let slower = |look: u64| (1, 10 * look + 9, 10 * look.min(20).saturating_sub(3));
        assert_eq!(
            found((0..50).map(slower), always),
            Some(17 + LOOKS as usize),
            "three looks behind, then none goes on"
        );
        assert_eq!(found((0..50).map(|look| (look / u64::from(LOOKS), 9, 8)), always), None, "new terms begin anew");
    }

    #[test]
    fn a_node_that_is_cut_off_is_not_found_and_one_that_hears_late_is() {
        let stuck = || [(1, 9, 8); 50];
        assert_eq!(found(stuck(), |look| look.min(20)), Some(LOOKS as usize));
        assert_eq!(found(stuck(), |_| 0), None, "cut off when the entry was there");
        let late = 6;
        assert_eq!(found(stuck(), |look| look.saturating_sub(late)), Some(late + LOOKS as usize));
        let healed = |look: usize| if look < 30 { 0 } else { look };
        assert_eq!(found(stuck(), healed), Some(30 + LOOKS as usize - 1), "the time before does not count");
    }
}
