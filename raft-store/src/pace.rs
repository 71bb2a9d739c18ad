//! A rate limit for bulk work, such as sending snapshots: all groups of a node share one budget.

use std::time::Duration;

use parking_lot::Mutex;

use crate::env::{Env, InstantOf, now, sleep};

/// A budget of bytes per second.
pub struct Pace<E: Env> {
    bytes_per_second: u64,
    /// Time at which everything so far is paid for.
    paid: Mutex<Option<InstantOf<E>>>,
}

impl<E: Env> Pace<E> {
    /// Creates a budget of `bytes_per_second`.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), paid: Mutex::new(None) }
    }

    /// Waits until `bytes` may be sent or copied. Unused budget does not accumulate.
    pub async fn wait(&self, bytes: u64) {
        let cost = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second);
        let wait = {
            let mut paid = self.paid.lock();
            let now = now::<E>();
            let begin = paid.filter(|paid| *paid > now).unwrap_or(now);
            *paid = Some(begin + cost);
            begin - now
        };
        if wait > Duration::ZERO {
            sleep::<E>(wait).await;
        }
    }
}
