//! Judges a room's creator against the root of trust. A service or an agent cannot ask a person, and may see every room
//! for the first time, so it needs a creator who is entitled to the subject. A person's device needs only a certified
//! one, unless it sets the room up, or the subject belonged to an encrypted room before.

use unibus_proto::ended::KeyId;
use unibus_proto::v1::{CertificatePath, RoomPolicy};

use crate::certificate::{Certified, decode_certificate};
use crate::mutants;
use crate::roster::{Creation, Lineage};

/// A creator's right to create a room, according to certificates and ended keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreatorStanding {
    /// True if the room or its creator's key has any certificate, even one without the right to create this subject.
    pub is_certified: bool,
    /// True if the room is certified, or its creator is certified to create this subject.
    pub is_entitled: bool,
    /// True if an admin has certified the room itself.
    pub has_own_certificate: bool,
    /// True if the creator's key or device has ended, and the room has no certificate of its own. A thief may then have
    /// signed the creation afterwards.
    pub has_ended_signer: bool,
}

impl CreatorStanding {
    /// Returns the hash against which `paths` must be verified: that of the creation if they claim to certify the room
    /// itself, and otherwise that of its creator's key.
    pub fn certified_hash(creation: &Creation, paths: &[CertificatePath]) -> [u8; 32] {
        let first = paths.first().and_then(|path| path.links.first()).map(decode_certificate);
        let is_for_room = first.is_some_and(|first| first.key_fingerprint == creation.hash[..]);
        if is_for_room { creation.hash } else { creation.fingerprint }
    }

    /// Judges a creation. `certified` is what the verified paths confirm for `hash`, the
    /// [certified hash](Self::certified_hash).
    pub fn judge(
        creation: &Creation,
        hash: [u8; 32],
        certified: Option<Certified>,
        has_ended: impl Fn(KeyId) -> bool,
    ) -> Self {
        let certified = certified.filter(|certified| certified.user == creation.creator);
        let has_own_certificate = hash == creation.hash && certified.is_some();
        let device = KeyId::of_device(&creation.fingerprint, &creation.device.id.0);
        let has_ended_signer = !has_own_certificate
            && (has_ended(device) || (has_ended(KeyId::of(&creation.fingerprint)) && certified.is_none()))
            && !mutants::is(mutants::ENDED_KEY_CERTIFIES);

        let certified = certified.filter(|_| !has_ended_signer);
        Self {
            is_certified: certified.is_some(),
            is_entitled: certified.is_some_and(|certified| certified.may_create(&creation.subject)),
            has_own_certificate,
            has_ended_signer,
        }
    }

    /// Returns whether the room belongs to a user who has the creator's key, or the creator's name, or both. The name is
    /// enough only if an admin has certified the room, as happens when the key that created it is replaced.
    pub fn is_own(self, has_creators_key: bool, has_creators_name: bool) -> bool {
        has_creators_key || (has_creators_name && self.has_own_certificate)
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
