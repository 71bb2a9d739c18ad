//! Finds a room's records. The index of the open file is in memory, and that of a sealed file is in its footer.
//!
//! A room's sequences only grow from file to file, so the search goes back from the newest file, or starts
//! where the room was last found. Recently used footer pages and runs stay in memory.

use std::ops::Range;
use std::sync::Arc;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::footer::{RoomEntry, RoomRuns, Summary};
use super::format::Run;
use super::ledger::Sealed;
use super::lru::Lru;
use super::{SegmentEntry, Segments, TimelineError};
use crate::env::Env;

/// Maximum number of per-room index entries that are cached from the footers of segment files. A full cache takes about
/// 3 MiB.
const CACHED_ROOM_ENTRIES_MAX: usize = 64 << 10;
/// Maximum number of runs (consecutive records of one room) in the cache, which then take about 1 MiB.
const CACHED_RUNS_MAX: usize = 64 << 10;
/// Maximum number of rooms for which the cache remembers the file in which they were last found.
const CACHED_FILE_HINTS_MAX: usize = 4 << 10;
/// Maximum number of runs (consecutive records of one room) that one lookup returns from the segment file that is still
/// being appended to.
const OPEN_FILE_RUNS_PER_LOOKUP: usize = 64;

/// A cache of the recently used parts of the indexes that sealed segment files store in their footers.
pub(super) struct IndexCache {
    pages: Lru<(u64, usize), Arc<Vec<RoomEntry>>>,
    runs: Lru<(u64, RoomId), Arc<RoomRuns>>,
    last_file_by_room: Lru<RoomId, u64>,
}

impl IndexCache {
    pub(super) fn new() -> Self {
        Self {
            pages: Lru::new(CACHED_ROOM_ENTRIES_MAX),
            runs: Lru::new(CACHED_RUNS_MAX),
            last_file_by_room: Lru::new(CACHED_FILE_HINTS_MAX),
        }
    }

    pub(super) fn clear(&mut self) {
        self.pages.clear();
        self.runs.clear();
        self.last_file_by_room.clear();
    }
}

/// Where a room's records are, starting at a requested sequence. A run is a series of consecutive records of one room.
pub(super) enum RecordLocation {
    /// The records are in the segment file that is still being appended to. Each item is a run of consecutive records,
    /// with the sequence of its first record.
    Open(Vec<(Sequence, Run)>),
    /// The records are in a completed segment file. The values are the file's id and the locations of the room's
    /// records in it.
    Sealed(u64, Arc<RoomRuns>),
    /// The requested sequence is the room's next one, which has not been written yet.
    EndOfTimeline,
}

impl<E: Env> Segments<E> {
    /// Finds the file and the byte ranges that hold the room's record `from` and its following records in that file.
    pub(super) async fn locate_records(&self, room: RoomId, from: Sequence) -> Result<RecordLocation, TimelineError> {
        loop {
            let before = self.catalog().completed_rewrites();
            let found = self.try_locate_records(room, from).await;
            // A search misses records that move to a file which it has already passed.
            if self.catalog().completed_rewrites() == before {
                return found;
            }
        }
    }

    async fn try_locate_records(&self, room: RoomId, from: Sequence) -> Result<RecordLocation, TimelineError> {
        let open = {
            let catalog = self.catalog();
            let open = catalog.open_file_runs(room);
            if let Some((segment, runs)) = open.filter(|(_, runs)| from >= runs.first && from < runs.end()) {
                return Ok(RecordLocation::Open(runs.from(segment, from).take(OPEN_FILE_RUNS_PER_LOOKUP).collect()));
            }
            open.map(|(_, runs)| (runs.first, runs.end()))
        };
        if open.is_some_and(|(_, end)| from == end) {
            return Ok(RecordLocation::EndOfTimeline);
        }
        let outside = open.is_some_and(|(_, end)| from > end);
        if let Some((sealed, entry)) = if outside { None } else { self.find_sealed_file(room, from).await? } {
            return Ok(RecordLocation::Sealed(sealed.entry.id, self.load_room_runs(&sealed, &entry).await?));
        }
        let (floor, end) = self.sequence_range(room, open).await?.ok_or(TimelineError::NotFound)?;
        if from == end {
            return Ok(RecordLocation::EndOfTimeline);
        }
        Err(TimelineError::OutOfRange { floor, head: Sequence(end.0 - 1) })
    }

    /// Finds the sealed (completed) segment file that contains the room's record with the sequence `from`.
    async fn find_sealed_file(
        &self,
        room: RoomId,
        from: Sequence,
    ) -> Result<Option<(Sealed, RoomEntry)>, TimelineError> {
        let hint = self.index_cache().last_file_by_room.get(&room);
        let hinted = hint.and_then(|id| self.catalog().sealed(id).cloned());
        let mut below = u64::MAX;
        if let Some(sealed) = hinted
            && let Some(entry) = self.find_room_entry(&sealed, room).await?
        {
            if from >= entry.end() {
                return self.search_later_files(room, from, sealed.last_segment()).await;
            }
            if from >= entry.first {
                return Ok(Some((sealed, entry)));
            }
            below = sealed.last_segment();
        }
        while let Some(sealed) = self.sealed_file_before(below) {
            below = sealed.last_segment();
            if let Some(entry) = self.find_room_entry(&sealed, room).await?
                && from >= entry.first
            {
                return Ok((from < entry.end()).then(|| self.cache_file_hint(room, sealed, entry)));
            }
        }
        Ok(None)
    }

    async fn search_later_files(
        &self,
        room: RoomId,
        from: Sequence,
        after: u64,
    ) -> Result<Option<(Sealed, RoomEntry)>, TimelineError> {
        let later: Vec<_> = self.catalog().sealed_files_in(after + 1..).cloned().collect();
        for sealed in later {
            if let Some(entry) = self.find_room_entry(&sealed, room).await?
                && from < entry.end()
            {
                return Ok((from >= entry.first).then(|| self.cache_file_hint(room, sealed, entry)));
            }
        }
        Ok(None)
    }

    /// Returns the range of sequences that are stored for `room`: the first one, and the one after the last. `open` is
    /// that range within the segment file that is still being appended to.
    async fn sequence_range(
        &self,
        room: RoomId,
        open: Option<(Sequence, Sequence)>,
    ) -> Result<Option<(Sequence, Sequence)>, TimelineError> {
        let all: Vec<_> = self.catalog().sealed_files().cloned().collect();
        let mut end = open.map(|(_, end)| end);
        for sealed in all.iter().rev() {
            if end.is_some() {
                break;
            }
            end = self.find_room_entry(sealed, room).await?.map(|entry| entry.end());
        }
        let Some(end) = end else { return Ok(None) };
        for sealed in &all {
            if let Some(entry) = self.find_room_entry(sealed, room).await? {
                return Ok(Some((entry.first, end)));
            }
        }
        Ok(open)
    }

    fn sealed_file_before(&self, segment: u64) -> Option<Sealed> {
        self.catalog().sealed_files_in(..segment).next_back().cloned()
    }

    fn cache_file_hint(&self, room: RoomId, sealed: Sealed, entry: RoomEntry) -> (Sealed, RoomEntry) {
        self.index_cache().last_file_by_room.put(room, 1, sealed.entry.id);
        (sealed, entry)
    }

    /// Looks up `room` in the index in a sealed file's footer. Returns `None` if the file has no records of the room.
    async fn find_room_entry(&self, sealed: &Sealed, room: RoomId) -> Result<Option<RoomEntry>, TimelineError> {
        let Some(page) = sealed.summary.page_of(room) else { return Ok(None) };
        let segment = sealed.entry.id;
        let known = self.index_cache().pages.get(&(segment, page));
        let entries = match known {
            Some(entries) => entries,
            None => {
                let entries = Arc::new(self.read_footer_page(sealed, page).await?);
                self.index_cache().pages.put((segment, page), entries.len(), entries.clone());
                entries
            }
        };
        let found = entries.binary_search_by_key(&room, |entry| entry.room);
        Ok(found.ok().map(|at| entries[at]))
    }

    /// Reads the whole index of a sealed file: each room with its runs of records. This bypasses the cache, which is
    /// meant for readers.
    pub(super) async fn read_file_index(&self, sealed: &Sealed) -> Result<Vec<(RoomId, RoomRuns)>, TimelineError> {
        let Sealed { entry: SegmentEntry { id, .. }, summary } = sealed;
        let mut rooms = Vec::new();
        for page in 0..summary.pages() {
            let entries = self.read_footer_page(sealed, page).await?;
            let (Some(first), Some(last)) = (entries.first(), entries.last()) else { continue };
            let begin = summary.runs_of(first).start;
            let bytes = self.read_file_range(*id, begin..summary.runs_of(last).end).await?;
            for entry in &entries {
                let Range { start, end } = summary.runs_of(entry);
                let own = &bytes[(start - begin) as usize..(end - begin) as usize];
                let runs = entry.decode_runs(self.owner, *id, start, own);
                rooms.push((entry.room, runs.map_err(|found| self.report_corruption(*id, start, &found))?));
            }
        }
        Ok(rooms)
    }

    /// Reads and verifies one page of the room index in a sealed file's footer.
    pub(super) async fn read_footer_page(&self, sealed: &Sealed, page: usize) -> Result<Vec<RoomEntry>, TimelineError> {
        let id = sealed.entry.id;
        let range = sealed.summary.page(page);
        let at = range.start;
        let bytes = self.read_file_range(id, range).await?;
        Summary::decode_page(self.owner, id, at, &bytes).map_err(|found| self.report_corruption(id, at, &found))
    }

    async fn load_room_runs(&self, sealed: &Sealed, entry: &RoomEntry) -> Result<Arc<RoomRuns>, TimelineError> {
        let segment = sealed.entry.id;
        let known = self.index_cache().runs.get(&(segment, entry.room));
        if let Some(runs) = known {
            return Ok(runs);
        }
        let range = sealed.summary.runs_of(entry);
        let at = range.start;
        let bytes = self.read_file_range(segment, range).await?;
        let runs = entry.decode_runs(self.owner, segment, at, &bytes);
        let runs = Arc::new(runs.map_err(|found| self.report_corruption(segment, at, &found))?);
        self.index_cache().runs.put((segment, entry.room), runs.runs.len(), runs.clone());
        Ok(runs)
    }
}
