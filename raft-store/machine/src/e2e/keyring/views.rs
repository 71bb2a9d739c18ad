//! Queries about keyrings.

use std::collections::BTreeSet;

use bytes::Bytes;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::row::{KeyringRow, RevocationRow, TicketRow, WrapRow, WriterRow};
use unibus_proto::v1::StoredKeyring;

use super::decode_keyring_terms;
use crate::apply::Machine;
use crate::key::{self, Key, ordinal};
use crate::rows;

impl Machine {
    /// Returns a keyring together with the copies of its secret that are encrypted for the devices in `readers`. Call
    /// it only on a shard.
    pub fn keyring(&self, room: RoomId, id: &[u8; 32], readers: &[DeviceId]) -> Option<StoredKeyring> {
        let row: KeyringRow = rows::get(self.rows(), &Key::Keyring(room, *id))?;
        let wraps_for = |reader: &DeviceId| {
            let (from, to) = key::range_of_wraps(room, id, *reader);
            self.rows.scan(&from, &to, usize::MAX)
        };
        let wraps = readers.iter().flat_map(wraps_for).map(|(key, row)| rows::decode::<WrapRow>(&key, row).ciphertext);
        Some(StoredKeyring { keyring: row.keyring, actor: row.actor, wraps: wraps.collect() })
    }

    /// Lists up to `limit` ids of a room's keyrings in ascending order, starting after `after`. Call it only on a
    /// shard.
    pub fn keyring_ids(&self, room: RoomId, after: Option<[u8; 32]>, limit: usize) -> Vec<[u8; 32]> {
        let (first, to) = key::range_of_room(ordinal::KEYRING, room);
        let from = after.map_or(first, |id| key::after(&Key::Keyring(room, id)));
        let id_of = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::Keyring(_, id) => Some(id),
            _ => None,
        };
        self.rows.scan(&from, &to, limit).iter().filter_map(id_of).collect()
    }

    /// Returns the devices that have been given a keyring, including the device that made it. Returns `None` unless the
    /// keyring encrypts a current key, lock or schedule, or a stored message of a schedule. With `among`, only the wraps
    /// of those devices are read. Call it only on a shard.
    pub fn state_keyring_readers(
        &self,
        room: RoomId,
        id: &[u8; 32],
        among: Option<&[DeviceId]>,
    ) -> Option<BTreeSet<DeviceId>> {
        let row: KeyringRow = rows::get(self.rows(), &Key::Keyring(room, *id))?;
        let terms = decode_keyring_terms(&row);
        if !terms.is_for_state || (row.entries == 0 && row.end_sequence <= self.room(room)?.floor) {
            return None;
        }
        let reader = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::Wrap(_, _, reader, _) => Some(reader),
            _ => None,
        };
        let ranges = match among {
            Some(devices) => devices.iter().map(|device| key::range_of_wraps(room, id, *device)).collect(),
            None => vec![key::range_of_keyring(ordinal::WRAP, room, id)],
        };
        let wraps: Vec<_> = ranges.iter().flat_map(|(from, to)| self.rows.scan(from, to, usize::MAX)).collect();
        Some(wraps.iter().filter_map(reader).chain(DeviceId::from_bytes(&terms.device_id).ok()).collect())
    }

    /// Returns whether `giver` has stored a wrap of a keyring for `reader`. Call it only on a shard.
    pub fn has_given_keyring(&self, room: RoomId, id: &[u8; 32], reader: DeviceId, giver: DeviceId) -> bool {
        rows::exists(self.rows(), &Key::Wrap(room, *id, reader, giver))
    }

    /// Returns the sequence after the last scheduled message that is encrypted under a keyring. Returns `None` while a
    /// key, lock or schedule still uses the keyring, or if the keyring does not exist. Call it only on a shard.
    pub fn state_keyring_end(&self, room: RoomId, id: &[u8; 32]) -> Option<u64> {
        let row: KeyringRow = rows::get(self.rows(), &Key::Keyring(room, *id))?;
        (row.entries == 0).then_some(row.end_sequence)
    }

    /// Returns the ticket of a session: its session key, encrypted under the keyring. Call it only on a shard.
    pub fn ticket(&self, room: RoomId, keyring: &[u8; 32], session: &[u8; 32]) -> Option<Bytes> {
        Some(rows::get::<TicketRow>(self.rows(), &Key::Ticket(room, *keyring, *session))?.ticket)
    }

    /// Returns the id of the keyring that a device has stored most recently in a room. Call it only on a shard.
    pub fn newest_keyring(&self, room: RoomId, user: &Handle, device: DeviceId) -> Option<Bytes> {
        let writer: WriterRow = rows::get(self.rows(), &Key::Writer(room, user.as_str()))?;
        Some(writer.newest.into_iter().find(|newest| newest.device_id == device.0[..])?.keyring_id)
    }

    /// Returns whether the user's pending [revocation](Self::revocation) affects only rooms with keyrings. Call it on
    /// the user's shard.
    pub fn concerns_only_keyrings(&self, user: &Handle) -> bool {
        rows::get::<RevocationRow>(self.rows(), &Key::Revocation(user.as_str())).is_some_and(|row| row.only_keyrings)
    }
}
