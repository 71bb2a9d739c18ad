//! A rate limit for bulk work, such as sending snapshots: all groups of a node share one budget.

use std::time::Duration;

use parking_lot::Mutex;

use crate::env::{Env, InstantOf, now, sleep};

/// A rate limiter for bytes per second.
pub struct RateLimiter<E: Env> {
    bytes_per_second: u64,
    /// The earliest time at which the next caller may proceed without exceeding the rate.
    next_allowed_at: Mutex<Option<InstantOf<E>>>,
}

impl<E: Env> RateLimiter<E> {
    /// Creates a limiter that allows `bytes_per_second`.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), next_allowed_at: Mutex::new(None) }
    }

    /// Waits until `bytes` may be sent or copied. Unused budget does not accumulate.
    pub async fn wait(&self, bytes: u64) {
        let cost = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second);
        let wait = {
            let mut next_allowed_at = self.next_allowed_at.lock();
            let now = now::<E>();
            let begin = next_allowed_at.filter(|next_allowed_at| *next_allowed_at > now).unwrap_or(now);
            *next_allowed_at = Some(begin + cost);
            begin - now
        };
        if wait > Duration::ZERO {
            sleep::<E>(wait).await;
        }
    }
}
