//! The position of a message, which keeps its meaning when a restore gives the message's sequence to another one.

use std::fmt;
use std::str::FromStr;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use crate::{Error, ErrorCode, Received};

/// The place of a stored message. Save its text, and parse that to [resume](crate::Subscribe::after) a subscription.
///
/// A message that a restore has kept gets another position when it is read again, so a position is no message id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Position {
    /// The room of the message.
    pub room_id: RoomId,
    /// The cluster's history in which the message was read.
    pub history: u64,
    /// The sequence of the message in that history.
    pub sequence: Sequence,
}

impl Position {
    pub(crate) fn of(message: &Received, history: u64) -> Self {
        Self { room_id: message.room_id, history, sequence: message.sequence }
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
