//! Stores dead letters, from feature level 9 on. Each has a row of its own, because every fetch and settlement rewrites
//! the consumer's main row. There are three lists of such rows, called *shelves*: the dead letters; retried dead
//! letters for which the main row has no space yet; and the failure reasons of entries that become dead letters when
//! their next delivery is due.
//!
//! [`Cursor`] marks entries as dead in its runs, and [`shelve_dead_letters`] then moves them to their shelf. That also
//! migrates the dead letters that a consumer has from an earlier feature level.

use std::ops::Range;

use unibus_proto::row::{ConsumerRow, DeadRow, FailureRow, RoomRow, ShelfRow, UnackedRun};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{DeadMessage, FailureReason, Settlement};
use unibus_trust::mutants;

use super::cursor::Cursor;
use super::unacked::end_sequence;
use super::{ConsumerId, settled_range};
use crate::key::Key;
use crate::rows::{self, Rows};

/// Maximum number of dead letters that one command deletes because their messages are gone, or that one fetch skips.
const CLEANUP_ROWS_MAX: usize = 1_024;
const ALL_SEQUENCES: Range<u64> = 0..u64::MAX;

/// One of the three lists in which a consumer keeps dead letters and failure reasons outside its main row. The numbers
/// are part of the row keys.
#[derive(Clone, Copy)]
pub(super) enum DeadLetterShelf {
    /// The dead letters.
    Dead = 0,
    /// Dead letters that are queued for a retry. They stay in this list until the consumer's main row has space.
    Revived = 1,
    /// The failure reasons of entries that have reached the delivery limit, but have not become dead letters yet.
    Reasons = 2,
}

impl DeadLetterShelf {
    fn key(self, id: &ConsumerId, sequence: u64) -> Key<'_> {
        Key::SetAside(id.room, id.user.as_str(), id.name.as_str(), self as u8, sequence)
    }

    /// Reads the first `limit` rows of this shelf (a consumer's list of dead letters, retries or reasons) whose
    /// sequences are in `range`.
    pub(super) fn read(self, rows: &dyn Rows, id: &ConsumerId, range: Range<u64>, limit: usize) -> Vec<(u64, DeadRow)> {
        let found = rows.scan(&self.key(id, range.start).encode(), &self.key(id, range.end).encode(), limit);
        let decode = |(key, value): (bytes::Bytes, _)| match Key::parse(&key) {
            Some(Key::SetAside(.., sequence)) => (sequence, rows::decode(&key, value)),
            other => unreachable!("{other:?} among the dead letters"),
        };
        found.into_iter().map(decode).collect()
    }

    /// Reads the first `limit` rows of this list whose sequences are in `range`. Unlike [`read`](Self::read), it scans
    /// only between the list's first and last sequence, which `summary` gives.
    pub(super) fn find(
        self,
        rows: &dyn Rows,
        (id, summary): (&ConsumerId, Option<ShelfRow>),
        range: Range<u64>,
        limit: usize,
    ) -> Vec<(u64, DeadRow)> {
        let ShelfRow { first_sequence, end_sequence, .. } = summary.unwrap_or_default();
        let range = range.start.max(first_sequence)..range.end.min(end_sequence);
        if range.is_empty() || limit == 0 { Vec::new() } else { self.read(rows, id, range, limit) }
    }

    /// Removes and returns the first `limit` rows of this list whose sequences are in `range`, and updates the list's
    /// summary.
    fn take(
        self,
        rows: &mut dyn Rows,
        (id, summary): (&ConsumerId, &mut Option<ShelfRow>),
        range: Range<u64>,
        limit: usize,
    ) -> Vec<(u64, DeadRow)> {
        let taken = self.find(rows, (id, *summary), range, limit);
        let (Some(shelf), Some((first, _)), Some((last, _))) = (summary.as_mut(), taken.first(), taken.last()) else {
            return taken;
        };
        taken.iter().for_each(|(sequence, _)| rows::delete(rows, &self.key(id, *sequence)));
        shelf.count -= taken.len() as u32;
        if shelf.count == 0 {
            *summary = None;
        } else if *first == shelf.first_sequence {
            shelf.first_sequence = self.read(rows, id, last + 1..u64::MAX, 1)[0].0;
        }
        taken
    }

    fn put(
        self,
        rows: &mut dyn Rows,
        (id, summary): (&ConsumerId, &mut Option<ShelfRow>),
        sequence: u64,
        row: &DeadRow,
    ) {
        rows::put(rows, &self.key(id, sequence), row);
        let shelf = summary.get_or_insert(ShelfRow { first_sequence: sequence, ..ShelfRow::default() });
        shelf.count += 1;
        shelf.first_sequence = shelf.first_sequence.min(sequence);
        shelf.end_sequence = shelf.end_sequence.max(sequence + 1);
    }
}

/// Returns the number of rows in one of a consumer's lists of dead letters, retries or reasons, given the list's
/// summary.
pub(super) fn shelf_row_count(summary: Option<ShelfRow>) -> u32 {
    summary.map_or(0, |shelf| shelf.count)
}

/// Moves new dead letters and failure reasons out of the consumer's main row, into rows of their own (*shelves*). Then
/// moves retried dead letters back into the main row, as far as it has space.
pub(super) fn shelve_dead_letters(rows: &mut dyn Rows, id: &ConsumerId, cursor: &mut Cursor) {
    for run in cursor.unacked.runs().iter().filter(|run| run.dead).copied().collect::<Vec<_>>() {
        cursor.unacked.take(run.first_sequence, end_sequence(&run));
        for sequence in run.first_sequence..end_sequence(&run) {
            let failure = cursor.row.failures.iter().find(|failure| failure.sequence == sequence);
            let reason = failure.map(|failure| read_failure_reason(rows, id, failure)).unwrap_or_default();
            let failed_ms = failure.map_or(cursor.now, |failure| failure.at_ms);
            let dead = DeadRow { deliveries: run.deliveries, key: run.key, reason, failed_ms, lease_id: run.lease_id };
            DeadLetterShelf::Dead.put(rows, (id, &mut cursor.row.dead), sequence, &dead);
        }
    }

    for mut failure in std::mem::take(&mut cursor.row.failures) {
        let key = DeadLetterShelf::Reasons.key(id, failure.sequence);
        if !cursor.is_given_up(failure.sequence) {
            if rows::exists(rows, &key) {
                rows::delete(rows, &key);
            }
            continue;
        }
        if !failure.reason.is_empty() {
            rows::put(rows, &key, &DeadRow { reason: std::mem::take(&mut failure.reason), ..DeadRow::default() });
        }
        cursor.row.failures.push(failure);
    }

    let space = cursor.waiting_max.saturating_sub(cursor.unacked.waiting_slots()) as usize;
    for (sequence, revived) in DeadLetterShelf::Revived.take(rows, (id, &mut cursor.row.revived), ALL_SEQUENCES, space)
    {
        let run = UnackedRun { first_sequence: sequence, count: 1, key: revived.key, ..UnackedRun::default() };
        if !mutants::is(mutants::REVIVED_DROPPED) {
            cursor.unacked.put(UnackedRun { due_ms: cursor.now, waits: true, ..run });
        }
    }
}

pub(super) fn read_failure_reason(rows: &dyn Rows, id: &ConsumerId, failure: &FailureRow) -> String {
    if !failure.reason.is_empty() {
        return failure.reason.clone();
    }
    rows::get::<DeadRow>(rows, &DeadLetterShelf::Reasons.key(id, failure.sequence)).unwrap_or_default().reason
}

/// Applies a worker's settlement to the dead letters in the settlement's range: an acknowledgement (`Ack`) deletes
/// them, and a retry request (`Nak`) queues them for another delivery.
pub(super) fn settle_dead_letters(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    row: &mut ConsumerRow,
    settlement: &Settlement,
) {
    let range = settled_range(settlement);
    match settlement.outcome() {
        Outcome::Ack => drop(remove_dead_letters(rows, id, row, range, usize::MAX)),
        Outcome::Nak => {
            for (sequence, dead) in DeadLetterShelf::Dead.take(rows, (id, &mut row.dead), range, usize::MAX) {
                // After a reset, a dead letter may lie ahead of the consumer, which will deliver it as a new entry.
                if sequence < row.next_sequence {
                    let revived = DeadRow { key: dead.key, ..DeadRow::default() };
                    DeadLetterShelf::Revived.put(rows, (id, &mut row.revived), sequence, &revived);
                }
            }
        }
        _ => {}
    }
}

/// Adds a failure reason to an existing dead letter that has none. This happens when a worker reports after its lease
/// has expired.
pub(super) fn record_late_reason(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    cursor: &Cursor,
    FailureReason { sequence, reason }: &FailureReason,
) {
    let found = DeadLetterShelf::Dead.find(rows, (id, cursor.row.dead), *sequence..sequence.saturating_add(1), 1).pop();
    if let Some((_, dead)) = found.filter(|(_, dead)| dead.reason.is_empty()) {
        let reason = cursor.shorten_reason(reason);
        rows::put(rows, &DeadLetterShelf::Dead.key(id, *sequence), &DeadRow { reason, ..dead });
    }
}

/// Removes up to `limit` dead letters within `range`, and up to `limit` that are queued for a retry. Returns their
/// sequences.
pub(super) fn remove_dead_letters(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    row: &mut ConsumerRow,
    range: Range<u64>,
    limit: usize,
) -> Vec<u64> {
    let dead = DeadLetterShelf::Dead.take(rows, (id, &mut row.dead), range.clone(), limit);
    let revived = DeadLetterShelf::Revived.take(rows, (id, &mut row.revived), range, limit);
    dead.into_iter().chain(revived).map(|(sequence, _)| sequence).collect()
}

/// Removes the dead letters whose messages the room has already deleted, and counts them as missed unless they had
/// expired. Used only below feature level 13.
pub(super) fn drop_below_floor(rows: &mut dyn Rows, id: &ConsumerId, row: &mut ConsumerRow, room: &RoomRow) {
    let gone = remove_dead_letters(rows, id, row, 0..room.floor, CLEANUP_ROWS_MAX);
    // The cursor counts those that it has yet to reach.
    let missed_below = room.floor.saturating_sub(room.expired).min(row.next_sequence);
    row.missed += gone.into_iter().filter(|sequence| *sequence < missed_below).count() as u64;
}

/// Advances a consumer past any dead letters at its position; after a reset, dead letters can lie ahead of it. Returns
/// the sequence of the next dead letter, at which new deliveries must stop, or `u64::MAX` if there is none.
pub(super) fn skip_dead_letters(rows: &dyn Rows, id: &ConsumerId, row: &mut ConsumerRow) -> u64 {
    let ahead = DeadLetterShelf::Dead.find(rows, (id, row.dead), row.next_sequence..u64::MAX, CLEANUP_ROWS_MAX);
    for (at, (sequence, _)) in ahead.into_iter().enumerate() {
        if sequence > row.next_sequence || at + 1 == CLEANUP_ROWS_MAX {
            return sequence;
        }
        row.next_sequence += 1;
    }
    u64::MAX
}

/// Updates a consumer's dead letters before the consumer moves to `next_sequence`. A reset (`clears`) keeps all dead
/// letters, and drops all their queued retries. Any other move drops both from `next_sequence` on, so that those
/// entries are delivered as new.
pub(super) fn update_before_cursor_move(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    row: &mut ConsumerRow,
    next_sequence: u64,
    clears: bool,
) {
    let from = if clears { 0 } else { next_sequence };
    DeadLetterShelf::Revived.take(rows, (id, &mut row.revived), from..u64::MAX, usize::MAX);
    if !clears {
        DeadLetterShelf::Dead.take(rows, (id, &mut row.dead), next_sequence..u64::MAX, usize::MAX);
    }
}

/// Deletes the rows that store a consumer's dead letters, their queued retries, and its failure reasons.
pub(super) fn delete_all_shelves(rows: &mut dyn Rows, id: &ConsumerId, row: &mut ConsumerRow) {
    remove_dead_letters(rows, id, row, ALL_SEQUENCES, usize::MAX);
    for failure in row.failures.iter().filter(|failure| failure.reason.is_empty()) {
        rows::delete(rows, &DeadLetterShelf::Reasons.key(id, failure.sequence));
    }
}

/// Lists the first `limit` dead letters of a consumer within `range`, whether they are in its main row or in rows of
/// their own.
pub(super) fn list_dead_letters(
    rows: &dyn Rows,
    id: &ConsumerId,
    row: &ConsumerRow,
    range: Range<u64>,
    limit: usize,
) -> Vec<DeadMessage> {
    let in_row = |sequence: u64, deliveries: u32| {
        let failure = row.failures.iter().find(|failure| failure.sequence == sequence).cloned().unwrap_or_default();
        DeadMessage { sequence, deliveries, reason: failure.reason, failed_ms: failure.at_ms }
    };
    let runs = row.unacked.iter().filter(|run| run.dead);
    let entries =
        runs.flat_map(|run| (run.first_sequence..end_sequence(run)).map(|sequence| (sequence, run.deliveries)));
    let entries = entries.filter(|(sequence, _)| range.contains(sequence)).take(limit);
    let mut found: Vec<_> = entries.map(|(sequence, deliveries)| in_row(sequence, deliveries)).collect();
    // A consumer has its dead letters in only one of the two places.
    for (sequence, dead) in DeadLetterShelf::Dead.find(rows, (id, row.dead), range, limit) {
        found.push(DeadMessage {
            sequence,
            deliveries: dead.deliveries,
            reason: dead.reason,
            failed_ms: dead.failed_ms,
        });
    }
    found
}

/// Checks a consumer's stored lists of dead letters and queued retries. Each list must match its summary in the
/// consumer's main row, and contain no entry that is also pending there. Returns the number of rows of both lists and
/// of stored failure reasons.
pub(super) fn check_shelves(rows: &dyn Rows, id: &ConsumerId, cursor: &Cursor) -> Result<u64, String> {
    let mut all = 0;
    for (shelf, summary) in [(DeadLetterShelf::Dead, cursor.row.dead), (DeadLetterShelf::Revived, cursor.row.revived)] {
        let found = shelf.read(rows, id, ALL_SEQUENCES, usize::MAX);
        let ShelfRow { count, first_sequence, end_sequence } = summary.unwrap_or_default();
        let first = found.first().map_or(0, |(sequence, _)| *sequence);
        if (found.len(), first) != (count as usize, first_sequence) {
            return Err("its row does not sum up what it has set aside".into());
        }
        if found.iter().any(|(sequence, _)| *sequence >= end_sequence || cursor.unacked.find(*sequence).is_some()) {
            return Err("an entry is both set aside and in a run, or beyond its shelf".into());
        }
        all += found.len() as u64;
    }
    Ok(all + cursor.row.failures.iter().filter(|failure| failure.reason.is_empty()).count() as u64)
}
