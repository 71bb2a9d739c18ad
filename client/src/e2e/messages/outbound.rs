//! The Megolm session with which this device seals the messages of a room, and the devices that have its key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use unibus_host::files::Identity;
use unibus_proto::envelope::IdKind;
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::run::{Salt, Tree};
use unibus_proto::v1::{DeviceName, RunItem, SealedBody, SealedContent, SealedRun, SessionCert, SessionKey, Signed};
use unibus_trust::Roster;
use vodozemac::megolm::{GroupSession, GroupSessionPickle, SessionConfig};

use super::inbound::{ALGORITHM, Hex, decode_session_id};
use super::naming_key::{NamingKey, shown_headers};
use super::run::{RunPlaintext, encrypt_run};
use super::seen::SessionPlace;
use crate::key_store::Records;
use crate::message::outgoing::Outgoing;
use crate::transport::platform::SharedPlatform;
use crate::{Error, ErrorCode};

/// The number of messages after which an encryption session is replaced. In a large room the limit is instead
/// [`MESSAGES_PER_DEVICE`] times the number of devices that have the key. The cost per message of distributing new keys
/// then does not grow with the room.
const SESSION_MESSAGES_MAX: u32 = 1_000;
const MESSAGES_PER_DEVICE: u32 = 100;
const SESSION_AGE_MAX_MS: u64 = 24 * 3600 * 1_000;

/// The maximum number of times that a message is encrypted while the room's members keep changing.
pub(crate) const SEAL_ATTEMPTS_MAX: u32 = 16;

/// Maximum age of a message whose sequence a later message of its session states. After 30 s of silence, a publisher
/// may change its producer, and then does not learn that a rollback of all disks has lost that message. Readers would
/// refuse the later message as a sign of a fork.
pub(crate) const STATED_PLACE_AGE_MAX: Duration = Duration::from_secs(20);

/// Creates the `EPOCH_STALE` error for a message that was not sent because the room's members changed during every
/// attempt.
pub(crate) fn members_changed_error(room: RoomId) -> Error {
    let message = format!(
        "room {room}: the message was not sent, because the room's members changed during each of {SEAL_ATTEMPTS_MAX} attempts to \
         encrypt and send it; try again"
    );
    Error::new(ErrorCode::EpochStale, message)
}

/// The record of which devices were given the key of one of this device's encryption sessions. It is kept after the
/// session ends, because a device that the key did not reach may ask for it later.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct KeyRecipients {
    /// The session's signed `SessionCert`, encoded.
    cert: Vec<u8>,
    /// The devices in whose mailboxes the session's key was stored, each with the index of the first message that it
    /// may read.
    pub to: BTreeMap<String, u32>,
    /// The devices that are entitled to the session's key but are not known to have it, each with the index of the
    /// first message that it may read. The key is on its way to them, or could not be sent.
    #[serde(default)]
    pub due: BTreeMap<String, u32>,
    /// For each device, the ids of the Olm sessions that had carried keys when the device was sent this one. The key is
    /// sent again only in those sessions, so a key store that appears later never gets it.
    #[serde(default)]
    pub carriers: BTreeMap<String, Vec<String>>,
}

impl KeyRecipients {
    /// Returns the name of the key store's record that lists the recipients of a session's key.
    pub fn record_name(session_id: &[u8]) -> String {
        format!("given/{}", Hex(session_id))
    }

    /// Records that the letter with the key is stored in a device's mailbox. The device may read from the message index
    /// `from` on.
    pub fn confirm(&mut self, device: String, from: u32) {
        let from = self.first_index(&device).map_or(from, |earlier| earlier.min(from));
        self.due.remove(&device);
        self.to.insert(device, from);
    }

    /// The index of the first message that a device may read.
    pub fn first_index(&self, device: &str) -> Option<u32> {
        self.to.get(device).into_iter().chain(self.due.get(device)).copied().min()
    }

    /// Returns the certificate with which this device has signed the session as its own.
    pub fn cert(&self) -> Signed {
        Signed::decode(&*self.cert).expect("it was encoded here")
    }
}

/// The outbound session with which this device seals the messages of a room.
#[derive(Serialize, Deserialize)]
pub(crate) struct OutboundSession {
    #[serde(with = "pickled_group")]
    session: GroupSession,
    /// The cached, decoded id of `session`, which every message carries.
    #[serde(skip)]
    id: OnceLock<Bytes>,
    epoch: u64,
    created_ms: u64,
    sealed: u32,
    /// The cluster's history number at the time when the session began. Each restore from a backup changes that number,
    /// and may lose the session's messages, the keys that were sent for it, or the membership event that it relies on.
    #[serde(default)]
    pub history: u64,
    /// The devices that have the session's key. They are saved in a separate record, because the list rarely changes
    /// and may be long.
    #[serde(skip)]
    pub given: KeyRecipients,
    /// A stored message of this session, as its place in the session and its sequence in the room. Later messages carry
    /// this pair, so that readers notice if the nodes show them a different history. `None` if another program used the
    /// session last.
    #[serde(skip)]
    pub stored: Option<(SessionPlace, u64)>,
}

impl OutboundSession {
    /// The prefix of the key store's records for outbound sessions.
    pub const RECORD_PREFIX: &str = "sealing/";

    /// Returns the name of the key store's record for a room's outbound session.
    pub fn record_name(room: RoomId) -> String {
        format!("{}{room}", Self::RECORD_PREFIX)
    }

    /// Creates a session for the current members in `roster`.
    pub fn new(identity: &Identity, cluster: ClusterId, room: RoomId, roster: &Roster, now_ms: u64) -> Self {
        Self {
            history: roster.history(),
            ..Self::for_epoch(identity, cluster, room, (roster.epoch(), roster.head()), now_ms)
        }
    }

    /// Creates a session that is certified for the given key epoch and roster event.
    pub fn for_epoch(
        identity: &Identity,
        cluster: ClusterId,
        room: RoomId,
        (epoch, roster_hash): (u64, Bytes),
        now_ms: u64,
    ) -> Self {
        let session = GroupSession::new(SessionConfig::version_1());
        let cert = SessionCert {
            room_id: room.to_bytes(),
            session_id: Bytes::copy_from_slice(&decode_session_id(&session.session_id()).expect("of vodozemac")),
            user: identity.handle.to_string(),
            device_id: identity.device_id().to_bytes(),
            epoch,
            roster_hash,
            algorithm: ALGORITHM.into(),
            created_ms: now_ms,
        };
        Self {
            session,
            id: OnceLock::new(),
            epoch: cert.epoch,
            created_ms: now_ms,
            sealed: 0,
            history: 0,
            given: KeyRecipients {
                cert: Signed::sign(cluster, &cert, &[&identity.device_key]).encode_to_vec(),
                ..KeyRecipients::default()
            },
            stored: None,
        }
    }

    /// Loads a room's outbound session from the key store. Returns `None` if the room has none.
    pub fn load(records: &Records<'_>, room: RoomId) -> Result<Option<Self>, Error> {
        let Some(mut sealing) = records.get::<Self>(&Self::record_name(room))? else { return Ok(None) };
        sealing.given = records.get(&KeyRecipients::record_name(&sealing.id()))?.unwrap_or_default();
        Ok(Some(sealing))
    }

    /// Returns the session's id, and the index of the last message that it has encrypted.
    pub fn last_sealed(&self) -> (String, u32) {
        (self.session.session_id(), self.session.message_index().saturating_sub(1))
    }

    /// Returns the index that the next encrypted message gets in this session.
    pub fn next_index(&self) -> u32 {
        self.session.message_index()
    }

    /// Returns the id of the Megolm session, which is its public key.
    pub fn id(&self) -> Vec<u8> {
        decode_session_id(&self.session.session_id()).expect("of vodozemac").to_vec()
    }

    /// Encrypts arbitrary bytes in this session, to imitate a sender who ignores the protocol.
    #[cfg(test)]
    pub fn seal_anything(&mut self, content: &[u8]) -> Bytes {
        self.session.encrypt(content).to_bytes().into()
    }

    /// Returns whether the session is below its limits of messages and age.
    pub fn is_within_limits(&self, now_ms: u64) -> bool {
        let messages_max = SESSION_MESSAGES_MAX.max(MESSAGES_PER_DEVICE.saturating_mul(self.given.to.len() as u32));
        self.sealed < messages_max && self.is_recent(now_ms)
    }

    /// Returns whether the session may still be used: it belongs to the room's key generation `epoch`, and every device
    /// that may have its key is among the current readers in `live`.
    pub fn is_valid_for(&self, epoch: u64, live: &BTreeSet<String>) -> bool {
        self.epoch == epoch && self.given.to.keys().chain(self.given.due.keys()).all(|device| live.contains(device))
    }

    /// Returns whether the session is less than a day old.
    pub fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.created_ms) < SESSION_AGE_MAX_MS
    }

    /// Returns the session's key from the next message on, with its certificate. Readers need it, and so does this
    /// device to read its own messages.
    pub fn key(&self) -> SessionKey {
        let key = self.session.session_key().to_bytes().into();
        SessionKey { cert: Some(self.given.cert()), key, exported: Bytes::new() }
    }

    /// Encrypts up to 64 messages as a run. `names` hashes their ids and headers, and may be missing only if they need no
    /// naming key or the room is ephemeral. If the session lives in the key store, save it before sending the messages.
    pub fn seal(
        &mut self,
        platform: &SharedPlatform,
        (author, room): (&DeviceName, RoomId),
        names: Option<&NamingKey>,
        plaintexts: &[&Outgoing],
        now_ms: u64,
    ) -> EncryptedRun {
        let mut secrets = vec![Salt::default(); plaintexts.len() + 2];
        platform.fill_random(secrets.as_flattened_mut());
        let (key, salts) = secrets.split_at(2);
        let prepare = |(plaintext, salt): (&&Outgoing, &Salt)| RunPlaintext {
            envelope: plaintext.envelope(),
            shown_headers: shown_headers(names, &plaintext.message.headers),
            salt: *salt,
        };
        let key = key.as_flattened().try_into().expect("two salts are as long as a key");
        let (run, items, tree) = encrypt_run(key, plaintexts.iter().zip(salts).map(prepare).collect());

        let content = SealedContent { envelopes: Some(run), ..self.content_without_body(author, room, now_ms) };
        let naming_key = names.map_or(0, |names| names.tag);
        let head = SealedBody { has_envelope: true, naming_key, ..self.encrypt(&content) };
        EncryptedRun { head, items, tree }
    }

    pub fn content_without_body(&self, author: &DeviceName, room: RoomId, now_ms: u64) -> SealedContent {
        let (stored_place, stored_sequence) = self.stored.unwrap_or_default();
        SealedContent {
            room_id: room.to_bytes(),
            user: author.user.clone(),
            device_id: author.device_id.clone(),
            epoch: self.epoch,
            sealed_ms: now_ms,
            stored_sequence,
            stored_index: stored_place.index,
            stored_position: stored_place.position,
            ..SealedContent::default()
        }
    }

    pub fn encrypt(&mut self, content: &SealedContent) -> SealedBody {
        let ciphertext = self.session.encrypt(content.encode_to_vec()).to_bytes().into();
        let session_id = self.id.get_or_init(|| self.id().into()).clone();
        self.sealed += 1;
        SealedBody { session_id, epoch: self.epoch, ciphertext, ..SealedBody::default() }
    }
}

/// The messages of a run, encrypted. The caller adds to `head` how readers find the session's key.
pub(crate) struct EncryptedRun {
    pub head: SealedBody,
    items: Vec<RunItem>,
    tree: Tree,
}

impl EncryptedRun {
    /// Returns what is sent for each of the run's `plaintexts`. With `as_record`, several messages share one record.
    pub fn into_outgoing(self, names: Option<&NamingKey>, plaintexts: &[&Outgoing], as_record: bool) -> Vec<Outgoing> {
        let run = SealedRun { head: Some(self.head), items: self.items };
        let record = (as_record && plaintexts.len() > 1).then(|| Bytes::from(run.encode_to_vec()));
        let outgoing = |(position, plaintext): (usize, &&Outgoing)| {
            let id = plaintext.id.as_ref().zip(names).map(|(id, names)| names.hash_id(id, IdKind::Message));
            let Some(record) = &record else {
                let single = self.tree.single(&run, position);
                return plaintext.sealed_as(crate::Message { headers: single.headers, body: single.body }, id);
            };
            let mut outgoing = plaintext.sealed_as(record.clone().into(), id);
            outgoing.run_position = Some(position as u32);
            outgoing
        };
        plaintexts.iter().enumerate().map(outgoing).collect()
    }
}

mod pickled_group {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{GroupSession, GroupSessionPickle};

    pub fn serialize<S: Serializer>(session: &GroupSession, serializer: S) -> Result<S::Ok, S::Error> {
        session.pickle().serialize(serializer)
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<GroupSession, D::Error> {
        GroupSessionPickle::deserialize(deserializer).map(GroupSession::from_pickle)
    }
}
