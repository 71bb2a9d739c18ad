//! The conclusions that only devices draw from the access log: rights to create rooms, ends, and the gains that a device
//! does not honour because a lost branch had ended their signer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::row::LoggedUser;
use unibus_proto::signed::sha256;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{AccessGrant, KeyEndExtent, Right};

use super::state::key_id;
use super::step::{Effect, Step};
use crate::certificate::Certified;
use crate::user::ReplacedKey;

/// The place at which a device has left its own branch of the log for that of the nodes. The default is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The last height that both branches share. Only a reinstatement above it lifts a remembered revocation.
    pub height: u64,
    /// The keys and devices that an abandoned branch had ended or demoted, each with the height above which the device
    /// honours no gain that they sign.
    pub doubted: BTreeMap<KeyId, u64>,
}

impl Departure {
    /// Describes the departure of a device that kept only a head, and so doubts every key whose end it remembers.
    pub fn of_ends(height: u64, ended: &EndedKeys) -> Self {
        Self { height, doubted: ended.ended_ids().map(|id| (id, height)).collect() }
    }
}

/// The last event that has ended a key, or undone its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyStatus {
    Ended { at_ms: u64 },
    Revoked { at_ms: u64 },
    Reinstated { height: u64 },
}

/// The first 16 bytes of the hash of a room's creation, which have the form of a key's id.
type KeptRoom = KeyId;

/// The conclusions from all steps so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Rights {
    departure: Departure,
    /// Keys that only a doubted signer has added or invited.
    unhonoured: BTreeSet<KeyId>,
    /// Keys that only a doubted signer has promoted.
    unhonoured_admins: BTreeSet<KeyId>,
    statuses: BTreeMap<KeyId, KeyStatus>,
    /// The filters of each user's right `create`.
    creates: BTreeMap<String, BTreeSet<SubjectFilter>>,
    /// The rights that a key had before each entry that lists a room.
    kept: BTreeMap<(KeyId, KeptRoom), Vec<Arc<Certified>>>,
    /// The rooms that outlast each ended device.
    outlasting: BTreeMap<KeyId, Arc<BTreeSet<KeptRoom>>>,
    /// The rooms for which an admin has vouched, by hash and subject. True if the room is entitled to the subject.
    rooms: BTreeMap<(Vec<u8>, String), bool>,
    /// The last change of each user's key.
    replaced: BTreeMap<String, ReplacedKey>,
    /// The fingerprints of all roots, in their order.
    roots: Vec<[u8; 32]>,
}

impl Rights {
    pub(super) fn new(departure: Departure) -> Self {
        Self { departure, ..Self::default() }
    }

    /// Adds the next step.
    pub(super) fn apply(&mut self, step: Step) {
        let is_honoured = !step.signer.ids().any(|id| self.doubts(id, step.head.height));
        // These come first, because they keep the rights from before the entry.
        for kept in step.kept.iter().filter(|_| is_honoured) {
            let key = key_id(&kept.before);
            let Some(rights) = self.certify(&kept.name, key, &kept.before).map(Arc::new) else { continue };
            for room in &kept.rooms {
                self.kept.entry((key, KeptRoom::of(room))).or_default().push(rights.clone());
            }
        }
        for effect in &step.effects {
            self.apply_effect(effect, &step, is_honoured);
        }
        self.roots.extend(step.named_root());
    }

    fn doubts(&self, id: KeyId, height: u64) -> bool {
        self.departure.doubted.get(&id).is_some_and(|above| height > *above)
            || self.unhonoured.contains(&id)
            || self.unhonoured_admins.contains(&id)
    }

    fn apply_effect(&mut self, effect: &Effect, step: &Step, is_honoured: bool) {
        let ended = KeyStatus::Ended { at_ms: step.created_ms };
        match effect {
            Effect::User { name, before, after, .. } => {
                self.apply_user(name, before.as_ref(), after, step, is_honoured)
            }
            Effect::Grant(change) if is_honoured || change.is_removal => self.apply_grant(change),
            Effect::Devices { key, devices, kept_rooms, .. } => {
                let rooms = kept_rooms.iter().filter(|_| is_honoured).map(|room| KeptRoom::of(room));
                let rooms = Arc::new(rooms.collect::<BTreeSet<_>>());
                for id in devices.iter().map(|device| KeyId::of_device(key, &device.0)) {
                    // A later list could name rooms that a thief has made since the first end.
                    if self.statuses.insert(id, ended).is_none() && !rooms.is_empty() {
                        self.outlasting.insert(id, rooms.clone());
                    }
                }
            }
            Effect::Invited(invite) if !is_honoured => _ = self.unhonoured.insert(KeyId::of(&invite.key_fingerprint)),
            Effect::Closed { key, .. } => _ = self.statuses.insert(*key, ended),
            Effect::Accepted { invitation, .. } if !is_honoured || self.doubts(*invitation, step.head.height) => {
                self.unhonoured.insert(step.signer.key);
            }
            Effect::Room(room) if is_honoured => {
                *self.rooms.entry((room.creation_hash.to_vec(), room.subject.clone())).or_default() |=
                    !room.is_only_genuine;
            }
            Effect::Ended(ids) => self.statuses.extend(ids.iter().map(|id| (*id, ended))),
            Effect::Grant(_) | Effect::Invited(_) | Effect::Accepted { .. } | Effect::Room(_) | Effect::Root(_) => {}
        }
    }

    fn apply_user(
        &mut self,
        name: &str,
        before: Option<&LoggedUser>,
        after: &LoggedUser,
        step: &Step,
        is_honoured: bool,
    ) {
        let fingerprint = sha256(&after.user_key);
        let id = KeyId::of(&fingerprint);
        let at_ms = step.created_ms;
        let height = step.head.height;
        let same_key = before.filter(|before| before.user_key == after.user_key);
        if let (Some(before), None) = (before, same_key) {
            self.statuses.insert(key_id(before), KeyStatus::Ended { at_ms });
            let by = step.signer.user.clone();
            let replaced = ReplacedKey { fingerprint, by, by_fingerprint: step.signer_fingerprint, at_ms };
            self.replaced.insert(name.into(), replaced);
        }
        if after.is_revoked && !self.has_ended(id) {
            self.statuses.insert(id, KeyStatus::Revoked { at_ms });
        }

        let was_admin = same_key.is_some_and(|before| before.is_admin);
        if !is_honoured {
            if same_key.is_none_or(|before| before.is_revoked && !after.is_revoked) {
                self.unhonoured.insert(id);
            }
            if after.is_admin && !was_admin {
                self.unhonoured_admins.insert(id);
            }
            return;
        }
        // A change that takes something away does not confirm the rest: an opening repeats such changes unseen.
        if after.is_revoked || (was_admin && !after.is_admin) {
            return;
        }
        self.unhonoured.remove(&id);
        self.unhonoured_admins.remove(&id);
        if after.is_admin && self.departure.doubted.get(&id).is_some_and(|above| height > *above) {
            self.departure.doubted.remove(&id);
        }
        if let Some(status @ KeyStatus::Revoked { .. }) = self.statuses.get_mut(&id) {
            *status = KeyStatus::Reinstated { height };
        }
    }

    fn apply_grant(&mut self, change: &AccessGrant) {
        let grant = change.grant.as_ref().filter(|grant| grant.rights.contains(&Right::Create.into()));
        let Some(filter) = grant.and_then(|grant| grant.filter.parse().ok()) else { return };
        // A role's filters are stored under `@member` or `@admin`, for which no user asks.
        let filters = self.creates.entry(change.principal.clone()).or_default();
        match change.is_removal {
            true => filters.remove(&filter),
            false => filters.insert(filter),
        };
    }

    pub(super) fn roots(&self) -> &[[u8; 32]] {
        &self.roots
    }

    pub(super) fn is_honoured(&self, id: KeyId) -> bool {
        !self.unhonoured.contains(&id)
    }

    pub(super) fn has_ended(&self, id: KeyId) -> bool {
        matches!(self.statuses.get(&id), Some(KeyStatus::Ended { .. } | KeyStatus::Revoked { .. }))
    }

    /// Returns the rights of a user's key, unless it has ended or is not honoured.
    pub(super) fn certify(&self, name: &str, id: KeyId, user: &LoggedUser) -> Option<Certified> {
        if self.has_ended(id) || !self.is_honoured(id) {
            return None;
        }
        let creates = self.creates.get(name).into_iter().flatten().cloned().collect();
        Some(Certified::new(name.parse().ok()?, user.is_admin && !self.unhonoured_admins.contains(&id), creates))
    }

    /// Returns the rights that entries have kept for a room of this key.
    pub(super) fn kept(&self, key: KeyId, creation_hash: &[u8; 32]) -> impl Iterator<Item = &Certified> {
        self.kept.get(&(key, KeptRoom::of(creation_hash))).into_iter().flatten().map(Arc::as_ref)
    }

    /// Returns whether the entry that has ended a device lists this room.
    pub(super) fn outlasts(&self, device: KeyId, creation_hash: &[u8; 32]) -> bool {
        self.outlasting.get(&device).is_some_and(|rooms| rooms.contains(&KeptRoom::of(creation_hash)))
    }

    /// Returns whether a room for which an admin has vouched is entitled to its subject, or `None` for any other room.
    pub(super) fn vouched(&self, subject: &str, creation_hash: &[u8; 32]) -> Option<bool> {
        self.rooms.get(&(creation_hash.to_vec(), subject.into())).copied()
    }

    pub(super) fn replaced_key(&self, name: &str) -> Option<&ReplacedKey> {
        self.replaced.get(name).filter(|replaced| self.is_honoured(KeyId::of(&replaced.fingerprint)))
    }

    /// Brings remembered ends up to date, and returns whether they have changed.
    pub(super) fn update_ends(&self, ended: &mut EndedKeys) -> bool {
        let mut has_changed = false;
        for (id, status) in &self.statuses {
            let known = ended.get(*id);
            let has_ended = known.is_some_and(End::ends_access);
            let (extent, at_ms) = match *status {
                KeyStatus::Ended { at_ms } if !known.is_some_and(End::is_permanent) => (KeyEndExtent::Permanent, at_ms),
                KeyStatus::Revoked { at_ms } if !has_ended => (KeyEndExtent::Access, at_ms),
                KeyStatus::Reinstated { height } if height > self.departure.height && has_ended => {
                    (KeyEndExtent::Certificates, 0)
                }
                _ => continue,
            };
            // The log's order decides, but sets of ends merge by time. So the time follows the known one, and a signer's
            // clock at its very maximum leaves room for that.
            let after_known = known.map_or(0, |known| known.created_ms.saturating_add(1));
            let created_ms = at_ms.min(u64::MAX >> 11).max(after_known);
            has_changed |= ended.insert(*id, End { extent, created_ms });
        }
        has_changed
    }
}
