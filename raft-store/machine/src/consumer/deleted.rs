//! Removes deleted jobs from consumers. Retention and purges delete jobs by raising the room's floor; an erase or an
//! expired time to live marks single entries. From feature level 13 on, all these cases go through
//! [`remove_unleased_entries`].
//!
//! A worker that holds a deleted job keeps it until it settles the job or its lease expires, so that the next job with
//! the same ordering key is not handed out early. If a room's floor rises with each message, updating all its consumers
//! each time would be expensive. The room therefore only records the rise, and the next tick updates the consumers.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::SequenceRange;

use super::cursor::Cursor;
use super::unacked::{sequences, waits_for_ordering_key};
use super::{
    ConsumerId, dead, first_needed_sequence, first_sequence_outside_main_row, read_room_consumers,
    save_and_schedule_retention, sweep, update_room, waiting,
};
use crate::backlog;
use crate::key::Key;
use crate::room::closing;
use crate::room::retention::DeletionBudget;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of ranges of deleted non-job entries (such as expired messages) that a room remembers until the next
/// tick updates its consumers. The limit keeps the room's row small; entries in further ranges count as missed jobs.
const NON_JOB_RANGES_MAX: usize = 1_024;

/// Removes the entries in `ranges` from a consumer, except those that are leased to a worker. For each range, about
/// `limit` rows at most are removed from the overflow rows and from each list of dead letters. Returns the removed
/// sequences that lie before the consumer's position.
fn remove_unleased_entries(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    cursor: &mut Cursor,
    ranges: &[Range<u64>],
    limit: usize,
) -> Vec<Range<u64>> {
    let mut removed: Vec<_> = waiting::remove_overflow_entries(rows, id, cursor, ranges.iter().cloned(), limit)
        .iter()
        .map(sequences)
        .collect();
    for range in ranges.iter().filter(|range| !range.is_empty()) {
        let now = cursor.now;
        let unheld = cursor.unacked.take_if(range.clone(), |run| run.waits || run.dead || run.due_ms <= now);
        removed.extend(unheld.iter().map(sequences));
        let letters = dead::remove_dead_letters(rows, id, &mut cursor.row, range.clone(), limit).into_iter();
        removed.extend(
            letters.filter(|sequence| *sequence < cursor.row.next_sequence).map(|sequence| sequence..sequence + 1),
        );
    }
    removed
}

/// Removes from a consumer the entries that its room has already deleted, up to the limit for one command, and counts
/// the jobs among them as missed. Returns the number of removed ranges.
pub(super) fn remove_below_floor(step: &mut Step<'_>, id: &ConsumerId, cursor: &mut Cursor, room: &RoomRow) -> usize {
    let below_floor = 0..room.floor;
    let mut removed = remove_unleased_entries(step.rows, id, cursor, &[below_floor], step.limits.tick_rows);
    if cursor.row.next_sequence < room.floor {
        removed.push(cursor.row.next_sequence..room.floor);
        cursor.row.next_sequence = room.floor;
    }
    removed.extend(super::set_aside::take_ranges(&mut cursor.row.reopened, 0..room.floor));
    cursor.row.set_aside.retain(|range| range.end > room.floor);

    for range in &removed {
        cursor.row.missed += count_deleted_jobs_in(step.rows, (id.room, room), range.clone());
        if count_deleted_jobs_in(step.rows, (id.room, room), range.start.max(room.purged_below)..range.end) > 0 {
            cursor.row.missed_ms = step.now();
        }
    }
    removed.len()
}

/// Counts the jobs that were in `range` before they were deleted. The range must lie below the room's lowest stored
/// sequence.
fn count_deleted_jobs_in(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), range: Range<u64>) -> u64 {
    let messages = |start: u64, end: u64| backlog::count_messages_in(rows, (id, room), start..end);
    let end = range.end.min(room.floor.saturating_sub(room.expired));
    let no_jobs = room.unsettled.iter().flat_map(|deleted| &deleted.no_jobs);
    let others: u64 = no_jobs.map(|other| messages(other.start.max(range.start), other.end.min(end))).sum();
    messages(range.start, end) - others
}

/// Removes the entries whose lease has just ended, if they were erased or expired while the worker held them.
pub(super) fn remove_deleted_after_lease(rows: &mut dyn Rows, id: &ConsumerId, cursor: &mut Cursor) {
    let returned = cursor
        .unacked
        .runs_not_in(&cursor.unacked_at_last_order_check)
        .filter(|run| run.waits && !waits_for_ordering_key(run));
    let dead = cursor.unacked.runs().iter().filter(|run| run.dead);
    let marked: Vec<_> =
        returned.chain(dead).flat_map(|run| backlog::skipped_ranges_in(rows, id.room, sequences(run))).collect();
    remove_unleased_entries(rows, id, cursor, &marked, usize::MAX);
}

/// Records that a room is about to delete its entries below `floor`, so that the next tick updates its consumers. Also
/// records which of these entries are not jobs, so call it before their bits in the bitmap of skipped entries are
/// deleted.
pub(crate) fn record_floor_rise(step: &Step<'_>, (id, room): (RoomId, &mut RoomRow), floor: u64, is_expired: bool) {
    if !step.has_jobs_level()
        || closing::is_closed(room)
        || room.unsettled.is_none() && read_room_consumers(step.rows, id, 1).is_empty()
    {
        return;
    }
    let deleted = room.floor..floor;
    let ranges = if is_expired { vec![deleted] } else { backlog::skipped_ranges_in(step.rows, id, deleted) };
    let no_jobs = &mut room.unsettled.get_or_insert_default().no_jobs;
    for Range { start, end } in ranges {
        match no_jobs.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => no_jobs.push(SequenceRange { start, end }),
        }
    }
    no_jobs.truncate(NON_JOB_RANGES_MAX);
}

/// Removes the entries that retention or a purge has deleted from all consumers of a room, as far as `budget` allows.
pub(crate) fn apply_floor_to_consumers(
    step: &mut Step<'_>,
    (room_id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    if room.unsettled.is_some() && !closing::is_closed(room) {
        for (id, row) in read_room_consumers(step.rows, room_id, usize::MAX) {
            let finished = first_needed_sequence(&row);
            let mut cursor = Cursor::for_step(row, step);
            let before = cursor.row.clone();
            let removed = remove_below_floor(step, &id, &mut cursor, room);
            let has_more = first_sequence_outside_main_row(&cursor.row) < room.floor;
            if removed > 0 || cursor.row != before {
                save_and_schedule_retention(step, &id, cursor, room, finished);
                budget.spend(removed.max(1));
                if has_more || budget.left() == 0 {
                    return;
                }
            }
        }
    }
    room.unsettled = None;
}

/// Removes erased or expired entries from all consumers of their room.
pub(crate) fn remove_from_all_consumers(step: &mut Step<'_>, room_id: RoomId, ranges: &[Range<u64>]) {
    let room: RoomRow = rows::get(step.rows, &Key::Room(room_id)).expect("an entry has its room");
    if closing::is_closed(&room) {
        return;
    }
    update_room(step, (room_id, &room), |step, room| {
        for (id, row) in read_room_consumers(step.rows, room_id, usize::MAX) {
            let finished = first_needed_sequence(&row);
            let mut cursor = Cursor::for_step(row, step);
            let before = cursor.clone();
            if step.has_jobs_level() {
                remove_unleased_entries(step.rows, &id, &mut cursor, ranges, usize::MAX);
            } else {
                // Older nodes make the entry due, and the next fetch passes over it.
                for range in ranges {
                    cursor.make_due(range.start, range.end);
                    dead::remove_dead_letters(step.rows, &id, &mut cursor.row, range.clone(), usize::MAX);
                }
            }
            if cursor != before {
                ranges.iter().for_each(|range| sweep::reconsider(step, (room_id, room), range.clone()));
                save_and_schedule_retention(step, &id, cursor, room, finished);
            }
        }
    });
}

/// Removes the `jobs` that were deleted above the floor from all consumers of their room, and counts them as missed for
/// those that have not finished them.
pub(crate) fn remove_missed_jobs(
    step: &mut Step<'_>,
    (room_id, room): (RoomId, &mut RoomRow),
    jobs: &[Range<u64>],
    is_purge: bool,
) {
    let count_jobs_in = |range: Range<u64>| -> u64 {
        let later = &jobs[jobs.partition_point(|run| run.end <= range.start)..];
        let inside = later.iter().take_while(|run| run.start < range.end);
        inside.map(|run| run.end.min(range.end) - run.start.max(range.start)).sum()
    };
    for (id, row) in read_room_consumers(step.rows, room_id, usize::MAX) {
        let finished = first_needed_sequence(&row);
        let mut cursor = Cursor::for_step(row, step);
        let removed = remove_unleased_entries(step.rows, &id, &mut cursor, jobs, usize::MAX);
        let leased = cursor.unacked.runs().iter().map(sequences);
        let undelivered = cursor.row.next_sequence..u64::MAX;
        let reopened = cursor.row.reopened.iter().map(|range| range.start..range.end);
        let missed: u64 =
            removed.into_iter().chain(leased).chain(reopened).chain([undelivered]).map(count_jobs_in).sum();
        if missed > 0 {
            cursor.row.missed += missed;
            if !is_purge {
                cursor.row.missed_ms = step.now();
            }
            save_and_schedule_retention(step, &id, cursor, room, finished);
        }
    }
}
