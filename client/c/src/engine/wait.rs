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
    /// Returns the remaining time. A wait that was not zero never shrinks below 1 ms, because zero would mean that the
    /// call has no limit of its own.
    pub fn remaining(self) -> Duration {
        self.length.saturating_sub(self.begun.elapsed()).max(self.length.min(Duration::from_millis(1)))
    }
}

/// Runs the `lookups` that must precede a `fetch` or the acquisition of a lock, and retries them for no longer than
/// that call's time limit `wait`.
pub fn retry_within_wait<F: Future>(bus: &Unibus, wait: Option<Wait>, lookups: F) -> impl Future<Output = F::Output> {
    internal::within_wait(bus, wait.map_or(Duration::ZERO, Wait::remaining), lookups)
}
