//! Tracks the keyrings under which keys, locks and schedules are encrypted. Each keyring counts the entries that use
//! it, so that it is kept as long as they are.

use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::row::{KeyringRow, RoomRow};

use super::{decode_keyring_terms, is_for_current_readers};
use crate::key::Key;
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
pub(crate) fn record_scheduled_message(rows: &mut dyn Rows, room: RoomId, keyring: &[u8], sequence: Sequence) {
    update_keyring_row(rows, room, keyring, |row| row.end_sequence = sequence.0 + 1);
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
