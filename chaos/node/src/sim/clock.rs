//! [`SimClock`]: the clock of a simulated node, whose time of day has an error of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use openraft_rt::Instant;
use unibus_raft_store::env::Clock;

use super::timer::SimInstant;

/// Wall time at the start of virtual time: 2026-01-01.
const START_MS: i64 = 1_767_225_600_000;

/// Virtual time plus an error.
#[derive(Clone, Debug, Default)]
pub struct SimClock {
    error_ms: Arc<AtomicI64>,
}

impl SimClock {
    /// A clock with this error.
    pub fn new(error_ms: i64) -> Self {
        Self { error_ms: Arc::new(AtomicI64::new(error_ms)) }
    }

    /// Sets the error of the clock.
    pub fn set_error(&self, error_ms: i64) {
        self.error_ms.store(error_ms, Ordering::Relaxed);
    }

    /// The error of the clock in milliseconds.
    pub fn error_ms(&self) -> i64 {
        self.error_ms.load(Ordering::Relaxed)
    }
}

impl Clock for SimClock {
    fn now_ms(&self) -> u64 {
        let virtual_ms = (SimInstant::now().nanos() / 1_000_000) as i64;
        (START_MS + virtual_ms + self.error_ms()).max(0) as u64
    }

    fn since_boot(&self) -> Duration {
        Duration::from_nanos(SimInstant::now().nanos())
    }
}
