//! Identifies the room that a call is meant for. A subject alone is not enough, because any user may create a new room
//! with that subject after the room is removed.

use serde::Deserialize;
use unibus_client::proto::id::RoomId;
use unibus_client::proto::v1::Room;
use unibus_client::{Error, ErrorCode, Unibus};

/// The room that a call is meant for. Besides the subject, it holds the room's id and whether the room is encrypted, as
/// the host program last saw them, so that a replaced room is detected.
#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub room: String,
    room_id: Option<String>,
    #[serde(default)]
    encrypted: bool,
}

/// Formats a room's id as the string that is passed to the host program.
pub fn room_id_text(room: &Room) -> String {
    RoomId::from_bytes(&room.room_id).map(|id| id.to_string()).unwrap_or_default()
}

impl Destination {
    /// Fails with `RoomClosed` if `found` is not the expected room, but a later room with the same subject.
    pub fn check(&self, found: &Room) -> Result<(), Error> {
        self.check_same_room(&room_id_text(found), found.policy.is_some_and(|policy| policy.encrypt))
    }

    /// Fails with `RoomClosed` if the room that was found, given by its id and whether it is encrypted, is not the room
    /// that the call expects.
    pub fn check_same_room(&self, room_id: &str, is_encrypted: bool) -> Result<(), Error> {
        let is_other = self.room_id.as_ref().is_some_and(|id| id != room_id);
        let successor = match self.encrypted && !is_encrypted {
            true => "a plaintext room",
            false if is_other => "another room",
            false => return Ok(()),
        };
        let message = format!(
            "room {}: the room was removed, and {successor} has its subject now; nothing was done. To use that room, \
             look the subject up again",
            self.room
        );
        Err(Error::new(ErrorCode::RoomClosed, message))
    }

    /// Looks up the room by its subject, and returns its id. Fails if another room has replaced it.
    pub async fn look_up_room_id(&self, bus: &Unibus) -> Result<RoomId, Error> {
        let found = bus.room(&self.room).await?;
        self.check(&found)?;
        RoomId::from_bytes(&found.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))
    }
}
