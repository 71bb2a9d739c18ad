//! Tracks the keyrings under which keys, locks and schedules are encrypted. Each keyring counts the entries that use
//! it, so that it is kept as long as they are.

use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::row::{KeyringRow, RoomRow};
use unibus_proto::state::DELAY_KEYRING_MARK;

use super::{decode_keyring_terms, is_for_current_readers};
use crate::key::Key;
use crate::level::DELAY_KEYRINGS_LEVEL;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Returns whether `device` may encrypt a key, lock or schedule under `keyring`. That requires that every current
/// reader can get the keyring from this shard.
pub(crate) fn may_encrypt_state_with(
    step: &Step<'_>,
    (id, room): (RoomId, &RoomRow),
    device: DeviceId,
    keyring: &[u8],
) -> bool {
    let row =
        keyring.try_into().ok().and_then(|keyring| rows::get::<KeyringRow>(step.rows, &Key::Keyring(id, keyring)));
    row.filter(|row| row.is_complete).map(|row| decode_keyring_terms(&row)).is_some_and(|terms| {
        terms.is_for_state && terms.device_id == device.0[..] && is_for_current_readers(&terms, &step.group, room)
    })
}

/// Updates the reference counts of two keyrings when a key, lock or schedule is encrypted under the keyring `to`
/// instead of `from`. An empty id means no keyring.
pub(crate) fn move_keyring_reference(rows: &mut dyn Rows, room: RoomId, from: &[u8], to: &[u8]) {
    if from != to {
        update_keyring_row(rows, room, from, |row| row.entries = row.entries.saturating_sub(1));
        update_keyring_row(rows, room, to, |row| row.entries += 1);
    }
}

/// Records that a schedule has published the message at `sequence` under `keyring`, so that the keyring is kept as long
/// as that message.
pub(crate) fn record_scheduled_message(step: &mut Step<'_>, room: RoomId, keyring: &[u8], sequence: Sequence) {
    let records_first = step.group.feature_level >= DELAY_KEYRINGS_LEVEL;
    update_keyring_row(step.rows, room, keyring, |row| {
        if records_first && row.end_sequence == 0 && is_for_delayed_messages(row) {
            row.first_sequence = sequence.0;
        }
        row.end_sequence = sequence.0 + 1;
    });
}

fn is_for_delayed_messages(row: &KeyringRow) -> bool {
    decode_keyring_terms(row).audience_hash.starts_with(DELAY_KEYRING_MARK)
}

/// Returns the sequence before which a member must have joined to get a keyring in a room that hides its history.
/// Returns `None` if every member gets it. `floor` is the sequence of the room's oldest entry.
pub(super) fn entitling_joins_end(row: &KeyringRow, floor: u64) -> Option<u64> {
    // Delayed messages share their keyring, which must not open any from before the member's time.
    let has_published = row.first_sequence > 0 && floor < row.end_sequence;
    if has_published && is_for_delayed_messages(row) {
        return Some(row.first_sequence.max(floor) + 1);
    }
    // A keyring that no entry uses any more opens only history.
    (row.entries == 0).then_some(row.end_sequence)
}

/// Applies `change` to a keyring's row, and marks the keyring as used. Does nothing if the keyring is missing, because
/// a removed room may lose its keyrings before its state.
fn update_keyring_row(rows: &mut dyn Rows, room: RoomId, keyring: &[u8], change: impl FnOnce(&mut KeyringRow)) {
    let Ok(keyring) = keyring.try_into() else { return };
    let place = Key::Keyring(room, keyring);
    if let Some(mut row) = rows::get::<KeyringRow>(rows, &place) {
        change(&mut row);
        row.is_idle = false;
        rows::put(rows, &place, &row);
    }
}
