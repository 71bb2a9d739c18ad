//! Measures how much of each sealed file is deleted. The state machine counts each file's live entries, so a file is
//! measured again only if its count has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use unibus_machine::Gaps;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::row::SegmentRow;
use unibus_proto::stored::footer::RoomRuns;
use unibus_proto::stored::segment::{last_segment, rewritten_id};

use super::choice::FileUsage;
use crate::env::{Env, Instant, InstantOf, go_last, now};
use crate::group::Group;
use crate::segment::TimelineError;

/// Number of rows read from the state machine at a time. Each read blocks `apply`.
const PAGE_ROWS: usize = 256;

/// Cached measurements of how much of each segment file in a shard is deleted, keyed by file id.
pub(super) struct Survey<E: Env>(BTreeMap<u64, FileMeasurement<E>>);

struct FileMeasurement<E: Env> {
    file: FileUsage,
    records: u64,
    /// Number of undeleted records that the segment file had when it was last measured.
    live_records: u64,
    changed_at: InstantOf<E>,
    sparse_since: Option<InstantOf<E>>,
}

impl<E: Env> Survey<E> {
    pub fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Measures how much of each completed segment file is deleted, and returns the results oldest first. Only files
    /// whose completion is recorded in the log are included.
    pub async fn measure_files(&mut self, group: &Group<E>) -> Result<Vec<FileUsage>, TimelineError> {
        let mut files = Vec::new();
        let mut from = 0;
        loop {
            let page = group.view(|machine| machine.segment_files(from, PAGE_ROWS));
            let sealed = page.iter().take_while(|(_, row)| !row.hash.is_empty()).count();
            for (last, row) in &page[..sealed] {
                files.push(self.measure_file(group, rewritten_id(*last, row.rewrite), row).await?);
                from = last + 1;
            }
            if sealed < PAGE_ROWS {
                break;
            }
            go_last().await;
        }
        self.0.retain(|id, _| group.sealed_segment(*id).is_some());
        Ok(files)
    }

    /// Counts none of a file's bytes as deleted until it loses another record, because a rewrite would not shrink it.
    pub fn count_as_full(&mut self, id: u64) {
        if let Some(known) = self.0.get_mut(&id) {
            known.file.live_bytes = known.file.bytes;
            known.sparse_since = None;
        }
    }

    async fn measure_file(&mut self, group: &Group<E>, id: u64, row: &SegmentRow) -> Result<FileUsage, TimelineError> {
        let segments = &group.0.replica.segments;
        let mut known = match self.0.remove(&id) {
            Some(known) => known,
            None => {
                let (records, bytes) = segments.count_records_and_bytes(id).await?;
                let first_segment = if row.rewrite == 0 { last_segment(id) } else { row.first };
                let file = FileUsage {
                    id,
                    first_segment,
                    bytes,
                    live_bytes: bytes,
                    expires_ms: row.expires_ms,
                    ..FileUsage::default()
                };
                FileMeasurement { file, records, live_records: records, changed_at: now::<E>(), sparse_since: None }
            }
        };
        if row.live != known.live_records && row.live < known.records {
            let rooms = segments.read_rooms_in_file(id).await?;
            let deleted = find_deleted_records(group, &rooms).await;
            known.file.live_bytes = rooms.iter().map(|(room, runs)| deleted.live_bytes(*room, runs)).sum();
            known.file.rooms_with_deletions = deleted.count_rooms();
            known.file.gaps = deleted.gaps.ranges().count();
            known.live_records = row.live;
            known.changed_at = now::<E>();
            known.sparse_since = known.sparse_since.or(known.file.is_sparse().then(now::<E>));
        }
        let sparse_for = known.sparse_since.map_or(Duration::ZERO, |at| at.elapsed());
        let file = FileUsage { unchanged_for: known.changed_at.elapsed(), sparse_for, ..known.file };
        self.0.insert(id, known);
        Ok(file)
    }
}

/// The deleted records that a segment file still contains.
#[derive(Default)]
pub(super) struct DeletedRecords {
    /// The lowest undeleted sequence of each room that has records below it.
    pub floors: BTreeMap<RoomId, u64>,
    /// The deleted ranges above the floors that contain records of the file.
    pub gaps: Gaps,
}

/// Finds out which records of a file's `rooms` are deleted.
pub(super) async fn find_deleted_records<E: Env>(group: &Group<E>, rooms: &[(RoomId, RoomRuns)]) -> DeletedRecords {
    let mut deleted = DeletedRecords::default();
    for page in rooms.chunks(PAGE_ROWS) {
        group.view(|machine| {
            for (room, runs) in page {
                let floor = machine.kept_from(*room);
                deleted.floors.extend((floor > runs.first.0).then_some((*room, floor)));
                let gaps = machine.gaps(*room, runs.first.0..runs.end().0);
                deleted.add_gaps_with_records(*room, runs, gaps.into_iter().map(|(range, _)| range));
            }
        });
        go_last().await;
    }
    deleted
}

impl DeletedRecords {
    /// Adds those of the ascending `gaps` that an earlier rewrite has not left out of `runs` already.
    fn add_gaps_with_records(&mut self, room: RoomId, runs: &RoomRuns, gaps: impl Iterator<Item = Range<u64>>) {
        let mut stored = runs.from(0, runs.first).filter(|(_, run)| run.bytes > 0).peekable();
        for gap in gaps {
            while stored.next_if(|(first, run)| first.0 + u64::from(run.count) <= gap.start).is_some() {}
            if stored.peek().is_some_and(|(first, _)| first.0 < gap.end) {
                self.gaps.insert(room, gap);
            }
        }
    }

    fn count_rooms(&self) -> usize {
        self.gaps.ranges().map(|(room, _)| room).chain(self.floors.keys().copied()).collect::<BTreeSet<_>>().len()
    }

    /// Estimates the size in bytes of a room's undeleted records. Within a run of consecutive records, all are assumed to
    /// have equal sizes.
    fn live_bytes(&self, room: RoomId, runs: &RoomRuns) -> u64 {
        let floor = self.floors.get(&room).copied().unwrap_or(0);
        let kept = runs.from(0, Sequence(floor)).map(|(first, run)| {
            let count = u64::from(run.count);
            let Range { start, end } = first.0.max(floor)..first.0 + count;
            u64::from(run.bytes) * (end - start - self.gaps.count_in(room, start..end)) / count
        });
        kept.sum()
    }
}
