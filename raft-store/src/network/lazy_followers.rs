//! Decides which followers get their entries in larger, delayed batches. Also lets a leader stop sending altogether.
//!
//! A commit needs only a majority. If a follower is not needed for that majority, and no reader on its node waits for
//! commits, it gets its entries in batches of 10 ms. This saves both sides most of their datagrams, wake-ups and syncs.
//! It is just as safe, since a majority still fsyncs before anything is acknowledged ("thrifty" in Moraru et al., There
//! Is More Consensus in Egalitarian Parliaments, SOSP 2013).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::metrics::RaftServerMetrics;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use unibus_proto::id::NodeId;

use crate::env::{Env, WatchReceiver};
use crate::types::{Entry, Payload, Proposal, TypeConfig};
use crate::watched::WatchReceiverOf;

/// Time for which new entries are held back and batched for a follower, while the other followers suffice for a
/// majority.
pub(super) const LAZY_FOLLOWER_DELAY: Duration = Duration::from_millis(10);
/// The error text when a leader has deliberately stopped sending to its followers.
pub(super) const LEADER_STOPPED_SENDING_ERROR: &str =
    "this leader has stopped sending so that another node gets elected";
/// Size in bytes of an append request from which the following request is sent without a batching delay. Such a batch
/// is large already, and the follower must not fall behind.
const DELAYED_BATCH_BYTES_MAX: usize = 128 << 10;

/// Decides for which followers a leader may delay and batch log entries, because the other followers suffice for a
/// majority.
pub(crate) struct LazyFollowers {
    leader: NodeId,
    table: Mutex<FollowerTable>,
}

/// A function that returns the group's voters, or `None` while the membership is changing or unknown.
type VotersFn = Box<dyn Fn() -> Option<Vec<NodeId>> + Send>;

struct FollowerTable {
    voters: VotersFn,
    /// Followers with an open append stream.
    followers: BTreeMap<NodeId, Follower>,
    stream_count: u64,
    /// True while the leader has deliberately stopped sending to its followers.
    is_sending_stopped: bool,
}

struct Follower {
    /// Serial number of the follower's current append stream. An old stream may end after the next one has begun.
    stream_number: u64,
    /// True if a reader on the follower's node waits for commits, or if that is not known yet.
    has_waiting_reader: bool,
    /// True if the follower's answer is overdue.
    is_answer_overdue: bool,
    wake: mpsc::Sender<()>,
}

impl Follower {
    fn wake(&self) {
        // A full channel has woken it already.
        let _ = self.wake.try_send(());
    }
}

/// Registers a follower's append stream with `LazyFollowers` for as long as this value exists.
pub(crate) struct FollowerSlot {
    lazy_followers: Arc<LazyFollowers>,
    peer: NodeId,
    stream_number: u64,
    woken: mpsc::Receiver<()>,
}

impl LazyFollowers {
    /// Creates the tracker. No follower's entries are delayed until [`track_voters`](Self::track_voters) provides the
    /// voters.
    pub fn new(leader: NodeId) -> Self {
        Self {
            leader,
            table: Mutex::new(FollowerTable {
                voters: Box::new(|| None),
                followers: BTreeMap::new(),
                stream_count: 0,
                is_sending_stopped: false,
            }),
        }
    }

    /// Makes the tracker read the group's current voters from Raft's `metrics` from now on.
    pub fn track_voters<E: Env>(&self, metrics: WatchReceiverOf<E, RaftServerMetrics<TypeConfig<E>>>) {
        self.table().voters = Box::new(move || {
            let membership = metrics.borrow_watched().membership_config.clone();
            match membership.membership().get_joint_config().as_slice() {
                [voters] if !voters.is_empty() => Some(voters.iter().copied().collect()),
                _ => None,
            }
        });
    }

    /// Registers a new stream of log entries to the follower `peer`. The registration ends when the returned slot is
    /// dropped.
    pub fn register_follower(self: &Arc<Self>, peer: NodeId) -> FollowerSlot {
        let (wake, woken) = mpsc::channel(1);
        let mut table = self.table();
        table.stream_count += 1;
        let stream_number = table.stream_count;
        let follower = Follower { stream_number, has_waiting_reader: true, is_answer_overdue: false, wake };
        if table.is_sending_stopped {
            // It was being opened when the silence began.
            follower.wake();
        }
        table.followers.insert(peer, follower);
        FollowerSlot { lazy_followers: self.clone(), peer, stream_number, woken }
    }

    /// Stops sending to the followers if `is_sending_stopped` is true, and resumes otherwise.
    pub fn set_sending_stopped(&self, is_sending_stopped: bool) {
        let mut table = self.table();
        table.is_sending_stopped = is_sending_stopped;
        table.followers.values().filter(|_| is_sending_stopped).for_each(Follower::wake);
    }

    /// Returns an error while the leader has deliberately stopped sending to its followers.
    pub fn check_may_send(&self) -> Result<(), &'static str> {
        if self.is_silent() { Err(LEADER_STOPPED_SENDING_ERROR) } else { Ok(()) }
    }

    /// Returns whether the leader has deliberately stopped sending to its followers.
    pub fn is_silent(&self) -> bool {
        self.table().is_sending_stopped
    }

    fn table(&self) -> MutexGuard<'_, FollowerTable> {
        self.table.lock()
    }
}

/// Returns whether a majority can commit without `peer`, because enough responsive voters are preferred to it. Voters
/// with a waiting reader are preferred. The others are ordered by node id, counting from the leader's, so that
/// different leaders leave out different nodes.
fn majority_can_do_without(
    followers: &BTreeMap<NodeId, Follower>,
    voters: &[NodeId],
    leader: NodeId,
    peer: NodeId,
) -> bool {
    let rank =
        |node: NodeId, it: &Follower| (!voters.contains(&node), !it.has_waiting_reader, node.0.wrapping_sub(leader.0));
    let Some(own) = followers.get(&peer).filter(|own| !own.has_waiting_reader) else { return false };
    let needed = voters.len() / 2 + usize::from(!voters.contains(&leader));
    let asked = followers
        .iter()
        .filter(|(node, it)| !it.is_answer_overdue && voters.contains(node) && rank(**node, it) < rank(peer, own));
    asked.count() >= needed
}

impl FollowerSlot {
    /// Returns whether the next append request to this follower may be delayed for batching, because the other
    /// followers suffice for a majority. `entries` are those of the request that was just sent.
    pub fn may_delay_request_after(&self, entries: &[Entry]) -> bool {
        let bytes = |entry: &Entry| match &entry.payload {
            Payload::Normal(Proposal(bytes)) => bytes.len(),
            _ => 0,
        };
        let table = self.lazy_followers.table();
        !entries.is_empty()
            && entries.iter().map(bytes).sum::<usize>() < DELAYED_BATCH_BYTES_MAX
            && (table.voters)().is_some_and(|voters| {
                majority_can_do_without(&table.followers, &voters, self.lazy_followers.leader, self.peer)
            })
    }

    /// Records that the follower has answered. `has_waiting_reader` says whether a reader on its node waits for
    /// commits.
    pub fn record_answer(&self, has_waiting_reader: bool) {
        self.update_follower(|it| (it.has_waiting_reader, it.is_answer_overdue) = (has_waiting_reader, false));
    }

    /// Records that the follower's answer is overdue, and wakes the other followers' streams so that they send at once.
    pub fn mark_answer_overdue(&self) {
        self.update_follower(|it| it.is_answer_overdue = true);
        self.wake_other_followers();
    }

    /// Returns whether the leader has deliberately stopped sending to its followers.
    pub fn is_silent(&self) -> bool {
        self.lazy_followers.is_silent()
    }

    /// Waits until the leader must stop delaying this follower's entries: either the follower is now needed for a
    /// majority, or the leader has stopped sending altogether.
    pub async fn wait_until_woken(&mut self) {
        // The sender lives as long as this slot, or was replaced by that of a later stream.
        if self.woken.recv().await.is_none() {
            std::future::pending().await
        }
    }

    fn update_follower(&self, change: impl FnOnce(&mut Follower)) {
        if let Some(own) = self
            .lazy_followers
            .table()
            .followers
            .get_mut(&self.peer)
            .filter(|own| own.stream_number == self.stream_number)
        {
            change(own);
        }
    }

    fn wake_other_followers(&self) {
        let table = self.lazy_followers.table();
        table.followers.iter().filter(|(node, _)| **node != self.peer).for_each(|(_, other)| other.wake());
    }
}

impl Drop for FollowerSlot {
    fn drop(&mut self) {
        {
            let mut table = self.lazy_followers.table();
            if table.followers.get(&self.peer).is_some_and(|own| own.stream_number == self.stream_number) {
                table.followers.remove(&self.peer);
            }
        }
        self.wake_other_followers();
    }
}

#[cfg(test)]
impl LazyFollowers {
    /// Creates a tracker with a fixed set of voters, for tests.
    pub fn of(leader: NodeId, voters: Vec<NodeId>) -> Self {
        let lazy_followers = Self::new(leader);
        lazy_followers.table().voters = Box::new(move || Some(voters.clone()));
        lazy_followers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOBODY: [u64; 0] = [];

    fn followers(all: &[(u64, bool, bool)]) -> BTreeMap<NodeId, Follower> {
        let follower = |&(node, has_waiting_reader, is_answer_overdue)| {
            (
                NodeId(node),
                Follower { stream_number: 1, has_waiting_reader, is_answer_overdue, wake: mpsc::channel(1).0 },
            )
        };
        all.iter().map(follower).collect()
    }

    fn spared(all: &[(u64, bool, bool)], voters: &[u64], leader: u64) -> Vec<u64> {
        let (followers, voters) = (followers(all), voters.iter().copied().map(NodeId).collect::<Vec<_>>());
        let spared =
            followers.keys().filter(|&&peer| majority_can_do_without(&followers, &voters, NodeId(leader), peer));
        spared.map(|node| node.0).collect()
    }

    #[test]
    fn p1_a_majority_is_always_asked_at_once() {
        let quiet = |node| (node, false, false);
        assert_eq!(spared(&[quiet(2), quiet(3)], &[1, 2, 3], 1), [3]);
        assert_eq!(spared(&[quiet(1), quiet(3)], &[1, 2, 3], 2), [1], "another leader spares another node");
        assert_eq!(spared(&[quiet(2), quiet(3), quiet(4), quiet(5)], &[1, 2, 3, 4, 5], 1), [4, 5]);
        assert_eq!(spared(&[quiet(3)], &[1, 2, 3], 1), NOBODY, "one is not reached");
        assert_eq!(spared(&[quiet(2)], &[1, 2], 1), NOBODY, "both are needed");
        assert_eq!(spared(&[quiet(2), quiet(3)], &[2, 3], 1), NOBODY, "the leader leaves, and does not count");
    }

    #[test]
    fn who_is_waited_at_or_steps_in_for_a_late_one_is_not_spared() {
        assert_eq!(spared(&[(2, false, false), (3, true, false)], &[1, 2, 3], 1), [2]);
        assert_eq!(spared(&[(2, true, false), (3, true, false)], &[1, 2, 3], 1), NOBODY);
        assert_eq!(spared(&[(2, false, true), (3, false, false)], &[1, 2, 3], 1), NOBODY);
        assert_eq!(spared(&[(2, false, false), (3, false, false), (4, false, false)], &[1, 2, 3], 1), [3, 4], "learns");
        assert_eq!(spared(&[(2, false, false), (4, true, false)], &[1, 2, 3], 1), NOBODY, "a learner does not count");
    }
}
