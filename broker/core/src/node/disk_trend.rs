//! Estimates when the disk will be full, from the space that was used up within the last day.

use std::collections::VecDeque;
use std::time::Duration;

use unibus_raft_store::env::Instant;

const DAY: Duration = Duration::from_secs(86_400);
/// Time between two readings that are kept.
const KEEP_EVERY: Duration = Duration::from_secs(600);
/// Time after which there is an estimate: files of the log come and go in between.
const WINDOW_MIN: Duration = Duration::from_secs(3_600);
/// The estimate while nothing is used up, and the largest one: ten years.
const DAYS_MAX: f64 = 3_650.0;

/// Readings of the free space; `I` is a point in time.
#[derive(Debug)]
pub struct DiskTrend<I> {
    kept: VecDeque<(I, u64)>,
    last: Option<(I, u64)>,
}

impl<I> Default for DiskTrend<I> {
    fn default() -> Self {
        Self { kept: VecDeque::new(), last: None }
    }
}

impl<I: Instant> DiskTrend<I> {
    /// Records the free bytes.
    pub fn note(&mut self, now: I, free_bytes: u64) {
        self.last = Some((now, free_bytes));
        if self.kept.back().is_none_or(|(at, _)| now.saturating_duration_since(*at) >= KEEP_EVERY) {
            self.kept.push_back((now, free_bytes));
        }
        while self.kept.front().is_some_and(|(at, _)| now.saturating_duration_since(*at) > DAY) {
            self.kept.pop_front();
        }
    }

    /// Days until only `low_bytes` are free, if the disk fills up as it did since the oldest reading. `None` in the
    /// first hour.
    #[allow(clippy::cast_precision_loss)] // An estimate.
    pub fn days_left(&self, low_bytes: u64) -> Option<f64> {
        let (&(begun, before), (now, free)) = (self.kept.front()?, self.last?);
        let window = now.saturating_duration_since(begun);
        if window < WINDOW_MIN {
            return None;
        }
        let used_per_day = before.saturating_sub(free) as f64 / window.as_secs_f64() * DAY.as_secs_f64();
        let left = free.saturating_sub(low_bytes) as f64;
        Some(if left == 0.0 { 0.0 } else { (left / used_per_day).min(DAYS_MAX) })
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
        assert!(trend.kept.len() <= 146, "{} readings are kept", trend.kept.len());
        trend.days_left(10 * GIB)
    }

    #[test]
    fn the_growth_of_the_last_day_tells_when_the_disk_is_full() {
        assert_eq!(after(12, 5 * GIB).map(f64::round), Some(9.0), "10 GiB a day, and 85 are left");
        assert_eq!(after(240, 50 * GIB).map(f64::round), Some(8.0), "5 GiB a day, and 40 are left");
        assert_eq!(after(12, 0), Some(DAYS_MAX));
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
