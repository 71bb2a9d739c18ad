//! Remembers key ranges that have no rows. A queue, such as the deadlines of schedules, is scanned from its start and
//! deleted from its start. Each scan would otherwise pass all rows that were deleted since the last checkpoint.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

/// Maximum number of gaps. Each one costs every write a comparison, and a group has few busy queues.
const GAPS_MAX: usize = 8;
/// Minimum number of deleted rows in a gap that is worth remembering.
pub(super) const DELETED_ROWS_MIN: usize = 16;

/// Key ranges without rows, oldest first.
#[derive(Default)]
pub(super) struct Gaps(VecDeque<Range<Bytes>>);

fn contains(gap: &Range<Bytes>, key: &[u8]) -> bool {
    gap.start[..] <= *key && *key < gap.end[..]
}

impl Gaps {
    /// Returns the end of the gap in which `key` lies, if there is one.
    pub fn end_after(&self, key: &[u8]) -> Option<Bytes> {
        self.0.iter().filter(|gap| contains(gap, key)).map(|gap| &gap.end).max().cloned()
    }

    /// Records that no row has a key from `start` up to, but not including, `end`.
    pub fn add(&mut self, start: &[u8], end: &[u8]) {
        self.0.retain(|gap| gap.start[..] < *start || *end < gap.end[..]);
        if self.0.len() == GAPS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Bytes::copy_from_slice(start)..Bytes::copy_from_slice(end));
    }

    /// Ends the gaps before the key of a row that is written.
    pub fn note_row(&mut self, key: &[u8]) {
        for gap in self.0.iter_mut().filter(|gap| contains(gap, key)) {
            gap.end = Bytes::copy_from_slice(key);
        }
    }
}
