//! Measures throughput over the last few seconds.

use std::collections::VecDeque;
use std::time::Duration;

use crate::env::Instant;

/// Width of one time bucket. Bytes that are counted within it are added together.
const BUCKET_WIDTH: Duration = Duration::from_millis(50);
/// Age after which a bucket of counted bytes is dropped.
const HISTORY_DURATION: Duration = Duration::from_secs(10);

/// Measures recent throughput by counting bytes in short time buckets. `I` is the type of a point in time.
pub struct Meter<I>(VecDeque<(I, u64)>);

impl<I> Default for Meter<I> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<I: Instant> Meter<I> {
    /// Counts `bytes` at the current time.
    pub fn add(&mut self, bytes: u64) {
        if let Some((_, sum)) = self.0.back_mut().filter(|(since, _)| since.elapsed() < BUCKET_WIDTH) {
            *sum += bytes;
            return;
        }
        self.0.push_back((I::now(), bytes));
        while self.0.front().is_some_and(|(since, _)| since.elapsed() > HISTORY_DURATION) {
            self.0.pop_front();
        }
    }

    /// Returns the number of bytes counted during the last `time`, which may be up to 10 s.
    pub fn within(&self, time: Duration) -> u64 {
        let now = I::now();
        let recent = self.0.iter().rev().take_while(|(since, _)| now.saturating_duration_since(*since) <= time);
        recent.map(|(_, bytes)| bytes).sum()
    }

    /// Returns the average throughput in bytes per second during the last `time`, which may be up to 10 s.
    pub fn rate(&self, time: Duration) -> u64 {
        (self.within(time) as f64 / time.as_secs_f64()) as u64
    }
}
