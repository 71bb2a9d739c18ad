//! Judges a room's creator against the root of trust. A service or an agent cannot ask a person, and may see every room
//! for the first time, so it needs a creator who is entitled to the subject. A person's device needs only a certified
//! one, unless it sets the room up, or the subject belonged to an encrypted room before.

use unibus_proto::v1::RoomPolicy;

use crate::roster::Lineage;

/// A creator's right to create a room, as [the access log](crate::access::AccessLog::standing) shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreatorStanding {
    /// True if the log vouches for the room or its creator's key, even without the right to create this subject.
    pub is_certified: bool,
    /// True if the log entitles the room or its creator to this subject.
    pub is_entitled: bool,
    /// True if an admin's entry names the room itself.
    pub is_listed: bool,
    /// True if the creator's key or device has ended, and no entry keeps the room. A thief may then have signed the
    /// creation afterwards.
    pub has_ended_signer: bool,
}

impl CreatorStanding {
    /// Returns whether the room belongs to a user who has the creator's key, or the creator's name, or both. The name is
    /// enough only if an admin has listed the room, as happens when the key that created it is replaced.
    pub fn is_own(self, has_creators_key: bool, has_creators_name: bool) -> bool {
        has_creators_key || (has_creators_name && self.is_listed)
    }

    /// Returns whether a device may take the room for one that it would have created, as `ensure_room` does. A service
    /// uses no other room. `is_chosen` says that the room is the [device's own](Self::is_own), or that its trust file
    /// names the creator's key for this subject.
    pub fn may_adopt(self, is_chosen: bool) -> bool {
        self.is_entitled || (is_chosen && !self.has_ended_signer)
    }

    /// Returns whether a person's device accepts an encrypted room of `creator` under the subject of the removed
    /// encrypted room `earlier`. Anybody can take a free subject, and add the people who still send there.
    pub fn may_succeed(self, is_chosen: bool, creator: [u8; 32], earlier: &Lineage) -> bool {
        self.may_adopt(is_chosen || earlier.admins.contains(&creator))
    }

    /// Returns whether a device uses the room.
    pub fn is_accepted(self, is_person: bool, is_chosen: bool) -> bool {
        self.may_adopt(is_chosen) || (is_person && self.is_certified)
    }
}

/// Describes the protection that a room was `created` with and that the `reported` policy drops, if any. No roster event
/// can drop one, so the node lies.
pub fn dropped_protection(created: RoomPolicy, reported: RoomPolicy) -> Option<&'static str> {
    match reported.encrypt {
        false if created.encrypt => Some("was created encrypted, but is reported as plaintext"),
        false if created.sign && !reported.sign => Some("was created signed, but is reported as unsigned"),
        _ => None,
    }
}
