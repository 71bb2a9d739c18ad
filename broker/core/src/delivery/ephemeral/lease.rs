//! Leases for ephemeral rooms. While a node holds the lease of a group, it may check access rights against its local
//! replica of that group, without asking the leader.
//!
//! A lease begins when a successful read barrier is requested: everything committed before that moment is applied
//! here. It therefore ends at most [`LEASE`] after the last moment at which a removal elsewhere could have been
//! missed, however long messages, this process or the machine were held up: time is measured by
//! [`Clock::since_boot`], which goes on while the machine is suspended. Leases are renewed only while they are in
//! use: a cluster without ephemeral rooms pays nothing.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_proto::limits::LEASE;
use unibus_raft_store::env::{Clock, Env, sleep, spawn, timeout};
use unibus_raft_store::mutants;

use crate::delivery::fanout::{Item, Registry};
use crate::failure::Failure;
use crate::shard::Shards;

/// Interval at which a lease is renewed. Three renewals may fail before the lease expires.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// Time after its last use for which a lease is still renewed.
const LEASE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum pause between two renewals, and the retry delay suggested to clients that are refused for lack of a lease.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// This node's leases, one per Raft group. While a lease holds, the node may check access to ephemeral rooms against
/// its local replica of the group, without asking the leader.
pub struct Leases<E: Env> {
    clock: E::Clock,
    group_leases: Vec<GroupLease>,
}

struct GroupLease {
    state: Mutex<LeaseState>,
    wake: mpsc::Sender<()>,
}

/// The state of one group's lease. All times are durations since boot.
#[derive(Default)]
struct LeaseState {
    /// Start of the lease, as time since boot. This node has applied everything that the group committed before then.
    held_since: Option<Duration>,
    /// Number of times that the lease was obtained anew rather than extended. A change of this number shows that the
    /// lease had expired in between.
    epoch: u64,
    /// Time at which a caller last checked whether the lease is held.
    checked_at: Option<Duration>,
    /// Number of subscriptions to ephemeral rooms that need this lease, and so keep it renewed.
    subscriptions: usize,
    /// True once the subscriptions were notified that the lease has expired.
    is_expiry_notified: bool,
}

impl LeaseState {
    fn holds(&self, now: Duration) -> bool {
        self.time_left(now) > Duration::ZERO || (mutants::is("lease-never-lapses") && self.held_since.is_some())
    }

    fn time_left(&self, now: Duration) -> Duration {
        self.held_since.map_or(Duration::ZERO, |since| LEASE.saturating_sub(now.saturating_sub(since)))
    }

    /// Extends the lease, because this node has applied everything that its group committed before `begun`. Returns
    /// true if the lease is valid at `now`. Both times are durations since boot.
    fn record_renewal(&mut self, begun: Duration, now: Duration) -> bool {
        self.epoch += u64::from(!self.holds(now));
        self.held_since = Some(self.held_since.map_or(begun, |since| since.max(begun)));
        self.is_expiry_notified &= !self.holds(now);
        self.holds(now)
    }

    /// Returns true if the lease has expired and its subscriptions must be notified, which happens once per expiry.
    fn take_expiry_notice(&mut self, now: Duration) -> bool {
        self.subscriptions > 0 && !self.holds(now) && !std::mem::replace(&mut self.is_expiry_notified, true)
    }

    fn is_used(&self, now: Duration) -> bool {
        self.subscriptions > 0
            || self.checked_at.is_some_and(|checked_at| now.saturating_sub(checked_at) < LEASE_IDLE_TIMEOUT)
    }
}

/// A guard that keeps this node's lease for one Raft group renewed until the guard is dropped. The lease lets the node
/// check access to ephemeral rooms without asking the leader.
pub struct LeaseUse<E: Env> {
    leases: Arc<Leases<E>>,
    group: GroupId,
    epoch: u64,
}

impl<E: Env> LeaseUse<E> {
    /// Returns true if this node has held the lease without interruption since this guard was created.
    pub fn holds(&self) -> bool {
        let state = self.leases.state(self.group);
        state.holds(self.leases.now()) && state.epoch == self.epoch
    }
}

impl<E: Env> Drop for LeaseUse<E> {
    fn drop(&mut self) {
        self.leases.state(self.group).subscriptions -= 1;
    }
}

impl<E: Env> Leases<E> {
    /// Starts a renewal task for each group. No lease is held at first. The subscriptions in `registry` are notified
    /// whenever a lease expires.
    pub fn start(env: &E, shards: &Shards<E>, registry: &Arc<Registry>) -> Arc<Self> {
        let (group_leases, woken): (Vec<_>, Vec<_>) = shards
            .ids()
            .map(|_| {
                let (wake, woken) = mpsc::channel(1);
                let state = Mutex::new(LeaseState::default());
                (GroupLease { state, wake }, woken)
            })
            .unzip();
        let leases = Arc::new(Self { clock: env.clock().clone(), group_leases });
        for (group, woken) in shards.ids().zip(woken) {
            spawn::<E>(renew_while_used(Arc::downgrade(&leases), shards.clone(), Arc::clone(registry), group, woken));
        }
        leases
    }

    /// Returns true if this node holds the lease of `group`, and so may check access against its local replica. Each
    /// call also keeps the lease renewed for a while.
    pub fn holds(&self, group: GroupId) -> bool {
        let now = self.now();
        let mut state = self.state(group);
        state.checked_at = Some(now);
        let holds = state.holds(now);
        drop(state);
        self.wake_renewal_task(group);
        holds
    }

    /// Keeps the lease renewed until the returned value is dropped.
    pub fn use_lease(self: &Arc<Self>, group: GroupId) -> LeaseUse<E> {
        let mut state = self.state(group);
        state.subscriptions += 1;
        // The lease may have lapsed just before, and a new user has not been told.
        state.is_expiry_notified = false;
        let epoch = state.epoch;
        drop(state);
        self.wake_renewal_task(group);
        LeaseUse { leases: Arc::clone(self), group, epoch }
    }

    /// Obtains the lease that lets this node check access against its local replica of `group`, by catching up with the
    /// group's leader. Returns at once if this node already holds the lease.
    pub async fn obtain(&self, shards: &Shards<E>, group: GroupId) -> Result<(), Failure> {
        if self.holds(group) {
            return Ok(());
        }
        let begun = self.now();
        shards.barrier(group).await.map_err(|_| refusal(shards, group))?;
        // The process may have been suspended while the answer waited.
        if self.state(group).record_renewal(begun, self.now()) { Ok(()) } else { Err(refusal(shards, group)) }
    }

    /// Renews the lease once. If the lease expires during the attempt, the subscriptions are notified at once.
    async fn renew(&self, shards: &Shards<E>, registry: &Registry, group: GroupId, begun: Duration) {
        let left = self.state(group).time_left(self.now());
        let mut barrier = std::pin::pin!(shards.barrier(group));
        let renewed = match timeout::<E, _>(left, barrier.as_mut()).await {
            Some(renewed) => renewed,
            None => {
                self.notify_if_expired(registry, group);
                barrier.await
            }
        };
        match renewed {
            Ok(()) => drop(self.state(group).record_renewal(begun, self.now())),
            Err(failure) => tracing::debug!(%group, %failure, "lease is not renewed"),
        }
    }

    /// If the lease of `group` has expired, notifies all subscriptions that they must check their leases.
    fn notify_if_expired(&self, registry: &Registry, group: GroupId) {
        if self.state(group).take_expiry_notice(self.now()) {
            tracing::info!(%group, "the lease has expired, so subscriptions to the group's ephemeral rooms are closed");
            registry.to_all(|| Item::Lease);
        }
    }

    fn wake_renewal_task(&self, group: GroupId) {
        if let Some(slot) = self.group_leases.get(group.0 as usize) {
            slot.wake.try_send(()).ok();
        }
    }

    fn now(&self) -> Duration {
        self.clock.since_boot()
    }

    fn state(&self, group: GroupId) -> MutexGuard<'_, LeaseState> {
        // Groups in directory rows exist: the state machine has checked them.
        let slot = &self.group_leases[(group.0 as usize).min(self.group_leases.len() - 1)];
        slot.state.lock()
    }
}

/// Renews the lease of a group while it is in use, until the leases are dropped.
async fn renew_while_used<E: Env>(
    leases: Weak<Leases<E>>,
    shards: Shards<E>,
    registry: Arc<Registry>,
    group: GroupId,
    mut woken: mpsc::Receiver<()>,
) {
    while let Some(kept) = leases.upgrade() {
        if !kept.state(group).is_used(kept.now()) {
            drop(kept);
            if woken.recv().await.is_none() {
                return;
            }
            continue;
        }
        let begun = kept.now();
        kept.notify_if_expired(&registry, group);
        kept.renew(&shards, &registry, group, begun).await;
        let took = kept.now().saturating_sub(begun);
        drop(kept);
        sleep::<E>(RENEW_INTERVAL.saturating_sub(took).max(RETRY_PAUSE)).await;
    }
}

/// Builds the failure for an operation that is refused because this node does not hold the lease of `group`.
pub fn refusal<E: Env>(shards: &Shards<E>, group: GroupId) -> Failure {
    let node = shards.name_of(shards.node());
    let cause = shards.describe_quorum(group);
    let message = format!(
        "ephemeral rooms: {node} has not heard from the leader of group {group} for {LEASE:?} ({cause}), so its \
         copy of the access rights may be outdated, and it cannot tell who may read and publish; nothing was sent; \
         use another node"
    );
    Failure::new(ErrorCode::NoLeader, message).after(RETRY_PAUSE)
}

#[cfg(test)]
mod tests {
    use unibus_raft_store::testing::{FixedClock, TestEnv};

    use super::*;

    /// An arbitrary time after boot.
    const NOW: Duration = Duration::from_secs(3_600);

    #[test]
    fn p6_a_barrier_that_was_answered_too_late_gives_no_lease() {
        let mut state = LeaseState::default();
        assert!(!state.record_renewal(NOW - LEASE, NOW), "what happened since may have been missed");
        assert!(state.record_renewal(NOW, NOW) && state.holds(NOW));
        assert!(state.record_renewal(NOW - LEASE, NOW), "an older answer does not shorten it");
        assert!(!state.holds(NOW + LEASE));
    }

    #[test]
    fn p6_a_lease_ends_while_the_machine_is_suspended() {
        let slot = GroupLease { state: Mutex::default(), wake: mpsc::channel(1).0 };
        let leases = Arc::new(Leases::<TestEnv> { clock: FixedClock, group_leases: vec![slot] });
        assert!(leases.state(GroupId::META).record_renewal(leases.now(), leases.now()));
        let lease = leases.use_lease(GroupId::META);
        assert!(lease.holds());
        FixedClock::suspend(LEASE);
        assert!(!lease.holds(), "what was committed meanwhile was missed, though the process saw no time pass");
    }

    #[test]
    fn a_lapse_is_told_once_to_whoever_rests_on_the_lease() {
        let mut state = LeaseState { held_since: Some(NOW - LEASE), ..LeaseState::default() };
        assert!(!state.take_expiry_notice(NOW), "nobody rests on it");
        state.subscriptions = 1;
        assert!(state.take_expiry_notice(NOW));
        assert!(!state.take_expiry_notice(NOW), "again and again it would crowd out other words");
        assert!(state.record_renewal(NOW, NOW) && !state.take_expiry_notice(NOW));
        assert!(state.take_expiry_notice(NOW + LEASE), "the next one is told anew");
    }
}
