//! Trust files. A new device sees every room and every user for the first time, so a node could hide earlier changes from
//! it. A trust file gives it the pins of another device. The credential bundles of earlier releases have such pins too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibus_host::files::Identity;
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{DeviceKind, RoomPolicy};
use unibus_trust::pins::{Judgement, Pins};
use unibus_trust::{Acquaintance, Lineage, Roster, VerifiedDevices};

use crate::{Error, ErrorCode, Reason, RoomCreation};

const FORMAT: &str = "unibus.trust.v1";

/// The advice in the error message for a room that breaks a rule of the trust file.
const RULE_REMEDY: &str = "Nothing was sent. Ask an admin of the cluster whether the room is genuine. If it is, have it \
    created again as the rule demands, or change the rule under \"encrypted\" in the trust file";

/// The content of a trust file: encrypted and signed rooms and their members as a device has seen them, and subjects
/// that must be encrypted. It holds no secrets, but whoever can change it decides which rooms a program trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    cluster: Option<ClusterId>,
    rooms: BTreeMap<RoomId, PinnedRoom>,
    subjects: BTreeMap<String, RoomId>,
    users: BTreeMap<String, PinnedUser>,
    rules: Vec<(SubjectFilter, Vec<HexHash>)>,
    /// True if no room's creator needs a certificate. A file cannot say so.
    accepts_any_creator: bool,
}

/// A SHA-256 hash, in hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
struct HexHash(#[serde(with = "hex")] [u8; 32]);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PinnedRoom {
    subject: String,
    #[serde(with = "hex")]
    id: [u8; 16],
    creation: HexHash,
    anchor: HexHash,
    created_ms: u64,
    admins: Vec<HexHash>,
    /// True if the room is a signed plaintext room, and false if it is encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    signed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PinnedUser {
    fingerprint: HexHash,
    list_version: u64,
    list_hash: HexHash,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    filter: String,
    #[serde(default)]
    creators: Vec<HexHash>,
}

/// The JSON format of a trust file. Unknown fields are refused, because a misspelt rule would protect nothing.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TrustFileJson {
    format: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    #[serde(default)]
    encrypted: Vec<Rule>,
    #[serde(default)]
    rooms: Vec<PinnedRoom>,
    #[serde(default)]
    users: BTreeMap<String, PinnedUser>,
}

impl PinnedRoom {
    /// Creates a trust file's entry for a room. `creation` is the hash of the room's first membership event, and
    /// `anchor` is the hash of the newest event that may have taken a right away.
    pub fn new(subject: &str, id: RoomId, (creation, anchor): ([u8; 32], [u8; 32]), lineage: Lineage) -> Self {
        Self {
            subject: subject.into(),
            id: id.0,
            creation: HexHash(creation),
            anchor: HexHash(anchor),
            created_ms: lineage.created_ms,
            admins: lineage.admins.into_iter().map(HexHash).collect(),
            signed: false,
        }
    }

    /// Creates the entry for a room that the key store pins. Returns `None` if the pins of an earlier release lack a part
    /// of it.
    pub fn of_pins(id: RoomId, pins: Pins) -> Option<Self> {
        let hashes = (pins.creation?, pins.anchor()?);
        (!pins.subject.is_empty()).then(|| Self::new(&pins.subject, id, hashes, pins.lineage.unwrap_or_default()))
    }

    fn to_pins(&self) -> Pins {
        Pins::fixed(&self.subject, self.creation.0, self.anchor.0, self.lineage())
    }

    /// Sets whether the room is a signed plaintext room instead of an encrypted one.
    pub fn signed(self, signed: bool) -> Self {
        Self { signed, ..self }
    }

    /// Returns whether the room is signed plaintext instead of encrypted.
    pub fn is_signed(&self) -> bool {
        self.signed
    }

    /// The room's subject.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// The room's id.
    pub fn id(&self) -> RoomId {
        RoomId(self.id)
    }

    /// Returns the room's creation time and admins. A later room with the same subject is trusted only if one of those
    /// admins has created it.
    pub fn lineage(&self) -> Lineage {
        Lineage { created_ms: self.created_ms, admins: self.admins.iter().map(|hash| hash.0).collect() }
    }
}

/// Returns the advice for the error message when the nodes contradict a room or user that a trust file lists.
fn pins_remedy() -> String {
    format!(
        "Nothing was sent. Either {NODE_LIES} (it is faulty or compromised), or the trust file is out of date, for \
         example after a restore from a backup. Ask an admin of the cluster. Only if they confirm the change, and \
         have removed again any members and devices that it brought back, drop the pins: have the admin run \
         `unibusctl service refresh FILE` on a credential bundle, or delete \"rooms\" and \"users\" in a trust file"
    )
}

pub(super) fn contradiction_error(object: &str, what: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("{object}: {what}. {}", pins_remedy())).because(Reason::NodeLies)
}

fn broken_rule_error(subject: &Subject, what: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("{subject}: {what}. {RULE_REMEDY}"))
}

impl Trust {
    /// Parses the text of a trust file.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let malformed =
            |problem: &dyn std::fmt::Display| Error::new(ErrorCode::Invalid, format!("trust file: {problem}"));
        // The parser's own message may quote the text, which could be a secret that was given by mistake.
        let file: TrustFileJson = serde_json::from_str(text).map_err(|error| {
            malformed(&format_args!(
                "line {}, column {}: expected JSON of the format {FORMAT}",
                error.line(),
                error.column()
            ))
        })?;
        if file.format != FORMAT {
            return Err(malformed(&format_args!("it has another format, expected {FORMAT}")));
        }

        let cluster = file.cluster.map(|id| id.parse()).transpose().map_err(|error| malformed(&error))?;
        let mut trust = Self { cluster, users: file.users, ..Self::default() };
        for Rule { filter, creators } in file.encrypted {
            trust.rules.push((filter.parse().map_err(|error| malformed(&error))?, creators));
        }
        file.rooms.into_iter().for_each(|room| trust.insert(room));
        Ok(trust)
    }

    /// The text of the trust file.
    pub fn to_text(&self) -> String {
        let rule = |(filter, creators): &(SubjectFilter, Vec<HexHash>)| Rule {
            filter: filter.as_str().into(),
            creators: creators.clone(),
        };
        let file = TrustFileJson {
            format: FORMAT.into(),
            cluster: self.cluster.map(|cluster| cluster.to_string()),
            encrypted: self.rules.iter().map(rule).collect(),
            rooms: self.rooms.values().cloned().collect(),
            users: self.users.clone(),
        };
        serde_json::to_string_pretty(&file).expect("maps have text for keys") + "\n"
    }

    /// Adds a rule that refuses plaintext rooms under `filter`, including rooms that do not exist yet. If `creators`
    /// has fingerprints of user keys, a room that is not pinned must have been created with one of those keys. Without
    /// `creators`, a node can still invent an encrypted room of which it is a member.
    pub fn require_encryption(&mut self, filter: SubjectFilter, creators: Vec<[u8; 32]>) {
        self.rules.retain(|(known, _)| *known != filter);
        self.rules.push((filter, creators.into_iter().map(HexHash).collect()));
    }

    /// Adds the rules of an earlier trust file, except for filters that have a rule here.
    #[doc(hidden)]
    pub fn keep_rules_of(&mut self, earlier: Self) {
        for rule in earlier.rules {
            if self.rules.iter().all(|(filter, _)| *filter != rule.0) {
                self.rules.push(rule);
            }
        }
    }

    /// Adds the trusted rooms and users of another trust file, except for subjects and users that this file lists
    /// already.
    #[doc(hidden)]
    pub fn keep_pins_of(&mut self, other: Self) {
        for room in other.rooms.into_values() {
            if !self.has_subject_of(&room) {
                self.insert(room);
            }
        }
        for (user, pinned) in other.users {
            self.users.entry(user).or_insert(pinned);
        }
    }

    /// The subjects of the pinned rooms.
    #[doc(hidden)]
    pub fn pinned_subjects(&self) -> Vec<Subject> {
        self.subjects.keys().filter_map(|subject| subject.parse().ok()).collect()
    }

    /// Returns whether this file pins exactly the room of `creation`.
    #[doc(hidden)]
    pub fn pins_creation(&self, creation: &RoomCreation) -> bool {
        self.room(&creation.subject).is_some_and(|pinned| pinned.creation.0 == creation.hash)
    }

    /// Returns whether this file pins the room of `creation`, or an earlier one whose admin has created it.
    #[doc(hidden)]
    pub fn has_pin_for(&self, creation: &RoomCreation) -> bool {
        let is_by_admin = |pinned: &PinnedRoom| pinned.admins.contains(&HexHash(creation.fingerprint));
        self.pins_creation(creation) || self.room(&creation.subject).is_some_and(is_by_admin)
    }

    /// Returns whether the rules of this file allow the creator of a room that is not pinned.
    #[doc(hidden)]
    pub fn allows_creator(&self, creation: &RoomCreation) -> bool {
        let mut rules = self.rules.iter().filter(|(filter, _)| filter.matches(&creation.subject));
        rules.all(|(_, creators)| creators.is_empty() || creators.contains(&HexHash(creation.fingerprint)))
    }

    /// Returns whether the device `identity` accepts a room's creator under the rules of this file, without any pin.
    #[doc(hidden)]
    pub fn accepts_without_pin(&self, creation: &RoomCreation, identity: &Identity) -> bool {
        let is_person = identity.kind == DeviceKind::Person;
        self.allows_creator(creation)
            && creation.standing.is_accepted(is_person, self.chooses_creator(creation, identity))
    }

    /// Adds the room that `other` pins under `subject`, but accepts any state of its roster after the creation.
    #[doc(hidden)]
    pub fn keep_room_of(&mut self, other: &Self, subject: &Subject) {
        if let Some(pinned) = other.room(subject) {
            self.insert(PinnedRoom { anchor: pinned.creation, ..pinned.clone() });
        }
    }

    /// Waives the certificates of rooms' creators. Use it only for work that sends no message and gives no other user a
    /// key.
    #[doc(hidden)]
    #[must_use]
    pub fn accepting_any_creator(self) -> Self {
        Self { accepts_any_creator: true, ..self }
    }

    /// Returns whether the creator of the room under `subject` needs no certificate.
    pub(crate) fn waives_creator_check(&self, subject: &Subject) -> bool {
        self.accepts_any_creator || self.room(subject).is_some()
    }

    /// Keeps the pin of a user's key, but accepts any version of that user's device list.
    #[doc(hidden)]
    pub fn forget_device_list(&mut self, user: &Handle) {
        if let Some(pinned) = self.users.get_mut(user.as_str()) {
            pinned.list_version = 0;
            pinned.list_hash = HexHash([0; 32]);
        }
    }

    /// Returns a trust file for `cluster` that has the rules of this one, but no pins of rooms or users.
    #[doc(hidden)]
    #[must_use]
    pub fn with_rules_only_for(&self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), rules: self.rules.clone(), ..Self::default() }
    }

    /// Adds a room to this trust file, with the hashes that identify its membership history (`roster`).
    pub(crate) fn pin_room(&mut self, id: RoomId, roster: &Roster) {
        let hashes = (roster.creation().unwrap_or_default(), roster.anchor().unwrap_or_default());
        self.insert(PinnedRoom::new(roster.subject(), id, hashes, roster.lineage()).signed(roster.policy().sign));
    }

    /// All pinned rooms.
    pub(crate) fn rooms(&self) -> impl Iterator<Item = &PinnedRoom> {
        self.rooms.values()
    }

    /// Returns whether this trust file lists any room, even a different one, under the subject of `room`.
    pub(crate) fn has_subject_of(&self, room: &PinnedRoom) -> bool {
        self.subjects.contains_key(&room.subject)
    }

    /// Adds a pinned room to this trust file, under both its id and its subject.
    pub(crate) fn insert(&mut self, room: PinnedRoom) {
        self.subjects.insert(room.subject.clone(), room.id());
        self.rooms.insert(room.id(), room);
    }

    /// Pins a user's key and device list.
    pub(crate) fn pin_user(&mut self, devices: &VerifiedDevices) {
        let pinned = PinnedUser {
            fingerprint: HexHash(devices.fingerprint),
            list_version: devices.version,
            list_hash: HexHash(devices.hash),
        };
        self.users.insert(devices.user.to_string(), pinned);
    }

    /// The pinned room of a subject.
    pub(crate) fn room(&self, subject: &Subject) -> Option<&PinnedRoom> {
        self.rooms.get(self.subjects.get(subject.as_str())?)
    }

    /// Returns the key and the device list that this file pins for a user.
    pub(crate) fn user(&self, user: &Handle) -> Option<Acquaintance> {
        let pinned = self.users.get(user.as_str())?;
        Some(Acquaintance::from_pinned_values(pinned.fingerprint.0, pinned.list_version, pinned.list_hash.0))
    }

    /// Fails if this file pins a cluster other than `found`.
    pub(crate) fn check_cluster(&self, found: ClusterId) -> Result<(), Error> {
        match self.cluster.filter(|expected| *expected != found) {
            Some(expected) => Err(contradiction_error(
                "trust file",
                &format!("it is for cluster {expected}, but the nodes belong to cluster {found}"),
            )),
            None => Ok(()),
        }
    }

    /// Returns whether a rule of this file requires encryption for `subject`.
    pub(crate) fn requires_encryption(&self, subject: &Subject) -> bool {
        self.rules.iter().any(|(filter, _)| filter.matches(subject))
    }

    /// Returns whether a room is the own one of `identity`, or a rule of this file names its creator's key for its subject.
    pub(crate) fn chooses_creator(&self, creation: &RoomCreation, identity: &Identity) -> bool {
        let mut rules = self.rules.iter().filter(|(filter, _)| filter.matches(&creation.subject));
        creation.is_own(identity) || rules.any(|(_, creators)| creators.contains(&HexHash(creation.fingerprint)))
    }

    /// Fails if a room breaks a rule of this file about encryption or creators. `roster` is `None` if the nodes report
    /// the room as plaintext.
    pub(crate) fn check_rules(&self, subject: &Subject, id: RoomId, roster: Option<&Roster>) -> Result<(), Error> {
        for (filter, creators) in self.rules.iter().filter(|(filter, _)| filter.matches(subject)) {
            let filter = filter.as_str();
            let Some(roster) = roster else {
                let what =
                    format!("a node reports a plaintext room, but the trust file requires encryption under {filter}");
                return Err(broken_rule_error(subject, &what));
            };
            if !(creators.is_empty() || creators.contains(&HexHash(roster.creator())) || self.rooms.contains_key(&id)) {
                let what =
                    format!("the room was created with a user key that the trust file does not allow under {filter}");
                return Err(broken_rule_error(subject, &what));
            }
        }
        Ok(())
    }

    /// Refuses to create a room that this file would then refuse to use. `creator` is the fingerprint of a user key.
    pub(crate) fn check_new_room(&self, subject: &Subject, policy: RoomPolicy, creator: [u8; 32]) -> Result<(), Error> {
        let creator = HexHash(creator);
        let is_allowed = |creators: &[HexHash]| policy.encrypt && (creators.is_empty() || creators.contains(&creator));
        let succeeds =
            |pinned: &PinnedRoom| (policy.encrypt || pinned.signed && policy.sign) && pinned.admins.contains(&creator);
        let broken = self.rules.iter().find(|(filter, creators)| filter.matches(subject) && !is_allowed(creators));
        let why = match broken {
            Some((filter, _)) if !policy.encrypt => format!("requires encryption under {}", filter.as_str()),
            Some((filter, _)) => format!("allows only other users to create rooms under {}", filter.as_str()),
            None if self.room(subject).is_none_or(succeeds) => return Ok(()),
            None => {
                "pins an earlier room of this subject, which only one of its admins may replace, and only with a room \
                     that is protected as well"
                    .into()
            }
        };
        let message = format!(
            "create room {subject}: this program would refuse the room, because its trust file {why}; nothing was \
             created. Ask an admin to create the room, and to add this user"
        );
        Err(Error::new(ErrorCode::Forbidden, message))
    }

    /// Fails if a room's membership history (`roster`) contradicts what this trust file records about the room.
    pub(crate) fn check_roster(&self, id: RoomId, roster: &Roster) -> Result<(), Error> {
        let Some(pinned) = self.rooms.get(&id) else { return Ok(()) };
        // Nothing is saved to a trust file, and no notice releases its pins, so neither the time nor notices matter.
        let what = match pinned.to_pins().judge(roster, &[], 0) {
            Judgement::Accept(_) => return Ok(()),
            Judgement::OtherCreation => "the room's creation differs from the one in the trust file",
            Judgement::Behind => {
                "the room's membership history (roster) on the node lacks a change that the trust file records, such \
                 as a member's removal"
            }
        };
        Err(contradiction_error(&pinned.subject, what))
    }

    /// Returns the same pins, except that a room's roster may end anywhere after its creation, as it does in a backup
    /// that is older than the trust file.
    pub(crate) fn without_anchors(mut self) -> Self {
        for pinned in self.rooms.values_mut() {
            pinned.anchor = pinned.creation;
        }
        self
    }

    /// Returns the same pins, except that the subject of `creation` stands for that room. If the room is pinned already,
    /// its pin stays.
    pub(crate) fn with_room(mut self, creation: &RoomCreation) -> Self {
        let RoomCreation { subject, room, hash, policy, .. } = creation;
        let new = || PinnedRoom::new(subject.as_str(), *room, (*hash, *hash), Lineage::default()).signed(policy.sign);
        self.insert(self.rooms.get(room).cloned().unwrap_or_else(new));
        self
    }

    /// Creates the error for a subject under which the nodes report a different room than the trust file does, with no
    /// proof that an admin of the trusted room has replaced it.
    pub(crate) fn redirected_error(pinned: &PinnedRoom, id: RoomId, is_encrypted: bool) -> Error {
        let kind = if is_encrypted { "encrypted" } else { "plaintext" };
        let (pinned_kind, article) = if pinned.signed { ("signed", "a") } else { ("encrypted", "an") };
        let what = format!(
            "the trust file pins the {pinned_kind} room {}, but a node reports the {kind} room {id}, which is not \
             {article} {pinned_kind} room that one of its admins has created later",
            pinned.id()
        );
        contradiction_error(&pinned.subject, &what)
    }
}
