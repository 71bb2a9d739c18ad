//! The invariants of consumers.

use unibus_proto::limits::{DEAD_LETTERS_MAX, DEAD_MAX, UNACKED_MAX, WAITING_MAX};
use unibus_proto::row::{RoomRow, UnackedRun};

use super::cursor::{Cursor, FAILURE_REASONS_MAX};
use super::unacked::end_sequence;
use super::{ConsumerId, dead, due, filter, read_consumers_in_range, waiting};
use crate::apply::Machine;
use crate::invariants::{check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal, range_of_kind};
use crate::room::closing;
use crate::rows::{self, Rows};

/// The kinds of rows that a consumer has besides its main row: those for dead letters, and those for waiting entries
/// that do not fit into the main row.
pub(super) const EXTRA_ROW_KINDS: [u8; 2] = [ordinal::SET_ASIDE, ordinal::OVERFLOW];

pub(crate) fn check_invariants(machine: &Machine) -> Result<(), String> {
    let rows = machine.rows();
    let mut set_aside = 0;
    let mut indexed = 0;
    for (id, row) in read_consumers_in_range(rows, range_of_kind(ordinal::CONSUMER), usize::MAX) {
        indexed += u64::from(row.due_ms != 0);
        let cursor = Cursor::new(row, &machine.group_row(), machine.limits);
        let checked = check_consumer(rows, &id, &cursor);
        set_aside += checked.map_err(|why| format!("consumer {} of {}: {why}", id.name, id.user))?;
    }
    check_each_row::<RoomRow>(rows, &[ordinal::ROOM], |key, room| {
        let Key::Room(id) = key else { return Ok(()) };
        if closing::is_closed(&room) {
            set_aside +=
                EXTRA_ROW_KINDS.iter().map(|kind| count_rows(rows, &[&[*kind], &id.0[..]].concat())).sum::<u64>();
        }
        filter::check_room_has_filter_consumers(rows, id, &room)
    })?;
    let found = [
        EXTRA_ROW_KINDS.iter().map(|kind| count_rows(rows, &[*kind])).sum::<u64>(),
        count_rows(rows, &[ordinal::WORK_DUE]),
    ];
    ensure(found == [set_aside, indexed], || {
        format!(
            "{found:?} rows of dead or waiting entries and of the index, but consumers have {set_aside} and {indexed}"
        )
    })
}

/// Checks one consumer: its ranges of unacknowledged entries ascend without overlap, end before its position, and stay
/// within the limits. Returns the number of rows that the consumer has besides its main row.
fn check_consumer(rows: &dyn Rows, id: &ConsumerId, cursor: &Cursor) -> Result<u64, String> {
    let room: RoomRow = rows::get(rows, &Key::Room(id.room)).ok_or("its room is not there")?;
    let Cursor { row, unacked, .. } = cursor;
    let mut at = 0;
    for run in unacked.runs() {
        let ascends = run.count > 0 && run.first_sequence >= at && end_sequence(run) <= row.next_sequence;
        ensure(ascends, || "its runs do not ascend to what was handed out".into())?;
        at = end_sequence(run);
    }
    let mut at = 0;
    for range in &row.reopened {
        let is_free = |run: &UnackedRun| end_sequence(run) <= range.start || range.end <= run.first_sequence;
        let ascends = at <= range.start && range.start < range.end && range.end <= row.next_sequence;
        ensure(ascends && unacked.runs().iter().all(is_free), || format!("reopened {range:?} is out of place"))?;
        at = range.end;
    }
    // Retried dead letters come on top of the limits for leased and waiting entries.
    let is_within = unacked.leased_count() + unacked.waiting_slots() <= UNACKED_MAX + WAITING_MAX + DEAD_MAX
        && unacked.count(true) <= DEAD_MAX
        && dead::shelf_row_count(row.dead) <= DEAD_LETTERS_MAX;
    ensure(is_within, || "more is unacknowledged or dead than may be".into())?;
    let reasons = row.failures.iter().filter(|failure| !failure.reason.is_empty()).count();
    ensure(reasons <= FAILURE_REASONS_MAX, || "more reasons than are kept".into())?;
    ensure(unacked.runs().iter().all(|run| !(run.dead && run.waits)), || {
        "what is dead waits for another delivery".into()
    })?;
    if closing::is_closed(&room) {
        // Its rows are being deleted.
        return Ok(0);
    }
    due::check_due_index(rows, id, cursor, &room)?;
    Ok(dead::check_shelves(rows, id, cursor)? + waiting::check_overflow_order(rows, id, cursor)?)
}
