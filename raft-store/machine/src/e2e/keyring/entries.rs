//! The keyrings under which keys, locks and schedules are sealed. Each counts its entries, so that it stays as long as
//! they do.

use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::row::{KeyringRow, RoomRow};

use super::{is_current, terms_of};
use crate::key::Key;
use crate::rows::{self, Rows};
use crate::step::Step;

/// True if a device may seal state under a keyring: every current reader can get that keyring from this shard.
pub(crate) fn is_usable<R: Rows>(
    step: &Step<'_, R>,
    (id, room): (RoomId, &RoomRow),
    device: DeviceId,
    keyring: &[u8],
) -> bool {
    let row =
        keyring.try_into().ok().and_then(|keyring| rows::get::<KeyringRow>(step.rows, &Key::Keyring(id, keyring)));
    row.filter(|row| row.is_complete).map(|row| terms_of(&row)).is_some_and(|terms| {
        terms.is_for_state && terms.device_id == device.0[..] && is_current(&terms, &step.group, room)
    })
}

/// Moves an entry from one keyring to another. An empty id stands for none.
pub(crate) fn move_entry<R: Rows>(rows: &mut R, room: RoomId, from: &[u8], to: &[u8]) {
    if from != to {
        update(rows, room, from, |row| row.entries = row.entries.saturating_sub(1));
        update(rows, room, to, |row| row.entries += 1);
    }
}

/// Keeps a keyring for a message that a schedule has published.
pub(crate) fn note_firing<R: Rows>(rows: &mut R, room: RoomId, keyring: &[u8], sequence: Sequence) {
    update(rows, room, keyring, |row| row.end_sequence = sequence.0 + 1);
}

/// Changes a keyring and marks it as used. The keyrings of a removed room may be gone before its entries.
fn update<R: Rows>(rows: &mut R, room: RoomId, keyring: &[u8], change: impl FnOnce(&mut KeyringRow)) {
    let Ok(keyring) = keyring.try_into() else { return };
    let place = Key::Keyring(room, keyring);
    if let Some(mut row) = rows::get::<KeyringRow>(rows, &place) {
        change(&mut row);
        row.is_idle = false;
        rows::put(rows, &place, &row);
    }
}
