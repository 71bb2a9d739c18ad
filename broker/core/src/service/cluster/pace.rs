//! Limits the rate at which a backup is sent, because its files compete with messages for disks, network and CPU.

use std::time::Duration;

/// Default rate of a backup, in bytes per second, while the cluster stores messages. At this rate the p99 latency of
/// publishing grows by a quarter, with three nodes and the backup on one disk; without a limit it is many times as
/// long.
const BYTES_PER_SECOND_UNDER_LOAD: u64 = 32 << 20;
/// Lowest rate that a caller can choose, in bytes per second. At lower rates, clients would time out between two
/// chunks.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Time without new entries after which the cluster is idle.
const CLUSTER_IDLE_AFTER: Duration = Duration::from_secs(1);
/// A backup that falls behind its rate, because of late timers or slow reads, sends faster to recover at most this much
/// time.
const RECOVERABLE_DELAY_MAX: Duration = Duration::from_millis(50);

/// The rate limiter of one backup. All times are measured from the start of the backup.
#[derive(Debug)]
pub(super) struct BackupThrottle {
    /// Total number of applied log entries in all groups, when the last chunk was sent.
    applied_entries: u64,
    /// Time at which the number of applied log entries last grew.
    last_busy_at: Option<Duration>,
    /// Earliest time at which the next chunk may be sent.
    next_send_at: Duration,
}

impl BackupThrottle {
    pub fn new(applied_entries: u64) -> Self {
        Self { applied_entries, last_busy_at: None, next_send_at: Duration::ZERO }
    }

    /// Returns the time to wait before sending a chunk of `bytes`. `rate` is the caller's limit in bytes per second. If
    /// it is 0, the backup is limited only while `applied_entries`, the number of applied log entries, grows.
    pub fn delay(&mut self, now: Duration, applied_entries: u64, bytes: usize, rate: u64) -> Duration {
        if applied_entries != self.applied_entries {
            (self.applied_entries, self.last_busy_at) = (applied_entries, Some(now));
        }
        let is_busy = self.last_busy_at.is_some_and(|at| now < at + CLUSTER_IDLE_AFTER);
        let rate = match rate {
            0 if !is_busy => return Duration::ZERO,
            0 => BYTES_PER_SECOND_UNDER_LOAD,
            chosen => chosen.max(BYTES_PER_SECOND_MIN),
        };
        self.next_send_at = self.next_send_at.max(now.saturating_sub(RECOVERABLE_DELAY_MAX))
            + Duration::from_secs_f64(bytes as f64 / rate as f64);
        self.next_send_at.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: usize = 1 << 20;

    /// Sends pieces of 1 MiB for ten seconds in which an entry arrives each `gap`. Returns their number.
    fn sent(gap: Duration, rate: u64) -> u32 {
        let (mut pace, mut now, mut pieces) = (BackupThrottle::new(0), Duration::ZERO, 0);
        while now < Duration::from_secs(10) {
            let applied_entries = now.as_millis() / gap.as_millis();
            // The disk takes a millisecond.
            now += pace.delay(now, applied_entries as u64, PIECE, rate) + Duration::from_millis(1);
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
        assert_eq!(BackupThrottle::new(0).delay(Duration::ZERO, 0, PIECE, 1), Duration::from_secs(16));
    }
}
