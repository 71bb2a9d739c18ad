//! Decides whether this node is fit to lead any group. It is unfit while its clock is far ahead, its disk hangs or is
//! full, it is still catching up, or it is shutting down. A past problem counts for a while, so that leaderships do not
//! move back and forth.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use unibus_proto::id::GroupId;
use unibus_raft_store::env::{Clock, Env, Instant, InstantOf, now};
use unibus_raft_store::space::OPEN_FILES_WARNING;

use super::stall::LeadershipBackoff;
use super::{Shards, clock};

/// A node must not lead if one write to its disk takes this long. The followers could commit entries without that disk,
/// but the leader could not apply them.
const DISK_LATENCY_MAX: Duration = Duration::from_secs(2);
/// A node stays unfit to lead for this long after the last problem with its disk or clock.
const UNFIT_DURATION: Duration = Duration::from_secs(30);
/// A problem with the disk or clock counts as ongoing if it was last seen within this time.
const ONGOING_PROBLEM_WINDOW: Duration = Duration::from_secs(1);
/// A node without disk space counts as stale once it has lacked committed entries for this long. Until then, the
/// entries may be in flight.
const DISK_FULL_STALE_AFTER: Duration = Duration::from_millis(300);
/// A node declines a leadership if it has more than this many committed entries left to apply.
const UNAPPLIED_ENTRIES_MAX: u64 = 1_000;

/// The reasons why this node should currently not lead any group.
pub(super) struct LeaderFitness<E: Env>(Mutex<FitnessState<E>>);

struct FitnessState<E: Env> {
    decline_reason: Option<String>,
    /// When a problem with this node's disk or clock was last seen, and its description.
    last_problem: Option<(InstantOf<E>, String)>,
    /// The latest period in which this node refuses to lead any group, because its entries were not committed in time
    /// when it last led.
    backoff: Option<LeadershipBackoff<E>>,
    /// The replica that cannot store committed entries because the disk is full, if there is one.
    starved_replica: Option<StarvedReplica<E>>,
    /// The groups that an admin has moved to this node, each with the time until which it keeps their leadership.
    leadership_kept_until: BTreeMap<GroupId, InstantOf<E>>,
}

/// A replica that is behind on a full disk, and has applied nothing since `since`.
struct StarvedReplica<E: Env> {
    group: GroupId,
    applied_index: u64,
    since: InstantOf<E>,
}

impl<E: Env> Default for LeaderFitness<E> {
    fn default() -> Self {
        Self(Mutex::new(FitnessState {
            decline_reason: None,
            last_problem: None,
            backoff: None,
            starved_replica: None,
            leadership_kept_until: BTreeMap::new(),
        }))
    }
}

impl<E: Env> LeaderFitness<E> {
    fn lock_state(&self) -> MutexGuard<'_, FitnessState<E>> {
        self.0.lock()
    }
}

impl<E: Env> Shards<E> {
    /// Makes this node refuse new leaderships and hand over its current ones, for the reason `why`. `None` lets it lead
    /// again.
    pub fn decline_leadership(&self, why: Option<String>) {
        self.inner.fitness.lock_state().decline_reason = why;
    }

    /// The reason why this node should lead nothing now, if there is one.
    pub fn unfit(&self) -> Option<String> {
        self.unfit_reason_within(UNFIT_DURATION).or_else(|| {
            let known = self.inner.fitness.lock_state();
            let rests = known.backoff.as_ref().is_some_and(|backoff| !backoff.is_over());
            rests.then(|| {
                "entries of its groups were not committed in time, although the other nodes received its heartbeats"
                    .into()
            })
        })
    }

    /// Starts a period in which this node leads nothing, unless one is running. Call it when this node's entries were
    /// not committed in time, because another leader may do better.
    pub(super) fn start_leadership_backoff(&self) {
        let mut known = self.inner.fitness.lock_state();
        if known.backoff.as_ref().is_none_or(LeadershipBackoff::is_over) {
            known.backoff = Some(LeadershipBackoff::after(known.backoff.as_ref()));
        }
    }

    /// Like [`unfit`](Self::unfit), but ignores problems that have ended.
    pub(super) fn current_unfit_reason(&self) -> Option<String> {
        self.unfit_reason_within(ONGOING_PROBLEM_WINDOW)
    }

    fn unfit_reason_within(&self, remembered: Duration) -> Option<String> {
        // Not remembered: the two thresholds already prevent flapping, and the trouble ends when there is space.
        if let Some(why) = self.meta().space().refuses_writes() {
            return Some(format!("its disk is full: {why}"));
        }
        if self.meta().space().lacks_descriptors() {
            return Some(OPEN_FILES_WARNING.into());
        }
        let known = self.inner.fitness.lock_state();
        let last_problem = known.last_problem.as_ref().filter(|(seen, _)| seen.elapsed() < remembered);
        known.decline_reason.clone().or_else(|| last_problem.map(|(_, why)| why.clone()))
    }

    /// Returns a message if this node's replicas are stale because it has no disk space for entries that are already
    /// committed; otherwise `None`.
    pub fn starved(&self) -> Option<String> {
        // The remembered state is older than what the disk reports.
        let why = self.meta().space().refuses_entries()?;
        let (group, since) = self.inner.fitness.lock_state().starved_replica.as_ref().map(|it| (it.group, it.since))?;
        (since.elapsed() >= DISK_FULL_STALE_AFTER).then(|| {
            let node = self.name_of(self.node());
            format!("{node} cannot store new entries and is behind in group {group}: {why}; use another node")
        })
    }

    fn check_entries_missing_on_full_disk(&self) {
        let is_full = self.meta().space().refuses_entries().is_some();
        let behind = |group: GroupId| {
            let status = self.group(group).ok().filter(|_| is_full)?.status();
            let found = StarvedReplica { group, applied_index: status.applied_index, since: now::<E>() };
            (status.committed_index > status.applied_index).then_some(found)
        };
        let found: Vec<StarvedReplica<E>> = self.ids().filter_map(behind).collect();

        // A full disk still takes entries without content, and a replica that applies them may be behind at every check.
        let mut known = self.inner.fitness.lock_state();
        let stands_still = |before: &StarvedReplica<E>| {
            found.iter().any(|it| it.group == before.group && it.applied_index == before.applied_index)
        };
        let unchanged = known.starved_replica.take().filter(stands_still);
        known.starved_replica = unchanged.or_else(|| found.into_iter().next());
    }

    /// Checks for a slow disk, a clock that is ahead, and a lack of disk space, and records what it finds.
    ///
    /// If the process `was_paused` just now, the duration of a running write says nothing about the disk. A disk that
    /// hangs is then found by the next check.
    pub(super) fn check_fitness(&self, was_paused: bool) {
        self.check_entries_missing_on_full_disk();
        let waits = self.meta().disk_waits();
        let why = if waits >= DISK_LATENCY_MAX && !was_paused {
            format!("its disk took {:.1} s for one write of the log", waits.as_secs_f64())
        } else if self.is_clock_ahead() {
            "its wall clock is ahead of most others".to_string()
        } else {
            return;
        };
        self.inner.fitness.lock_state().last_problem = Some((now::<E>(), why));
    }

    /// Returns true if this node's wall clock is too far ahead of the agreed time. A peer's measured clock must confirm
    /// the difference, because the agreed time lags after a pause of this process.
    fn is_clock_ahead(&self) -> bool {
        let own_ms = self.inner.env.clock().now_ms();
        let is_ahead = |other_ms| clock::is_ahead(own_ms, other_ms);
        let peers = self.peers();
        self.agreed_ms(GroupId::META).ok().flatten().is_some_and(is_ahead)
            && peers.ids().into_iter().filter_map(|node| peers.measured_clock_of(node)).any(is_ahead)
    }

    /// Returns the reason why this node declines to lead `group` now; `None` if it accepts. `urgent` means that the
    /// current leader cannot serve clients, in which case past problems of this node are ignored.
    pub(super) fn reason_to_decline(&self, group: GroupId, urgent: bool) -> Option<String> {
        let Ok(replica) = self.group(group) else { return Some("it does not have the group".into()) };
        let behind = || {
            let status = replica.status();
            let behind = status.committed_index.saturating_sub(status.applied_index);
            (behind > UNAPPLIED_ENTRIES_MAX).then(|| format!("it must first apply {behind} more entries"))
        };
        let unfit = if urgent { self.current_unfit_reason() } else { self.unfit() };
        unfit.or_else(|| self.still_joining_reason()).or_else(behind)
    }

    /// Returns a reason not to lead if this newly added node does not vote in all groups yet. Until then it is busy
    /// with snapshots, and more likely than others to be restarted.
    fn still_joining_reason(&self) -> Option<String> {
        let (votes, groups) =
            (self.inner.slots.iter().filter(|slot| slot.group.votes()).count(), self.inner.slots.len());
        (votes < groups).then(|| {
            format!(
                "the node is still catching up after joining the cluster, and so far votes in only {votes} of \
                 {groups} Raft groups"
            )
        })
    }

    /// Makes this node keep the leadership of `group` for `time`, even if another node is the preferred leader.
    pub(super) fn keep_leadership_for(&self, group: GroupId, time: Duration) {
        self.inner.fitness.lock_state().leadership_kept_until.insert(group, now::<E>() + time);
    }

    /// Returns true while this node must keep the leadership of `group` because an admin has moved it here.
    pub(super) fn keeps_leadership(&self, group: GroupId) -> bool {
        self.inner.fitness.lock_state().leadership_kept_until.get(&group).is_some_and(|until| now::<E>() < *until)
    }

    /// Time since this node started.
    pub(super) fn uptime(&self) -> Duration {
        self.inner.started.elapsed()
    }
}
