//! Followers that a leader may send to less often, and the leader's silence towards all of them.
//!
//! A commit needs a majority. A follower that is not needed for it, and on whose node no reader waits for
//! commits, gets the entries of 10 ms together. That costs it and the leader a fraction of the datagrams,
//! wake-ups and syncs. It is just as safe: the same majority has fsynced before anything is acknowledged
//! ("thrifty" in Moraru et al., There Is More Consensus in Egalitarian Parliaments, SOSP 2013).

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

/// Time for which entries are collected for a follower that is not needed.
pub(super) const LINGER: Duration = Duration::from_millis(10);
/// The reason for sending nothing to a follower that could be reached.
pub(super) const SILENT: &str = "this leader has stopped sending so that another node gets elected";
/// Bytes of entries from which on a follower gets the next ones at once: it has enough to do, and must not
/// fall behind.
const LINGER_BYTES_MAX: usize = 128 << 10;

/// The followers of a group, while this node leads it.
pub(crate) struct LazyFollowers {
    leader: NodeId,
    known: Mutex<Known>,
}

/// Returns the voters; `None` while the membership changes or is not known.
type Voters = Box<dyn Fn() -> Option<Vec<NodeId>> + Send>;

struct Known {
    voters: Voters,
    /// Followers with an open append stream.
    followers: BTreeMap<NodeId, Follower>,
    streams: u64,
    /// True while nothing is sent to the followers.
    silent: bool,
}

struct Follower {
    /// The number of its stream, since an old one may end after the next has begun.
    stream: u64,
    /// True if a reader on its node waits for commits, or if that is not known yet.
    awaited: bool,
    /// True if it takes longer than usual to answer.
    late: bool,
    wake: mpsc::Sender<()>,
}

impl Follower {
    fn wake(&self) {
        // A full channel has woken it already.
        let _ = self.wake.try_send(());
    }
}

/// An append stream's registration, until it is dropped.
pub(crate) struct FollowerSlot {
    lazy_followers: Arc<LazyFollowers>,
    peer: NodeId,
    stream: u64,
    woken: mpsc::Receiver<()>,
}

impl LazyFollowers {
    /// Sends eagerly to every follower until [`follow`](Self::follow) is called.
    pub fn new(leader: NodeId) -> Self {
        Self {
            leader,
            known: Mutex::new(Known {
                voters: Box::new(|| None),
                followers: BTreeMap::new(),
                streams: 0,
                silent: false,
            }),
        }
    }

    /// Follows the group's membership from now on.
    pub fn follow<E: Env>(&self, metrics: WatchReceiverOf<E, RaftServerMetrics<TypeConfig<E>>>) {
        self.known().voters = Box::new(move || {
            let membership = metrics.borrow_watched().membership_config.clone();
            match membership.membership().get_joint_config().as_slice() {
                [voters] if !voters.is_empty() => Some(voters.iter().copied().collect()),
                _ => None,
            }
        });
    }

    /// Registers a new append stream to `peer`.
    pub fn enter(self: &Arc<Self>, peer: NodeId) -> FollowerSlot {
        let (wake, woken) = mpsc::channel(1);
        let mut known = self.known();
        known.streams += 1;
        let stream = known.streams;
        let follower = Follower { stream, awaited: true, late: false, wake };
        if known.silent {
            // It was being opened when the silence began.
            follower.wake();
        }
        known.followers.insert(peer, follower);
        FollowerSlot { lazy_followers: self.clone(), peer, stream, woken }
    }

    /// Stops sending to the followers, or starts again.
    pub fn keep_silent(&self, silent: bool) {
        let mut known = self.known();
        known.silent = silent;
        known.followers.values().filter(|_| silent).for_each(Follower::wake);
    }

    /// Returns an error while nothing is sent to the followers.
    pub fn check_speaking(&self) -> Result<(), &'static str> {
        if self.is_silent() { Err(SILENT) } else { Ok(()) }
    }

    /// True while nothing is sent to the followers.
    pub fn is_silent(&self) -> bool {
        self.known().silent
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }
}

/// True if enough other voters come before `peer`. Voters on whose nodes a reader waits come first, then the
/// order goes on from the leader, so that the leaders of several groups spare different nodes.
fn is_spared(followers: &BTreeMap<NodeId, Follower>, voters: &[NodeId], leader: NodeId, peer: NodeId) -> bool {
    let rank = |node: NodeId, it: &Follower| (!voters.contains(&node), !it.awaited, node.0.wrapping_sub(leader.0));
    let Some(own) = followers.get(&peer).filter(|own| !own.awaited) else { return false };
    let needed = voters.len() / 2 + usize::from(!voters.contains(&leader));
    let asked =
        followers.iter().filter(|(node, it)| !it.late && voters.contains(node) && rank(**node, it) < rank(peer, own));
    asked.count() >= needed
}

impl FollowerSlot {
    /// True if the follower can wait for the entries after these.
    pub fn lingers_after(&self, entries: &[Entry]) -> bool {
        let bytes = |entry: &Entry| match &entry.payload {
            Payload::Normal(Proposal(bytes)) => bytes.len(),
            _ => 0,
        };
        let known = self.lazy_followers.known();
        !entries.is_empty()
            && entries.iter().map(bytes).sum::<usize>() < LINGER_BYTES_MAX
            && (known.voters)()
                .is_some_and(|voters| is_spared(&known.followers, &voters, self.lazy_followers.leader, self.peer))
    }

    /// Notes an answer of the follower, and whether a reader waits on its node.
    pub fn answered(&self, awaited: bool) {
        self.update(|it| (it.awaited, it.late) = (awaited, false));
    }

    /// Notes that the follower takes longer than usual, and sends to the spared ones instead.
    pub fn note_late(&self) {
        self.update(|it| it.late = true);
        self.wake_others();
    }

    /// True while nothing is sent to the follower.
    pub fn is_silent(&self) -> bool {
        self.lazy_followers.is_silent()
    }

    /// Resolves when the follower is needed after all, or when the leader falls silent.
    pub async fn woken(&mut self) {
        // The sender lives as long as this slot, or was replaced by that of a later stream.
        if self.woken.recv().await.is_none() {
            std::future::pending().await
        }
    }

    fn update(&self, change: impl FnOnce(&mut Follower)) {
        if let Some(own) =
            self.lazy_followers.known().followers.get_mut(&self.peer).filter(|own| own.stream == self.stream)
        {
            change(own);
        }
    }

    fn wake_others(&self) {
        let known = self.lazy_followers.known();
        known.followers.iter().filter(|(node, _)| **node != self.peer).for_each(|(_, other)| other.wake());
    }
}

impl Drop for FollowerSlot {
    fn drop(&mut self) {
        {
            let mut known = self.lazy_followers.known();
            if known.followers.get(&self.peer).is_some_and(|own| own.stream == self.stream) {
                known.followers.remove(&self.peer);
            }
        }
        self.wake_others();
    }
}

#[cfg(test)]
impl LazyFollowers {
    /// Creates it with voters that do not change.
    pub fn of(leader: NodeId, voters: Vec<NodeId>) -> Self {
        let lazy_followers = Self::new(leader);
        lazy_followers.known().voters = Box::new(move || Some(voters.clone()));
        lazy_followers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOBODY: [u64; 0] = [];

    fn followers(all: &[(u64, bool, bool)]) -> BTreeMap<NodeId, Follower> {
        let follower =
            |&(node, awaited, late)| (NodeId(node), Follower { stream: 1, awaited, late, wake: mpsc::channel(1).0 });
        all.iter().map(follower).collect()
    }

    fn spared(all: &[(u64, bool, bool)], voters: &[u64], leader: u64) -> Vec<u64> {
        let (followers, voters) = (followers(all), voters.iter().copied().map(NodeId).collect::<Vec<_>>());
        let spared = followers.keys().filter(|&&peer| is_spared(&followers, &voters, NodeId(leader), peer));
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
