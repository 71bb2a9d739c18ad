//! Judges whether this node's replica of a group is up to date, from what the node can observe. Does no I/O.
//!
//! A successful read barrier proves that a replica is up to date: a majority follows the leader, and everything
//! committed before is applied here. The replica then counts as up to date until there is a reason for doubt. Only
//! another barrier clears the doubt.

use std::time::Duration;

use unibus_raft_store::env::Instant;

/// Time without a leader after which this node is taken out of service. A dead leader is noticed after up to 1.5 s, the
/// next one is elected within 1 to 2 s, and the loss of a majority must be reported within 5 s.
const LEADERLESS_DURATION_MAX: Duration = Duration::from_millis(2_500);
/// A replica counts as behind if it still has not applied an entry that was committed this long ago. The normal lag of
/// a follower under load is shorter.
pub(super) const LAG_MAX: Duration = Duration::from_secs(5);
/// A replica that is behind is reported as not catching up once it has applied no entry for this long.
const REPLICA_STALLED_AFTER: Duration = Duration::from_secs(3);

/// A reason to doubt that a replica is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// This node hears no leader that has a majority.
    Leaderless,
    /// This node hears the leader, but cannot connect to it.
    Unreached,
    /// This node hears the leader, but the leader's requests to this node get no answer.
    CutOff,
    /// This node has not applied entries that are committed.
    Behind,
}

/// The progress and condition of this node's replica of a Raft group, as seen by one periodic health check.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    /// Index of the last log entry that this node has applied.
    pub applied: u64,
    /// Highest log index that any reachable peer reports as committed.
    pub committed: u64,
    /// The reason to suspect that the replica is out of date; `None` if this check found none.
    pub doubt: Option<Doubt>,
}

/// The reason why a replica does not count as up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The reason to suspect that the replica is out of date; `None` if it merely has not been confirmed as up to date
    /// since the node started.
    pub doubt: Option<Doubt>,
    /// Number of committed entries that this node has not applied.
    pub missing: u64,
    /// Time for which the replica has applied nothing although entries are missing; `None` while it is catching up.
    pub still: Option<Duration>,
}

/// Tracks whether one replica is up to date, from repeated observations. `I` is the type of an instant.
#[derive(Debug)]
pub struct ReplicaHealth<I> {
    started_at: I,
    /// Time of the last observation.
    observed_at: I,
    /// Time at which the replica was last known to be up to date; `None` before the first successful read barrier.
    up_to_date_at: Option<I>,
    /// The reason to suspect that the replica is out of date, if one has come up since it was last known to be up to
    /// date.
    doubt: Option<Doubt>,
    /// True if the latest observation gave a reason to doubt the replica.
    is_doubted: bool,
    /// The index of a committed entry that this node has not applied, and the time at which it learned of that entry.
    awaited_entry: Option<(u64, I)>,
    /// The index of the last applied entry, and the last time at which the replica made progress or lacked no entry.
    applied: (u64, I),
    committed: u64,
    /// Extra time that is added to the timeouts for the network latency between the nodes.
    latency_allowance: Duration,
}

impl<I: Instant> ReplicaHealth<I> {
    /// Creates the state for a replica on a node that has just started.
    pub fn new(now: I) -> Self {
        let applied = (0, now);
        Self {
            started_at: now,
            observed_at: now,
            up_to_date_at: None,
            doubt: None,
            is_doubted: false,
            awaited_entry: None,
            applied,
            committed: 0,
            latency_allowance: Duration::ZERO,
        }
    }

    /// Sets the extra time that is added to the timeouts for the network latency between the nodes.
    pub fn allow(&mut self, latency_allowance: Duration) {
        self.latency_allowance = latency_allowance;
    }

    /// Updates the replica's health from a new observation.
    pub fn look(&mut self, seen: &Seen, now: I) {
        if seen.applied != self.applied.0 || seen.applied >= seen.committed {
            self.applied = (seen.applied, now);
        }
        self.committed = seen.committed;
        if self.awaited_entry.is_some_and(|(index, _)| index <= seen.applied) {
            self.awaited_entry = None;
        }
        if self.awaited_entry.is_none() && seen.committed > seen.applied {
            self.awaited_entry = Some((seen.committed, now));
        }
        let lags = self
            .awaited_entry
            .is_some_and(|(_, since)| now.saturating_duration_since(since) > LAG_MAX + self.latency_allowance);
        let found = seen.doubt.or(lags.then_some(Doubt::Behind));
        // A process that was paused knows nothing of that time.
        let silence = now.saturating_duration_since(std::mem::replace(&mut self.observed_at, now));
        let was_paused = self.up_to_date_at.is_some() && silence > LEADERLESS_DURATION_MAX;
        self.is_doubted = found.is_some();
        self.doubt = found.or(self.doubt).or(was_paused.then_some(Doubt::Behind));
        if self.doubt.is_none() && self.up_to_date_at.is_some() {
            self.up_to_date_at = Some(now);
        }
    }

    /// Returns true if the node should ask the leader to confirm that this replica is up to date (a read barrier). That
    /// is the case if the replica is unconfirmed, and the latest health check found no problem.
    pub fn needs_proof(&self) -> bool {
        !self.is_doubted && (self.doubt.is_some() || self.up_to_date_at.is_none())
    }

    /// Records that the replica was up to date at `since`, because a read barrier that was requested then has
    /// succeeded.
    pub fn prove(&mut self, since: I) {
        self.up_to_date_at = self.up_to_date_at.max(Some(since));
        if !self.is_doubted {
            self.doubt = None;
        }
    }

    /// Returns the time since the replica was last known to be up to date; zero while it is up to date.
    pub fn stale(&self, now: I) -> Duration {
        match (self.up_to_date_at, self.doubt) {
            (Some(_), None) => Duration::ZERO,
            (up_to_date_at, _) => now.saturating_duration_since(up_to_date_at.unwrap_or(self.started_at)),
        }
    }

    /// Returns the reason why the replica does not count as up to date; `None` if it is healthy.
    pub fn fault(&self, now: I) -> Option<Fault> {
        let tolerated = match self.doubt {
            _ if self.up_to_date_at.is_none() => Duration::ZERO,
            None => return None,
            // The entry has already been missing for `LAG_MAX`.
            Some(Doubt::Behind) => Duration::ZERO,
            Some(_) => LEADERLESS_DURATION_MAX + self.latency_allowance,
        };
        let (applied, since) = self.applied;
        let missing = self.committed.saturating_sub(applied);
        let still = now.saturating_duration_since(since);
        let still = (missing > 0 && still >= REPLICA_STALLED_AFTER).then_some(still);
        (self.up_to_date_at.is_none() || self.stale(now) > tolerated).then_some(Fault {
            doubt: self.doubt,
            missing,
            still,
        })
    }
}

#[cfg(test)]
mod tests {
    use unibus_raft_store::env::{InstantOf, now};
    use unibus_raft_store::testing::TestEnv;

    use super::*;

    type Point = InstantOf<TestEnv>;
    type Replica = ReplicaHealth<Point>;

    const LOOK: Duration = Duration::from_millis(100);

    /// Observes a replica for a while; returns the time after which it was first at fault.
    fn watch(
        replica: &mut Replica,
        now: &mut Point,
        time: Duration,
        seen: impl Fn(Duration) -> Seen,
    ) -> Option<Duration> {
        let (begun, mut found) = (*now, None);
        while *now - begun < time {
            *now += LOOK;
            replica.look(&seen(*now - begun), *now);
            found = found.or(replica.fault(*now).map(|_| *now - begun));
        }
        found
    }

    fn seen(applied: u64, committed: u64, doubt: Option<Doubt>) -> Seen {
        Seen { applied, committed, doubt }
    }

    fn proven() -> (Replica, Point) {
        let now = now::<TestEnv>();
        let mut replica = Replica::new(now);
        replica.look(&seen(9, 9, None), now);
        assert!(replica.needs_proof() && replica.fault(now).is_some(), "nobody knows yet");
        replica.prove(now);
        assert!(!replica.needs_proof() && replica.fault(now).is_none());
        (replica, now)
    }

    #[test]
    fn an_election_is_tolerated_and_a_lost_majority_is_not() {
        let (mut replica, mut now) = proven();
        let leaderless = |_| seen(9, 9, Some(Doubt::Leaderless));
        assert_eq!(watch(&mut replica, &mut now, Duration::from_secs(2), leaderless), None);
        replica.look(&seen(9, 9, None), now);
        assert!(replica.needs_proof(), "the new leader may know more");
        replica.prove(now);
        assert_eq!(replica.stale(now), Duration::ZERO);

        let found = watch(&mut replica, &mut now, Duration::from_secs(9), leaderless).expect("noticed");
        assert!(found < Duration::from_secs(3), "after {found:?}");
        assert!(replica.stale(now) > Duration::from_secs(8));
        replica.look(&seen(9, 9, None), now);
        assert!(replica.fault(now).is_some(), "until a barrier has passed");
    }

    #[test]
    fn a_follower_under_load_is_behind_by_some_and_stays_ready() {
        let (mut replica, mut now) = proven();
        let busy = |time: Duration| {
            let committed = time.as_millis() as u64 * 50;
            seen(committed.saturating_sub(4_500 * 50), committed, None)
        };
        assert_eq!(watch(&mut replica, &mut now, Duration::from_secs(60), busy), None);
    }

    #[test]
    fn who_does_not_reach_what_others_have_committed_is_behind_until_a_barrier_passes() {
        let (mut replica, mut now) = proven();
        let found = watch(&mut replica, &mut now, Duration::from_secs(20), |_| seen(9, 300_000, None));
        assert!(found.is_some_and(|found| found < Duration::from_secs(6)), "{found:?}");
        let fault = replica.fault(now).expect("still");
        assert_eq!((fault.doubt, fault.missing), (Some(Doubt::Behind), 299_991));
        assert!(fault.still.is_some_and(|still| still > Duration::from_secs(15)), "{fault:?}");
        replica.look(&seen(10_000, 300_000, None), now);
        assert_eq!(replica.fault(now).expect("on its way").still, None);
        replica.look(&seen(300_000, 300_000, None), now);
        assert!(replica.needs_proof() && replica.fault(now).is_some());
        replica.prove(now);
        assert_eq!(replica.fault(now), None);
    }

    #[test]
    fn a_barrier_that_takes_as_long_as_a_replica_may_lag_proves_it_for_good() {
        let (mut replica, mut now) = proven();
        watch(&mut replica, &mut now, Duration::from_secs(20), |_| seen(9, 300_000, None));
        replica.look(&seen(300_000, 300_000, None), now);
        let since = now;
        watch(&mut replica, &mut now, LAG_MAX - LOOK, |_| seen(300_000, 300_000, None));
        replica.prove(since);
        assert_eq!(watch(&mut replica, &mut now, Duration::from_secs(9), |_| seen(300_000, 300_000, None)), None);
    }

    #[test]
    fn a_node_that_was_paused_has_to_prove_itself() {
        let (mut replica, now) = proven();
        let later = now + Duration::from_secs(60);
        replica.look(&seen(9, 9, None), later);
        assert!(replica.needs_proof() && replica.fault(later).is_some());
    }
}
