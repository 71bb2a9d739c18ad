//! Decides whether this node should lead anything now. An outlying clock, a disk that hangs or is full, groups that
//! are still catching up and a shutdown keep leaderships away. Past trouble counts for a while, so that groups are
//! not handed back and forth.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use unibus_proto::id::GroupId;
use unibus_raft_store::env::{Clock, Env, Instant, InstantOf, now};

use super::stall::Rest;
use super::{Shards, clock};

/// A disk that takes this long for one write disqualifies its node as a leader: commits go on without it, but
/// applying entries on the leader does not.
const DISK_WAITS_MAX: Duration = Duration::from_secs(2);
/// Time for which a node stays unfit after the last sign of trouble.
const UNFIT_FOR: Duration = Duration::from_secs(30);
/// Trouble seen within this time counts as present.
const PRESENT: Duration = Duration::from_secs(1);
/// Time after which missing entries count as starvation and no longer as in flight.
const STARVED_AFTER: Duration = Duration::from_millis(300);
/// Most entries that a leader may have left to apply and still serve.
const BEHIND_MAX: u64 = 1_000;

/// The reasons against this node as a leader.
pub(super) struct Fitness<E: Env>(Mutex<Known<E>>);

struct Known<E: Env> {
    declines: Option<String>,
    /// The trouble found, and when it was last seen.
    trouble: Option<(InstantOf<E>, String)>,
    /// The rest after leading without success.
    rest: Option<Rest<E>>,
    /// The entries that this node lacks for want of disk space, and since when that is known.
    starved: Option<(InstantOf<E>, String)>,
    /// Groups that this node was asked to lead, and until when it keeps them.
    kept: BTreeMap<GroupId, InstantOf<E>>,
}

impl<E: Env> Default for Fitness<E> {
    fn default() -> Self {
        Self(Mutex::new(Known { declines: None, trouble: None, rest: None, starved: None, kept: BTreeMap::new() }))
    }
}

impl<E: Env> Fitness<E> {
    fn known(&self) -> MutexGuard<'_, Known<E>> {
        self.0.lock()
    }
}

impl<E: Env> Shards<E> {
    /// Makes this node refuse leaderships and hand over those that it has, because of `why`; `None` lets it lead
    /// again.
    pub fn decline_leadership(&self, why: Option<String>) {
        self.inner.fitness.known().declines = why;
    }

    /// The reason why this node should lead nothing now, if there is one.
    pub fn unfit(&self) -> Option<String> {
        self.unfit_within(UNFIT_FOR).or_else(|| {
            let known = self.inner.fitness.known();
            let rests = known.rest.as_ref().is_some_and(|rest| !rest.is_over());
            rests.then(|| {
                "entries of its groups were not committed in time, although the other nodes received its heartbeats"
                    .into()
            })
        })
    }

    /// Starts a rest, unless one is under way: this node leads without success, and others may not.
    pub(super) fn rest(&self) {
        let mut known = self.inner.fitness.known();
        if known.rest.as_ref().is_none_or(Rest::is_over) {
            known.rest = Some(Rest::after(known.rest.as_ref()));
        }
    }

    /// Like [`unfit`](Self::unfit), without trouble that has passed.
    pub(super) fn unfit_now(&self) -> Option<String> {
        self.unfit_within(PRESENT)
    }

    fn unfit_within(&self, remembered: Duration) -> Option<String> {
        // Not remembered: the two thresholds already prevent flapping, and the trouble ends when there is space.
        if let Some(why) = self.meta().space().refuses_writes() {
            return Some(format!("its disk is full: {why}"));
        }
        let known = self.inner.fitness.known();
        let trouble = known.trouble.as_ref().filter(|(seen, _)| seen.elapsed() < remembered);
        known.declines.clone().or_else(|| trouble.map(|(_, why)| why.clone()))
    }

    /// The reason why this node may serve stale reads: it takes no entries for want of disk space, and there are
    /// newer ones.
    pub fn starved(&self) -> Option<String> {
        // The remembered state is older than what the disk reports.
        self.meta().space().refuses_entries()?;
        let known = self.inner.fitness.known();
        known.starved.as_ref().filter(|(since, _)| since.elapsed() >= STARVED_AFTER).map(|(_, why)| why.clone())
    }

    fn look_for_space(&self) {
        let behind = |group: &GroupId| {
            let status = self.group(*group).ok()?.status();
            (status.committed_index > status.applied_index).then_some(status.committed_index)
        };
        let found = self.meta().space().refuses_entries().and_then(|why| {
            let group = self.ids().find(|group| behind(group).is_some())?;
            let node = self.node();
            Some(format!(
                "node {node} cannot store new entries and is behind in group {group}: {why}; use another node"
            ))
        });
        let mut known = self.inner.fitness.known();
        known.starved = found.map(|why| {
            let since = known.starved.as_ref().map_or_else(now::<E>, |(since, _)| *since);
            (since, why)
        });
    }

    /// Checks the disk, the clock and the space for trouble.
    pub(super) fn examine(&self) {
        self.look_for_space();
        let waits = self.meta().disk_waits();
        let why = if waits >= DISK_WAITS_MAX {
            format!("its disk took {:.1} s for one write of the log", waits.as_secs_f64())
        } else if self.is_clock_ahead() {
            "its wall clock is ahead of most others".to_string()
        } else {
            return;
        };
        self.inner.fitness.known().trouble = Some((now::<E>(), why));
    }

    /// The agreed time lags after a pause of this process, so a measured clock must confirm the difference.
    fn is_clock_ahead(&self) -> bool {
        let own_ms = self.inner.env.clock().now_ms();
        let is_ahead = |other_ms| clock::is_ahead(own_ms, other_ms);
        let peers = self.peers();
        self.agreed_ms(GroupId::META).ok().flatten().is_some_and(is_ahead)
            && peers.ids().into_iter().filter_map(|node| peers.measured_clock_of(node)).any(is_ahead)
    }

    /// The reason why this node would not lead `group` now. `urgent` means that the current leader serves nobody.
    pub(super) fn declines(&self, group: GroupId, urgent: bool) -> Option<String> {
        let Ok(replica) = self.group(group) else { return Some("it does not have the group".into()) };
        let behind = || {
            let status = replica.status();
            let behind = status.committed_index.saturating_sub(status.applied_index);
            (behind > BEHIND_MAX).then(|| format!("it must first apply {behind} more entries"))
        };
        let unfit = if urgent { self.unfit_now() } else { self.unfit() };
        unfit.or_else(|| self.catches_up()).or_else(behind)
    }

    /// The groups that a newly added node has yet to join as a voter. Until then it is busy with snapshots, and more
    /// likely than others to be restarted.
    fn catches_up(&self) -> Option<String> {
        let (votes, groups) =
            (self.inner.slots.iter().filter(|slot| slot.group.votes()).count(), self.inner.slots.len());
        (votes < groups).then(|| {
            format!(
                "the node is still catching up after joining the cluster, and so far votes in only {votes} of \
                 {groups} Raft groups"
            )
        })
    }

    /// Keeps the leadership of a group for `time`, whatever the ranking says.
    pub(super) fn keep(&self, group: GroupId, time: Duration) {
        self.inner.fitness.known().kept.insert(group, now::<E>() + time);
    }

    /// Returns true while this node was asked to keep the group.
    pub(super) fn keeps(&self, group: GroupId) -> bool {
        self.inner.fitness.known().kept.get(&group).is_some_and(|until| now::<E>() < *until)
    }

    /// Time since this node started.
    pub(super) fn uptime(&self) -> Duration {
        self.inner.started.elapsed()
    }
}
