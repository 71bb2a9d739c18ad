//! Estimates when the disk will be full, from the space that was used up within the last day.

use std::collections::VecDeque;
use std::time::Duration;

use unibus_raft_store::env::Instant;

const DAY: Duration = Duration::from_secs(86_400);
/// Minimum time between two stored samples of the free disk space.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(600);
/// The samples must span this long before there is an estimate, because log files are created and deleted within
/// shorter periods.
const SAMPLE_SPAN_MIN: Duration = Duration::from_secs(3_600);
/// Upper limit of the estimated days until the disk is full: ten years. It is also the estimate while disk usage does
/// not grow.
const DAYS_LEFT_MAX: f64 = 3_650.0;

/// Samples of the free disk space from the last day. `I` is the type of an instant.
#[derive(Debug)]
pub struct DiskTrend<I> {
    samples: VecDeque<(I, u64)>,
    latest_sample: Option<(I, u64)>,
}

impl<I> Default for DiskTrend<I> {
    fn default() -> Self {
        Self { samples: VecDeque::new(), latest_sample: None }
    }
}

impl<I: Instant> DiskTrend<I> {
    /// Records a sample of the free disk space, and drops samples that are older than a day.
    pub fn note(&mut self, now: I, free_bytes: u64) {
        self.latest_sample = Some((now, free_bytes));
        if self.samples.back().is_none_or(|(at, _)| now.saturating_duration_since(*at) >= SAMPLE_INTERVAL) {
            self.samples.push_back((now, free_bytes));
        }
        while self.samples.front().is_some_and(|(at, _)| now.saturating_duration_since(*at) > DAY) {
            self.samples.pop_front();
        }
    }

    /// Estimates the days until only `low_bytes` are free, if disk usage keeps growing as it has since the oldest
    /// sample. Returns `None` in the first hour.
    #[allow(clippy::cast_precision_loss)] // An estimate.
    pub fn days_left(&self, low_bytes: u64) -> Option<f64> {
        let (&(begun, before), (now, free)) = (self.samples.front()?, self.latest_sample?);
        let window = now.saturating_duration_since(begun);
        if window < SAMPLE_SPAN_MIN {
            return None;
        }
        let used_per_day = before.saturating_sub(free) as f64 / window.as_secs_f64() * DAY.as_secs_f64();
        let left = free.saturating_sub(low_bytes) as f64;
        Some(if left == 0.0 { 0.0 } else { (left / used_per_day).min(DAYS_LEFT_MAX) })
    }
}

#[cfg(test)]
mod tests {
    use unibus_raft_store::env::now;
    use unibus_raft_store::testing::TestEnv;

    use super::*;

    const GIB: u64 = 1 << 30;
    const MINUTE: Duration = Duration::from_secs(60);

    /// The estimate after `hours` in which `used_bytes` of 100 GiB were used up evenly.
    fn after(hours: u32, used_bytes: u64) -> Option<f64> {
        let (mut trend, begun, minutes) = (DiskTrend::default(), now::<TestEnv>(), 60 * hours);
        for minute in 0..=minutes {
            trend.note(begun + MINUTE * minute, 100 * GIB - used_bytes * u64::from(minute) / u64::from(minutes));
        }
        assert!(trend.samples.len() <= 146, "{} readings are kept", trend.samples.len());
        trend.days_left(10 * GIB)
    }

    #[test]
    fn the_growth_of_the_last_day_tells_when_the_disk_is_full() {
        assert_eq!(after(12, 5 * GIB).map(f64::round), Some(9.0), "10 GiB a day, and 85 are left");
        assert_eq!(after(240, 50 * GIB).map(f64::round), Some(8.0), "5 GiB a day, and 40 are left");
        assert_eq!(after(12, 0), Some(DAYS_LEFT_MAX));
        assert_eq!(after(12, 95 * GIB), Some(0.0), "it is below the mark already");
    }

    #[test]
    fn the_first_hour_tells_nothing() {
        let mut trend = DiskTrend::default();
        let begun = now::<TestEnv>();
        assert_eq!(trend.days_left(0), None);
        trend.note(begun, 100 * GIB);
        trend.note(begun + 59 * MINUTE, GIB);
        assert_eq!(trend.days_left(0), None);
    }
}
