//! The entries of a room's state: their names, their signatures, and the headers of the messages that schedules
//! publish. `state.proto` specifies the bytes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signer, SigningKey};
use prost::Message as _;

use crate::id::{ClusterId, RoomId};
use crate::limits::STATE_NAME_BYTES_MAX;
use crate::signed::{sha256, verify_signature};
use crate::v1::{Header, StateContent, StateEntry, StateKind, StateTerms, Timetable};

/// Number of bytes that encryption adds to the body of a key, lock or schedule: the nonce and the authentication tag.
pub const SEAL_BYTES: usize = 40;
/// The start of the audience hash in a keyring that encrypts a single schedule. The nodes count such keyrings apart.
pub const SCHEDULE_KEYRING_MARK: &[u8] = b"schedule";

/// The header with the name of the schedule that has published a message.
pub const SCHEDULE_HEADER: &str = "unibus-schedule";
/// The header with the time at which a scheduled message was due, in milliseconds since the Unix epoch.
pub const DUE_HEADER: &str = "unibus-due";
/// The header that counts the earlier firings that a schedule missed, for which this one message is published instead.
/// It is absent if none were missed.
pub const MISSED_HEADER: &str = "unibus-missed";
/// The header with which readers verify a scheduled message in an encrypted or signed room. It is the last header, and
/// holds the schedule's signed `StateContent` without the body, in base64.
pub const PROOF_HEADER: &str = "unibus-schedule-proof";

impl StateKind {
    /// Returns the word that error messages use for this kind of entry.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Lock => "lock",
            Self::Schedule => "schedule",
            Self::Unspecified => "entry",
        }
    }

    /// Validates the name of a key, lock or schedule. The error is a complete message for the user.
    pub fn check_name(self, name: &str) -> Result<(), String> {
        let noun = self.noun();
        if name.is_empty() || name.len() > STATE_NAME_BYTES_MAX {
            return Err(format!("{noun} name: found {} bytes, expected 1 to {STATE_NAME_BYTES_MAX}", name.len()));
        }
        if name.chars().any(char::is_control) {
            return Err(format!("{noun} name {name:?}: it has control characters, expected none"));
        }
        Ok(())
    }
}

/// Identifies a key, lock or schedule. A signature covers these fields, so that signed content cannot be moved to
/// another entry.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The id of the entry's room.
    pub room: RoomId,
    /// Whether the entry is a key, a lock or a schedule.
    pub kind: StateKind,
    /// The entry's name.
    pub name: &'a str,
}

impl StateContent {
    /// Signs the body and its terms (such as the time to live) for the key, lock or schedule that `place` identifies,
    /// and stores the signature in `self`.
    pub fn sign(&mut self, place: Place<'_>, device_key: &SigningKey) {
        self.signature = device_key.sign(&self.signed_bytes(place)).to_bytes().to_vec().into();
    }

    /// Returns whether the public key `device_key` has signed this content for the entry that `place` identifies. It
    /// does not check whose key that is.
    pub fn is_by(&self, place: Place<'_>, device_key: &[u8]) -> bool {
        verify_signature(device_key, &self.signed_bytes(place), &self.signature).is_some()
    }

    fn signed_bytes(&self, place: Place<'_>) -> Vec<u8> {
        let terms = self.terms.as_ref().map(StateTerms::encode_to_vec).unwrap_or_default();
        let hashes = [place.name.as_bytes(), &terms, &self.body].map(sha256).concat();
        [&b"unibus/state/v1\0"[..], &place.cluster.0, &place.room.0, &[place.kind as u8], &hashes].concat()
    }

    /// Encodes this content without its body as the header [`PROOF_HEADER`].
    pub fn to_proof(&self) -> Header {
        let proof = Self { body: Default::default(), ..self.clone() };
        Header { name: PROOF_HEADER.into(), value: STANDARD.encode(proof.encode_to_vec()) }
    }

    /// Parses the value of [`PROOF_HEADER`].
    pub fn from_proof(value: &str) -> Option<Self> {
        Self::decode(&*STANDARD.decode(value).ok()?).ok()
    }
}

impl StateEntry {
    /// Returns the entry's terms, such as its time to live and its timetable. Returns `None` if it has no terms, or was
    /// removed.
    pub fn terms(&self) -> Option<&StateTerms> {
        self.content.as_ref()?.terms.as_ref()
    }

    /// Returns the times at which the entry fires, if it is a schedule.
    pub fn timetable(&self) -> Option<&Timetable> {
        self.terms()?.timetable.as_ref()
    }
}

/// Builds the headers that the nodes add to a scheduled message: the schedule's name, the due time, and the number of
/// missed occurrences if there are any.
pub fn firing_headers(name: &str, due_ms: u64, missed: u64) -> Vec<Header> {
    let header = |name: &str, value: String| Header { name: name.into(), value };
    let mut headers = vec![header(SCHEDULE_HEADER, name.into()), header(DUE_HEADER, due_ms.to_string())];
    headers.extend((missed > 0).then(|| header(MISSED_HEADER, missed.to_string())));
    headers
}
