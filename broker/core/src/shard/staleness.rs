//! Tells subscriptions and fetches that this node cannot keep a group current, so that their clients move on.

use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_raft_store::env::{Env, Instant, InstantOf, now};

use super::Shards;
use crate::failure::Failure;

/// After a successful read barrier, a replica counts as current for this long, even if the readiness check still
/// reports it as stale. That check notices a recovery later.
const FRESH_AFTER_BARRIER_DURATION: Duration = Duration::from_secs(3);

/// Whether this node's replica of a group is stale.
pub(super) struct Staleness<E: Env> {
    reason: Mutex<Option<String>>,
    proven_at: Mutex<Option<InstantOf<E>>>,
}

impl<E: Env> Staleness<E> {
    pub fn new() -> Self {
        Self { reason: Mutex::default(), proven_at: Mutex::default() }
    }

    /// Records a successful read barrier.
    pub fn record_successful_barrier(&self) {
        *self.proven_at.lock() = Some(now::<E>());
    }

    fn reason(&self) -> Option<String> {
        let reason = self.reason.lock().clone()?;
        self.proven_at.lock().is_none_or(|at| at.elapsed() >= FRESH_AFTER_BARRIER_DURATION).then_some(reason)
    }
}

impl<E: Env> Shards<E> {
    /// Records why this node's replica of a group is stale; `None` if it is current. Returns true if it has just become
    /// stale.
    pub(crate) fn set_stale(&self, group: GroupId, reason: Option<String>) -> bool {
        let Ok(slot) = self.slot(group) else { return false };
        let is_stale = reason.is_some();
        std::mem::replace(&mut *slot.staleness.reason.lock(), reason).is_none() && is_stale
    }

    /// Fails with `Draining` if this node's replica is stale in any group for which `needs` returns true, or if the
    /// node lacks entries because its disk is full. `step` names the operation in the error.
    pub(crate) fn check_replicas_not_stale(&self, step: &str, needs: impl Fn(GroupId) -> bool) -> Result<(), Failure> {
        let stale = || {
            let mut slots = self.inner.slots.iter();
            let why = slots.find_map(|slot| slot.staleness.reason().filter(|_| needs(slot.group.id())))?;
            Some(format!("{} is not up to date ({why}); use another node", self.name_of(self.node())))
        };
        self.starved()
            .or_else(stale)
            .map_or(Ok(()), |why| Err(Failure::new(ErrorCode::Draining, format!("{step}: {why}"))))
    }
}
