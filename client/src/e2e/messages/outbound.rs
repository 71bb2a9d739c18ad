//! The Megolm session with which this device seals the messages of a room, and the devices that have its key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use unibus_proto::files::Identity;
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceName, Header, SealedBody, SealedContent, SessionCert, SessionKey, Signed};
use vodozemac::megolm::{GroupSession, GroupSessionPickle, SessionConfig};

use super::attached::Body;
use super::inbound::{ALGORITHM, Hex, headers_hash, id};
use crate::Error;
use crate::e2e::store::Records;
use crate::e2e::trust::roster::Roster;
use crate::transport::platform::Platform;

/// Limits of a session, in messages and in milliseconds. The limit of messages grows with the devices that have its
/// key, so that sending them the next key costs each message the same in a room of any size.
const MESSAGES_MAX: u32 = 1_000;
const MESSAGES_PER_DEVICE: u32 = 100;
const AGE_MAX_MS: u64 = 24 * 3600 * 1_000;

/// The devices that were given the key of a session of this device. Kept for longer than the session: a device whose
/// letter could not be sent may ask for the key later.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::e2e) struct Given {
    /// The session's `SessionCert`, signed.
    cert: Vec<u8>,
    /// Each device whose letter was stored, with the index of the first message that it may read.
    pub to: BTreeMap<String, u32>,
    /// Likewise, the devices that may read the session but have no confirmed letter: it is on its way, or could not
    /// be sent.
    #[serde(default)]
    pub due: BTreeMap<String, u32>,
    /// For each device, the id of the Olm session in which it was last sent the key. The key is repeated in no other.
    #[serde(default)]
    pub carriers: BTreeMap<String, String>,
}

impl Given {
    /// Name of the record.
    pub fn place(session_id: &[u8]) -> String {
        format!("given/{}", Hex(session_id))
    }

    /// Records that a device's letter lies in its mailbox.
    pub fn confirm(&mut self, device: String, from: u32) {
        let from = self.first_index(&device).map_or(from, |earlier| earlier.min(from));
        self.due.remove(&device);
        self.to.insert(device, from);
    }

    /// The index of the first message that a device may read.
    pub fn first_index(&self, device: &str) -> Option<u32> {
        self.to.get(device).into_iter().chain(self.due.get(device)).copied().min()
    }

    /// The session's certificate.
    pub fn cert(&self) -> Signed {
        Signed::decode(&*self.cert).expect("it was encoded here")
    }
}

/// The outbound session with which this device seals the messages of a room.
#[derive(Serialize, Deserialize)]
pub(in crate::e2e) struct OutboundSession {
    #[serde(with = "pickled_group")]
    session: GroupSession,
    /// The decoded id of `session`, which every message carries.
    #[serde(skip)]
    id: OnceLock<Bytes>,
    epoch: u64,
    created_ms: u64,
    sealed: u32,
    /// The cluster's history in which it began. A restore may have lost its letters, its messages or its roster event.
    #[serde(default)]
    pub history: u64,
    /// The devices that have its key: a record of its own, as it changes seldom and may be long.
    #[serde(skip)]
    pub given: Given,
    /// A stored message of the session: its index and its place. `None` for a session that another program used last.
    #[serde(skip)]
    pub stored: Option<(u32, u64)>,
}

impl OutboundSession {
    /// Prefix of the records of outbound sessions.
    pub const PLACES: &str = "sealing/";

    /// Name of the record for a room.
    pub fn place(room: RoomId) -> String {
        format!("{}{room}", Self::PLACES)
    }

    /// A new session for the current members.
    pub fn new(identity: &Identity, cluster: ClusterId, room: RoomId, roster: &Roster, now_ms: u64) -> Self {
        Self {
            history: roster.history(),
            ..Self::under(identity, cluster, room, (roster.epoch(), roster.head()), now_ms)
        }
    }

    /// A new session for the members of an epoch, as of a roster event.
    pub fn under(
        identity: &Identity,
        cluster: ClusterId,
        room: RoomId,
        (epoch, roster_hash): (u64, Bytes),
        now_ms: u64,
    ) -> Self {
        let session = GroupSession::new(SessionConfig::version_1());
        let cert = SessionCert {
            room_id: room.to_bytes(),
            session_id: Bytes::copy_from_slice(&id(&session.session_id()).expect("of vodozemac")),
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
            given: Given {
                cert: Signed::sign(cluster, &cert, &[&identity.device_key]).encode_to_vec(),
                ..Given::default()
            },
            stored: None,
        }
    }

    /// Loads the session of a room.
    pub fn load<P: Platform>(records: &Records<'_, P>, room: RoomId) -> Result<Option<Self>, Error> {
        let Some(mut sealing) = records.get::<Self>(&Self::place(room))? else { return Ok(None) };
        sealing.given = records.get(&Given::place(&sealing.id()))?.unwrap_or_default();
        Ok(Some(sealing))
    }

    /// The session's id, and the index of the message that was sealed last.
    pub fn last(&self) -> (String, u32) {
        (self.session.session_id(), self.session.message_index().saturating_sub(1))
    }

    /// The index of the next message.
    pub fn next_index(&self) -> u32 {
        self.session.message_index()
    }

    /// The session's id.
    pub fn id(&self) -> Vec<u8> {
        id(&self.session.session_id()).expect("of vodozemac").to_vec()
    }

    /// Seals arbitrary content, as a sender could who ignores the protocol.
    #[cfg(test)]
    pub fn seal_anything(&mut self, content: &[u8]) -> Bytes {
        self.session.encrypt(content).to_bytes().into()
    }

    /// Returns whether the session is below its limits of messages and age.
    pub fn is_young(&self, now_ms: u64) -> bool {
        let messages_max = MESSAGES_MAX.max(MESSAGES_PER_DEVICE.saturating_mul(self.given.to.len() as u32));
        self.sealed < messages_max && self.is_recent(now_ms)
    }

    /// Returns whether the session is still for the same members, and all devices that may have its key are live.
    pub fn holds(&self, epoch: u64, live: &BTreeSet<String>) -> bool {
        self.epoch == epoch && self.given.to.keys().chain(self.given.due.keys()).all(|device| live.contains(device))
    }

    /// Returns whether the session began under this roster event.
    pub fn began_under(&self, roster_hash: &[u8]) -> bool {
        self.given.cert().decode_unverified::<SessionCert>().is_ok_and(|cert| cert.roster_hash == roster_hash)
    }

    /// Returns whether the session is less than a day old.
    pub fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.created_ms) < AGE_MAX_MS
    }

    /// The key from the next message on, for other devices, and for this one to read its own messages.
    pub fn key(&self) -> SessionKey {
        let key = self.session.session_key().to_bytes().into();
        SessionKey { cert: Some(self.given.cert()), key, exported: Bytes::new() }
    }

    /// Seals a message. A stored session must be saved before the message is sent.
    pub fn seal(
        &mut self,
        author: &DeviceName,
        room: RoomId,
        headers: &[Header],
        body: impl Into<Body>,
        now_ms: u64,
    ) -> SealedBody {
        let Body { inside, attached, key } = body.into();
        let content = SealedContent {
            room_id: room.to_bytes(),
            user: author.user.clone(),
            device_id: author.device_id.clone(),
            epoch: self.epoch,
            headers_hash: headers_hash(headers),
            sealed_ms: now_ms,
            stored_sequence: self.stored.map_or(0, |(_, sequence)| sequence),
            stored_index: self.stored.map_or(0, |(index, _)| index),
            body: inside,
            attached_hash: if attached.is_empty() { Bytes::new() } else { sha256(&attached).to_vec().into() },
            attached_key: key,
        };
        let ciphertext = self.session.encrypt(content.encode_to_vec()).to_bytes().into();
        let session_id = self.id.get_or_init(|| self.id().into()).clone();
        self.sealed += 1;
        SealedBody { session_id, epoch: self.epoch, ciphertext, attached, ..SealedBody::default() }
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
