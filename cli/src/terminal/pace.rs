//! Paces messages at a steady rate. Message n is due at start + n / rate, so the sender catches up after a pause, and
//! the rate holds over the whole run.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

/// A rate limiter that spaces messages evenly, at a fixed number per second.
pub struct Pace {
    started: Instant,
    per_second: NonZeroU32,
    sent: u64,
}

impl Pace {
    /// Creates a rate limiter whose first message is due now.
    pub fn new(per_second: NonZeroU32) -> Self {
        Self { started: Instant::now(), per_second, sent: 0 }
    }

    /// Returns true if the next `count` messages are all due.
    pub fn are_due(&self, count: usize) -> bool {
        due_after((self.sent + count as u64).saturating_sub(1), self.per_second) <= self.started.elapsed()
    }

    /// Waits until the next message is due.
    pub async fn next(&mut self) {
        let due = self.started + due_after(self.sent, self.per_second);
        self.sent += 1;
        // A timer has a resolution of a millisecond; messages that are due within it are sent at once.
        if due > Instant::now() + Duration::from_millis(1) {
            tokio::time::sleep_until(due.into()).await;
        }
    }
}

/// Returns how long after the start the message with index `sent` is due, at `per_second` messages per second.
pub fn due_after(sent: u64, per_second: NonZeroU32) -> Duration {
    let rate = u64::from(per_second.get());
    Duration::from_secs(sent / rate) + Duration::from_nanos(sent % rate * 1_000_000_000 / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_that_became_due_during_a_slow_publish_leave_together() {
        let pace = Pace { started: Instant::now() - Duration::from_secs(10), per_second: NonZeroU32::MIN, sent: 1 };
        assert!(pace.are_due(10));
        assert!(!pace.are_due(100));
    }

    #[test]
    fn due_times_do_not_drift() {
        let rate = NonZeroU32::new(1500).unwrap();
        assert_eq!(due_after(0, rate), Duration::ZERO);
        assert_eq!(due_after(1500, rate), Duration::from_secs(1));
        assert_eq!(due_after(15_000_750, rate), Duration::from_millis(10_000_500));
        let rate = NonZeroU32::new(3).unwrap();
        assert_eq!(due_after(3_000_000, rate), Duration::from_secs(1_000_000));
    }
}
