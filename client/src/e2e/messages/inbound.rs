//! Inbound Megolm sessions, with which this device decrypts and verifies messages, including its own.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::limits::SHOWN_ID_BYTES_MAX;
use unibus_proto::run::{hash_parts, headers_hash};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    DeviceLetter, DeviceName, Envelope, Header, RoomKey, RoomRole, SealedBody, SealedContent, SessionCert, SessionKey,
    SharedKey, Signed,
};
use unibus_proto::validate::find_headers_violation;
use unibus_trust::{Roster, verify_bundle};
use vodozemac::megolm::{
    DecryptedMessage, DecryptionError, ExportedSessionKey, InboundGroupSession, InboundGroupSessionPickle,
    MegolmMessage, SessionConfig, SessionKey as MegolmKey,
};

use super::attached;
use super::run::{self, PairCache};
use super::seen::{SeenMessages, SessionPlace, ShortHash, Sighting};
use crate::Received;
use crate::error::refusal::Refusal;
use crate::message::seal::{ReasonSeed, RunRecord, Seal, SealState};

pub(crate) const ALGORITHM: &str = "megolm1";

/// The maximum difference between the timestamp of an ephemeral message and this device's clock, in milliseconds. The
/// clocks of hosts should be closer than this.
pub(crate) const EPHEMERAL_SKEW_MAX_MS: u64 = 5 * 60 * 1_000;
/// The largest head of a run that a session keeps. An honest one is far smaller, and a sender must not fill the memory
/// of readers.
const CACHED_HEAD_BYTES_MAX: usize = 1 << 10;
/// The number of messages in a run of the earlier format, which has no envelopes.
const BARE_RUN_COUNTS: RangeInclusive<u32> = 2..=32;

/// The key and the state for decrypting the messages that one device has encrypted in one Megolm session. It also
/// detects replays of those messages.
#[derive(Serialize, Deserialize)]
pub(crate) struct InboundSession {
    #[serde(with = "pickled_inbound")]
    session: InboundGroupSession,
    room: [u8; 16],
    user: String,
    device: Vec<u8>,
    /// SHA-256 of the user key that vouches for the device.
    fingerprint: [u8; 32],
    epoch: u64,
    /// SHA-256 of the newest roster event that the sender knew when the session began.
    roster: [u8; 32],
    /// True if the key came from another member instead of the session's owner. That member may have altered it.
    #[serde(default)]
    is_passed_on: bool,
    seen: SeenMessages,
    /// The sequence from which on every decrypted message of this session is recorded in `seen`. Earlier records may
    /// have been lost when the session was evicted from memory.
    #[serde(skip)]
    pub(super) seen_from: u64,
    /// Megolm messages that other threads have decrypted in advance, by their ciphertext.
    #[serde(skip)]
    ahead: BTreeMap<Bytes, Decrypted>,
    /// The head of the run that was read last, with its ciphertext. The run's other messages carry the same bytes.
    #[serde(skip)]
    last_head: Option<(Vec<u8>, Arc<Decrypted>)>,
    #[serde(skip)]
    pairs: PairCache,
}

/// A Megolm message whose signature was verified.
pub(crate) struct Decrypted {
    index: u32,
    hash: ShortHash,
    content: SealedContent,
}

fn decrypt_with(session: &mut InboundGroupSession, ciphertext: &[u8]) -> Result<Decrypted, Refusal> {
    let message = MegolmMessage::from_bytes(ciphertext).map_err(|_| Refusal::Forged)?;
    let DecryptedMessage { plaintext, message_index } = session.decrypt(&message).map_err(|error| match error {
        DecryptionError::UnknownMessageIndex(..) => Refusal::KeyPending,
        _ => Refusal::Forged,
    })?;
    let content = SealedContent::decode(Bytes::from(plaintext)).map_err(|_| Refusal::Misbound)?;
    Ok(Decrypted { index: message_index, hash: short_hash(ciphertext), content })
}

/// A copy of an inbound session, with which another thread decrypts messages.
pub(crate) struct SessionCopy(InboundGroupSession);

impl SessionCopy {
    /// Decrypts a ciphertext, and returns it with its content. Returns `None` on failure, whose reason the original
    /// session determines later.
    pub fn open(&mut self, ciphertext: &[u8]) -> Option<(Bytes, Decrypted)> {
        // A copy, because a slice would keep a whole batch of deliveries in memory.
        Some((Bytes::copy_from_slice(ciphertext), decrypt_with(&mut self.0, ciphertext).ok()?))
    }
}

/// The metadata that the nodes report for a message. It is verified against the encrypted content.
pub(crate) struct ReportedMessage<'a> {
    pub room: RoomId,
    /// The message's sequence, or `u64::MAX` for an ephemeral message.
    pub sequence: u64,
    /// For an ephemeral message: this device's current time, in milliseconds since the Unix epoch.
    pub ephemeral_now_ms: Option<u64>,
    pub user: &'a str,
    pub device: &'a [u8],
    pub headers: &'a [Header],
    /// The record in which the message came, with its position there. `None` for a single message.
    pub record: Option<(&'a RunRecord, u32)>,
    /// The sequence from which the reader has read the room's messages without a gap, up to this message.
    pub read_from: u64,
}

/// The content of a message that was decrypted and verified.
#[derive(Debug, PartialEq)]
pub(crate) struct Plaintext {
    pub body: Bytes,
    /// The headers and the id of the envelope. `None` in an earlier format, whose headers are those that the node delivers.
    pub labels: Option<(Vec<Header>, String)>,
    pub seed: Option<ReasonSeed>,
}

impl Plaintext {
    /// Decodes an envelope. Returns `None` unless it is within the limits that nodes enforce in a plaintext room.
    pub fn of_envelope(encoded: Bytes, seed: Option<ReasonSeed>) -> Option<Self> {
        let Envelope { headers, id, body } = Envelope::decode(encoded).ok()?;
        let is_valid = find_headers_violation(&headers).is_none() && id.len() <= SHOWN_ID_BYTES_MAX;
        is_valid.then_some(Self { body, labels: Some((headers, id)), seed })
    }

    /// Puts the content into the message as which it was delivered.
    pub fn replace_in(self, message: &mut Received) {
        message.body = self.body;
        message.seal = Seal(self.seed.map_or(SealState::None, SealState::Opened));
        if let Some((headers, id)) = self.labels {
            message.headers = headers;
            message.id = Some(id).filter(|id| !id.is_empty());
        }
    }
}

impl InboundSession {
    /// The prefix of the key store's records for inbound sessions.
    pub const RECORD_PREFIX: &str = "opening/";

    /// Returns the name of a session's record in the key store.
    pub fn record_name(session_id: &[u8]) -> String {
        format!("{}{}", Self::RECORD_PREFIX, Hex(session_id))
    }

    /// Extracts the session id from the name of its record in the key store.
    pub fn session_id_of_record(place: &str) -> Vec<u8> {
        let digits = place.trim_start_matches(Self::RECORD_PREFIX).as_bytes();
        let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
        digits.chunks(2).filter_map(byte).collect()
    }

    /// Creates a session for decrypting from a key that another device has sent directly (in a letter). Returns the
    /// session's id and the session, or `None` unless the session belongs to the sending device.
    pub fn from_letter(
        letter: &DeviceLetter,
        key: &SessionKey,
        cluster: ClusterId,
        device_key: &[u8],
    ) -> Option<(Vec<u8>, Self)> {
        let cert: SessionCert = key.cert.as_ref()?.verify(cluster, &[device_key]).ok()?;
        let from = letter.from.as_ref()?;
        let session = match &key.exported[..] {
            [] => InboundGroupSession::new(&MegolmKey::from_bytes(&key.key).ok()?, SessionConfig::version_1()),
            // An exported key has no signature of the session, but the session's device signed the letter.
            again => {
                InboundGroupSession::import(&ExportedSessionKey::from_bytes(again).ok()?, SessionConfig::version_1())
            }
        };
        let is_its_own = decode_session_id(&session.session_id())?[..] == cert.session_id[..]
            && (&cert.user, &cert.device_id) == (&from.user, &from.device_id)
            && cert.algorithm == ALGORITHM;
        let opening = Self {
            session,
            room: cert.room_id[..].try_into().ok()?,
            user: cert.user,
            device: cert.device_id.to_vec(),
            fingerprint: sha256(&letter.user_key),
            epoch: cert.epoch,
            roster: cert.roster_hash[..].try_into().ok()?,
            is_passed_on: false,
            seen: SeenMessages::default(),
            seen_from: 0,
            ahead: BTreeMap::new(),
            last_head: None,
            pairs: PairCache::default(),
        };
        is_its_own.then(|| (cert.session_id.to_vec(), opening))
    }

    /// Creates a session for decrypting from a key that another member has passed on as part of the room's history.
    /// Returns the session's id and the session. Returns `None` unless the publishing device has signed the session,
    /// and its user has signed that device.
    pub fn from_shared_key(shared: &SharedKey, cluster: ClusterId) -> Option<(Vec<u8>, Self)> {
        let key = shared.session.as_ref()?;
        let cert: SessionCert = key.cert.as_ref()?.decode_unverified().ok()?;
        let owner = cert.user.parse().ok()?;
        let device = verify_bundle(cluster, shared.bundle.as_ref()?, &owner, &shared.user_key).ok()?;
        let from = Some(DeviceName { user: cert.user, device_id: device.id.to_bytes() });
        let letter = DeviceLetter { from, user_key: shared.user_key.clone(), ..DeviceLetter::default() };
        let (id, opening) = Self::from_letter(&letter, key, cluster, &device.bundle.ed25519_key)?;
        Some((id, Self { is_passed_on: true, ..opening }))
    }

    /// Exports the session's key from its first known message on, for a backup or a shared history.
    pub fn export_key_bytes(&self) -> Bytes {
        self.session.export_at_first_known_index().to_bytes().into()
    }

    /// Returns whether members may give this session's key to others: the room shares its history now, and did so when
    /// the session began.
    pub fn may_be_shared_as_history(&self, roster: &Roster) -> bool {
        roster.policy().share_history && roster.shares_history_after(&self.roster)
    }

    /// Exports the session for a key backup. The export has everything except the record of seen messages.
    pub fn export(&self) -> RoomKey {
        RoomKey {
            room_id: Bytes::copy_from_slice(&self.room),
            user: self.user.clone(),
            device_id: Bytes::copy_from_slice(&self.device),
            user_key_fingerprint: Bytes::copy_from_slice(&self.fingerprint),
            epoch: self.epoch,
            key: self.export_key_bytes(),
            roster_hash: Bytes::copy_from_slice(&self.roster),
        }
    }

    /// Returns whether the same device has certified both sessions.
    pub fn has_same_owner(&self, other: &Self) -> bool {
        self.device == other.device
    }

    /// The id of the device that owns the session.
    pub fn device(&self) -> &[u8] {
        &self.device
    }

    /// SHA-256 of the user key that vouches for the sending device.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.fingerprint
    }

    /// Returns whether the session belongs to a room.
    pub fn is_of(&self, room: RoomId) -> bool {
        self.room == room.0
    }

    /// Exports the session's key from the message `index` on, for a device that did not get the key in time. Returns
    /// `None` if this session starts later.
    pub fn export_key_from(&mut self, cert: Signed, index: u32) -> Option<SessionKey> {
        let exported = self.session.export_at(index)?.to_bytes().into();
        Some(SessionKey { cert: Some(cert), key: Bytes::new(), exported })
    }

    /// Restores a session from its entry in a key backup, and returns the session's id with it.
    pub fn import(key: &RoomKey) -> Option<([u8; 32], Self)> {
        let exported = ExportedSessionKey::from_bytes(&key.key).ok()?;
        let session = InboundGroupSession::import(&exported, SessionConfig::version_1());
        let session_id = decode_session_id(&session.session_id())?;
        let opening = Self {
            session,
            room: key.room_id[..].try_into().ok()?,
            user: key.user.clone(),
            device: key.device_id.to_vec(),
            fingerprint: key.user_key_fingerprint[..].try_into().ok()?,
            epoch: key.epoch,
            roster: key.roster_hash[..].try_into().ok()?,
            is_passed_on: false,
            seen: SeenMessages::default(),
            seen_from: 0,
            ahead: BTreeMap::new(),
            last_head: None,
            pairs: PairCache::default(),
        };
        Some((session_id, opening))
    }

    /// Returns the index of the first message that the session can decrypt.
    pub fn first_index(&self) -> u32 {
        self.session.first_known_index()
    }

    /// Returns the number of messages that the session remembers in order to detect replays.
    pub fn seen_count(&self) -> usize {
        self.seen.count()
    }

    /// Returns whether the session's key starts early enough to decrypt `ciphertext`. Returns true for a malformed
    /// ciphertext.
    pub fn can_decrypt(&self, ciphertext: &[u8]) -> bool {
        MegolmMessage::from_bytes(ciphertext).map_or(true, |message| message.message_index() >= self.first_index())
    }

    /// Replaces this session's key with that of `other` if the other key is better, and returns whether it did. The
    /// other key is better if it also decrypts earlier messages, or if it comes from the session's owner and corrects a
    /// wrong key that another member has passed on.
    pub fn extend(&mut self, mut other: Self) -> bool {
        let is_same = self.session.connected(&mut other.session);
        if !is_same && self.is_passed_on && !other.is_passed_on {
            *self = other;
            return true;
        }
        let is_more = is_same && other.first_index() < self.first_index();
        if is_more {
            self.session = other.session;
        }
        is_more
    }

    /// Returns a copy of the session for decrypting on another thread.
    pub fn copy_for_thread(&self) -> SessionCopy {
        SessionCopy(InboundGroupSession::from_pickle(self.session.pickle()))
    }

    /// Caches the messages that a [`SessionCopy`] has decrypted, and discards those of the previous batch.
    pub fn cache_decrypted_messages(&mut self, opened: BTreeMap<Bytes, Decrypted>) {
        self.ahead = opened;
    }

    fn decrypt(&mut self, ciphertext: &[u8]) -> Result<Arc<Decrypted>, Refusal> {
        if let Some((_, head)) = self.last_head.as_ref().filter(|(known, _)| known == ciphertext) {
            return Ok(head.clone());
        }
        let decrypted = Arc::new(match self.ahead.remove(ciphertext) {
            Some(decrypted) => decrypted,
            None => decrypt_with(&mut self.session, ciphertext)?,
        });
        if has_several_messages(&decrypted.content) && ciphertext.len() <= CACHED_HEAD_BYTES_MAX {
            self.last_head = Some((ciphertext.to_vec(), decrypted.clone()));
        }
        Ok(decrypted)
    }

    /// Decrypts and verifies a message. `sealed` is its body, or the head of its record. The refusal is that of the first
    /// check that fails.
    pub fn open(
        &mut self,
        shown: &ReportedMessage<'_>,
        sealed: &SealedBody,
        roster: &Roster,
    ) -> Result<Plaintext, Refusal> {
        self.check_sender(shown, sealed, roster)?;
        let head = self.decrypt(&sealed.ciphertext)?;
        let Decrypted { index, hash, content } = &*head;
        let is_bound = content.room_id == shown.room.0[..]
            && content.user == shown.user
            && content.device_id == shown.device
            && content.epoch == sealed.epoch;
        if !is_bound {
            return Err(Refusal::Misbound);
        }
        let (position, plaintext) = self.open_content(&head, shown, sealed).ok_or(Refusal::Misbound)?;
        if self.reveals_fork(content, shown) {
            return Err(Refusal::Forked);
        }
        if shown.ephemeral_now_ms.is_some_and(|now| now.abs_diff(content.sealed_ms) > EPHEMERAL_SKEW_MAX_MS) {
            return Err(Refusal::Stale);
        }

        let place = SessionPlace { index: *index, position };
        let is_ephemeral = shown.ephemeral_now_ms.is_some();
        let sighting = Sighting { place, megolm_hash: *hash, sequence: shown.sequence, is_ephemeral };
        match has_several_messages(content) {
            true => self.seen.record_in_run(sighting)?,
            false => self.seen.record_single(sighting)?,
        }
        Ok(plaintext)
    }

    /// Returns the position and the content of a message, or `None` unless the signed `head` covers exactly what the node
    /// has delivered.
    fn open_content(
        &mut self,
        head: &Decrypted,
        shown: &ReportedMessage<'_>,
        sealed: &SealedBody,
    ) -> Option<(u32, Plaintext)> {
        let content = &head.content;
        // A head has the fields of one format only, or else clients of different versions could open it to different bodies.
        let bare_fields = [&content.headers_hash, &content.body, &content.attached_key, &content.attached_hash];
        let is_run = bare_fields.iter().all(|field| field.is_empty());
        match (&content.envelopes, &content.run, shown.record) {
            (Some(run), None, record) if is_run => {
                let opened = match record {
                    Some((record, position)) => run::open_in_record(run, record, position)?,
                    None => run::open_single(run, sealed, shown.headers, &mut self.pairs)?,
                };
                Some((opened.position, Plaintext::of_envelope(opened.plaintext, Some(opened.seed))?))
            }
            (None, Some(run), None) if is_run && BARE_RUN_COUNTS.contains(&run.count) => {
                let opened = run::open_single(run, sealed, shown.headers, &mut self.pairs)?;
                Some((opened.position, Plaintext { body: opened.plaintext, labels: None, seed: Some(opened.seed) }))
            }
            (None, None, None) if sealed.run.is_none() && content.headers_hash[..] == headers_hash(shown.headers) => {
                let body = attached::open_body(content, &sealed.attached)?;
                let key = sha256(&self.session.export_at(head.index)?.to_bytes());
                let seed = Some(ReasonSeed::new(&key, sealed.ciphertext.last_chunk()?));
                Some((0, Plaintext { body, labels: None, seed }))
            }
            _ => None,
        }
    }

    /// Checks that the session belongs to the device that the nodes name as the sender, and that its user could publish
    /// at the message's sequence.
    fn check_sender(&self, shown: &ReportedMessage<'_>, sealed: &SealedBody, roster: &Roster) -> Result<(), Refusal> {
        let is_its_own = self.room == shown.room.0 && self.user == shown.user && self.device == shown.device;
        let epoch = roster.epoch_at(shown.sequence);
        if is_its_own && shown.ephemeral_now_ms.is_some() && self.epoch == sealed.epoch && self.epoch < epoch {
            return Err(Refusal::Stale);
        }
        if !is_its_own || self.epoch != sealed.epoch || self.epoch != epoch {
            return Err(Refusal::BadCert);
        }
        let takes_guests = roster.takes_guests_at(shown.sequence);
        let may_publish = match roster.role_and_key_at(shown.user, shown.sequence) {
            // A guest cannot write in a member's name.
            Some((role, fingerprint)) => fingerprint == self.fingerprint && (role >= RoomRole::Member || takes_guests),
            None => takes_guests,
        };
        if !may_publish || roster.has_ended_device(shown.device, shown.sequence) {
            return Err(Refusal::GhostSender);
        }
        if roster.has_event_before(&self.roster, shown.sequence) { Ok(()) } else { Err(Refusal::Forked) }
    }

    /// Returns whether the nodes show the sender and this reader different histories of the room. That is so if the
    /// message names a sequence for an earlier message of its session, and this reader saw that message at another
    /// sequence.
    fn reveals_fork(&self, content: &SealedContent, shown: &ReportedMessage<'_>) -> bool {
        let place = SessionPlace { index: content.stored_index, position: content.stored_position };
        let sequence = content.stored_sequence;
        let was_read = sequence >= shown.read_from.max(self.seen_from) && place.index >= self.first_index();
        let is_there = || self.seen.sequence_of(place) == Some(sequence);
        sequence > 0 && (sequence >= shown.sequence || (was_read && !is_there()))
    }
}

fn has_several_messages(head: &SealedContent) -> bool {
    head.envelopes.as_ref().or(head.run.as_ref()).is_some_and(|run| run.count > 1)
}

/// Decodes the id of a Megolm session, which is its public key, from vodozemac's base64 text.
pub(crate) fn decode_session_id(text: &str) -> Option<[u8; 32]> {
    vodozemac::base64_decode(text).ok()?.try_into().ok()
}

fn short_hash(ciphertext: &[u8]) -> ShortHash {
    hash_parts(&[ciphertext])[..16].try_into().expect("half of it")
}

/// Formats bytes as lower-case hexadecimal digits.
pub(crate) struct Hex<'a>(pub &'a [u8]);

impl std::fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

mod pickled_inbound {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{InboundGroupSession, InboundGroupSessionPickle};

    pub fn serialize<S: Serializer>(session: &InboundGroupSession, serializer: S) -> Result<S::Ok, S::Error> {
        session.pickle().serialize(serializer)
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<InboundGroupSession, D::Error> {
        InboundGroupSessionPickle::deserialize(deserializer).map(InboundGroupSession::from_pickle)
    }
}
