//! The id by which a model names a task.

use std::fmt;

use unibus_client::{MessageRef, Position};
use unibus_proto::subject::Subject;

use crate::base::exit::Failure;
use crate::base::parse::{self, MessagePlace};

/// The id of a task, written as `ROOM/SEQUENCE`. It is `ROOM/SEQUENCE@TIME` if the model may have seen another task
/// with that sequence number, which happens after a restore or when a room is created again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId {
    /// The task's room.
    pub room: Subject,
    /// The task's sequence number in its room.
    pub sequence: u64,
    /// The time at which the task was stored, in milliseconds since the Unix epoch. It is set only to resolve an
    /// ambiguity.
    pub time_ms: Option<u64>,
}

impl TaskId {
    /// Returns the room and sequence number of the task's message.
    pub fn place(&self) -> MessagePlace {
        MessagePlace { subject: self.room.clone(), sequence: self.sequence.into() }
    }

    /// Parses a task id. If the id has a position instead of a sequence number, that position is returned too.
    pub fn parse(text: &str) -> Result<(Self, Option<Position>), Failure> {
        let timed = text.split_once('@').and_then(|(place, time)| Some((place, Some(time.parse().ok()?))));
        let (place, time_ms) = timed.unwrap_or((text, None));
        let MessagePlace { subject, sequence } = parse::message_place(place).map_err(Failure::usage)?;
        let position = if let MessageRef::Position(position) = sequence { Some(position) } else { None };
        Ok((Self { room: subject, sequence: sequence.sequence().0, time_ms }, position))
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.room, self.sequence)?;
        self.time_ms.map_or(Ok(()), |time_ms| write!(f, "@{time_ms}"))
    }
}
