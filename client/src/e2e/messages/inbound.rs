//! Inbound Megolm sessions, with which this device decrypts and verifies messages, including its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    DeviceLetter, DeviceName, Header, RoomKey, RoomRole, SealedBody, SealedContent, SessionCert, SessionKey, SharedKey,
    Signed,
};
use unibus_trust::{Roster, verify_bundle};
use vodozemac::megolm::{
    DecryptedMessage, DecryptionError, ExportedSessionKey, InboundGroupSession, InboundGroupSessionPickle,
    MegolmMessage, SessionConfig, SessionKey as MegolmKey,
};

use super::attached;
use super::hash::hash_parts;
use super::run::{self, PairCache};
use super::seen::{SeenMessages, SessionPlace, ShortHash, Sighting};
use crate::error::refusal::Refusal;

pub(crate) const ALGORITHM: &str = "megolm1";

/// The maximum difference between the timestamp of an ephemeral message and this device's clock, in milliseconds. The
/// clocks of hosts should be closer than this.
pub(crate) const EPHEMERAL_SKEW_MAX_MS: u64 = 5 * 60 * 1_000;
/// The largest head of a run that a session keeps. An honest one is far smaller, and a sender must not fill the memory
/// of readers.
const CACHED_HEAD_BYTES_MAX: usize = 1 << 10;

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
    last_head: Option<Box<(Vec<u8>, Decrypted)>>,
    #[serde(skip)]
    pairs: PairCache,
}

/// A Megolm message whose signature was verified.
#[derive(Clone)]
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
    /// The sequence from which the reader has read the room's messages without a gap, up to this message.
    pub read_from: u64,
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

    fn decrypt(&mut self, ciphertext: &[u8]) -> Result<Decrypted, Refusal> {
        if let Some((_, head)) = self.last_head.as_deref().filter(|(known, _)| known == ciphertext) {
            return Ok(head.clone());
        }
        let decrypted = match self.ahead.remove(ciphertext) {
            Some(decrypted) => decrypted,
            None => decrypt_with(&mut self.session, ciphertext)?,
        };
        if decrypted.content.run.is_some() && ciphertext.len() <= CACHED_HEAD_BYTES_MAX {
            self.last_head = Some(Box::new((ciphertext.to_vec(), decrypted.clone())));
        }
        Ok(decrypted)
    }

    /// Decrypts and verifies a message, and returns its body. The refusal is that of the first check that fails.
    pub fn open(
        &mut self,
        shown: &ReportedMessage<'_>,
        sealed: &SealedBody,
        roster: &Roster,
    ) -> Result<Bytes, Refusal> {
        self.check_sender(shown, sealed, roster)?;
        let Decrypted { index, hash, content } = self.decrypt(&sealed.ciphertext)?;
        let is_bound = content.room_id == shown.room.0[..]
            && content.user == shown.user
            && content.device_id == shown.device
            && content.epoch == sealed.epoch;
        if !is_bound {
            return Err(Refusal::Misbound);
        }
        let body = open_body(&content, sealed, shown.headers, &mut self.pairs).ok_or(Refusal::Misbound)?;
        if self.reveals_fork(&content, shown) {
            return Err(Refusal::Forked);
        }
        if shown.ephemeral_now_ms.is_some_and(|now| now.abs_diff(content.sealed_ms) > EPHEMERAL_SKEW_MAX_MS) {
            return Err(Refusal::Stale);
        }

        let place = SessionPlace { index, position: sealed.run.as_ref().map_or(0, |place| place.position) };
        let is_ephemeral = shown.ephemeral_now_ms.is_some();
        let sighting = Sighting { place, megolm_hash: hash, sequence: shown.sequence, is_ephemeral };
        match content.run {
            Some(_) => self.seen.record_in_run(sighting)?,
            None => self.seen.record_single(sighting)?,
        }
        Ok(body)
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

/// Returns the plaintext body of a message, or `None` unless the signed `content` covers its body and its headers.
fn open_body(content: &SealedContent, sealed: &SealedBody, headers: &[Header], pairs: &mut PairCache) -> Option<Bytes> {
    let Some(run) = &content.run else {
        let is_single = sealed.run.is_none() && content.headers_hash[..] == headers_hash(headers)[..];
        return is_single.then(|| attached::open_body(content, &sealed.attached))?;
    };
    // Or else a client that does not know runs could open the same message to another body.
    let single_fields = [&content.headers_hash, &content.body, &content.attached_key, &content.attached_hash];
    single_fields.iter().all(|field| field.is_empty()).then(|| run::open_with_cache(run, sealed, headers, pairs))?
}

/// Decodes the id of a Megolm session, which is its public key, from vodozemac's base64 text.
pub(crate) fn decode_session_id(text: &str) -> Option<[u8; 32]> {
    vodozemac::base64_decode(text).ok()?.try_into().ok()
}

fn short_hash(ciphertext: &[u8]) -> ShortHash {
    hash_parts(&[ciphertext])[..16].try_into().expect("half of it")
}

pub(crate) fn headers_hash(headers: &[Header]) -> [u8; 32] {
    let lengths = headers.iter().map(Message::encoded_len);
    let mut encoded: Vec<u8> = Vec::with_capacity(lengths.map(|it| prost::length_delimiter_len(it) + it).sum());
    for header in headers {
        header.encode_length_delimited(&mut encoded).expect("a vector grows");
    }
    hash_parts(&[&encoded[..]])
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
