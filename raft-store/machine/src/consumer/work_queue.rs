//! The jobs that a work queue may delete: those that all its consumers have finished.
//!
//! A consumer that is removed, or whose user loses access, still counts for [`JOBS_KEPT_FOR_SUCCESSOR`]. Otherwise the
//! other consumers would take its jobs away in the moment before it is replaced.

use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::limits::JOBS_KEPT_FOR_SUCCESSOR;
use unibus_proto::row::{ConsumerRow, RoomRow, Vacancy};

use super::{finished_below, of_room};
use crate::mutants;
use crate::room::{access, retention};
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of removed consumers that a room remembers, which keeps its row small.
const VACANCIES_MAX: usize = 32;

/// Keeps the unfinished jobs of a consumer that is being removed.
pub(super) fn vacate<R: Rows>(step: &Step<'_, R>, room: &mut RoomRow, name: &ConsumerName, row: &ConsumerRow) {
    if !room.until_acked || !step.knows_work_queues() {
        return;
    }
    if room.vacancies.len() == VACANCIES_MAX {
        room.vacancies.remove(0);
    }
    room.vacancies.push(Vacancy { name: name.to_string(), sequence: finished_below(row), since_ms: step.now() });
}

/// The first entry that some consumer of a room still needs; `None` if no consumer counts. Schedules the room's next
/// check for the time at which a former consumer stops counting.
pub(crate) fn finished_by_all<R: Rows>(step: &mut Step<'_, R>, (room_id, room): (RoomId, &mut RoomRow)) -> Option<u64> {
    let mut finished = Vec::new();
    let mut vacancies = std::mem::take(&mut room.vacancies);
    for (id, mut row) in of_room(step.rows, room_id, usize::MAX) {
        vacancies.retain(|vacancy| vacancy.name != id.name.as_str() || row.created_ms < vacancy.since_ms);
        let may_read = access::in_room(step.rows, room_id, room, id.user.as_str()).subscribe;
        if step.knows_work_queues() && may_read == (row.orphaned_ms > 0) {
            row.orphaned_ms = if may_read { 0 } else { step.now().max(1) };
            rows::put(step.rows, &id.key(), &row);
        }
        if may_read || (row.orphaned_ms > 0 && still_counts(step, (room_id, room), row.orphaned_ms)) {
            finished.push(finished_below(&row));
        }
    }

    vacancies.retain(|vacancy| still_counts(step, (room_id, room), vacancy.since_ms));
    finished.extend(vacancies.iter().map(|vacancy| vacancy.sequence));
    room.vacancies = vacancies;
    if mutants::is(mutants::SLOWEST_IGNORED) { finished.into_iter().max() } else { finished.into_iter().min() }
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
