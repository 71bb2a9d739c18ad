//! The items that a subscription delivers.

use std::sync::Arc;

use bytes::Bytes;
use unibus_proto::id::{DeviceId, ProducerId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::v1::{Header, RosterEntry, RosterEvent};

use crate::Error;
use crate::error::refusal::Refusal;

/// An element of a subscription.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "messages are the common case")]
pub enum Item {
    /// A message.
    Message(Received),
    /// A change of a room's roster; it has a place on the timeline like a message.
    Roster(RosterChange),
    /// All history up to the moment of subscribing has been delivered. Sent once.
    CaughtUp,
}

/// A received message.
#[derive(Clone, Debug, PartialEq)]
pub struct Received {
    /// The room.
    pub room_id: RoomId,
    /// Its subject.
    pub subject: Arc<str>,
    /// Its place on the room's timeline; 0 in an ephemeral room.
    pub sequence: Sequence,
    /// The room is ephemeral, so the message is not stored.
    pub ephemeral: bool,
    /// Log time, in milliseconds since the Unix epoch; for an ephemeral message the wall clock of a node.
    pub time_ms: u64,
    /// Handle of the user who published it.
    pub user: Arc<str>,
    /// The publishing device.
    pub device: DeviceId,
    /// The producer that numbered it.
    pub producer: ProducerId,
    /// The number that its producer gave it.
    pub number: u64,
    /// Clear headers.
    pub headers: Vec<Header>,
    /// The body.
    pub body: Bytes,
}

impl Received {
    /// The value of the last clear header of this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().rfind(|header| header.name == name).map(|header| &*header.value)
    }
}

/// A received roster event.
#[derive(Clone, Debug, PartialEq)]
pub struct RosterChange {
    /// The room.
    pub room_id: RoomId,
    /// Its subject.
    pub subject: Arc<str>,
    /// Its place on the room's timeline.
    pub sequence: Sequence,
    /// Log time, milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The signed event with its proof; nothing is verified.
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
