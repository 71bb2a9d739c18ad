//! Moves waiting entries between a consumer's row and its [`Overflow`], from feature level 13 on. Entries are handed
//! out from the row alone, so two rules hold for each ordering key:
//!
//! 1. Its waiting entries in the row precede all that it has in the overflow. This keeps the order.
//! 2. Its first entry in the overflow either has a due time or follows one in the row. So none is forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use unibus_proto::limits::WAITING_MAX;
use unibus_proto::log::{EntryKeys, HandedOut};
use unibus_proto::row::{RoomRow, UnackedRun};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{Reject, Settlement};

use super::cursor::Cursor;
use super::overflow::{self, Overflow};
use super::unacked::{QUEUED_DUE_MS, end, is_queued, places, sequences};
use super::{ConsumerId, in_order, settled};
use crate::invariants::ensure;
use crate::rows::Rows;

/// While there is other work, one fetch in this many begins with the overflow. Its entries may all be due all the time.
const TURNS: u32 = 8;
/// Runs of a key that return to the row together, so that their page is not rewritten for each job.
const REFILL_RUNS: usize = 16;

/// Hands out up to `count_max` entries, wherever they wait.
pub(super) fn hand_out<R: Rows>(
    rows: &mut R,
    id: &ConsumerId,
    cursor: &mut Cursor,
    count_max: u64,
    room: &RoomRow,
    keys: &EntryKeys,
) -> Vec<HandedOut> {
    let Some(summary) = cursor.row.overflow else { return cursor.hand_out_any(count_max, room, keys) };
    restore_order(rows, id, cursor);
    let overflow = Overflow::new(id, cursor.row.overflow);
    cursor.keys_elsewhere = keys.hashes.iter().copied().collect();
    cursor.keys_elsewhere.retain(|key| overflow.has_key(rows, *key));

    let is_due = (1..=cursor.now).contains(&summary.due_ms) && count_max > 0;
    if !is_due || summary.turns_passed + 1 < TURNS {
        let handed_out = cursor.hand_out_any(count_max, room, keys);
        if !is_due || !handed_out.is_empty() {
            cursor.row.overflow.iter_mut().for_each(|summary| summary.turns_passed += u32::from(is_due));
            return handed_out;
        }
    }

    cursor.row.overflow.iter_mut().for_each(|summary| summary.turns_passed = 0);
    let mut overflow = Overflow::new(id, cursor.row.overflow);
    for run in overflow.take_due(rows, cursor.now, count_max.min(cursor.free_hands())) {
        cursor.touched_keys.insert(run.key);
        cursor.unacked.put(run);
    }
    cursor.row.overflow = overflow.write(rows);
    restore_order(rows, id, cursor);
    cursor.hand_out_any(count_max, room, keys)
}

/// Applies settlements, which the cursor has accepted, to the entries in the overflow.
pub(super) fn settle<R: Rows>(
    rows: &mut R,
    id: &ConsumerId,
    cursor: &mut Cursor,
    settlements: &[Settlement],
) -> Result<(), Reject> {
    let mut overflow = Overflow::new(id, cursor.row.overflow);
    // Only a worker whose time has run out reports on entries that wait, and it had no more than the row holds.
    let mut space = WAITING_MAX.saturating_sub(cursor.unacked.in_hand());
    for settlement in settlements {
        for run in overflow.take(rows, settled(settlement), usize::MAX) {
            match settlement.outcome() {
                Outcome::Ack => cursor.touched_keys.extend([run.key]),
                Outcome::Due => overflow.put(rows, UnackedRun { due_ms: run.due_ms.min(cursor.now), ..run }),
                _ if is_queued(&run) || run.count > space => overflow.put(rows, run),
                _ => {
                    space -= run.count;
                    cursor.touched_keys.insert(run.key);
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

/// Removes and returns the overflow's entries within `ranges`, about `runs_max` runs of each range at most.
pub(super) fn remove<R: Rows>(
    rows: &mut R,
    id: &ConsumerId,
    cursor: &mut Cursor,
    ranges: impl IntoIterator<Item = Range<u64>>,
    runs_max: usize,
) -> Vec<UnackedRun> {
    let mut overflow = Overflow::new(id, cursor.row.overflow);
    let removed: Vec<_> = ranges.into_iter().flat_map(|range| overflow.take(rows, range, runs_max)).collect();
    cursor.touched_keys.extend(removed.iter().map(|run| run.key));
    cursor.row.overflow = overflow.write(rows);
    removed
}

/// Makes the two rules hold for the keys whose entries have changed.
pub(super) fn restore_order<R: Rows>(rows: &mut R, id: &ConsumerId, cursor: &mut Cursor) {
    if cursor.row.overflow.is_none() || cursor.row.key_header.is_empty() {
        return;
    }
    let mut touched: BTreeMap<u64, Vec<UnackedRun>> =
        cursor.take_touched_keys().into_iter().map(|key| (key, Vec::new())).collect();
    for run in cursor.unacked.runs().iter().filter(|run| !run.dead) {
        touched.entry(run.key).and_modify(|runs| runs.push(*run));
    }

    let mut overflow = Overflow::new(id, cursor.row.overflow);
    let mut space = cursor.waiting_max.saturating_sub(cursor.unacked.waiting_places()) as usize;
    for (key, in_row) in touched {
        let next = overflow.first_runs(rows, key);
        let Some(&first) = next.first() else { continue };
        if is_queued(&first) && in_row.iter().all(|run| run.first_sequence > first.first_sequence) {
            // Entries of this key in the row may lie between those of the page.
            let count = space.min(if in_row.is_empty() { REFILL_RUNS } else { 1 });
            for run in next.into_iter().take_while(is_queued).take(count) {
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
            cursor.unacked.take(run.first_sequence, end(&run));
            overflow.put(rows, behind_key(run, cursor.now));
        }
    }
    cursor.row.overflow = overflow.write(rows);
    cursor.checked = cursor.unacked.clone();
}

/// A run that follows an earlier one of its key. If it stayed due, every fetch would bring it back in vain.
fn behind_key(run: UnackedRun, now: u64) -> UnackedRun {
    if run.due_ms <= now { UnackedRun { due_ms: QUEUED_DUE_MS, ..run } } else { run }
}

/// If the row is full, moves its waiting entries to the overflow, except those whose turn has come.
/// [`restore_order`] must follow.
pub(super) fn make_space<R: Rows>(rows: &mut R, id: &ConsumerId, cursor: &mut Cursor) {
    if cursor.unacked.waiting_places() < cursor.waiting_max {
        return;
    }
    cursor.give_up_doomed();
    restore_order(rows, id, cursor);
    let candidates = in_order::candidates(cursor.unacked.runs());
    let firsts: BTreeSet<u64> = candidates.iter().map(|run| run.first_sequence).collect();

    let mut overflow = Overflow::new(id, cursor.row.overflow);
    let mut space = WAITING_MAX;
    for run in cursor.unacked.take_if(0..u64::MAX, |run| run.waits) {
        let is_first = firsts.contains(&run.first_sequence);
        if is_first && run.due_ms <= cursor.now && places(&run) <= space {
            space -= places(&run);
            cursor.unacked.put(run);
        } else {
            cursor.touched_keys.insert(run.key);
            overflow.put(rows, if is_first { run } else { behind_key(run, cursor.now) });
        }
    }
    cursor.row.overflow = overflow.write(rows);
}

/// Checks the overflow and the two rules. Returns the number of its rows.
pub(super) fn check<R: Rows>(rows: &R, id: &ConsumerId, cursor: &Cursor) -> Result<u64, String> {
    let (overflow, row_count) = overflow::check(rows, id, cursor.row.overflow)?;
    let mut keys = BTreeSet::from([0]);
    for run in overflow.runs() {
        let is_elsewhere = |sequence| sequence >= cursor.row.next_sequence || cursor.unacked.find(sequence).is_some();
        ensure(!sequences(run).any(is_elsewhere), || format!("{run:?} is in two places"))?;
        if keys.insert(run.key) {
            let mut in_row = cursor.unacked.runs().iter().filter(|other| other.key == run.key);
            let is_passed = in_row.clone().any(|other| other.waits && other.first_sequence > run.first_sequence);
            let is_forgotten = is_queued(run) && in_row.all(|other| other.first_sequence > run.first_sequence);
            ensure(!is_passed && !is_forgotten, || format!("{run:?} is passed by a later entry, or waits for none"))?;
        }
    }
    Ok(row_count)
}
