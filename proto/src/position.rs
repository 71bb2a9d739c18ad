//! The numbers in the position of an entry: its sequence, and the history that gives the sequence its meaning.

use std::fmt;

/// The sequence number of an entry in a room's timeline. The event that creates the room has sequence 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sequence(pub u64);

impl Sequence {
    /// Returns the next sequence number. The addition saturates, because a node may report any number.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Number of the low bits of a dated history that hold its time. They suffice until the year 2109.
const TIME_BITS: u32 = 42;
/// Number of the different tags that stand for restores. With them, a dated history fits a signed 64-bit number.
const RESTORE_TAGS: u64 = 2_000_000;

/// The history in a position, combined with the time at which the position's entry was stored.
///
/// A history changes only with a restore. If all disks are rolled back, only the time tells the lost entry from the one
/// that gets its sequence. The text of a position has room for one number, so the history is shortened to a tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatedHistory(u64);

impl DatedHistory {
    /// Combines a plain `history` with a log time. Returns `None` if the time is unknown, which 0 stands for.
    pub fn new(history: u64, time_ms: u64) -> Option<Self> {
        (1..1 << TIME_BITS).contains(&time_ms).then(|| Self(tag_of(history) << TIME_BITS | time_ms))
    }

    /// Reads the history of a position. Returns `None` if it is a plain one.
    pub fn from_number(number: u64) -> Option<Self> {
        (number >> TIME_BITS != 0).then_some(Self(number))
    }

    /// Returns the number that stands in a position.
    pub fn number(self) -> u64 {
        self.0
    }

    /// Returns the log time in milliseconds.
    pub fn time_ms(self) -> u64 {
        self.0 & ((1 << TIME_BITS) - 1)
    }

    /// Returns whether it was made from the plain `history`.
    pub fn is_of(self, history: u64) -> bool {
        self.0 >> TIME_BITS == tag_of(history)
    }
}

/// Returns whether two histories, each plain or dated, began with the same restore.
pub fn is_same_history(one: u64, other: u64) -> bool {
    match (DatedHistory::from_number(one), DatedHistory::from_number(other)) {
        (None, None) => one == other,
        (Some(dated), None) => dated.is_of(other),
        (None, Some(dated)) => dated.is_of(one),
        (Some(_), Some(_)) => one >> TIME_BITS == other >> TIME_BITS,
    }
}

fn tag_of(history: u64) -> u64 {
    if history == 0 { 1 } else { 2 + history % RESTORE_TAGS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dated_history_keeps_its_time_and_recognises_its_history() {
        let restore = 1_800_000_000_123;
        let time_ms = 1_800_000_500_000;
        let [first, restored] = [0, restore].map(|history| DatedHistory::new(history, time_ms).unwrap());

        assert_eq!([first.number(), restored.number()], [6_198_047_011_104, 551_555_814_388_000]);
        assert_eq!(DatedHistory::from_number(restored.number()).map(DatedHistory::time_ms), Some(time_ms));
        assert!(first.is_of(0) && !first.is_of(restore) && restored.is_of(restore) && !restored.is_of(restore + 1));
        assert_eq!([DatedHistory::from_number(restore), DatedHistory::new(restore, 0)], [None; 2]);
    }

    #[test]
    fn times_do_not_count_when_histories_are_compared() {
        let dated = |history, time_ms| DatedHistory::new(history, time_ms).unwrap().number();

        for (one, other) in [(7, 7), (7, dated(7, 1)), (dated(7, 1), 7), (dated(0, 1), dated(0, 2))] {
            assert!(is_same_history(one, other), "{one} and {other}");
        }
        for (one, other) in [(0, 7), (0, dated(7, 1)), (dated(0, 1), 7), (dated(0, 1), dated(7, 1))] {
            assert!(!is_same_history(one, other), "{one} and {other}");
        }
    }
}
