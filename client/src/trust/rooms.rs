//! The rooms that one reader or publisher has verified. Only this folder can add to them.

use std::collections::BTreeMap;
use std::ops::Index;

use unibus_proto::id::RoomId;
use unibus_trust::Roster;

use super::audience::Audience;

/// The encrypted and signed rooms that a [`Verifier`](super::verifier::Verifier) has accepted, with their rosters.
/// Indexing by a room's id returns its roster, and panics unless that was read.
#[derive(Default)]
pub(crate) struct VerifiedRooms {
    /// The id of the encrypted room under each subject.
    encrypted: BTreeMap<String, RoomId>,
    /// The id of the signed plaintext room under each subject.
    signed: BTreeMap<String, RoomId>,
    /// The rosters, which agree with everything that this device has seen before.
    rosters: BTreeMap<RoomId, CheckedRoster>,
    /// The number of rosters that were ever inserted.
    check_count: u64,
    /// The readers that were fetched together with a room's lookup. They are kept until the first publish needs them.
    audience: Option<Audience>,
}

struct CheckedRoster {
    roster: Roster,
    /// The roster's [anchor](Roster::anchor) when it was last compared with the key store.
    compared_anchor: Option<[u8; 32]>,
    check_number: u64,
}

impl Index<RoomId> for VerifiedRooms {
    type Output = Roster;

    fn index(&self, room: RoomId) -> &Roster {
        &self.rosters[&room].roster
    }
}

impl VerifiedRooms {
    pub fn encrypted_room(&self, subject: &str) -> Option<RoomId> {
        self.encrypted.get(subject).copied()
    }

    pub fn signed_room(&self, subject: &str) -> Option<RoomId> {
        self.signed.get(subject).copied()
    }

    /// Returns whether `subject` was verified to belong to the signed room `room`.
    pub fn is_signed(&self, subject: &str, room: RoomId) -> bool {
        self.signed_room(subject) == Some(room)
    }

    pub fn roster(&self, room: RoomId) -> Option<&Roster> {
        self.rosters.get(&room).map(|checked| &checked.roster)
    }

    /// Returns a number that changes whenever a room's roster is dropped or checked again. What was derived from the
    /// roster may be reused only while this number stays the same.
    pub fn check_number(&self, room: RoomId) -> Option<u64> {
        self.rosters.get(&room).map(|checked| checked.check_number)
    }

    /// Forgets a room's roster, so that its next use reads it anew. The key store's pins stay.
    pub fn drop_roster(&mut self, room: RoomId) -> Option<Roster> {
        self.rosters.remove(&room).map(|checked| checked.roster)
    }

    /// Like [`drop_roster`](Self::drop_roster), for every room.
    pub fn drop_all_rosters(&mut self) {
        self.rosters.clear();
    }

    /// Takes the readers that came with the last lookup of a room for publishing.
    pub fn take_audience(&mut self) -> Option<Audience> {
        self.audience.take()
    }

    pub(super) fn keep_audience(&mut self, audience: Audience) {
        self.audience = Some(audience);
    }

    pub(super) fn insert_encrypted(&mut self, subject: &str, room: RoomId) {
        self.encrypted.insert(subject.into(), room);
    }

    pub(super) fn insert_signed(&mut self, subject: &str, room: RoomId) {
        self.signed.insert(subject.into(), room);
    }

    pub(super) fn forget_subject(&mut self, subject: &str) {
        self.encrypted.remove(subject);
        self.signed.remove(subject);
    }

    pub(super) fn roster_mut(&mut self, room: RoomId) -> Option<&mut Roster> {
        self.rosters.get_mut(&room).map(|checked| &mut checked.roster)
    }

    /// Adds a roster that has just been compared with the key store.
    pub(super) fn insert_compared(&mut self, room: RoomId, roster: Roster) {
        self.insert(room, roster.anchor(), roster);
    }

    /// Adds a roster that is still to be compared with the key store.
    pub(super) fn insert_uncompared(&mut self, room: RoomId, roster: Roster) {
        self.insert(room, None, roster);
    }

    fn insert(&mut self, room: RoomId, compared_anchor: Option<[u8; 32]>, roster: Roster) {
        self.check_count += 1;
        self.rosters.insert(room, CheckedRoster { roster, compared_anchor, check_number: self.check_count });
    }

    /// Returns the [anchor](Roster::anchor) that a room's roster had when it was last compared with the key store.
    pub(super) fn compared_anchor(&self, room: RoomId) -> Option<[u8; 32]> {
        self.rosters.get(&room)?.compared_anchor
    }

    /// Returns whether a room's roster has an event that may have taken a right away (an anchor), and that was not
    /// compared with the key store yet.
    pub(super) fn has_new_anchor(&self, room: RoomId) -> bool {
        self.roster(room).and_then(Roster::anchor) != self.compared_anchor(room)
    }
}
