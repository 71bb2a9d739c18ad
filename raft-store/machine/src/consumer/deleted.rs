//! Settles the jobs that were deleted: by retention or a purge, which raise the room's floor, and by an erase or a time
//! to live, which mark single entries. From feature level 13 on, all of them end in [`remove`].
//!
//! A worker that has a deleted job keeps it until it reports or its time runs out, so that the next job with the same key
//! is not handed out early. A room whose floor rises with each message would rewrite all its consumers each time, so it
//! only notes that, and the next tick settles them.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::SequenceRange;

use super::cursor::Cursor;
use super::unacked::{is_queued, sequences};
use super::{ConsumerId, changing, dead, finished_below, first_outside, of_room, save_settled, waiting};
use crate::backlog;
use crate::key::Key;
use crate::room::closing;
use crate::room::retention::Work;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Ranges without jobs that a room notes between two ticks, which keeps its row small. Further ones count as missed.
const NO_JOBS_MAX: usize = 1_024;

/// Removes entries from all the places in which a consumer keeps them, about `limit` of each range and place at most.
/// Returns those that it had delivered.
fn remove<R: Rows>(
    rows: &mut R,
    id: &ConsumerId,
    cursor: &mut Cursor,
    ranges: &[Range<u64>],
    limit: usize,
) -> Vec<Range<u64>> {
    let mut removed: Vec<_> =
        waiting::remove(rows, id, cursor, ranges.iter().cloned(), limit).iter().map(sequences).collect();
    for range in ranges.iter().filter(|range| !range.is_empty()) {
        let now = cursor.now;
        let unheld = cursor.unacked.take_if(range.clone(), |run| run.waits || run.dead || run.due_ms <= now);
        removed.extend(unheld.iter().map(sequences));
        let letters = dead::remove(rows, id, &mut cursor.row, range.clone(), limit).into_iter();
        removed.extend(
            letters.filter(|sequence| *sequence < cursor.row.next_sequence).map(|sequence| sequence..sequence + 1),
        );
    }
    removed
}

/// Removes a consumer's entries below the floor, as far as one command may, and counts the jobs among them as missed.
/// Returns the number of runs and rows that it has removed.
pub(super) fn pass_floor<R: Rows>(
    step: &mut Step<'_, R>,
    id: &ConsumerId,
    cursor: &mut Cursor,
    room: &RoomRow,
) -> usize {
    let below_floor = 0..room.floor;
    let mut removed = remove(step.rows, id, cursor, &[below_floor], step.limits.tick_rows);
    if cursor.row.next_sequence < room.floor {
        removed.push(cursor.row.next_sequence..room.floor);
        cursor.row.next_sequence = room.floor;
    }
    cursor.row.set_aside.retain(|range| range.end > room.floor);

    for range in &removed {
        cursor.row.missed += jobs_in(step.rows, (id.room, room), range.clone());
        if jobs_in(step.rows, (id.room, room), range.start.max(room.purged_below)..range.end) > 0 {
            cursor.row.missed_ms = step.now();
        }
    }
    removed.len()
}

/// The number of jobs that a range below the floor had.
fn jobs_in<R: Rows>(rows: &R, (id, room): (RoomId, &RoomRow), range: Range<u64>) -> u64 {
    let messages = |start: u64, end: u64| backlog::messages_in(rows, (id, room), start..end);
    let end = range.end.min(room.floor.saturating_sub(room.expired));
    let no_jobs = room.unsettled.iter().flat_map(|deleted| &deleted.no_jobs);
    let others: u64 = no_jobs.map(|other| messages(other.start.max(range.start), other.end.min(end))).sum();
    messages(range.start, end) - others
}

/// Removes the entries that have just left a worker's hands, if they were erased or have expired meanwhile.
pub(super) fn pass_returned<R: Rows>(rows: &mut R, id: &ConsumerId, cursor: &mut Cursor) {
    let returned = cursor.unacked.not_in(&cursor.checked).filter(|run| run.waits && !is_queued(run));
    let dead = cursor.unacked.runs().iter().filter(|run| run.dead);
    let marked: Vec<_> =
        returned.chain(dead).flat_map(|run| backlog::marked_in(rows, id.room, sequences(run))).collect();
    remove(rows, id, cursor, &marked, usize::MAX);
}

/// Notes that a room's floor is about to rise, while the marks on its entries still say which ones are jobs.
pub(crate) fn note_floor<R: Rows>(
    step: &Step<'_, R>,
    (id, room): (RoomId, &mut RoomRow),
    floor: u64,
    is_expired: bool,
) {
    if !step.knows_jobs()
        || closing::is_closed(room)
        || room.unsettled.is_none() && of_room(step.rows, id, 1).is_empty()
    {
        return;
    }
    let deleted = room.floor..floor;
    let ranges = if is_expired { vec![deleted] } else { backlog::marked_in(step.rows, id, deleted) };
    let no_jobs = &mut room.unsettled.get_or_insert_default().no_jobs;
    for Range { start, end } in ranges {
        match no_jobs.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => no_jobs.push(SequenceRange { start, end }),
        }
    }
    no_jobs.truncate(NO_JOBS_MAX);
}

/// Settles the entries below a room's floor in its consumers, as far as this log entry may.
pub(crate) fn settle_floor<R: Rows>(step: &mut Step<'_, R>, (room_id, room): (RoomId, &mut RoomRow), work: &mut Work) {
    if room.unsettled.is_some() && !closing::is_closed(room) {
        for (id, row) in of_room(step.rows, room_id, usize::MAX) {
            let finished = finished_below(&row);
            let mut cursor = Cursor::in_shard(row, step);
            let before = cursor.row.clone();
            let removed = pass_floor(step, &id, &mut cursor, room);
            let has_more = first_outside(&cursor.row) < room.floor;
            if removed > 0 || cursor.row != before {
                save_settled(step, &id, cursor, room, finished);
                work.spend(removed.max(1));
                if has_more || work.left() == 0 {
                    return;
                }
            }
        }
    }
    room.unsettled = None;
}

/// Settles entries that were erased or have expired in all consumers of their room.
pub(crate) fn settle_marked<R: Rows>(step: &mut Step<'_, R>, room_id: RoomId, ranges: &[Range<u64>]) {
    let room: RoomRow = rows::get(step.rows, &Key::Room(room_id)).expect("an entry has its room");
    if closing::is_closed(&room) {
        return;
    }
    changing(step, (room_id, &room), |step, room| {
        for (id, row) in of_room(step.rows, room_id, usize::MAX) {
            let finished = finished_below(&row);
            let mut cursor = Cursor::in_shard(row, step);
            let before = cursor.clone();
            if step.knows_jobs() {
                remove(step.rows, &id, &mut cursor, ranges, usize::MAX);
            } else {
                // Older nodes make the entry due, and the next fetch passes over it.
                for range in ranges {
                    cursor.hasten(range.start, range.end);
                    dead::remove(step.rows, &id, &mut cursor.row, range.clone(), usize::MAX);
                }
            }
            if cursor != before {
                save_settled(step, &id, cursor, room, finished);
            }
        }
    });
}
