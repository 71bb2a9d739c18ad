//! The position of a message, which keeps its meaning when a restore gives the message's sequence to another one.

use std::fmt;
use std::str::FromStr;

use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::{Unibus, invalid};
use crate::{Error, Received};

/// The place of a stored message. Save its text, and parse that to [resume](super::Subscribe::after) a subscription.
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
    pub(super) fn of(message: &Received, history: u64) -> Self {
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
        parse().ok_or_else(|| invalid(&found(), "expected the unchanged position of a message"))
    }
}

impl Unibus {
    /// Fails with `OUT_OF_RANGE` if a restore of the cluster has lost the message at a position. Call it before you
    /// publish a [reply](crate::Message::replying_to), which would otherwise refer to a new message with that sequence.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, job: unibus_client::Job) -> Result<(), unibus_client::Error> {
    /// bus.check_kept(job.position).await?;
    /// let answer = unibus_client::Message::new("done").replying_to(&job.message);
    /// let id = format!("answer-{}-{}", job.message.sequence, job.message.time_ms);
    /// bus.publisher(&job.message.subject).await?.send_with_id(id, answer).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn check_kept(&self, position: Position) -> Result<(), Error> {
        let Position { room_id, history, sequence } = position;
        if self.client.last_restore_ms().await?.unwrap_or_default() == history {
            return Ok(());
        }
        match self.client.find_cut(room_id, history).await? {
            Some(cut) if cut <= sequence => Err(Error::of_lost_message(sequence, cut)),
            _ => Ok(()),
        }
    }
}
