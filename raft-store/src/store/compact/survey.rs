//! Measures how much of each sealed file is deleted. The state machine counts each file's live entries, so a file is
//! measured again only if its count has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::row::SegmentRow;
use unibus_proto::stored::footer::RoomRuns;
use unibus_proto::stored::segment::rewritten_id;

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

    async fn measure_file(&mut self, group: &Group<E>, id: u64, row: &SegmentRow) -> Result<FileUsage, TimelineError> {
        let segments = &group.0.replica.segments;
        let mut known = match self.0.remove(&id) {
            Some(known) => known,
            None => {
                let (records, bytes) = segments.count_records_and_bytes(id).await?;
                let file =
                    FileUsage { id, bytes, live_bytes: bytes, expires_ms: row.expires_ms, ..FileUsage::default() };
                FileMeasurement { file, records, live_records: records, changed_at: now::<E>(), sparse_since: None }
            }
        };
        if row.live != known.live_records && row.live < known.records {
            let rooms = segments.read_rooms_in_file(id).await?;
            let floors = floors_of_rooms_with_deletions(group, &rooms).await;
            let live_bytes = |(room, runs): &(RoomId, RoomRuns)| live_bytes_from_floor(runs, floors.get(room).copied());
            known.file.live_bytes = rooms.iter().map(live_bytes).sum();
            known.file.rooms_with_deletions = floors.len();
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

/// Returns the lowest undeleted sequence of each of a file's `rooms` that has deleted records in that file.
pub(super) async fn floors_of_rooms_with_deletions<E: Env>(
    group: &Group<E>,
    rooms: &[(RoomId, RoomRuns)],
) -> BTreeMap<RoomId, u64> {
    let mut floors = BTreeMap::new();
    for page in rooms.chunks(PAGE_ROWS) {
        group.view(|machine| {
            let all = page.iter().map(|(room, runs)| (*room, runs.first.0, machine.kept_from(*room)));
            floors.extend(all.filter(|(_, first, floor)| floor > first).map(|(room, _, floor)| (room, floor)));
        });
        go_last().await;
    }
    floors
}

/// Estimates the size in bytes of a room's undeleted records in a segment file. `floor` is the room's lowest undeleted
/// sequence. Where it falls inside a run of consecutive records, the records of that run are assumed to have equal
/// sizes.
fn live_bytes_from_floor(runs: &RoomRuns, floor: Option<u64>) -> u64 {
    let floor = floor.unwrap_or(0);
    let kept = runs.from(0, Sequence(floor)).map(|(first, run)| {
        let count = u64::from(run.count);
        u64::from(run.bytes) * (count - floor.saturating_sub(first.0)) / count
    });
    kept.sum()
}
