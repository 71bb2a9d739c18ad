//! Keeps a room's message ids in a log of chunks. New ids are appended to the newest chunk, and ticks delete the oldest
//! one once its last id has left the room's id window. A record is thus written once, and never moved.

use unibus_proto::id::RoomId;
use unibus_proto::row::{BatchProgress, IdChunkRow, IdLogRow, MessageIdRow};

use super::chunk::{Chunk, shortened};
use super::index::{self, CHUNKS_MAX, IndexWriter, position_of};
use super::{IdHash, lifetime_ms};
use crate::apply::Machine;
use crate::invariants::{check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal, range_of_kind};
use crate::rows::{self, Rows};
use crate::step::Step;

/// A chunk takes ids for at most the id window divided by this number, which is how much longer an id may be remembered.
const CHUNKS_PER_WINDOW_MIN: u64 = 64;
/// Number of ordinary rows that a chunk or a page of the index counts as in the budget of a tick.
const TICK_ROWS_PER_PAGE: usize = 4;
/// Number of chunks in which the id of an erased message is sought. The id of a batch lies before its later messages.
const CHUNKS_PER_ERASURE_MAX: u64 = 128;

pub(super) fn read_chunk(rows: &dyn Rows, room: RoomId, number: u64) -> Chunk {
    Chunk::from_row(rows::get(rows, &Key::IdChunk(room, number)).expect("a listed chunk exists"))
}

/// The place of an id in the log.
#[derive(Clone, Copy)]
pub(super) struct Place {
    chunk: u64,
    index: usize,
}

/// The result of searching the log for a hash.
pub(super) enum Search {
    Found(Place, MessageIdRow),
    /// The log lacks the id, and has this many others at its position.
    Missing {
        neighbours: usize,
    },
}

/// The log of a room. Its changes reach the rows with [`IdLog::save`].
pub(super) struct IdLog {
    room: RoomId,
    row: IdLogRow,
    /// The newest chunk, once it has changed.
    newest: Option<Chunk>,
    /// The room's id window, once an id was appended.
    lifetime_ms: Option<u64>,
}

impl IdLog {
    pub(super) fn open(rows: &dyn Rows, room: RoomId) -> Self {
        Self { room, row: rows::get(rows, &Key::IdLog(room)).unwrap_or_default(), newest: None, lifetime_ms: None }
    }

    pub(super) fn count(&self) -> u64 {
        self.row.count
    }

    /// Returns whether the log can take `ids` more ids, even if each of them begins a chunk.
    pub(super) fn has_space_for(&self, ids: usize) -> bool {
        self.row.end_chunk - self.row.first_chunk + ids as u64 <= CHUNKS_MAX
    }

    fn newest_number(&self) -> Option<u64> {
        (self.row.first_chunk..self.row.end_chunk).next_back()
    }

    /// Returns the log time from which the id window of the oldest ids counts.
    pub(super) fn oldest_ms(&self, rows: &dyn Rows) -> Option<u64> {
        self.newest_number().map(|_| self.with_chunk(rows, self.row.first_chunk, Chunk::last_ms))
    }

    fn with_chunk<T>(&self, rows: &dyn Rows, number: u64, read: impl FnOnce(&Chunk) -> T) -> T {
        match self.newest.as_ref().filter(|_| self.newest_number() == Some(number)) {
            Some(newest) => read(newest),
            None => read(&read_chunk(rows, self.room, number)),
        }
    }

    pub(super) fn search(&self, rows: &dyn Rows, hash: IdHash) -> Search {
        let hash = shortened(hash);
        let position = position_of(&hash);
        let mut neighbours = 0;
        let mut search_chunk = |number| {
            self.with_chunk(rows, number, |chunk| {
                let nearby = chunk.hashes().enumerate().filter(|(_, stored)| position_of(stored) == position);
                let (index, _) = nearby.inspect(|_| neighbours += 1).find(|(_, stored)| *stored == hash)?;
                Some(Search::Found(Place { chunk: number, index }, chunk.record(index)))
            })
        };
        // The newest chunk comes first, since each message of a batch looks for the batch's id.
        let found = self.newest_number().and_then(&mut search_chunk);
        let indexed = || index::find_chunks(rows, self.room, &self.row, position);
        let found = found.or_else(|| indexed().into_iter().find_map(&mut search_chunk));
        found.unwrap_or(Search::Missing { neighbours })
    }

    /// Returns the newest chunk for a change, or `None` if the log is empty.
    fn newest_mut(&mut self, rows: &dyn Rows) -> Option<&mut Chunk> {
        let number = self.newest_number()?;
        Some(self.newest.get_or_insert_with(|| read_chunk(rows, self.room, number)))
    }

    /// Appends an id that the log lacks. Its lifetime counts from `stored_ms`.
    pub(super) fn append(&mut self, step: &mut Step<'_>, hash: IdHash, record: &MessageIdRow, stored_ms: u64) {
        let lifetime_ms = *self.lifetime_ms.get_or_insert_with(|| lifetime_ms(step, self.room));
        let takes_id = |chunk: &mut Chunk| {
            chunk.len() < step.limits.id_chunk
                && stored_ms.saturating_sub(chunk.first_ms()) <= lifetime_ms / CHUNKS_PER_WINDOW_MIN
        };
        if !self.newest_mut(step.rows).is_some_and(takes_id) {
            self.begin_chunk(step);
        }

        self.newest.as_mut().expect("a chunk has begun").push(hash, record, stored_ms);
        self.row.count += 1;
        step.group.message_ids += 1;
        step.id_filter.insert(self.room, position_of(&hash));
        if self.row.due_ms == 0 {
            schedule_check(step, self.room, &mut self.row, stored_ms.saturating_add(lifetime_ms));
        }
    }

    /// Saves and indexes the newest chunk, and begins an empty one.
    fn begin_chunk(&mut self, step: &mut Step<'_>) {
        if let Some(ended) = self.newest.replace(Chunk::from_row(IdChunkRow::default())) {
            let number = self.row.end_chunk - 1;
            index_writer(step, self.room, &mut self.row).add_chunk(number, ended.hashes());
            rows::put(step.rows, &Key::IdChunk(self.room, number), &ended.into_row());
        }
        self.row.end_chunk += 1;
    }

    /// Replaces the progress of the batch whose id is at `place`.
    pub(super) fn set_batch(&mut self, rows: &mut dyn Rows, place: Place, batch: Option<BatchProgress>) {
        if self.newest_number() == Some(place.chunk) {
            return self.newest_mut(rows).expect("the id's chunk").set_batch(place.index, batch);
        }
        let mut chunk = read_chunk(rows, self.room, place.chunk);
        chunk.set_batch(place.index, batch);
        rows::put(rows, &Key::IdChunk(self.room, place.chunk), &chunk.into_row());
    }

    pub(super) fn save(self, rows: &mut dyn Rows) {
        if let Some(newest) = self.newest {
            rows::put(rows, &Key::IdChunk(self.room, self.row.end_chunk - 1), &newest.into_row());
            rows::put(rows, &Key::IdLog(self.room), &self.row);
        }
    }

    /// Returns the saved chunks, oldest first.
    pub(super) fn into_chunks(self, rows: &dyn Rows) -> impl Iterator<Item = Chunk> {
        (self.row.first_chunk..self.row.end_chunk).map(move |number| read_chunk(rows, self.room, number))
    }
}

fn index_writer<'a>(step: &'a mut Step<'_>, room: RoomId, log: &'a mut IdLogRow) -> IndexWriter<'a> {
    IndexWriter { page_entries: step.limits.id_index_page, rows: step.rows, room, log }
}

/// Moves the room's next check for expired ids to `due_ms`. The caller saves `log`.
fn schedule_check(step: &mut Step<'_>, room: RoomId, log: &mut IdLogRow, due_ms: u64) {
    if log.due_ms != 0 {
        rows::delete(step.rows, &Key::IdLogDue(log.due_ms, room));
    }
    log.due_ms = due_ms.max(1);
    step.rows.put(Key::IdLogDue(log.due_ms, room).encode(), Default::default());
}

/// Removes the checksum and the digest that came with the id of an erased message, because they would confirm a guess of its
/// content. The message was stored at the log time `stored_ms`; 0 = it is deleted, and the time unknown. Returns whether there
/// were any.
pub(crate) fn forget_content(rows: &mut dyn Rows, room: RoomId, sequence: u64, stored_ms: u64) -> bool {
    let IdLogRow { first_chunk, end_chunk, .. } = IdLog::open(rows, room).row;
    let mut begun = first_chunk;
    let mut end = end_chunk;
    while begun < end {
        let middle = begun.midpoint(end);
        let chunk = read_chunk(rows, room, middle);
        // The time is the better guide, because the ids of schedules have revisions in place of sequences.
        let has_begun = if stored_ms > 0 { chunk.first_ms() <= stored_ms } else { chunk.sequence(0) <= sequence };
        if has_begun { begun = middle + 1 } else { end = middle }
    }

    let mut has_changed = false;
    let from = end.saturating_sub(CHUNKS_PER_ERASURE_MAX).max(first_chunk);
    for number in from..end_chunk.min(from + CHUNKS_PER_ERASURE_MAX) {
        let mut chunk = read_chunk(rows, room, number);
        if chunk.forget_content(sequence) {
            rows::put(rows, &Key::IdChunk(room, number), &chunk.into_row());
            has_changed = true;
        }
    }
    has_changed
}

/// Makes the next tick check the room for expired ids.
pub(super) fn check_soon(step: &mut Step<'_>, room: RoomId) {
    let Some(mut log) = rows::get::<IdLogRow>(step.rows, &Key::IdLog(room)) else { return };
    let due_ms = log.due_ms.min(step.expiry_clock_ms());
    schedule_check(step, room, &mut log, due_ms);
    rows::put(step.rows, &Key::IdLog(room), &log);
}

/// Deletes expired chunks and their entries in the index, as far as one tick may.
pub(super) fn delete_expired(step: &mut Step<'_>) {
    let (from, _) = range_of_kind(ordinal::ID_LOG_DUE);
    let to = Key::IdLogDue(step.expiry_clock_ms().saturating_add(1), RoomId([0; 16])).encode();
    let mut pages_left = step.limits.tick_rows.div_ceil(TICK_ROWS_PER_PAGE);
    for (key, _) in step.rows.scan(&from, &to, pages_left) {
        let Some(Key::IdLogDue(_, room)) = Key::parse(&key) else { unreachable!("{key:?} among the deadlines of ids") };
        if pages_left == 0 {
            break;
        }
        let mut log: IdLogRow = rows::get(step.rows, &Key::IdLog(room)).expect("a deadline has its log");
        match shrink_log(step, room, &mut log, &mut pages_left) {
            Some(due_ms) => {
                schedule_check(step, room, &mut log, due_ms);
                rows::put(step.rows, &Key::IdLog(room), &log);
            }
            None => {
                step.rows.delete(&key);
                rows::delete(step.rows, &Key::IdLog(room));
            }
        }
    }
}

/// Deletes a room's expired chunks, and then sweeps its index. Returns the time of its next check, or `None` if nothing
/// is left.
fn shrink_log(step: &mut Step<'_>, room: RoomId, log: &mut IdLogRow, pages_left: &mut usize) -> Option<u64> {
    let now_ms = step.expiry_clock_ms();
    let lifetime_ms = lifetime_ms(step, room);
    let mut due_ms = None;
    while log.first_chunk < log.end_chunk {
        let oldest = read_chunk(step.rows, room, log.first_chunk);
        let expiry_ms = oldest.last_ms().saturating_add(lifetime_ms);
        if expiry_ms > now_ms || *pages_left == 0 {
            due_ms = Some(expiry_ms.max(now_ms));
            break;
        }
        rows::delete(step.rows, &Key::IdChunk(room, log.first_chunk));
        log.first_chunk += 1;
        log.count -= oldest.len() as u64;
        step.group.message_ids -= oldest.len() as u64;
        *pages_left -= 1;
    }

    // New ids clear the pages that they pass, so only a room that shrinks needs sweeps.
    let is_mostly_stale = |log: &IdLogRow| log.indexed > 2 * log.count;
    if is_mostly_stale(log) && *pages_left > 0 {
        index_writer(step, room, log).sweep(pages_left);
    }
    if is_mostly_stale(log) { Some(now_ms) } else { due_ms }
}

/// Checks that each log matches its chunks, its index and the filter, and has exactly one scheduled check. Returns the
/// number of ids.
pub(super) fn check_invariants(machine: &Machine) -> Result<u64, String> {
    let rows = machine.rows();
    let mut ids = 0;
    let mut logs = 0;
    let mut chunks = 0;
    let mut pages = 0;
    check_each_row::<IdLogRow>(rows, &[ordinal::ID_LOG], |key, log| {
        let Key::IdLog(room) = key else { return Ok(()) };
        ensure(rows::exists(rows, &Key::IdLogDue(log.due_ms, room)), || "it has no deadline".into())?;
        let mut stored = Vec::new();
        for number in log.first_chunk..log.end_chunk {
            let chunk = rows::get(rows, &Key::IdChunk(room, number)).ok_or("a chunk is missing")?;
            stored.extend(Chunk::from_row(chunk).hashes().map(|hash| (position_of(&hash), number)));
        }
        ensure(stored.len() as u64 == log.count, || format!("{} ids, counted {}", stored.len(), log.count))?;
        ensure(log.count + log.indexed > 0, || "it is empty".into())?;
        let is_in_filter = |(position, _): &(u32, u64)| machine.id_filter.may_contain(room, *position);
        ensure(stored.iter().all(is_in_filter), || "the filter lacks an id".into())?;

        let (index_pages, mut indexed) = index::check_pages(rows, room, &log)?;
        stored.retain(|(_, number)| number + 1 < log.end_chunk);
        stored.sort_unstable();
        indexed.sort_unstable();
        ids += log.count;
        logs += 1;
        chunks += log.end_chunk - log.first_chunk;
        pages += index_pages;
        ensure(indexed == stored, || "its index does not match its chunks".into())
    })?;
    let found = [ordinal::ID_LOG_DUE, ordinal::ID_CHUNK, ordinal::ID_INDEX].map(|kind| count_rows(rows, &[kind]));
    let listed = [logs, chunks, pages];
    ensure(found == listed, || format!("deadlines, chunks and pages of ids: {found:?}, listed {listed:?}"))?;
    Ok(ids)
}
