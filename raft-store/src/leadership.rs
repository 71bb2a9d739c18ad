//! Planned changes of leadership: a leader transfers it, or another node takes over at the leader's request.

use std::time::Duration;

use openraft::ServerState;
use openraft::raft::TransferLeaderRequest;
use unibus_proto::id::NodeId;

use crate::distance::{allowance, extra_depth};
use crate::env::{Env, Instant, WatchReceiver};
use crate::group::Group;

/// Maximum number of entries by which the target of a leadership transfer may lag, since it must catch up first.
const SUCCESSOR_LAG_ENTRIES_MAX: u64 = 64;
/// Bytes of log by which a distant follower may lag and still be given the leadership. This is a quarter of a second at
/// 1 Mbit/s.
const SUCCESSOR_TOLERATED_LAG_BYTES: u64 = 32 << 10;

impl<E: Env> Group<E> {
    /// Transfers the leadership to the voter `to`. Refuses a transfer that is unlikely to succeed, since the group
    /// accepts no writes during the attempt.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), String> {
        self.validate_leadership_transfer(to)?;
        let vote = self.0.raft.metrics().borrow_watched().vote;
        self.0.raft.trigger().transfer_leader(to).await.map_err(|e| e.to_string())?;
        self.0.followers.record_leadership_transfer(vote);
        Ok(())
    }

    /// Starts an election immediately, at the request of the current leader `from`. The voters grant their votes
    /// although they still hear from that leader (Ongaro, Consensus: Bridging Theory and Practice, section 4.2.3).
    /// Entries that the leader has not committed may be dropped.
    pub async fn take_over(&self, from: NodeId) -> Result<(), String> {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        if metrics.current_leader != Some(from) {
            return Err(format!(
                "take over {}: the leader is node {:?}, not node {from}",
                self.id(),
                metrics.current_leader
            ));
        }
        let request = TransferLeaderRequest::new(metrics.vote, self.0.node, None);
        let taken = self.0.raft.handle_transfer_leader(request).await.map_err(|fatal| fatal.to_string())?;
        taken.map_err(|error| format!("take over {}: {error}", self.id()))
    }

    /// Returns whether a majority has answered this leader within `age`. Answers to heartbeats count.
    pub fn is_followed(&self, age: Duration) -> bool {
        let answered = self.0.raft.metrics().borrow_watched().last_quorum_acked;
        answered.is_some_and(|at| at.elapsed() <= age)
    }

    /// Stops sending anything to the followers until [`speak`](Self::speak) is called, so that they elect another
    /// leader. Returns the time until they will do so: a follower waits for the leader's lease to end, and then for its
    /// own election timeout.
    ///
    /// This is for a leader whose heartbeats arrive but whose entries do not. Raft lets such a leader step down
    /// (Ongaro, section 6.2), but openraft does not.
    pub fn fall_silent(&self) -> Duration {
        self.0.followers.set_sending_stopped(true);
        3 * self.0.peers.transport.timing.election_max + 2 * allowance(self.longest_member_round_trip())
    }

    /// Resumes sending to the followers after [`fall_silent`](Self::fall_silent).
    pub fn speak(&self) {
        self.0.followers.set_sending_stopped(false);
    }

    /// Returns the number of elections that this node took part in during the last `time`. The result is capped at 16,
    /// and excludes leadership transfers.
    pub fn elections_within(&self, time: Duration) -> usize {
        self.0.peers.elections.count_within(time)
    }

    fn longest_member_round_trip(&self) -> Duration {
        self.members().map(|(node, _)| self.0.peers.transport.round_trip(node)).max().unwrap_or_default()
    }

    fn validate_leadership_transfer(&self, to: NodeId) -> Result<(), String> {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        if metrics.state != ServerState::Leader || metrics.current_leader != Some(self.0.node) {
            return Err("this node does not lead the group".into());
        }
        if to == self.0.node || !metrics.membership_config.voter_ids().any(|voter| voter == to) {
            return Err("the target is not another voter of the group".into());
        }
        if metrics.membership_config != metrics.committed_membership_config {
            return Err("a membership change is under way".into());
        }
        let matched = metrics.replication.as_ref().and_then(|matched| *matched.get(&to)?).map(|id| id.index);
        let transport = &self.0.peers.transport;
        let in_flight = extra_depth(transport.round_trip(to)) as u64;
        if matched.unwrap_or(0) + in_flight + SUCCESSOR_LAG_ENTRIES_MAX < metrics.last_log_index.unwrap_or(0) {
            return Err(format!(
                "the target's log has only reached {matched:?}, but the leader's ends at {:?}",
                metrics.last_log_index
            ));
        }
        // The voter waits only for an election timeout for the rest of the log. After that, the group has no leader.
        let time = transport.round_trip(to) + transport.timing.election_min / 2;
        let in_time = self.0.peers.progress.link_rate(to, time) as f64 * time.as_secs_f64();
        let missing = self.0.log.bytes_after(matched.unwrap_or(0));
        if in_flight > 0 && missing > SUCCESSOR_TOLERATED_LAG_BYTES + in_time as u64 {
            return Err(format!("{missing} bytes of the log are still on their way to it; try again"));
        }
        let heard = metrics.heartbeat.as_ref().and_then(|heard| *heard.get(&to)?);
        match heard.map(|heard| heard.elapsed()) {
            Some(age) if age <= 2 * transport.timing.heartbeat + transport.allowance(to) => Ok(()),
            Some(age) => Err(format!(
                "nothing was heard from the target node for {age:.1?}, expected an answer within two heartbeats; \
                 check that the node is running and reachable"
            )),
            None => {
                Err("nothing was heard from the target node so far, expected an answer within two heartbeats; check \
                 that the node is running and reachable"
                    .into())
            }
        }
    }
}
