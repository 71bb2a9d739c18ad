//! Identifies the room that a call is meant for. A subject alone is not enough, because any user may create a new room
//! with that subject after the room is removed.

use serde::Deserialize;
use unibus_client::proto::id::RoomId;
use unibus_client::proto::v1::Room;
use unibus_client::{Error, ErrorCode, Unibus};

/// The room that a call is meant for: its subject, and the id and encryption that the host last saw.
#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub room: String,
    room_id: Option<String>,
    #[serde(default)]
    encrypted: bool,
}

/// Returns a room's id in the text form that the host gets.
pub fn room_id_text(room: &Room) -> String {
    RoomId::from_bytes(&room.room_id).map(|id| id.to_string()).unwrap_or_default()
}

impl Destination {
    /// Fails with `RoomClosed` if `found` is not the expected room, but a later room with the same subject.
    pub fn check(&self, found: &Room) -> Result<(), Error> {
        self.check_same_room(&room_id_text(found), found.policy.is_some_and(|policy| policy.encrypt))
    }

    /// Like [`check`](Self::check), given only the found room's id and whether it is encrypted.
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
