//! The members of a group that answer its leader. openraft keeps leading without them: it reports a leader
//! that has lost its majority as leader until another is elected.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::id::NodeId;

use crate::env::{Env, Instant, InstantOf, WatchReceiver};
use crate::group::Group;

impl<E: Env> Group<E> {
    /// The time since each other member was last sent something that it has answered, heartbeats included;
    /// `None` for a member that has not answered in this term. Empty if this node does not lead.
    pub fn silences(&self) -> BTreeMap<NodeId, Option<Duration>> {
        let answered = self.0.raft.metrics().borrow_watched().heartbeat.clone();
        let others = answered.into_iter().flatten().filter(|(member, _)| *member != self.0.node);
        others.map(|(member, sent)| (member, sent.map(|sent| sent.elapsed()))).collect()
    }

    /// True if this node leads the group and a majority has answered it within `age`. A single voter is its
    /// own majority.
    pub fn leads_majority(&self, age: Duration) -> bool {
        self.is_leader() && (self.is_followed(age) || self.is_only_voter())
    }

    /// The last time at which bytes of this leader's entries reached a majority; `None` on other nodes.
    pub fn replicated_at(&self) -> Option<InstantOf<E>> {
        self.of_majority(|voter| self.0.peers.progress.delivered_at(voter)).filter(|_| self.is_leader()).flatten()
    }

    /// Bytes per second that a majority has received from this node during the last `time`, in all groups together.
    pub fn majority_rate(&self, time: Duration) -> u64 {
        self.of_majority(|voter| self.0.peers.progress.link_rate(voter, time)).unwrap_or(0)
    }

    /// The last time at which bytes of entries arrived here from a leader.
    pub fn received_at(&self) -> Option<InstantOf<E>> {
        self.0.peers.progress.received_at()
    }

    /// The highest value that enough other voters reach to form a majority with this node.
    fn of_majority<T: Ord>(&self, value: impl Fn(NodeId) -> T) -> Option<T> {
        let membership = self.0.raft.server_metrics().borrow_watched().membership_config.clone();
        let mut values: Vec<T> = membership.voter_ids().filter(|voter| *voter != self.0.node).map(value).collect();
        values.sort_unstable();
        let dispensable = membership.voter_ids().count().saturating_sub(1) / 2;
        values.into_iter().nth(dispensable)
    }

    fn is_only_voter(&self) -> bool {
        let membership = self.0.raft.server_metrics().borrow_watched().membership_config.clone();
        membership.voter_ids().eq([self.0.node])
    }
}
