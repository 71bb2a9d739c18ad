//! Tells which members of a group still answer its leader. openraft alone cannot say: it reports a leader that has lost
//! its majority as the leader until another one is elected.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::id::NodeId;

use crate::env::{Env, Instant, InstantOf, WatchReceiver};
use crate::group::Group;

impl<E: Env> Group<E> {
    /// Returns how long each follower has been silent, measured from when this leader sent the last request or
    /// heartbeat that the follower answered. The value is `None` for a follower that has not answered in this term. The
    /// map is empty if this node is not the leader.
    pub fn silences(&self) -> BTreeMap<NodeId, Option<Duration>> {
        let answered = self.0.raft.metrics().borrow_watched().heartbeat.clone();
        let others = answered.into_iter().flatten().filter(|(member, _)| *member != self.0.node);
        others.map(|(member, sent)| (member, sent.map(|sent| sent.elapsed()))).collect()
    }

    /// Returns whether this node leads the group and a majority has answered it within `age`. A sole voter needs no
    /// answers.
    pub fn leads_majority(&self, age: Duration) -> bool {
        self.is_leader() && (self.is_followed(age) || self.is_only_voter())
    }

    /// Returns when a majority of the voters last confirmed that they are receiving log data from this leader. Returns
    /// `None` if this node is not the leader.
    pub fn replicated_at(&self) -> Option<InstantOf<E>> {
        self.highest_value_reached_by_majority(|voter| self.0.peers.progress.delivered_at(voter))
            .filter(|_| self.is_leader())
            .flatten()
    }

    /// Returns the rate in bytes per second at which a majority has received entries from this node during the last
    /// `time`, summed over all groups.
    pub fn majority_rate(&self, time: Duration) -> u64 {
        self.highest_value_reached_by_majority(|voter| self.0.peers.progress.link_rate(voter, time)).unwrap_or(0)
    }

    /// Returns the last time at which this node received bytes of log entries from a leader.
    pub fn received_at(&self) -> Option<InstantOf<E>> {
        self.0.peers.progress.received_at()
    }

    /// Returns the highest value that a majority of the voters reaches or exceeds. `value` gives each other voter's
    /// value, and this node always counts towards the majority.
    fn highest_value_reached_by_majority<T: Ord>(&self, value: impl Fn(NodeId) -> T) -> Option<T> {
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
