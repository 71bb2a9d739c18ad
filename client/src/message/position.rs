//! The position of a message, which keeps its meaning when a restore or a rollback of all disks gives the message's
//! sequence to another one.

use std::fmt;
use std::str::FromStr;

use unibus_proto::id::RoomId;
use unibus_proto::position::{DatedHistory, Sequence, is_same_history};
use unibus_proto::v1;

use crate::{Error, ErrorCode, Received};

/// Identifies a stored message, even across restores of the cluster and rollbacks of its disks. Save a position as
/// text, and parse that text to [resume](crate::Subscribe::after) a subscription.
///
/// A message that survives a restore has a different position when it is read again, so do not use positions as message
/// ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Position {
    /// The room of the message.
    pub room_id: RoomId,
    /// A number that tells the message from another one with its sequence. It combines the cluster's history, which
    /// each restore changes, with the time at which the message was stored.
    pub history: u64,
    /// The message's sequence number in its room, at the time when the message was read.
    pub sequence: Sequence,
}

impl Position {
    /// Creates the position of `sequence` in a room. `history` is the [number](v1::Room::history) that the room
    /// reported when the sequence was read; each restore of the cluster changes it.
    #[doc(hidden)]
    pub fn new(room_id: RoomId, history: u64, sequence: Sequence) -> Self {
        Self { room_id, history, sequence }
    }

    /// The position of another sequence in the same room and history.
    #[doc(hidden)]
    pub fn at(self, sequence: Sequence) -> Self {
        Self { sequence, ..self }
    }

    /// Returns whether the position was read in the same history as `history`, which is that of a room or of another
    /// position. A rollback of all disks may have lost its message nevertheless.
    #[doc(hidden)]
    pub fn is_in_history(self, history: u64) -> bool {
        is_same_history(self.history, history)
    }

    /// Adds the time of an entry to a position with a plain history, unless that time is 0. The entry is the one at the position, or the one before it if the position is the start of a
    /// page.
    pub(crate) fn dated(self, time_ms: u64) -> Self {
        let dated = DatedHistory::new(self.history, time_ms);
        Self { history: dated.map_or(self.history, DatedHistory::number), ..self }
    }

    /// Returns the time with which the position is [dated](Self::dated).
    pub(crate) fn time_ms(self) -> Option<u64> {
        DatedHistory::from_number(self.history).map(DatedHistory::time_ms)
    }

    /// The position of the following entry.
    pub fn next(self) -> Self {
        self.at(Sequence(self.sequence.0.saturating_add(1)))
    }

    /// The position of the preceding entry, or of sequence 0.
    pub fn previous(self) -> Self {
        self.at(Sequence(self.sequence.0.saturating_sub(1)))
    }

    pub(crate) fn wire(self) -> v1::Position {
        v1::Position { room_id: self.room_id.to_bytes(), history: self.history, sequence: self.sequence.0 }
    }

    /// Fails with `ROOM_CLOSED` unless the position belongs to `room`.
    pub(crate) fn check_room(self, room: &v1::Room) -> Result<(), Error> {
        if room.room_id[..] == self.room_id.0 {
            return Ok(());
        }
        let message = format!(
            "room {}: the position is of another room, which may have been removed or lost in a restore; to read this \
             room, start at its earliest message",
            room.subject
        );
        Err(Error::new(ErrorCode::RoomClosed, message))
    }

    /// Returns the position of a message that was read in the plain `history`.
    pub(crate) fn of(message: &Received, history: u64) -> Self {
        Self::new(message.room_id, history, message.sequence).dated(message.time_ms)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.room_id, self.history, self.sequence.0)
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let (room_id, rest) = text.split_once('-')?;
            let (history, sequence) = rest.split_once('-')?;
            let sequence = Sequence(sequence.parse().ok()?);
            Some(Self { room_id: room_id.parse().ok()?, history: history.parse().ok()?, sequence })
        };
        let found = || format!("position {:?}", text.chars().take(80).collect::<String>());
        parse()
            .ok_or_else(|| Error::new(ErrorCode::Invalid, found() + ": expected the unchanged position of a message"))
    }
}

/// A reference to a message of a known room, by sequence or by position. As text it is a number or
/// `ROOM_ID-HISTORY-SEQUENCE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MessageRef {
    /// Whichever message has this sequence now.
    Sequence(Sequence),
    /// The message that was read at this position, and no other.
    Position(Position),
}

impl MessageRef {
    /// Returns the sequence, without checking a position against restores. [`Client::resolve`](crate::Client::resolve)
    /// makes that check.
    pub fn sequence(self) -> Sequence {
        match self {
            Self::Sequence(sequence) => sequence,
            Self::Position(position) => position.sequence,
        }
    }
}

impl From<u64> for MessageRef {
    fn from(sequence: u64) -> Self {
        Self::Sequence(Sequence(sequence))
    }
}

impl From<Position> for MessageRef {
    fn from(position: Position) -> Self {
        Self::Position(position)
    }
}

impl fmt::Display for MessageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sequence(sequence) => sequence.fmt(f),
            Self::Position(position) => position.fmt(f),
        }
    }
}

impl FromStr for MessageRef {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        text.parse::<u64>().map(Self::from).or_else(|_| text.parse().map(Self::Position)).map_err(|_| {
            let found: String = text.chars().take(80).collect();
            let message = format!("found {found:?}, expected a sequence such as 4711, or the position of a message");
            Error::new(ErrorCode::Invalid, message)
        })
    }
}
