//! The keyrings and the roster of a room in a backup of the cluster. Nodes delete a keyring with its last message, and
//! a roster some time after its room, so the backup may hold the only copies that its messages need.

use bytes::Bytes;
use unibus_machine::key::{Key, ordinal, range_of_room};
use unibus_machine::{Machine, MemoryRows, Rows};
use unibus_proto::files::Identity;
use unibus_proto::id::{ClusterId, GroupId, RoomId};
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::{GetKeyringResponse, ReadRosterResponse};
use unibus_trust::Roster;

/// The encrypted keys and the signed membership history of one room, read from a backup of the cluster in order to
/// decrypt the room's messages. They are verified like those that a node sends.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct SavedKeys {
    room: RoomId,
    machine: Machine<MemoryRows>,
}

impl SavedKeys {
    /// Creates an empty set of keys for a room.
    pub fn new(room: RoomId) -> Self {
        Self { room, machine: Machine::new(GroupId(1), ClusterId::default(), MemoryRows::default()) }
    }

    /// Returns the five database keys at which to start scanning a backup for this room's rows, one for each kind of
    /// row that [`insert`](Self::insert) accepts.
    pub fn first_rows(&self) -> [Vec<u8>; 5] {
        [ordinal::KEYRING, ordinal::WRAP, ordinal::TICKET, ordinal::ROSTER, ordinal::EPOCH_BUMP]
            .map(|kind| range_of_room(kind, self.room).0)
    }

    /// Stores a row of the room's shard if it is part of the room's keyrings or roster. Returns whether it was stored.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> bool {
        let belongs = matches!(
            Key::parse(key),
            Some(Key::Keyring(room, _) | Key::Wrap(room, ..) | Key::Ticket(room, ..) | Key::Roster(room, _) | Key::EpochBump(room, _))
                if room == self.room
        );
        if belongs {
            self.machine.rows_mut().put(key.to_vec(), Bytes::copy_from_slice(value));
        }
        belongs
    }

    /// Returns whether the saved roster is valid and lets guests publish.
    pub fn takes_guests(&self, cluster: ClusterId) -> bool {
        let mut roster = Roster::new(self.room, cluster);
        roster.apply_page(self.roster()).is_ok() && roster.takes_guests_at(u64::MAX)
    }

    /// Returns the id of the room to which the keys belong.
    pub(in crate::e2e) fn room(&self) -> RoomId {
        self.room
    }

    /// The room's whole roster, as a node would have sent it.
    pub(in crate::e2e) fn roster(&self) -> ReadRosterResponse {
        let entries = self.machine.roster(self.room, 0, usize::MAX);
        let bumps = self.machine.epoch_bumps(self.room, 0, usize::MAX);
        ReadRosterResponse { entries, bumps, is_complete: true, ..ReadRosterResponse::default() }
    }

    /// Adds data from the backup to a node's `answer` to a request for a keyring: the keyring itself, the copies of its
    /// secret that are encrypted for `reader`, and the encrypted key of `session`.
    pub(in crate::e2e) fn merge_into(
        &self,
        answer: &mut GetKeyringResponse,
        reader: &Identity,
        keyring: &[u8; 32],
        session: &[u8],
    ) {
        let readers = [reader.device_id(), stand_in_device(reader.user_key.as_bytes())];
        if let Some(mut saved) = self.machine.keyring(self.room, keyring, &readers) {
            saved.wraps.extend(answer.keyring.take().unwrap_or_default().wraps);
            answer.keyring = Some(saved);
        }
        let ticket = session.try_into().ok().and_then(|session| self.machine.ticket(self.room, keyring, session));
        answer.ticket = ticket.unwrap_or(answer.ticket.clone());
    }
}
