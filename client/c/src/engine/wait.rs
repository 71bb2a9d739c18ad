//! The time limit of a `fetch` or of acquiring a lock, which counts from the start of the host's call.

use std::time::{Duration, Instant};

use serde::Deserialize;
use unibus_client::{Unibus, internal};

/// A call's maximum waiting time, given in milliseconds. It starts to run when the request is parsed.
#[derive(Clone, Copy, Deserialize)]
#[serde(from = "u64")]
pub struct Wait {
    begun: Instant,
    length: Duration,
}

impl From<u64> for Wait {
    fn from(ms: u64) -> Self {
        Self { begun: Instant::now(), length: Duration::from_millis(ms) }
    }
}

impl Wait {
    /// Returns the remaining waiting time. The result is at least 1 ms unless the wait was zero from the start, because
    /// zero means that the call has no time limit of its own.
    pub fn remaining(self) -> Duration {
        self.length.saturating_sub(self.begun.elapsed()).max(self.length.min(Duration::from_millis(1)))
    }
}

/// Runs `lookups`, the requests that prepare a `fetch` or the acquisition of a lock. Their retries are limited to
/// `wait`, the time limit of that call.
pub fn retry_within_wait<F: Future>(bus: &Unibus, wait: Option<Wait>, lookups: F) -> impl Future<Output = F::Output> {
    internal::within_wait(bus.client(), wait.map_or(Duration::ZERO, Wait::remaining), lookups)
}
