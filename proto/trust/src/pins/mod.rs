//! What a device remembers about a room, and the judgement of a roster against it.
//!
//! Signatures alone do not suffice: anybody can sign a new roster for a known room id, and a roster that ends before a
//! member's removal is validly signed too. A device therefore pins two hashes for each room: that of its creation, and
//! that of its [anchor](Roster::anchor). Events after the anchor only add members, so a node that hides them gains no
//! reader, and a restore from a backup that lacks them locks nobody out.
//!
//! The key store and a trust file both hold [`Pins`]. A signed notice of a restore sets the key store's anchor back along
//! its [`PinTrail`], but never that of a trust file.

#[cfg(test)]
mod tests;
mod trail;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use unibus_proto::v1::RestoreNotice;

pub use self::trail::{PinTrail, is_in_lost_period};
use crate::{Lineage, Roster};

/// What a device remembers about one room, so that a node can neither replace its roster nor roll it back. The default
/// value pins nothing, and trusts a roster at first sight. The key store saves its JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pins {
    /// The subject that the room's creator has signed. It is empty if an earlier release has made the pins without it.
    pub subject: String,
    /// SHA-256 of the room's first event.
    pub creation: Option<[u8; 32]>,
    /// The hashes of the room's recent events that may have taken a right away. The nodes must show the newest one.
    /// After a restore with a signed notice, an earlier one suffices.
    pub anchors: PinTrail<[u8; 32]>,
    /// The room's creation time and admins, by which the device recognises its successor.
    pub lineage: Option<Lineage>,
    /// The ids of the memberships that this device has seen end. A member whom a restore brings back is given no keys.
    pub ended: BTreeSet<u64>,
}

/// The verdict on a roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judgement {
    /// The roster agrees with the pins. These pins also cover its newer events.
    Accept(Pins),
    /// The roster lacks the pinned anchor, and no notice explains that. The node lies, unless the roster was read before
    /// the pins were made.
    Behind,
    /// The roster begins with another creation, which no restore explains.
    OtherCreation,
}

impl Pins {
    /// Creates the pins of a trust file, which no notice of a restore releases. The file does not change, so a node
    /// could show the same notice at every start.
    pub fn fixed(subject: &str, creation: [u8; 32], anchor: [u8; 32], lineage: Lineage) -> Self {
        Self {
            subject: subject.into(),
            creation: Some(creation),
            anchors: PinTrail::fixed(anchor),
            lineage: Some(lineage),
            ended: BTreeSet::new(),
        }
    }

    /// Judges a roster. `notices` are the restores whose signatures the caller has verified; they matter only if the
    /// verdict without them is [`Behind`](Judgement::Behind). `now_ms` must come from this device's clock.
    pub fn judge(&self, roster: &Roster, notices: &[RestoreNotice], now_ms: u64) -> Judgement {
        if !self.has_creation_of(roster) {
            return Judgement::OtherCreation;
        }
        let anchors = match self.is_ahead_of(roster) {
            true => self.anchors.roll_back_for_restores(notices),
            false => Some(self.anchors.clone()),
        };
        // The anchor from before the backup must be there even after a restore.
        let Some(mut anchors) = anchors.filter(|rest| rest.pin().is_none_or(|anchor| roster.contains(&anchor))) else {
            return Judgement::Behind;
        };

        if let Some(anchor) = roster.anchor() {
            anchors = anchors.push_if_changed(anchor, now_ms);
        }
        Judgement::Accept(Self {
            subject: roster.subject().into(),
            creation: roster.creation(),
            anchors: anchors.confirm_in_history(roster.history()),
            lineage: Some(roster.lineage()),
            ended: &self.ended | roster.ended_memberships(),
        })
    }

    /// Returns the hash of the newest pinned event that may have taken a right away.
    pub fn anchor(&self) -> Option<[u8; 32]> {
        self.anchors.pin()
    }

    /// Returns whether a roster begins with the pinned creation. Any roster does if none is pinned.
    pub fn has_creation_of(&self, roster: &Roster) -> bool {
        self.creation.is_none() || self.creation == roster.creation()
    }

    /// Returns whether a roster lacks the pinned anchor.
    pub fn is_ahead_of(&self, roster: &Roster) -> bool {
        self.anchor().is_some_and(|anchor| !roster.contains(&anchor))
    }

    /// Returns whether a restore has lost the whole room: by one of the verified `notices`, the room was created after
    /// the backup, and this device has not seen it since the restore.
    pub fn is_lost_in_restore(&self, notices: &[RestoreNotice]) -> bool {
        let Some(Lineage { created_ms, .. }) = self.lineage else { return false };
        let losing: Vec<_> = notices.iter().filter(|notice| is_in_lost_period(notice, created_ms)).cloned().collect();
        self.anchors.roll_back_for_restores(&losing).is_some_and(|rest| rest.pin().is_none())
    }

    /// Returns the pins after a person has accepted a restored roster with this anchor, and all its members.
    #[must_use]
    pub fn set_back_to(self, anchor: Option<[u8; 32]>) -> Self {
        Self { anchors: self.anchors.reconciled_with(anchor), ended: BTreeSet::new(), ..self }
    }

    /// Returns the pins for reading a backup, whose roster may end anywhere after the creation.
    #[must_use]
    pub fn without_rollback_protection(self) -> Self {
        self.set_back_to(None)
    }

    /// Returns what stays of a removed room: the ended memberships, because a restore may bring the room back.
    #[must_use]
    pub fn after_removal(self) -> Self {
        Self { ended: self.ended, ..Self::default() }
    }
}
