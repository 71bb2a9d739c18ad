//! Leases: the time for which this node may decide on access by its own replicas.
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

/// Time between two renewals: three may fail before the lease lapses.
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// Time after its last use for which a lease is still renewed.
const KEPT_UNUSED: Duration = Duration::from_secs(10);
/// Pause after a slow renewal, and the retry hint of a refusal.
const PAUSE: Duration = Duration::from_millis(50);

/// The leases of a node, one per group.
pub struct Leases<E: Env> {
    clock: E::Clock,
    slots: Vec<Slot>,
}

struct Slot {
    state: Mutex<State>,
    wake: mpsc::Sender<()>,
}

/// The state of a lease. Its times are those of the clock since boot.
#[derive(Default)]
struct State {
    /// Everything committed before this time was applied here.
    since: Option<Duration>,
    /// Number of times that the lease was obtained anew: a user of an earlier epoch has missed something.
    epoch: u64,
    /// Time of the last request for it.
    asked: Option<Duration>,
    /// Number of subscriptions that depend on it.
    uses: usize,
    /// Set once the subscriptions were told of its lapse.
    told: bool,
}

impl State {
    fn holds(&self, now: Duration) -> bool {
        self.left(now) > Duration::ZERO || (mutants::is("lease-never-lapses") && self.since.is_some())
    }

    fn left(&self, now: Duration) -> Duration {
        self.since.map_or(Duration::ZERO, |since| LEASE.saturating_sub(now.saturating_sub(since)))
    }

    /// Records the success of a barrier that was requested at `begun`; returns true if the lease holds.
    fn note(&mut self, begun: Duration, now: Duration) -> bool {
        self.epoch += u64::from(!self.holds(now));
        self.since = Some(self.since.map_or(begun, |since| since.max(begun)));
        self.told &= !self.holds(now);
        self.holds(now)
    }

    /// Returns true once per lapse, if a subscription depends on the lease.
    fn tell_lapse(&mut self, now: Duration) -> bool {
        self.uses > 0 && !self.holds(now) && !std::mem::replace(&mut self.told, true)
    }

    fn is_used(&self, now: Duration) -> bool {
        self.uses > 0 || self.asked.is_some_and(|asked| now.saturating_sub(asked) < KEPT_UNUSED)
    }
}

/// Keeps a lease renewed until it is dropped.
pub struct LeaseUse<E: Env> {
    leases: Arc<Leases<E>>,
    group: GroupId,
    epoch: u64,
}

impl<E: Env> LeaseUse<E> {
    /// Returns true if the lease has held without a break since this use of it began.
    pub fn holds(&self) -> bool {
        let state = self.leases.state(self.group);
        state.holds(self.leases.now()) && state.epoch == self.epoch
    }
}

impl<E: Env> Drop for LeaseUse<E> {
    fn drop(&mut self) {
        self.leases.state(self.group).uses -= 1;
    }
}

impl<E: Env> Leases<E> {
    /// Starts the renewals; no lease is held yet. The mailboxes of `registry` are told of each lapse.
    pub fn start(env: &E, shards: &Shards<E>, registry: &Arc<Registry>) -> Arc<Self> {
        let (slots, woken): (Vec<_>, Vec<_>) = shards
            .ids()
            .map(|_| {
                let (wake, woken) = mpsc::channel(1);
                let state = Mutex::new(State::default());
                (Slot { state, wake }, woken)
            })
            .unzip();
        let leases = Arc::new(Self { clock: env.clock().clone(), slots });
        for (group, woken) in shards.ids().zip(woken) {
            spawn::<E>(keep(Arc::downgrade(&leases), shards.clone(), Arc::clone(registry), group, woken));
        }
        leases
    }

    /// Returns true if the lease of a group holds. The call keeps it renewed for a while.
    pub fn holds(&self, group: GroupId) -> bool {
        let now = self.now();
        let mut state = self.state(group);
        state.asked = Some(now);
        let holds = state.holds(now);
        drop(state);
        self.wake(group);
        holds
    }

    /// Keeps the lease renewed until the returned value is dropped.
    pub fn use_lease(self: &Arc<Self>, group: GroupId) -> LeaseUse<E> {
        let mut state = self.state(group);
        state.uses += 1;
        // The lease may have lapsed just before, and a new user has not been told.
        state.told = false;
        let epoch = state.epoch;
        drop(state);
        self.wake(group);
        LeaseUse { leases: Arc::clone(self), group, epoch }
    }

    /// Obtains the lease of a group; returns at once when it holds.
    pub async fn obtain(&self, shards: &Shards<E>, group: GroupId) -> Result<(), Failure> {
        if self.holds(group) {
            return Ok(());
        }
        let begun = self.now();
        shards.barrier(group).await.map_err(|_| refusal(shards, group))?;
        // The process may have been suspended while the answer waited.
        if self.state(group).note(begun, self.now()) { Ok(()) } else { Err(refusal(shards, group)) }
    }

    /// Renews the lease once, and reports at once if it lapses meanwhile.
    async fn renew(&self, shards: &Shards<E>, registry: &Registry, group: GroupId, begun: Duration) {
        let left = self.state(group).left(self.now());
        let mut barrier = std::pin::pin!(shards.barrier(group));
        let renewed = match timeout::<E, _>(left, barrier.as_mut()).await {
            Some(renewed) => renewed,
            None => {
                self.tell_lapse(registry, group);
                barrier.await
            }
        };
        match renewed {
            Ok(()) => drop(self.state(group).note(begun, self.now())),
            Err(failure) => tracing::debug!(%group, %failure, "lease is not renewed"),
        }
    }

    /// Tells the subscriptions to check their leases, if this one has lapsed.
    fn tell_lapse(&self, registry: &Registry, group: GroupId) {
        if self.state(group).tell_lapse(self.now()) {
            tracing::info!(%group, "the lease has expired, so subscriptions to the group's ephemeral rooms are closed");
            registry.to_all(|| Item::Lease);
        }
    }

    fn wake(&self, group: GroupId) {
        if let Some(slot) = self.slots.get(group.0 as usize) {
            slot.wake.try_send(()).ok();
        }
    }

    fn now(&self) -> Duration {
        self.clock.since_boot()
    }

    fn state(&self, group: GroupId) -> MutexGuard<'_, State> {
        // Groups in directory rows exist: the state machine has checked them.
        let slot = &self.slots[(group.0 as usize).min(self.slots.len() - 1)];
        slot.state.lock()
    }
}

/// Renews the lease of a group while it is in use, until the leases are dropped.
async fn keep<E: Env>(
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
        kept.tell_lapse(&registry, group);
        kept.renew(&shards, &registry, group, begun).await;
        let took = kept.now().saturating_sub(begun);
        drop(kept);
        sleep::<E>(RENEW_EVERY.saturating_sub(took).max(PAUSE)).await;
    }
}

/// The failure of an operation that needs the lease of a group.
pub fn refusal<E: Env>(shards: &Shards<E>, group: GroupId) -> Failure {
    let (node, cause) = (shards.node(), shards.quorum_cause(group));
    let message = format!(
        "ephemeral rooms: node {node} has not heard from the leader of group {group} for {LEASE:?} ({cause}), so its \
         copy of the access rights may be outdated, and it cannot tell who may read and publish; nothing was sent; \
         use another node"
    );
    Failure::new(ErrorCode::NoLeader, message).after(PAUSE)
}

#[cfg(test)]
mod tests {
    use unibus_raft_store::testing::{FixedClock, TestEnv};

    use super::*;

    /// An arbitrary time after boot.
    const NOW: Duration = Duration::from_secs(3_600);

    #[test]
    fn p6_a_barrier_that_was_answered_too_late_gives_no_lease() {
        let mut state = State::default();
        assert!(!state.note(NOW - LEASE, NOW), "what happened since may have been missed");
        assert!(state.note(NOW, NOW) && state.holds(NOW));
        assert!(state.note(NOW - LEASE, NOW), "an older answer does not shorten it");
        assert!(!state.holds(NOW + LEASE));
    }

    #[test]
    fn p6_a_lease_ends_while_the_machine_is_suspended() {
        let slot = Slot { state: Mutex::default(), wake: mpsc::channel(1).0 };
        let leases = Arc::new(Leases::<TestEnv> { clock: FixedClock, slots: vec![slot] });
        assert!(leases.state(GroupId::META).note(leases.now(), leases.now()));
        let lease = leases.use_lease(GroupId::META);
        assert!(lease.holds());
        FixedClock::suspend(LEASE);
        assert!(!lease.holds(), "what was committed meanwhile was missed, though the process saw no time pass");
    }

    #[test]
    fn a_lapse_is_told_once_to_whoever_rests_on_the_lease() {
        let mut state = State { since: Some(NOW - LEASE), ..State::default() };
        assert!(!state.tell_lapse(NOW), "nobody rests on it");
        state.uses = 1;
        assert!(state.tell_lapse(NOW));
        assert!(!state.tell_lapse(NOW), "again and again it would crowd out other words");
        assert!(state.note(NOW, NOW) && !state.tell_lapse(NOW));
        assert!(state.tell_lapse(NOW + LEASE), "the next one is told anew");
    }
}
