//! Tracks which messages a check has sent and received. It does no I/O, so that the verdict can be tested.

use std::collections::BTreeMap;
use std::time::Duration;

/// When one message of a check was sent, whether it was acknowledged, and how often it was received.
#[derive(Clone, Copy, Debug, Default)]
struct MessageState {
    sent: Option<Duration>,
    acked: bool,
    received: u32,
}

/// Tracks the messages of one run of a check by their numbers. A message is forgotten once it is acknowledged and
/// received, so a long run needs little memory.
#[derive(Debug, Default)]
pub struct Ledger {
    unsettled: BTreeMap<u64, MessageState>,
    /// All messages with lower numbers have been sent, acknowledged and received.
    settled_below: u64,
    last_received: Option<u64>,
    counts: Counts,
    last_ack: Duration,
}

/// The statistics of a check: its numbers of messages in each state, and its worst delays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of messages handed to the SDK for publishing.
    pub sent: u64,
    /// Number of messages that the cluster has acknowledged.
    pub acked: u64,
    /// Number of messages whose publish failed. They were not stored, or their outcome is unknown.
    pub failed: u64,
    /// Number of messages that were received at least once.
    pub received: u64,
    /// Number of times that a message was received again.
    pub duplicates: u64,
    /// Number of messages that were received after a later one.
    pub out_of_order: u64,
    /// Longest time without an acknowledgement while one was due.
    pub longest_gap: Duration,
    /// Longest time from sending a message to receiving it.
    pub slowest: Duration,
}

impl Ledger {
    /// Records that message `number` was handed to the publisher at `now`, measured from the start of the check.
    pub fn sent(&mut self, number: u64, now: Duration) {
        // A gap counts only while a message awaits its acknowledgement, so idle time is excluded.
        if self.counts.sent == self.counts.acked + self.counts.failed {
            self.last_ack = now;
        }
        self.counts.sent += 1;
        self.unsettled.entry(number).or_default().sent = Some(now);
    }

    /// Records that message `number` was acknowledged.
    pub fn acked(&mut self, number: u64, now: Duration) {
        self.end_ack_gap(now);
        self.counts.acked += 1;
        self.unsettled.entry(number).or_default().acked = true;
        self.forget_settled();
    }

    /// Records that publishing a message has failed.
    pub fn failed(&mut self, _number: u64) {
        self.counts.failed += 1;
    }

    /// Records that message `number` was received. Returns its latency, or `None` for a duplicate.
    pub fn received(&mut self, number: u64, now: Duration) -> Option<Duration> {
        if number < self.settled_below {
            self.counts.duplicates += 1;
            return None;
        }
        let fate = self.unsettled.entry(number).or_default();
        fate.received += 1;
        if fate.received > 1 {
            self.counts.duplicates += 1;
            return None;
        }
        let took = fate.sent.map(|sent| now.saturating_sub(sent));
        self.counts.received += 1;
        self.counts.out_of_order += u64::from(self.last_received.is_some_and(|last| number < last));
        self.last_received = self.last_received.max(Some(number));
        self.counts.slowest = self.counts.slowest.max(took.unwrap_or_default());
        self.forget_settled();
        took
    }

    /// Updates the longest time without an acknowledgement to include `now`, if a message is still waiting for one.
    pub fn tick(&mut self, now: Duration) {
        if self.counts.sent > self.counts.acked + self.counts.failed {
            self.counts.longest_gap = self.counts.longest_gap.max(now.saturating_sub(self.last_ack));
        }
    }

    /// Returns the statistics so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns the numbers of the messages that were acknowledged but not received. Once the subscription has ended,
    /// they are lost.
    pub fn missing(&self) -> Vec<u64> {
        self.unsettled.iter().filter(|(_, fate)| fate.acked && fate.received == 0).map(|(&number, _)| number).collect()
    }

    fn end_ack_gap(&mut self, now: Duration) {
        self.tick(now);
        self.last_ack = now;
    }

    fn forget_settled(&mut self) {
        while let Some(first) = self.unsettled.first_entry() {
            let done = first.get().acked && first.get().received > 0;
            if !done || *first.key() != self.settled_below {
                return;
            }
            first.remove();
            self.settled_below += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn run(count: u64) -> Ledger {
        let mut ledger = Ledger::default();
        for number in 0..count {
            ledger.sent(number, ms(number * 10));
            ledger.acked(number, ms(number * 10 + 2));
            assert_eq!(ledger.received(number, ms(number * 10 + 3)), Some(ms(3)));
        }
        ledger
    }

    #[test]
    fn clean_run_keeps_nothing() {
        let ledger = run(100);
        let counts = ledger.counts();
        assert_eq!((counts.sent, counts.acked, counts.received), (100, 100, 100));
        assert_eq!((counts.duplicates, counts.out_of_order), (0, 0));
        assert_eq!((counts.longest_gap, counts.slowest), (ms(2), ms(3)));
        assert!(ledger.unsettled.is_empty() && ledger.missing().is_empty());
    }

    #[test]
    fn duplicates_are_seen_also_of_settled_messages() {
        let mut ledger = run(3);
        ledger.received(0, ms(100));
        ledger.sent(3, ms(100));
        ledger.received(3, ms(101));
        ledger.received(3, ms(102));
        assert_eq!(ledger.counts().duplicates, 2);
        assert_eq!(ledger.counts().received, 4);
    }

    #[test]
    fn lost_is_acknowledged_and_never_received() {
        let mut ledger = run(3);
        for number in 3..6 {
            ledger.sent(number, ms(100));
        }
        ledger.acked(3, ms(101));
        ledger.acked(4, ms(101));
        ledger.failed(5);
        ledger.received(4, ms(102));
        assert_eq!(ledger.missing(), [3]);
        ledger.received(3, ms(103));
        assert_eq!(ledger.counts().out_of_order, 1);
        assert!(ledger.missing().is_empty());
    }

    #[test]
    fn gap_counts_only_while_something_waits() {
        let mut ledger = run(1);
        ledger.sent(1, ms(60_000));
        ledger.tick(ms(61_000));
        ledger.acked(1, ms(61_500));
        ledger.tick(ms(90_000));
        assert_eq!(ledger.counts().longest_gap, ms(1_500));
    }
}
