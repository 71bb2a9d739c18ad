//! The rate of a backup. Its files compete with messages for disks, links and processors.

use std::time::Duration;

/// Bytes per second while the cluster stores messages. The p99 of publishing then grows by a quarter, with three nodes and
/// the backup on one disk; without a limit it is many times as long.
const BUSY_RATE: u64 = 32 << 20;
/// Lowest rate, at which callers do not take the next piece for lost.
const RATE_MIN: u64 = 64 << 10;
/// Time without new entries after which the cluster is idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// Time lost to late timers and slow reads that is made up for.
const CATCH_UP: Duration = Duration::from_millis(50);

/// Decides when the pieces of a backup are sent. All times are since its beginning.
#[derive(Debug)]
pub(super) struct Pace {
    /// Number of entries in all groups.
    entries: u64,
    /// Time at which that number has last grown.
    busy_at: Option<Duration>,
    /// Time from which the next piece may be sent.
    due: Duration,
}

impl Pace {
    pub fn new(entries: u64) -> Self {
        Self { entries, busy_at: None, due: Duration::ZERO }
    }

    /// Returns the time to wait before a piece is sent. The rate is that of the caller, in bytes per second; 0: it
    /// depends on whether `entries` grows.
    pub fn delay(&mut self, now: Duration, entries: u64, bytes: usize, rate: u64) -> Duration {
        if entries != self.entries {
            (self.entries, self.busy_at) = (entries, Some(now));
        }
        let is_busy = self.busy_at.is_some_and(|at| now < at + IDLE_AFTER);
        let rate = match rate {
            0 if !is_busy => return Duration::ZERO,
            0 => BUSY_RATE,
            chosen => chosen.max(RATE_MIN),
        };
        self.due = self.due.max(now.saturating_sub(CATCH_UP)) + Duration::from_secs_f64(bytes as f64 / rate as f64);
        self.due.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: usize = 1 << 20;

    /// Sends pieces of 1 MiB for ten seconds in which an entry arrives each `gap`. Returns their number.
    fn sent(gap: Duration, rate: u64) -> u32 {
        let (mut pace, mut now, mut pieces) = (Pace::new(0), Duration::ZERO, 0);
        while now < Duration::from_secs(10) {
            let entries = now.as_millis() / gap.as_millis();
            // The disk takes a millisecond.
            now += pace.delay(now, entries as u64, PIECE, rate) + Duration::from_millis(1);
            pieces += 1;
        }
        pieces
    }

    #[test]
    fn a_backup_slows_down_while_messages_are_stored() {
        let (never, often) = (Duration::from_secs(60), Duration::from_millis(20));
        assert_eq!(sent(never, 0), 10_000);
        assert!((300..=340).contains(&sent(often, 0)), "{}", sent(often, 0));
        let now_and_then = sent(Duration::from_secs(5), 0);
        assert!((8_000..9_500).contains(&now_and_then), "{now_and_then}");
    }

    #[test]
    fn a_chosen_rate_holds_under_any_load() {
        for gap in [Duration::from_secs(60), Duration::from_millis(20)] {
            assert!((99..=101).contains(&sent(gap, 10 << 20)), "{}", sent(gap, 10 << 20));
        }
        assert_eq!(Pace::new(0).delay(Duration::ZERO, 0, PIECE, 1), Duration::from_secs(16));
    }
}
