//! Judges whether this node's replica of a group is up to date, from what the node can observe. Does no I/O.
//!
//! A read barrier proves it: a majority follows the leader, and everything committed before is applied here. The
//! replica then counts as up to date until there is a reason to doubt it, which takes another barrier to clear.

use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_raft_store::env::Instant;

/// Time without a leader after which this node is taken out of service. A dead leader is missed after up to 1.5 s,
/// the next one is elected within 1 to 2 s, and a lost majority has to show within 5 s.
const LEADERLESS_MAX: Duration = Duration::from_millis(2_500);
/// A replica is behind when it has not applied an entry that others committed this long ago. Under load every
/// follower lags by less.
pub(super) const LAG_MAX: Duration = Duration::from_secs(5);
/// Time without progress after which a replica that is behind may not be catching up.
const STILL_MIN: Duration = Duration::from_secs(3);

/// A reason to doubt that a replica is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// No leader is known that is heard and has a majority.
    Leaderless,
    /// The leader is heard, but this node cannot connect to it.
    Unreached,
    /// The leader is heard, but gets no answer to its requests to this node.
    CutOff,
    /// Committed entries are not applied here.
    Behind,
}

/// One observation of a replica.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    /// The last entry applied here.
    pub applied: u64,
    /// The last entry that any node knows to be committed.
    pub committed: u64,
    /// The current reason to doubt the replica.
    pub doubt: Option<Doubt>,
}

/// The reason why a replica does not count as up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The reason; `None` while a barrier has yet to prove it.
    pub doubt: Option<Doubt>,
    /// Number of entries known to be missing.
    pub missing: u64,
    /// Time without progress while entries are missing; `None` while it catches up.
    pub still: Option<Duration>,
}

/// The history of one replica; `I` is a point in time.
#[derive(Debug)]
pub struct ReplicaHealth<I> {
    began: I,
    /// Time of the last observation.
    looked: I,
    /// Time at which it was last up to date; `None` before the first barrier.
    certain: Option<I>,
    /// The reason to doubt it that has come up since.
    doubt: Option<Doubt>,
    /// True if there is a reason to doubt it right now.
    is_doubted: bool,
    /// An entry committed by others, and since when this node knows of it.
    awaited: Option<(u64, I)>,
    /// The last applied entry, and when it was first seen.
    applied: (u64, I),
    committed: u64,
    /// Time that is added to the limits for the distance between the nodes.
    allowance: Duration,
}

impl<I: Instant> ReplicaHealth<I> {
    /// Creates the history of a node that has just started.
    pub fn new(now: I) -> Self {
        let applied = (0, now);
        Self {
            began: now,
            looked: now,
            certain: None,
            doubt: None,
            is_doubted: false,
            awaited: None,
            applied,
            committed: 0,
            allowance: Duration::ZERO,
        }
    }

    /// Adds time to the limits, for the distance between the nodes.
    pub fn allow(&mut self, allowance: Duration) {
        self.allowance = allowance;
    }

    /// Records an observation.
    pub fn look(&mut self, seen: &Seen, now: I) {
        if seen.applied != self.applied.0 || seen.applied >= seen.committed {
            self.applied = (seen.applied, now);
        }
        self.committed = seen.committed;
        if self.awaited.is_some_and(|(index, _)| index <= seen.applied) {
            self.awaited = None;
        }
        if self.awaited.is_none() && seen.committed > seen.applied {
            self.awaited = Some((seen.committed, now));
        }
        let lags =
            self.awaited.is_some_and(|(_, since)| now.saturating_duration_since(since) > LAG_MAX + self.allowance);
        let found = seen.doubt.or(lags.then_some(Doubt::Behind));
        // A process that was paused knows nothing of that time.
        let silence = now.saturating_duration_since(std::mem::replace(&mut self.looked, now));
        let was_paused = self.certain.is_some() && silence > LEADERLESS_MAX;
        self.is_doubted = found.is_some();
        self.doubt = found.or(self.doubt).or(was_paused.then_some(Doubt::Behind));
        if self.doubt.is_none() && self.certain.is_some() {
            self.certain = Some(now);
        }
    }

    /// Returns true if a barrier should be tried: a proof is missing, and nothing currently speaks against the
    /// replica.
    pub fn needs_proof(&self) -> bool {
        !self.is_doubted && (self.doubt.is_some() || self.certain.is_none())
    }

    /// Records the success of a barrier that was requested at `since`.
    pub fn prove(&mut self, since: I) {
        self.certain = self.certain.max(Some(since));
        if !self.is_doubted {
            self.doubt = None;
        }
    }

    /// Time since the replica was last known to be up to date; zero while it is.
    pub fn stale(&self, now: I) -> Duration {
        match (self.certain, self.doubt) {
            (Some(_), None) => Duration::ZERO,
            (certain, _) => now.saturating_duration_since(certain.unwrap_or(self.began)),
        }
    }

    /// The reason why the replica does not count as up to date, if it does not.
    pub fn fault(&self, now: I) -> Option<Fault> {
        let tolerated = match self.doubt {
            _ if self.certain.is_none() => Duration::ZERO,
            None => return None,
            // The entry has already been missing for `LAG_MAX`.
            Some(Doubt::Behind) => Duration::ZERO,
            Some(_) => LEADERLESS_MAX + self.allowance,
        };
        let (applied, since) = self.applied;
        let missing = self.committed.saturating_sub(applied);
        let still = now.saturating_duration_since(since);
        let still = (missing > 0 && still >= STILL_MIN).then_some(still);
        (self.certain.is_none() || self.stale(now) > tolerated).then_some(Fault { doubt: self.doubt, missing, still })
    }
}

/// Names groups in a message; `all` is the number of groups.
pub fn name_groups(groups: &[GroupId], all: usize) -> String {
    let names: Vec<String> = groups.iter().map(GroupId::to_string).collect();
    match names.len() {
        1 => format!("group {}", names.concat()),
        count if count == all => format!("all {all} groups"),
        _ => format!("groups {}", names.join(", ")),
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
