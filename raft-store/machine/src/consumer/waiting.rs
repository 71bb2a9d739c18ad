//! Moves waiting entries between a consumer's main row and its [`Overflow`], from feature level 13 on. Entries are
//! handed out only from the main row, so two *ordering rules* must hold for each ordering key:
//!
//! 1. The key's waiting entries in the main row precede all its entries in the overflow. This keeps the order.
//! 2. The key's first entry in the overflow either has a due time, or follows an entry in the main row. This ensures
//!    that no entry is forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use unibus_proto::limits::WAITING_MAX;
use unibus_proto::log::{EntryKeys, HandedOut};
use unibus_proto::row::{RoomRow, UnackedRun};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{Reject, Settlement};

use super::cursor::Cursor;
use super::overflow::{self, Overflow};
use super::unacked::{KEY_WAIT_DUE_MS, end_sequence, sequences, slot_count, waits_for_ordering_key};
use super::{ConsumerId, in_order, settled_range};
use crate::invariants::ensure;
use crate::rows::Rows;

/// While a consumer has other work, only one in this many fetches starts with the entries in its overflow rows.
/// Otherwise overflow entries that are always due would starve the other entries.
const FETCHES_PER_OVERFLOW_TURN: u32 = 8;
/// Maximum number of ranges of entries with one ordering key that move together from a consumer's overflow rows back to
/// its main row. Moving several at once avoids rewriting the overflow row for each job.
const REFILL_RUNS_MAX: usize = 16;

/// Leases up to `count_max` of a consumer's entries to the current fetch, and returns them. They are new entries, or
/// entries whose redelivery is due.
pub(super) fn hand_out_entries(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    cursor: &mut Cursor,
    count_max: u64,
    room: &RoomRow,
    keys: &EntryKeys,
) -> Vec<HandedOut> {
    let Some(summary) = cursor.row.overflow else { return cursor.hand_out_new_and_due(count_max, room, keys) };
    restore_key_order(rows, id, cursor);
    let overflow = Overflow::new(id, cursor.row.overflow);
    cursor.keys_in_overflow = keys.hashes.iter().copied().collect();
    cursor.keys_in_overflow.retain(|key| overflow.has_key(rows, *key));

    let is_due = (1..=cursor.now).contains(&summary.due_ms) && count_max > 0;
    if !is_due || summary.turns_passed + 1 < FETCHES_PER_OVERFLOW_TURN {
        let handed_out = cursor.hand_out_new_and_due(count_max, room, keys);
        if !is_due || !handed_out.is_empty() {
            cursor.row.overflow.iter_mut().for_each(|summary| summary.turns_passed += u32::from(is_due));
            return handed_out;
        }
    }

    cursor.row.overflow.iter_mut().for_each(|summary| summary.turns_passed = 0);
    let mut overflow = Overflow::new(id, cursor.row.overflow);
    for run in overflow.take_due(rows, cursor.now, count_max.min(cursor.free_lease_count())) {
        cursor.changed_ordering_keys.insert(run.key);
        cursor.unacked.put(run);
    }
    cursor.row.overflow = overflow.write(rows);
    restore_key_order(rows, id, cursor);
    cursor.hand_out_new_and_due(count_max, room, keys)
}

/// Applies workers' settlements, such as acknowledgements, to the entries in the consumer's overflow rows. `cursor`
/// must already have accepted the same settlements.
pub(super) fn settle_overflow_entries(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    cursor: &mut Cursor,
    settlements: &[Settlement],
) -> Result<(), Reject> {
    let mut overflow = Overflow::new(id, cursor.row.overflow);
    // Only a worker whose lease has expired settles waiting entries, and it held no more than fit into the main row.
    let mut space = WAITING_MAX.saturating_sub(cursor.unacked.leased_count());
    for settlement in settlements {
        for run in overflow.take(rows, settled_range(settlement), usize::MAX) {
            match settlement.outcome() {
                Outcome::Ack => cursor.changed_ordering_keys.extend([run.key]),
                Outcome::Due => overflow.put(rows, UnackedRun { due_ms: run.due_ms.min(cursor.now), ..run }),
                _ if waits_for_ordering_key(&run) || run.count > space => overflow.put(rows, run),
                _ => {
                    space -= run.count;
                    cursor.changed_ordering_keys.insert(run.key);
                    cursor.unacked.put(run);
                    cursor.settle(&Settlement {
                        first_sequence: run.first_sequence,
                        count: run.count,
                        ..*settlement
                    })?;
                }
            }
        }
    }
    cursor.row.overflow = overflow.write(rows);
    Ok(())
}

/// Removes and returns the waiting entries within `ranges` from a consumer's overflow rows. For each range, it stops
/// after about `runs_max` groups of consecutive entries.
pub(super) fn remove_overflow_entries(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    cursor: &mut Cursor,
    ranges: impl IntoIterator<Item = Range<u64>>,
    runs_max: usize,
) -> Vec<UnackedRun> {
    let mut overflow = Overflow::new(id, cursor.row.overflow);
    let removed: Vec<_> = ranges.into_iter().flat_map(|range| overflow.take(rows, range, runs_max)).collect();
    cursor.changed_ordering_keys.extend(removed.iter().map(|run| run.key));
    cursor.row.overflow = overflow.write(rows);
    removed
}

/// Moves waiting entries between a consumer's main row and its overflow rows, so that entries with the same ordering
/// key are delivered in order and none waits for ever. Examines only the ordering keys whose entries have changed.
pub(super) fn restore_key_order(rows: &mut dyn Rows, id: &ConsumerId, cursor: &mut Cursor) {
    if cursor.row.overflow.is_none() || cursor.row.key_header.is_empty() {
        return;
    }
    let mut touched: BTreeMap<u64, Vec<UnackedRun>> =
        cursor.take_changed_ordering_keys().into_iter().map(|key| (key, Vec::new())).collect();
    for run in cursor.unacked.runs().iter().filter(|run| !run.dead) {
        touched.entry(run.key).and_modify(|runs| runs.push(*run));
    }

    let mut overflow = Overflow::new(id, cursor.row.overflow);
    let mut space = cursor.waiting_max.saturating_sub(cursor.unacked.waiting_slots()) as usize;
    for (key, in_row) in touched {
        let next = overflow.first_runs_with_key(rows, key);
        let Some(&first) = next.first() else { continue };
        if waits_for_ordering_key(&first) && in_row.iter().all(|run| run.first_sequence > first.first_sequence) {
            // Entries of this key in the row may lie between those of the page.
            let count = space.min(if in_row.is_empty() { REFILL_RUNS_MAX } else { 1 });
            for run in next.into_iter().take_while(waits_for_ordering_key).take(count) {
                overflow.take(rows, sequences(&run), 1);
                cursor.unacked.put(run);
                space -= 1;
            }
            if count == 0 {
                overflow.take(rows, first.first_sequence..first.first_sequence + 1, 1);
                overflow.put(rows, UnackedRun { count: 1, due_ms: cursor.now, ..first });
            }
        }
        for run in in_row.into_iter().filter(|run| run.waits && run.first_sequence > first.first_sequence) {
            cursor.unacked.take(run.first_sequence, end_sequence(&run));
            overflow.put(rows, queue_behind_key(run, cursor.now));
        }
    }
    cursor.row.overflow = overflow.write(rows);
    cursor.unacked_at_last_order_check = cursor.unacked.clone();
}

/// If the entries in `run` are already due, marks them as waiting for an earlier entry with the same ordering key, and
/// returns the result. If they stayed due, every fetch would load them without being able to deliver them.
fn queue_behind_key(run: UnackedRun, now: u64) -> UnackedRun {
    if run.due_ms <= now { UnackedRun { due_ms: KEY_WAIT_DUE_MS, ..run } } else { run }
}

/// If the main row is full, moves its waiting entries to the overflow, except those that can be delivered now. Call
/// [`restore_key_order`] afterwards.
pub(super) fn spill_to_overflow(rows: &mut dyn Rows, id: &ConsumerId, cursor: &mut Cursor) {
    if cursor.unacked.waiting_slots() < cursor.waiting_max {
        return;
    }
    cursor.give_up_exhausted();
    restore_key_order(rows, id, cursor);
    let candidates = in_order::redelivery_candidates(cursor.unacked.runs());
    let firsts: BTreeSet<u64> = candidates.iter().map(|run| run.first_sequence).collect();

    let mut overflow = Overflow::new(id, cursor.row.overflow);
    let mut space = WAITING_MAX;
    for run in cursor.unacked.take_if(0..u64::MAX, |run| run.waits) {
        let is_first = firsts.contains(&run.first_sequence);
        if is_first && run.due_ms <= cursor.now && slot_count(&run) <= space {
            space -= slot_count(&run);
            cursor.unacked.put(run);
        } else {
            cursor.changed_ordering_keys.insert(run.key);
            overflow.put(rows, if is_first { run } else { queue_behind_key(run, cursor.now) });
        }
    }
    cursor.row.overflow = overflow.write(rows);
}

/// Checks that a consumer's overflow rows are consistent, and that none of their entries can be overtaken by a later
/// entry with the same ordering key, or wait for ever. Returns the number of overflow rows.
pub(super) fn check_overflow_order(rows: &dyn Rows, id: &ConsumerId, cursor: &Cursor) -> Result<u64, String> {
    let (overflow, row_count) = overflow::check_overflow_indexes(rows, id, cursor.row.overflow)?;
    let mut keys = BTreeSet::from([0]);
    for run in overflow.runs() {
        let is_elsewhere = |sequence| sequence >= cursor.row.next_sequence || cursor.unacked.find(sequence).is_some();
        ensure(!sequences(run).any(is_elsewhere), || format!("{run:?} is in two places"))?;
        if keys.insert(run.key) {
            let mut in_row = cursor.unacked.runs().iter().filter(|other| other.key == run.key);
            let is_passed = in_row.clone().any(|other| other.waits && other.first_sequence > run.first_sequence);
            let is_forgotten =
                waits_for_ordering_key(run) && in_row.all(|other| other.first_sequence > run.first_sequence);
            ensure(!is_passed && !is_forgotten, || format!("{run:?} is passed by a later entry, or waits for none"))?;
        }
    }
    Ok(row_count)
}
