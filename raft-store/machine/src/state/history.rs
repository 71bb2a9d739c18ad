//! The recent changes of a room's state, which watchers read. They are not on the room's timeline, so subscribers and
//! consumers never meet them, and a key that is written all day does not make its room grow.
//!
//! Each row adds to the cost of a checkpoint, so small changes share rows. Revisions are divided into *runs* of
//! [`REVISIONS_PER_SHARED_ROW`]. The changes of a run go into the row at the run's first revision. Once that row is
//! large, each further change gets a row at its own revision.

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::RoomId;
use unibus_proto::limits::{ROOM_STATE_HISTORY_BYTES_MAX, SHARD_STATE_HISTORY_BYTES_MAX, STATE_HISTORY_LIFETIME};
use unibus_proto::row::ChangesRow;
use unibus_proto::v1::StateEntry;

use super::{RoomState, due};
use crate::deletion::wipe;
use crate::key::{Key, ordinal, range_of_room};
use crate::rows::{self, Rows};
use crate::step::Step;

const HISTORY_LIFETIME_MS: u64 = STATE_HISTORY_LIFETIME.as_millis() as u64;
/// Minimum time between two deletions of expired changes from a room's history of state changes, in milliseconds.
const TRIM_INTERVAL_MS: u64 = 60_000;
/// Maximum size of a room's change history, in bytes, while the shard's total history exceeds its limit.
const ROOM_HISTORY_BYTES_MAX_IN_FULL_SHARD: u64 = 256 << 10;
/// Maximum number of old changes that one write deletes from a room's history of state changes. Deleting many at once
/// means that most writes need no scan.
const DROP_BATCH_SIZE: usize = 256;
/// Number of consecutive revisions of keys, locks and schedules whose changes can be stored in one row. Only changes in
/// the same millisecond have consecutive revisions, and a busy log entry has about this many.
const REVISIONS_PER_SHARED_ROW: u64 = 8;
/// Size in bytes at which a row that holds several state changes accepts no further ones, because each addition copies
/// the whole row.
const SHARED_ROW_BYTES_TARGET: usize = 4 << 10;

/// Returns the revision that keys the row in which the state change `revision` is stored together with its neighbours:
/// `revision` rounded down to a multiple of [`REVISIONS_PER_SHARED_ROW`].
pub(super) fn shared_row_revision(revision: u64) -> u64 {
    revision - revision % REVISIONS_PER_SHARED_ROW
}

/// Returns the scan bounds for the rows with the changes after `revision`. The first rows may also contain earlier
/// changes.
pub(super) fn scan_bounds_after(room: RoomId, revision: u64) -> (Vec<u8>, Vec<u8>) {
    let (_, to) = range_of_room(ordinal::CHANGE, room);
    (Key::Change(room, shared_row_revision(revision.saturating_add(1))).encode(), to)
}

fn history_bytes(state: &RoomState) -> u64 {
    state.row.size.map_or(0, |size| size.history_bytes)
}

/// Adds a change to the room's history, and drops the oldest changes if the history is too large.
pub(super) fn append_change(step: &mut Step<'_>, state: &mut RoomState, change: &StateEntry) {
    store_change(step.rows, state, change);
    state.update_size_totals(step, |size| size.history_bytes += change.encoded_len() as u64);
    if state.row.trim_due_ms == 0 {
        schedule_trim(step, state, step.now().saturating_add(HISTORY_LIFETIME_MS));
    }

    let in_shard = step.group.state.and_then(|shard| shard.size).map_or(0, |size| size.history_bytes);
    let bytes_max = if in_shard > SHARD_STATE_HISTORY_BYTES_MAX {
        ROOM_HISTORY_BYTES_MAX_IN_FULL_SHARD
    } else {
        ROOM_STATE_HISTORY_BYTES_MAX
    };
    if history_bytes(state) > bytes_max {
        let target = bytes_max - bytes_max / 64;
        drop_oldest_changes(step, state, DROP_BATCH_SIZE, |_, kept| kept > target);
    }
}

fn store_change(rows: &mut dyn Rows, state: &RoomState, change: &StateEntry) {
    let run = shared_row_revision(change.revision);
    let shared = rows.get(&Key::Change(state.id, run).encode()).unwrap_or_default();
    // A shared row that has lost changes may be small again, although later rows of its run exist.
    let is_shared = shared.len() < SHARED_ROW_BYTES_TARGET && state.row.floor < run;
    let (revision, earlier) = if is_shared { (run, &shared[..]) } else { (change.revision, &[][..]) };

    // This extends `ChangesRow::changes`, which is field 1, without decoding the earlier ones.
    let mut row = Vec::with_capacity(earlier.len() + prost::encoding::message::encoded_len(1, change));
    row.extend_from_slice(earlier);
    prost::encoding::message::encode(1, change, &mut row);
    rows.put(Key::Change(state.id, revision).encode(), row.into());
}

/// Drops the oldest changes, at most `limit`, as long as `is_due` returns true. `is_due` gets the oldest change and the
/// history's current size in bytes. Returns the number of dropped changes.
pub(super) fn drop_oldest_changes(
    step: &mut Step<'_>,
    state: &mut RoomState,
    limit: usize,
    is_due: impl Fn(&StateEntry, u64) -> bool,
) -> usize {
    let mut dropped = 0;
    for (key, mut row) in oldest_rows(step.rows, state, limit) {
        let earlier = dropped;
        for change in &row.changes {
            if dropped == limit || !is_due(change, history_bytes(state)) {
                break;
            }
            state.update_size_totals(step, |size| size.history_bytes -= change.encoded_len() as u64);
            state.row.floor = change.revision;
            dropped += 1;
        }

        row.changes.drain(..dropped - earlier);
        if !row.changes.is_empty() {
            if dropped > earlier {
                step.rows.put(key.to_vec(), row.encode_to_vec().into());
            }
            break;
        }
        step.rows.delete(&key);
    }
    if dropped > 0 {
        // The change held the last copy of a value that has been replaced or deleted.
        wipe::schedule_wipe_for_deletion(step, step.now());
    }
    dropped
}

/// Reads the `limit` oldest rows of a room's history of state changes, with their keys. The scan starts after the last
/// deleted change, because passing over deleted rows would slow it down.
fn oldest_rows(rows: &dyn Rows, state: &RoomState, limit: usize) -> impl Iterator<Item = (Bytes, ChangesRow)> + use<> {
    let (from, to) = scan_bounds_after(state.id, state.row.floor);
    rows.scan(&from, &to, limit).into_iter().map(|(key, row)| (key.clone(), rows::decode(&key, row)))
}

/// Drops up to `limit` changes that have exceeded their lifetime, and schedules the next trim. Returns the number of
/// dropped changes.
pub(super) fn trim_expired_changes(step: &mut Step<'_>, state: &mut RoomState, limit: usize) -> usize {
    let now_ms = step.now();
    let dropped = drop_oldest_changes(step, state, limit, |change, _| {
        change.time_ms.saturating_add(HISTORY_LIFETIME_MS) <= now_ms
    });
    state.row.trim_due_ms = 0;
    if let Some(oldest) = oldest_rows(step.rows, state, 1).flat_map(|(_, row)| row.changes).next() {
        let due_ms = oldest.time_ms.saturating_add(HISTORY_LIFETIME_MS);
        schedule_trim(
            step,
            state,
            if due_ms <= now_ms { now_ms } else { due_ms.max(now_ms.saturating_add(TRIM_INTERVAL_MS)) },
        );
    }
    dropped
}

fn schedule_trim(step: &mut Step<'_>, state: &mut RoomState, due_ms: u64) {
    state.row.trim_due_ms = due_ms;
    rows::put(step.rows, &due::history_trim_key(state.id, due_ms), &());
}
