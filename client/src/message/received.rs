//! The items that a subscription delivers.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::id::{DeviceId, ProducerId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::v1::{Blob, Header, RosterEntry, RosterEvent, SealedBody};

use super::seal::{Seal, SealState};
use crate::Error;
use crate::error::refusal::Refusal;

/// One item that a subscription delivers: a message, a change of the room, or the notice that it has caught up.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "messages are the common case")]
pub enum Item {
    /// A message.
    Message(Received),
    /// A change of a room's members or settings. Like a message, it has a sequence number.
    Roster(RosterChange),
    /// All history up to the moment of subscribing has been delivered. Sent once.
    CaughtUp,
}

/// A received message.
#[derive(Clone, Debug, PartialEq)]
pub struct Received {
    /// The id of the message's room.
    pub room_id: RoomId,
    /// The subject of the message's room.
    pub subject: Arc<str>,
    /// The message's sequence number in its room. Always 0 in an ephemeral room.
    pub sequence: Sequence,
    /// True if the room is ephemeral, so that the message is not stored.
    pub ephemeral: bool,
    /// The cluster's time when the message was stored (log time), in milliseconds since the Unix epoch. For an
    /// ephemeral message it is the time of a node's wall clock.
    pub time_ms: u64,
    /// The handle of the user who published the message. If the room was brought back from a backup, it is the original
    /// sender, for whom the admin in [`restored_by`](Self::restored_by) vouches.
    pub user: Arc<str>,
    /// The publishing device.
    pub device: DeviceId,
    /// The producer id of the message's publisher.
    pub producer: ProducerId,
    /// The number that the publisher gave this message, counting the messages under its producer id. It is unrelated to
    /// the room's sequence numbers.
    pub number: u64,
    /// The [id](crate::MessageId) that the publisher gave the message. In a batch, ` line NUMBER` follows it, counting
    /// from 1. Ids of different users are independent, so use it together with [`user`](Self::user) as a key. Signed
    /// rooms give no ids.
    pub id: Option<String>,
    /// The headers.
    pub headers: Vec<Header>,
    /// The message's payload. For a file, workers and subscriptions load the file's content.
    pub body: Bytes,
    /// The file whose content was loaded as the body.
    #[doc(hidden)]
    pub loaded_file: Option<Arc<Blob>>,
    /// True if the nodes have accepted the message as a copy from a backup whose headers name the original sender.
    #[doc(hidden)]
    pub restores_sender: bool,
    /// The data with which the SDK decrypts the message, or encrypts the reason of its failure.
    #[doc(hidden)]
    pub seal: Seal,
}

impl Received {
    /// Returns the part of an undecrypted message that names its key. `None` if the message is not encrypted.
    #[doc(hidden)]
    pub fn sealed_body(&self) -> Option<Cow<'_, SealedBody>> {
        match &self.seal.0 {
            SealState::InRecord(record, _) => Some(Cow::Borrowed(&record.head)),
            _ => SealedBody::decode(self.body.clone()).ok().map(Cow::Owned),
        }
    }

    /// Returns the sequence at which the message is checked against the roster. For an ephemeral message it is
    /// `u64::MAX`, so that the newest roster applies.
    pub(crate) fn roster_sequence(&self) -> u64 {
        if self.ephemeral { u64::MAX } else { self.sequence.0 }
    }

    /// Returns the value of the last header with this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().rfind(|header| header.name == name).map(|header| &*header.value)
    }
}

/// A change of a room's members or settings, as a subscription delivers it.
#[derive(Clone, Debug, PartialEq)]
pub struct RosterChange {
    /// The id of the changed room.
    pub room_id: RoomId,
    /// The subject of the changed room.
    pub subject: Arc<str>,
    /// The sequence number of the change in its room.
    pub sequence: Sequence,
    /// The cluster's time when the change was stored (log time), in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The signed event, with the proof of its signer's identity. Neither is verified.
    pub entry: RosterEntry,
    /// The decoded event; `None` if it cannot be decoded.
    pub event: Option<RosterEvent>,
}

impl Error {
    /// Creates the error for a message that cannot be read. The code is `FORBIDDEN` if this device lacks the key, and
    /// `CORRUPT` if no device accepts the message.
    #[doc(hidden)]
    pub fn unreadable(message: &Received, refusal: Refusal) -> Self {
        Self::of_refusal(&message.subject, message.sequence, refusal)
    }
}
