//! Remembers in which history of the cluster a consumer's messages were fetched. After a restore, their sequences may
//! name other messages. Each settlement therefore names its history, and nodes ignore those of an earlier one. Does no
//! I/O.

use std::ops::RangeInclusive;

/// Records which sequences a consumer handle fetched since the cluster's last restore, and which before it. After a
/// restore, the same sequence may name a different message.
#[derive(Clone, Debug, Default)]
pub(super) struct FetchedRanges {
    current: Option<(u64, RangeInclusive<u64>)>,
    earlier: Option<(u64, RangeInclusive<u64>)>,
}

impl FetchedRanges {
    /// Creates a record in which every sequence counts as fetched after the restore that `history` identifies.
    pub fn only_in(history: Option<u64>) -> Self {
        Self { current: history.map(|history| (history, 0..=u64::MAX)), earlier: None }
    }

    /// Records that a range of sequences was fetched after the restore that `history` identifies.
    pub fn note(&mut self, history: u64, fetched: RangeInclusive<u64>) {
        match &mut self.current {
            Some((known, range)) if *known == history => {
                *range = *range.start().min(fetched.start())..=*range.end().max(fetched.end());
            }
            _ => self.earlier = self.current.replace((history, fetched)),
        }
    }

    /// Returns the number that identifies the cluster's last restore before a sequence was last fetched; `None` if this
    /// handle does not remember fetching it.
    pub fn history_of(&self, sequence: u64) -> Option<u64> {
        let mut known = self.current.iter().chain(&self.earlier);
        known.find(|(_, range)| range.contains(&sequence)).map(|(history, _)| *history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_keeps_its_history_until_it_is_fetched_again() {
        let mut held = FetchedRanges::default();
        held.note(0, 1..=5);
        held.note(0, 6..=9);
        held.note(100, 4..=6);
        assert_eq!([3, 5, 8, 10].map(|sequence| held.history_of(sequence)), [Some(0), Some(100), Some(0), None]);
    }
}
