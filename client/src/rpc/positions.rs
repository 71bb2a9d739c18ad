//! Checks positions against the restores of the cluster, and against rollbacks of its disks.

use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1;

use crate::{Client, Error, ErrorCode, Message, MessageRef, Position, RoomKey};

#[compiled_once]
impl Client {
    /// Converts a message reference into a sequence, for calls that take a sequence. A position is checked first: it
    /// fails with `ROOM_CLOSED` if it belongs to another room, and with `OUT_OF_RANGE` if a restore or a rollback
    /// has lost its message. A bare sequence is returned unchecked.
    pub async fn resolve(&self, room: impl Into<RoomKey>, message: MessageRef) -> Result<Sequence, Error> {
        if let MessageRef::Position(position) = message {
            self.check_position(&self.room(room).await?, position).await?;
        }
        Ok(message.sequence())
    }

    /// Fails with `OUT_OF_RANGE` if `reply` refers to a position in another room, or to a message that a restore has
    /// lost. Call it before publishing the reply.
    pub(crate) async fn check_reply(&self, room: RoomId, reply: &Message) -> Result<(), Error> {
        let Some(position) = reply.reply_position()? else { return Ok(()) };
        if position.room_id != room {
            let message = format!("reply to message {}: its position is of another room", position.sequence);
            return Err(Error::new(ErrorCode::OutOfRange, message).into_lost_message());
        }
        match self.cut_before(position).await {
            // A guest may publish, but cannot ask for the cut.
            Err(Error { code: ErrorCode::Forbidden | ErrorCode::RoomNotFound, .. }) => Ok(()),
            cut => cut?.map_or(Ok(()), |cut| Err(Error::of_lost_message(position.sequence, cut))),
        }
    }

    /// Fails if `position` belongs to another room, or if a restore may have given its sequence to another entry.
    pub(crate) async fn check_position(&self, room: &v1::Room, position: Position) -> Result<(), Error> {
        position.check_room(room)?;
        // A dated history never equals that of the room, so the nodes check each position that can reveal a rollback.
        if room.history == position.history {
            return Ok(());
        }
        let Some(cut) = self.cut_before(position).await? else { return Ok(()) };
        let message = format!(
            "room {}: the cluster was restored since the position was read, and the sequences from {cut} on may name \
             other entries; read on from sequence {cut}",
            room.subject
        );
        Err(Error::of_cut(&room.subject, cut.0, message))
    }
}
