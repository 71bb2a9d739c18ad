//! Determines which jobs a work queue may delete: those that all its consumers have finished.
//!
//! A consumer that is removed still counts for [`JOBS_KEPT_FOR_SUCCESSOR`]. Otherwise the queue would delete its jobs as
//! soon as the other consumers finish them, before a replacement is created. A consumer whose user has lost access counts
//! like any other; below feature level 14, it counts for the same time as a removed one.
//!
//! In a work queue, skipping jobs amounts to a purge. If a user who may not purge makes a consumer skip jobs, they
//! therefore stay until another consumer has finished them.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::limits::JOBS_KEPT_FOR_SUCCESSOR;
use unibus_proto::row::{ConsumerRow, RoomRow, Vacancy};
use unibus_trust::mutants;

use super::{ConsumerId, first_needed_sequence, read_room_consumers, sweep};
use crate::backlog::count_jobs_in;
use crate::room::retention::{self, DeletionBudget};
use crate::room::{access, closing, files};
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of removed consumers that a room remembers, which keeps its row small.
const REMOVED_CONSUMERS_MAX: usize = 32;

/// Records that a consumer is being removed, so that its work queue keeps the unfinished jobs for a successor.
pub(super) fn record_removed_consumer(step: &mut Step<'_>, room: &mut RoomRow, id: &ConsumerId, row: &ConsumerRow) {
    if !room.until_acked || !step.has_work_queues_level() {
        return;
    }
    if step.has_gaps_level() {
        // The next tick would no longer know which jobs this consumer has finished since the last one.
        let mut budget = DeletionBudget::default();
        delete_finished_jobs(step, (id.room, room), &mut budget);
        budget.finish(step);
    }
    if room.vacancies.len() == REMOVED_CONSUMERS_MAX {
        let oldest = room.vacancies.remove(0);
        if step.has_jobs_level() {
            // Merge the oldest vacancy into the next, which then matches no successor. If it were dropped, any reader
            // could push out a vacancy.
            let next = &mut room.vacancies[0];
            next.sequence = next.sequence.min(oldest.sequence);
            next.name.clear();
        }
    }
    let sequence = first_unfinished_or_skipped(row, room.floor);
    let user = if step.has_jobs_level() { id.user.to_string() } else { String::new() };
    room.vacancies.push(Vacancy { user, name: id.name.to_string(), sequence, since_ms: step.now() });
}

/// Records that a consumer has skipped entries on behalf of a user who may not delete them, so that a work queue keeps
/// these entries. This is recorded in every room, because any room may become a work queue later.
pub(super) fn record_skipped_entries(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    row: &mut ConsumerRow,
    skipped: Range<u64>,
) {
    let has_jobs = |range: &Range<u64>| count_jobs_in(rows, (id, room), range.clone()) > 0;
    let kept = [row.skipped_from..row.skipped_to, skipped].into_iter().filter(has_jobs);
    let kept = kept.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end)).unwrap_or_default();
    row.skipped_from = kept.start;
    row.skipped_to = kept.end;
}

/// Records that the entries in the ascending `ranges` no longer count as skipped by a consumer.
pub(super) fn forget_skipped_entries(
    rows: &dyn Rows,
    room: (RoomId, &RoomRow),
    row: &mut ConsumerRow,
    ranges: &[Range<u64>],
) {
    let skipped = std::mem::take(&mut row.skipped_from)..std::mem::take(&mut row.skipped_to);
    for part in super::set_aside::complement(skipped, ranges) {
        record_skipped_entries(rows, room, row, part);
    }
}

/// Returns the first sequence that a consumer has not finished or has merely skipped. Skips that lie entirely below
/// `floor` are ignored.
fn first_unfinished_or_skipped(row: &ConsumerRow, floor: u64) -> u64 {
    if row.skipped_to > floor { first_needed_sequence(row).min(row.skipped_from) } else { first_needed_sequence(row) }
}

/// Returns the first sequence at or after `floor` that none of `consumers` has finished. Skipping an entry does not
/// count as finishing it.
fn first_sequence_finished_by_none(consumers: &[&ConsumerRow], mut floor: u64) -> u64 {
    while let Some(end) =
        consumers.iter().map(|row| first_unfinished_or_skipped(row, floor)).max().filter(|end| *end > floor)
    {
        floor = end;
    }
    floor
}

/// Deletes the jobs that all consumers of a work queue have finished, as far as `budget` allows. Those before the first
/// unfinished job are left to the next rise of the floor. A queue without a current or recently removed consumer keeps all.
pub(crate) fn delete_finished_jobs(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    let consumers = read_counted_consumers(step, (id, room));
    let rows: Vec<_> = consumers.iter().map(|(_, row)| row).collect();
    let vacated = room.vacancies.iter().map(|vacancy| vacancy.sequence);
    let released = first_sequence_finished_by_none(&rows, vacated.clone().fold(room.floor, u64::max));
    let finished = rows.iter().map(|row| first_needed_sequence(row)).chain(vacated);
    let finished = if mutants::is(mutants::SLOWEST_IGNORED) { finished.max() } else { finished.min() };
    let Some(finished) = finished.map(|finished| finished.min(released)) else { return };

    if finished >= room.untracked_below {
        room.untracked_below = 0;
        let floor = files::floor_below_needed_parts(step.rows, (id, room), finished, budget.left());
        room.purged_below = room.purged_below.max(floor);
    }
    if step.has_gaps_level() && !closing::is_closed(room) && !mutants::is(mutants::FINISHED_JOBS_KEPT) {
        sweep::sweep_finished_jobs(step, (id, room), &consumers, budget);
    }
}

/// Deletes the finished jobs of a work queue ahead of the next tick. Call it before a consumer is created, for which
/// the tick would keep them.
pub(super) fn delete_finished_jobs_now(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow)) {
    if room.until_acked && step.has_gaps_level() && !closing::is_closed(room) {
        let mut budget = DeletionBudget::default();
        delete_finished_jobs(step, (id, room), &mut budget);
        retention::enforce_retention(step, (id, room), &mut budget);
        budget.finish(step);
    }
}

/// Reads the consumers for which a work queue keeps jobs. Also ends the vacancies that are filled or too old, and schedules
/// a retention check for the time at which the next one ends.
fn read_counted_consumers(
    step: &mut Step<'_>,
    (room_id, room): (RoomId, &mut RoomRow),
) -> Vec<(ConsumerId, ConsumerRow)> {
    let mut consumers = Vec::new();
    let mut vacancies = std::mem::take(&mut room.vacancies);
    for (id, mut row) in read_room_consumers(step.rows, room_id, usize::MAX) {
        let takes_over = |vacancy: &Vacancy| {
            let is_same =
                vacancy.name == id.name.as_str() && (vacancy.user.is_empty() || vacancy.user == id.user.as_str());
            is_same && row.created_ms >= vacancy.since_ms && row.skipped_to <= vacancy.sequence
        };
        vacancies.retain(|vacancy| !takes_over(vacancy));
        if step.has_gaps_level() || has_or_recently_had_access(step, room, &id, &mut row) {
            consumers.push((id, row));
        }
    }

    vacancies.retain(|vacancy| is_in_grace_period(step, (room_id, room), vacancy.since_ms));
    room.vacancies = vacancies;
    consumers
}

/// Returns whether a consumer counts below feature level 14, and records in its row when its user has lost access.
fn has_or_recently_had_access(step: &mut Step<'_>, room: &mut RoomRow, id: &ConsumerId, row: &mut ConsumerRow) -> bool {
    let may_read = access::rights_in_room(step.rows, id.room, room, id.user.as_str()).subscribe;
    if step.has_work_queues_level() && may_read == (row.orphaned_ms > 0) {
        row.orphaned_ms = if may_read { 0 } else { step.now().max(1) };
        rows::put(step.rows, &id.key(), row);
    }
    may_read || (row.orphaned_ms > 0 && is_in_grace_period(step, (id.room, room), row.orphaned_ms))
}

/// Returns whether a work queue still keeps the jobs of a consumer that was removed or lost access at `since_ms`. If
/// so, schedules a retention check for the end of that grace period.
fn is_in_grace_period(step: &mut Step<'_>, room: (RoomId, &mut RoomRow), since_ms: u64) -> bool {
    let until_ms = since_ms.saturating_add(JOBS_KEPT_FOR_SUCCESSOR.as_millis() as u64);
    let counts = step.expiry_clock_ms() < until_ms;
    if counts {
        retention::schedule_check(step, room, until_ms);
    }
    counts
}
