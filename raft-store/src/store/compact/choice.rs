//! Chooses which segment files compaction rewrites. This module does no I/O.

use std::ops::Range;
use std::time::Duration;

use unibus_machine::{FLOORS_MAX, GAPS_MAX};
use unibus_proto::segment_id::last_segment;

/// Time without further deletions after which a segment file that is at least a third deleted is compacted. Compacting
/// while retention is still deleting from the file would copy records that are about to be deleted.
const DELETION_QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Maximum time for which ongoing deletions postpone the compaction of a segment file that is at least a third deleted.
const SPARSE_REWRITE_DELAY_MAX: Duration = Duration::from_secs(60);
/// Maximum number of segment files that one compaction merges into a single file.
const MERGED_FILES_MAX: usize = 64;
/// Maximum number of segments, dropped ones included, that a merged file may cover. A segment has fewer than 2^21 records,
/// and a file's index counts the sequences from a room's first record to its last in 32 bits.
const MERGED_SEGMENTS_MAX: u64 = 1 << 10;

/// The measurements of a sealed segment file by which the leader decides whether to rewrite it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FileUsage {
    pub id: u64,
    /// Number of the first segment that the file covers.
    pub first_segment: u64,
    /// Bytes of all records.
    pub bytes: u64,
    /// Approximate bytes of the records that are not deleted.
    pub live_bytes: u64,
    /// Number of rooms that have deleted records in the file.
    pub rooms_with_deletions: usize,
    /// Number of deleted ranges above the floors of their rooms that still have records in the file.
    pub gaps: usize,
    /// The earliest expiry time, in ms, among the file's messages whose content is still stored, or 0 if none of them
    /// expires. It is measured by the log's timestamps.
    pub expires_ms: u64,
    /// Time since a record in the file was last deleted.
    pub unchanged_for: Duration,
    /// Time since the file became sparse, which means that at least a third of it is deleted.
    pub sparse_for: Duration,
}

impl FileUsage {
    /// Returns whether at least a third of the segment file's bytes belong to deleted records. Below that share, a file
    /// takes less than 1.5 times the size of its remaining records.
    pub fn is_sparse(&self) -> bool {
        self.rooms_with_deletions > 0 && 3 * self.live_bytes <= 2 * self.bytes
    }

    fn is_rewrite_due(&self) -> bool {
        let is_cheap = 16 * self.live_bytes <= self.bytes;
        self.is_sparse()
            && (is_cheap || self.unchanged_for >= DELETION_QUIET_PERIOD || self.sparse_for >= SPARSE_REWRITE_DELAY_MAX)
    }
}

/// Chooses which adjacent segment `files` to compact next, and returns their positions. The choice starts from one file
/// that is at least a third deleted, or from two small files, and adds their small neighbours.
pub(super) fn choose_files_to_rewrite(files: &[FileUsage], segment_bytes: u64) -> Option<Range<usize>> {
    let sparse = files.iter().position(FileUsage::is_rewrite_due).map(|at| at..at + 1);
    let belong_together = |pair: &[FileUsage]| {
        pair[0].bytes <= 2 * pair[1].bytes
            && pair[0].bytes + pair[1].bytes <= merged_file_bytes_max(segment_bytes)
            && pair[0].rooms_with_deletions + pair[1].rooms_with_deletions <= FLOORS_MAX
            && pair[0].gaps + pair[1].gaps <= GAPS_MAX
            && are_close_enough(&pair[0], &pair[1])
    };
    let chosen = sparse.or_else(|| files.windows(2).position(belong_together).map(|at| at..at + 2))?;
    Some(extend_with_neighbours(files, chosen, segment_bytes))
}

/// Adds neighbouring segment files to the range `chosen` for compaction. A neighbour is added if it is due for
/// compaction itself, or is at most twice as large as the data already chosen. This way few small files remain, and
/// each record is copied only a few times.
pub(super) fn extend_with_neighbours(
    files: &[FileUsage],
    mut chosen: Range<usize>,
    segment_bytes: u64,
) -> Range<usize> {
    while chosen.len() < MERGED_FILES_MAX {
        let bytes: u64 = files[chosen.clone()].iter().map(|file| file.live_bytes).sum();
        let rooms: usize = files[chosen.clone()].iter().map(|file| file.rooms_with_deletions).sum();
        let gaps: usize = files[chosen.clone()].iter().map(|file| file.gaps).sum();
        let fits = |file: &FileUsage| {
            (file.is_rewrite_due() || file.live_bytes <= 2 * bytes)
                && bytes + file.live_bytes <= merged_file_bytes_max(segment_bytes)
                && rooms + file.rooms_with_deletions <= FLOORS_MAX
                && gaps + file.gaps <= GAPS_MAX
        };
        if files[..chosen.start].last().is_some_and(|file| fits(file) && are_close_enough(file, &files[chosen.end - 1]))
        {
            chosen.start -= 1;
        } else if files.get(chosen.end).is_some_and(|file| fits(file) && are_close_enough(&files[chosen.start], file)) {
            chosen.end += 1;
        } else {
            break;
        }
    }
    chosen
}

fn are_close_enough(first: &FileUsage, last: &FileUsage) -> bool {
    last_segment(last.id) - first.first_segment < MERGED_SEGMENTS_MAX
}

/// Returns the maximum size in bytes of a file that a rewrite merges from several files.
fn merged_file_bytes_max(segment_bytes: u64) -> u64 {
    segment_bytes / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 64_000;

    fn file(bytes: u64, live_bytes: u64) -> FileUsage {
        FileUsage { bytes, live_bytes, rooms_with_deletions: usize::from(live_bytes < bytes), ..FileUsage::default() }
    }

    #[test]
    fn a_file_through_which_retention_moves_waits_until_it_has_settled_or_a_minute_is_over() {
        let half = file(SEGMENT, SEGMENT / 2);
        assert_eq!(choose_files_to_rewrite(&[half], SEGMENT), None);
        assert_eq!(
            choose_files_to_rewrite(&[FileUsage { unchanged_for: DELETION_QUIET_PERIOD, ..half }], SEGMENT),
            Some(0..1)
        );
        assert_eq!(
            choose_files_to_rewrite(&[FileUsage { sparse_for: SPARSE_REWRITE_DELAY_MAX, ..half }], SEGMENT),
            Some(0..1)
        );
        assert_eq!(
            choose_files_to_rewrite(
                &[FileUsage { unchanged_for: DELETION_QUIET_PERIOD, ..file(SEGMENT, SEGMENT * 3 / 4) }],
                SEGMENT
            ),
            None
        );
    }

    #[test]
    fn nearly_empty_files_are_joined_and_full_ones_are_left_alone() {
        let full = file(SEGMENT, SEGMENT);
        let files = [full, file(30, 30), file(SEGMENT, 20), file(SEGMENT, 900), full, file(SEGMENT, 5)];
        assert_eq!(choose_files_to_rewrite(&files, SEGMENT), Some(1..4));
    }

    #[test]
    fn files_are_joined_only_as_far_as_one_rewrite_can_leave_out_their_gaps() {
        let scattered = FileUsage { gaps: GAPS_MAX / 2, ..file(SEGMENT, 600) };
        assert_eq!(choose_files_to_rewrite(&[scattered; 5], SEGMENT), Some(0..2));
    }

    #[test]
    fn a_thousand_small_files_become_a_few_and_each_byte_is_copied_a_few_times() {
        let mut files = Vec::new();
        let mut copied = 0;
        for _ in 0..1_000 {
            files.push(file(10, 10));
            while let Some(chosen) = choose_files_to_rewrite(&files, SEGMENT) {
                let bytes = files[chosen.clone()].iter().map(|file| file.live_bytes).sum();
                copied += bytes;
                files.splice(chosen, [file(bytes, bytes)]);
            }
            assert!(files.len() <= 10, "{files:?}");
        }
        assert!(copied <= 10 * 10_000, "{copied} bytes were copied for 10,000");
    }
}
