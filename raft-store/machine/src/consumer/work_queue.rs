//! The jobs that a work queue may delete: those that all its consumers have finished.
//!
//! A consumer that is removed, or whose user loses access, still counts for [`JOBS_KEPT_FOR_SUCCESSOR`]. Otherwise the
//! other consumers would take its jobs away in the moment before it is replaced.
//!
//! Skipping jobs is a purge. If a user who may not purge makes a consumer skip jobs, they stay until another consumer has
//! finished them.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::limits::JOBS_KEPT_FOR_SUCCESSOR;
use unibus_proto::row::{ConsumerRow, RoomRow, Vacancy};

use super::{ConsumerId, finished_below, of_room};
use crate::backlog::jobs_in;
use crate::mutants;
use crate::room::{access, retention};
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of removed consumers that a room remembers, which keeps its row small.
const VACANCIES_MAX: usize = 32;

/// Keeps the unfinished jobs of a consumer that is being removed.
pub(super) fn vacate<R: Rows>(step: &Step<'_, R>, room: &mut RoomRow, id: &ConsumerId, row: &ConsumerRow) {
    if !room.until_acked || !step.knows_work_queues() {
        return;
    }
    if room.vacancies.len() == VACANCIES_MAX {
        let oldest = room.vacancies.remove(0);
        if step.knows_jobs() {
            // The next one stands for both, and so has no successor. Otherwise any reader could push out a vacancy.
            let next = &mut room.vacancies[0];
            next.sequence = next.sequence.min(oldest.sequence);
            next.name.clear();
        }
    }
    let sequence = released_below(row, room.floor);
    let user = if step.knows_jobs() { id.user.to_string() } else { String::new() };
    room.vacancies.push(Vacancy { user, name: id.name.to_string(), sequence, since_ms: step.now() });
}

/// Records entries that a user who may not purge has made a consumer skip. Any room may become a work queue later.
pub(super) fn note_skipped<R: Rows>(
    rows: &R,
    (id, room): (RoomId, &RoomRow),
    row: &mut ConsumerRow,
    skipped: Range<u64>,
) {
    let has_jobs = |range: &Range<u64>| jobs_in(rows, (id, room), range.clone()) > 0;
    let kept = [row.skipped_from..row.skipped_to, skipped].into_iter().filter(has_jobs);
    let kept = kept.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end)).unwrap_or_default();
    row.skipped_from = kept.start;
    row.skipped_to = kept.end;
}

/// The end of the entries from `floor` on that a consumer has finished without skipping any.
fn released_below(row: &ConsumerRow, floor: u64) -> u64 {
    if row.skipped_to > floor { finished_below(row).min(row.skipped_from) } else { finished_below(row) }
}

/// The end of the entries from `floor` on of which each was finished, and not only skipped, by some consumer.
fn released_by_any(consumers: &[ConsumerRow], mut floor: u64) -> u64 {
    while let Some(end) = consumers.iter().map(|row| released_below(row, floor)).max().filter(|end| *end > floor) {
        floor = end;
    }
    floor
}

/// The first entry that a work queue must keep; `None` if no consumer counts. Schedules the room's next
/// check for the time at which a former consumer stops counting.
pub(crate) fn finished_by_all<R: Rows>(step: &mut Step<'_, R>, (room_id, room): (RoomId, &mut RoomRow)) -> Option<u64> {
    let mut consumers = Vec::new();
    let mut vacancies = std::mem::take(&mut room.vacancies);
    for (id, mut row) in of_room(step.rows, room_id, usize::MAX) {
        let takes_over = |vacancy: &Vacancy| {
            let is_same =
                vacancy.name == id.name.as_str() && (vacancy.user.is_empty() || vacancy.user == id.user.as_str());
            is_same && row.created_ms >= vacancy.since_ms && row.skipped_to <= vacancy.sequence
        };
        vacancies.retain(|vacancy| !takes_over(vacancy));
        let may_read = access::in_room(step.rows, room_id, room, id.user.as_str()).subscribe;
        if step.knows_work_queues() && may_read == (row.orphaned_ms > 0) {
            row.orphaned_ms = if may_read { 0 } else { step.now().max(1) };
            rows::put(step.rows, &id.key(), &row);
        }
        if may_read || (row.orphaned_ms > 0 && still_counts(step, (room_id, room), row.orphaned_ms)) {
            consumers.push(row);
        }
    }

    vacancies.retain(|vacancy| still_counts(step, (room_id, room), vacancy.since_ms));
    room.vacancies = vacancies;

    let vacated = room.vacancies.iter().map(|vacancy| vacancy.sequence);
    let released = released_by_any(&consumers, vacated.clone().fold(room.floor, u64::max));
    let finished = consumers.iter().map(finished_below).chain(vacated);
    let finished = if mutants::is(mutants::SLOWEST_IGNORED) { finished.max() } else { finished.min() };
    finished.map(|finished| finished.min(released))
}

/// Returns whether a consumer that ended at this log time still counts, and if so schedules a check for when it stops.
fn still_counts<R: Rows>(step: &mut Step<'_, R>, room: (RoomId, &mut RoomRow), since_ms: u64) -> bool {
    let until_ms = since_ms.saturating_add(JOBS_KEPT_FOR_SUCCESSOR.as_millis() as u64);
    let counts = step.aged_ms() < until_ms;
    if counts {
        retention::remind(step, room, until_ms);
    }
    counts
}
