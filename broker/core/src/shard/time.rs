//! Feeds each group's [`clock`] with the voters' clocks, and tells the time to the rest of the node.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_raft_store::env::{Clock, Env};
use unibus_raft_store::mutants;
use unibus_trust::mutants::{EXPIRED_DELIVERED, SLOWER_CLOCK_STARTS};

use super::{Shards, clock};
use crate::cluster::peer::exchange::Peers;
use crate::failure::Failure;

/// Retry delay suggested to clients until the clocks of the other nodes are known. The nodes are asked ten times a
/// second.
const UNKNOWN_CLOCKS_RETRY_DELAY: Duration = Duration::from_millis(100);
/// While the nodes' clocks disagree, a duration is accepted only if they differ by at most that duration divided by
/// this number. A room that keeps messages for a week then stays writable with clocks that are an hour apart.
const DURATION_ERROR_DIVISOR: u64 = 100;

impl<E: Env> Shards<E> {
    /// Returns the timestamp, in Unix milliseconds, for the next log entry of a group that this node leads. Fails with
    /// a retry hint until this node has heard the clocks of most voters since it started, because a single clock may be
    /// wrong.
    pub fn stamp(&self, group: GroupId) -> Result<u64, Failure> {
        let clock = self.inner.env.clock();
        let agreed = self.agreed_ms(group)?.ok_or_else(|| self.unknown_time_failure(group))?;
        let slot = self.slot(group)?;
        // The previous leader's stamps may be ahead of this node's, and log time would stand still until those catch
        // up.
        slot.clock.follow(clock.since_boot(), slot.group.view(|machine| machine.log_time()));
        Ok(slot.clock.stamp(clock.since_boot(), clock.now_ms(), agreed))
    }

    /// Returns the milliseconds by which the timestamps in a group's log are ahead of the time on which most clocks
    /// agree; 0 if the difference is within the tolerance.
    pub fn log_time_ahead_ms(&self, group: GroupId) -> u64 {
        let Ok(Some(agreed)) = self.agreed_ms(group) else { return 0 };
        self.group(group).map_or(0, |replica| clock::doubt(replica.view(|machine| machine.log_time()), agreed))
    }

    /// Estimates the timestamp that the group's leader would put on a log entry now, in Unix milliseconds. Waits for
    /// due times use this time instead of the node's own clock.
    pub fn log_time_now(&self, group: GroupId) -> u64 {
        self.slot(group).map_or(0, |slot| slot.clock.estimate(self.inner.env.clock().since_boot()))
    }

    /// Returns the log time by which this node decides whether a message has expired, in Unix milliseconds.
    pub(crate) fn expiry_clock_ms(&self, group: GroupId) -> u64 {
        let Ok(slot) = self.slot(group) else { return 0 };
        if unibus_trust::mutants::is(EXPIRED_DELIVERED) && clock::is_ahead(self.log_time_now(group), self.time_ms()) {
            return 0;
        }
        slot.clock.reached(self.since_boot(), slot.group.view(|machine| machine.log_time()))
    }

    /// Returns the current time in Unix milliseconds: this node's wall clock, clamped to within the tolerated skew of
    /// most clocks. It decides when tokens and other things with a wall-clock expiry end.
    pub fn time_ms(&self) -> u64 {
        let own = self.inner.env.clock().now_ms();
        self.agreed_ms(GroupId::META).ok().flatten().map_or(own, |agreed| clock::corrected(own, agreed))
    }

    /// Like [`time_ms`](Self::time_ms), for a time that is stored. Fails with a retry hint until this node has heard
    /// the clocks of most voters since it started, because `time_ms` is its own clock until then.
    pub(crate) fn checked_time_ms(&self) -> Result<u64, Failure> {
        let agreed = self.agreed_ms(GroupId::META)?.ok_or_else(|| self.unheard_clocks_failure(GroupId::META))?;
        Ok(clock::corrected(self.inner.env.clock().now_ms(), agreed))
    }

    /// Returns an upper bound of the current time, in Unix milliseconds. It can exceed `time_ms` while this node is not
    /// certain of the time, because the node then follows the slower clock, although the faster one may be right.
    pub(crate) fn time_upper_bound_ms(&self) -> u64 {
        let time_ms = self.time_ms();
        if self.certain_agreed_time_ms(GroupId::META).is_some() {
            return time_ms;
        }
        self.voter_clocks_ms(GroupId::META, Peers::clock_of)
            .unwrap_or_default()
            .into_iter()
            .flatten()
            .fold(time_ms, u64::max)
    }

    /// Time since the machine was started, by which durations on this node are measured.
    pub fn since_boot(&self) -> Duration {
        self.inner.env.clock().since_boot()
    }

    /// The time that most voters' clocks agree on; `None` until most were heard since this node started.
    pub(super) fn agreed_ms(&self, group: GroupId) -> Result<Option<u64>, Failure> {
        let now = self.since_boot();
        let clock = &self.slot(group)?.clock;
        if clock.certain_agreed_ms(now).is_none()
            && let Some(agreed_ms) =
                self.slot(GroupId::META)?.clock.certain_agreed_ms(now).or_else(|| self.peers().agreed_ms())
        {
            clock.adopt_agreed_time(now, agreed_ms);
        }
        Ok(clock.agree(now, self.voter_clocks_ms(group, Peers::clock_of)?))
    }

    /// Returns the time that most voters' clocks agree on, in Unix milliseconds; `None` unless this node is certain of
    /// it.
    pub(crate) fn certain_agreed_time_ms(&self, group: GroupId) -> Option<u64> {
        self.agreed_ms(group).ok()?;
        self.slot(group).ok()?.clock.certain_agreed_ms(self.since_boot())
    }

    /// Refuses a write that expires or fires after `duration_ms` (0 = never) if the nodes' clocks disagree by a
    /// noticeable part of it. Otherwise returns the milliseconds to add, so that the duration begins at the latest of
    /// the clocks and cannot end early.
    pub(crate) fn check_clocks_allow_duration(&self, group: GroupId, duration_ms: u64) -> Result<u64, Failure> {
        if duration_ms == 0 || self.is_log_time_certain(group)? {
            return Ok(0);
        }
        let clocks = self.voter_clocks_ms(group, Peers::clock_of)?;
        if clock::ceiling(&clocks).is_none() {
            return Err(self.unheard_clocks_failure(group));
        }
        let earliest_ms = clocks.iter().flatten().copied().min().unwrap_or(0);
        let latest_ms = clocks.iter().flatten().copied().max().unwrap_or(0);
        let log_ms = self.group(group)?.view(|machine| machine.log_time());
        let lag_ms = clock::doubt(latest_ms, earliest_ms.max(log_ms));
        if lag_ms <= duration_ms / DURATION_ERROR_DIVISOR {
            return Ok(if unibus_trust::mutants::is(SLOWER_CLOCK_STARTS) { 0 } else { lag_ms });
        }
        let message = format!(
            "group {group}: the clocks of the running nodes differ by {} s, and no majority has agreed on the time since \
             they started, so this write could expire or fire early; nothing was written; correct the wrong clock or start the \
             missing node (see `unibusctl status`)",
            (latest_ms - earliest_ms) / 1_000
        );
        Err(Failure::new(ErrorCode::NoLeader, message))
    }

    /// Returns true if the group's log entries get reliable timestamps: this node and the leader, or every voter that
    /// could become the leader, are certain of the time on which most clocks agree.
    pub(super) fn is_log_time_certain(&self, group: GroupId) -> Result<bool, Failure> {
        let slot = self.slot(group)?;
        let is_certain = |node| !self.peers().is_uncertain_of_time(node);
        let are_leaders_certain = match slot.group.leader() {
            Some(leader) => is_certain(leader),
            None => slot.group.voters().into_iter().all(is_certain),
        };
        Ok(are_leaders_certain
            && slot.clock.certain_agreed_ms(self.since_boot()).or_else(|| self.certain_agreed_time_ms(group)).is_some())
    }

    /// Returns the wall clock of each voter of a group, using `read` for the other nodes; `None` for a voter that was
    /// not heard recently.
    pub(super) fn voter_clocks_ms(
        &self,
        group: GroupId,
        read: fn(&Peers<E>, NodeId) -> Option<u64>,
    ) -> Result<Vec<Option<u64>>, Failure> {
        let slot = self.slot(group)?;
        let own = Some(self.inner.env.clock().now_ms());
        let of = |voter| if voter == self.node() { own } else { read(self.peers(), voter) };
        Ok(match mutants::is("one-clock-decides") {
            true => vec![own],
            false => slot.group.voters().into_iter().map(of).collect(),
        })
    }

    fn unheard_clocks_failure(&self, group: GroupId) -> Failure {
        let message = format!(
            "group {group}: {} has not heard the clocks of a majority: {}; nothing was written; try again in a \
             moment, or at another node",
            self.name_of(self.node()),
            self.describe_quorum(group)
        );
        Failure::new(ErrorCode::NoLeader, message).after(UNKNOWN_CLOCKS_RETRY_DELAY)
    }

    fn unknown_time_failure(&self, group: GroupId) -> Failure {
        let node = self.name_of(self.node());
        let message = format!(
            "group {group}: its leader, {node}, has just started and cannot timestamp new entries until it has \
             compared its clock with the other nodes' clocks; nothing was written; try again in a moment"
        );
        Failure::new(ErrorCode::NoLeader, message).after(UNKNOWN_CLOCKS_RETRY_DELAY)
    }
}
