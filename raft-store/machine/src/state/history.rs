//! The recent changes of a room's state, which watchers read. They are not on the room's timeline, so subscribers and
//! consumers never meet them, and a key that is written all day does not make its room grow.
//!
//! A checkpoint pays for each row, so small changes share rows. Revisions are divided into *runs* of [`RUN_REVISIONS`].
//! The changes of a run go into the row at its start, and once that is large, each into a row at its own revision.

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

const LIFETIME_MS: u64 = STATE_HISTORY_LIFETIME.as_millis() as u64;
/// Least time between two looks at a room's old changes.
const TRIM_INTERVAL_MS: u64 = 60_000;
/// Bytes of changes that a room may keep while its shard has too many.
const CROWDED_BYTES_MAX: u64 = 256 << 10;
/// Changes that a write drops at once, so that most writes need no scan.
const DROPPED_AT_ONCE: usize = 256;
/// Length of a run. Only changes of the same millisecond have adjacent revisions, and a busy log entry has about as many.
const RUN_REVISIONS: u64 = 8;
/// Size from which a row takes no further change, because each one copies the row.
const SHARED_ROW_BYTES: usize = 4 << 10;

/// The first revision of the run that has `revision`.
pub(super) fn run_of(revision: u64) -> u64 {
    revision - revision % RUN_REVISIONS
}

/// The keys of the rows that have the changes above `revision`. The first rows may also have earlier changes.
pub(super) fn range_after(room: RoomId, revision: u64) -> (Vec<u8>, Vec<u8>) {
    let (_, to) = range_of_room(ordinal::CHANGE, room);
    (Key::Change(room, run_of(revision.saturating_add(1))).encode(), to)
}

fn kept_bytes(state: &RoomState) -> u64 {
    state.row.size.map_or(0, |size| size.history_bytes)
}

/// Keeps a change, and drops the oldest ones if there are too many.
pub(super) fn append<R: Rows>(step: &mut Step<'_, R>, state: &mut RoomState, change: &StateEntry) {
    store(step.rows, state, change);
    state.resize(step, |size| size.history_bytes += change.encoded_len() as u64);
    if state.row.trim_due_ms == 0 {
        remind(step, state, step.now().saturating_add(LIFETIME_MS));
    }

    let in_shard = step.group.state.and_then(|shard| shard.size).map_or(0, |size| size.history_bytes);
    let bytes_max =
        if in_shard > SHARD_STATE_HISTORY_BYTES_MAX { CROWDED_BYTES_MAX } else { ROOM_STATE_HISTORY_BYTES_MAX };
    if kept_bytes(state) > bytes_max {
        let target = bytes_max - bytes_max / 64;
        drop_oldest(step, state, DROPPED_AT_ONCE, |_, kept| kept > target);
    }
}

fn store<R: Rows>(rows: &mut R, state: &RoomState, change: &StateEntry) {
    let run = run_of(change.revision);
    let shared = rows.get(&Key::Change(state.id, run).encode()).unwrap_or_default();
    // A shared row that has lost changes may be small again, although later rows of its run exist.
    let is_shared = shared.len() < SHARED_ROW_BYTES && state.row.floor < run;
    let (revision, earlier) = if is_shared { (run, &shared[..]) } else { (change.revision, &[][..]) };

    // This extends `ChangesRow::changes`, which is field 1, without decoding the earlier ones.
    let mut row = Vec::with_capacity(earlier.len() + prost::encoding::message::encoded_len(1, change));
    row.extend_from_slice(earlier);
    prost::encoding::message::encode(1, change, &mut row);
    rows.put(Key::Change(state.id, revision).encode(), row.into());
}

/// Drops up to `limit` changes while `is_due` holds for the oldest one and the bytes that are kept. Returns their number.
pub(super) fn drop_oldest<R: Rows>(
    step: &mut Step<'_, R>,
    state: &mut RoomState,
    limit: usize,
    is_due: impl Fn(&StateEntry, u64) -> bool,
) -> usize {
    let mut dropped = 0;
    for (key, mut row) in oldest_rows(step.rows, state, limit) {
        let earlier = dropped;
        for change in &row.changes {
            if dropped == limit || !is_due(change, kept_bytes(state)) {
                break;
            }
            state.resize(step, |size| size.history_bytes -= change.encoded_len() as u64);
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
        wipe::note_deletion(step, step.now());
    }
    dropped
}

/// The oldest rows with their keys. The scan begins at the floor, because deleted rows would slow it down.
fn oldest_rows<R: Rows>(
    rows: &R,
    state: &RoomState,
    limit: usize,
) -> impl Iterator<Item = (Bytes, ChangesRow)> + use<R> {
    let (from, to) = range_after(state.id, state.row.floor);
    rows.scan(&from, &to, limit).into_iter().map(|(key, row)| (key.clone(), rows::decode(&key, row)))
}

/// Drops up to `limit` changes that are too old, and returns their number.
pub(super) fn trim<R: Rows>(step: &mut Step<'_, R>, state: &mut RoomState, limit: usize) -> usize {
    let now_ms = step.now();
    let dropped = drop_oldest(step, state, limit, |change, _| change.time_ms.saturating_add(LIFETIME_MS) <= now_ms);
    state.row.trim_due_ms = 0;
    if let Some(oldest) = oldest_rows(step.rows, state, 1).flat_map(|(_, row)| row.changes).next() {
        let due_ms = oldest.time_ms.saturating_add(LIFETIME_MS);
        remind(
            step,
            state,
            if due_ms <= now_ms { now_ms } else { due_ms.max(now_ms.saturating_add(TRIM_INTERVAL_MS)) },
        );
    }
    dropped
}

fn remind<R: Rows>(step: &mut Step<'_, R>, state: &mut RoomState, due_ms: u64) {
    state.row.trim_due_ms = due_ms;
    rows::put(step.rows, &due::of_history(state.id, due_ms), &());
}
