//! Chooses the files to rewrite. It does no I/O.

use std::ops::Range;
use std::time::Duration;

use unibus_machine::FLOORS_MAX;

/// Time without deletions in a sparse file after which it is rewritten. While retention moves through a file, the rest
/// of it would be copied only to be deleted a moment later.
const SETTLED: Duration = Duration::from_secs(5);
/// Longest time for which a sparse file is left alone because deletions in it go on.
const SPARSE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of files that one rewrite joins.
const FILES_MAX: usize = 64;

/// A sealed file, as the leader sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct File {
    pub id: u64,
    /// Bytes of all records.
    pub bytes: u64,
    /// Approximate bytes of the records that are not deleted.
    pub live_bytes: u64,
    /// Number of rooms that have deleted records in it.
    pub cut_rooms: usize,
    /// Log time at which the first time to live of a message with content is over; 0 = none.
    pub expires_ms: u64,
    /// Time since the last deletion in it.
    pub unchanged_for: Duration,
    /// Time since it became sparse.
    pub sparse_for: Duration,
}

impl File {
    /// True if a third or more is deleted. Files that are not sparse take less than 1.5 times their live bytes.
    pub fn is_sparse(&self) -> bool {
        self.cut_rooms > 0 && 3 * self.live_bytes <= 2 * self.bytes
    }

    fn is_due(&self) -> bool {
        let is_cheap = 16 * self.live_bytes <= self.bytes;
        self.is_sparse() && (is_cheap || self.unchanged_for >= SETTLED || self.sparse_for >= SPARSE_MAX)
    }
}

/// The next files to rewrite in order to save space: a sparse one, or two small ones, with their small neighbours.
pub(super) fn next(files: &[File], segment_bytes: u64) -> Option<Range<usize>> {
    let sparse = files.iter().position(File::is_due).map(|at| at..at + 1);
    let belong_together = |pair: &[File]| {
        pair[0].bytes <= 2 * pair[1].bytes
            && pair[0].bytes + pair[1].bytes <= joined_max(segment_bytes)
            && pair[0].cut_rooms + pair[1].cut_rooms <= FLOORS_MAX
    };
    let chosen = sparse.or_else(|| files.windows(2).position(belong_together).map(|at| at..at + 2))?;
    Some(widen(files, chosen, segment_bytes))
}

/// Adds the neighbours that are due themselves, or at most twice as large as what is copied anyway. A record is
/// therefore copied only a few times on its way into a large file, and the number of small files stays low.
pub(super) fn widen(files: &[File], mut chosen: Range<usize>, segment_bytes: u64) -> Range<usize> {
    while chosen.len() < FILES_MAX {
        let bytes: u64 = files[chosen.clone()].iter().map(|file| file.live_bytes).sum();
        let rooms: usize = files[chosen.clone()].iter().map(|file| file.cut_rooms).sum();
        let fits = |file: &File| {
            (file.is_due() || file.live_bytes <= 2 * bytes)
                && bytes + file.live_bytes <= joined_max(segment_bytes)
                && rooms + file.cut_rooms <= FLOORS_MAX
        };
        if files[..chosen.start].last().is_some_and(fits) {
            chosen.start -= 1;
        } else if files.get(chosen.end).is_some_and(fits) {
            chosen.end += 1;
        } else {
            break;
        }
    }
    chosen
}

/// Largest size of a file that is joined from several, in bytes.
fn joined_max(segment_bytes: u64) -> u64 {
    segment_bytes / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 64_000;

    fn file(bytes: u64, live_bytes: u64) -> File {
        File { bytes, live_bytes, cut_rooms: usize::from(live_bytes < bytes), ..File::default() }
    }

    #[test]
    fn a_file_through_which_retention_moves_waits_until_it_has_settled_or_a_minute_is_over() {
        let half = file(SEGMENT, SEGMENT / 2);
        assert_eq!(next(&[half], SEGMENT), None);
        assert_eq!(next(&[File { unchanged_for: SETTLED, ..half }], SEGMENT), Some(0..1));
        assert_eq!(next(&[File { sparse_for: SPARSE_MAX, ..half }], SEGMENT), Some(0..1));
        assert_eq!(next(&[File { unchanged_for: SETTLED, ..file(SEGMENT, SEGMENT * 3 / 4) }], SEGMENT), None);
    }

    #[test]
    fn nearly_empty_files_are_joined_and_full_ones_are_left_alone() {
        let full = file(SEGMENT, SEGMENT);
        let files = [full, file(30, 30), file(SEGMENT, 20), file(SEGMENT, 900), full, file(SEGMENT, 5)];
        assert_eq!(next(&files, SEGMENT), Some(1..4));
    }

    #[test]
    fn a_thousand_small_files_become_a_few_and_each_byte_is_copied_a_few_times() {
        let mut files = Vec::new();
        let mut copied = 0;
        for _ in 0..1_000 {
            files.push(file(10, 10));
            while let Some(chosen) = next(&files, SEGMENT) {
                let bytes = files[chosen.clone()].iter().map(|file| file.live_bytes).sum();
                copied += bytes;
                files.splice(chosen, [file(bytes, bytes)]);
            }
            assert!(files.len() <= 10, "{files:?}");
        }
        assert!(copied <= 10 * 10_000, "{copied} bytes were copied for 10,000");
    }
}
