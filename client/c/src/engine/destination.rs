//! The room that a host means. A subject alone is not enough: after a removal, any user may create it again.

use serde::Deserialize;
use unibus_client::proto::id::RoomId;
use unibus_client::proto::v1::Room;
use unibus_client::{Error, ErrorCode, Unibus};

/// A room as the host has seen it.
#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub room: String,
    room_id: Option<String>,
    #[serde(default)]
    encrypted: bool,
}

/// The id of a room as the host sees it.
pub fn id_of(room: &Room) -> String {
    RoomId::from_bytes(&room.room_id).map(|id| id.to_string()).unwrap_or_default()
}

impl Destination {
    /// Refuses a room that has replaced the one which the host has seen.
    pub fn check(&self, found: &Room) -> Result<(), Error> {
        self.check_identity(&id_of(found), found.policy.is_some_and(|policy| policy.encrypt))
    }

    /// Like [`check`](Self::check), for a room of which only these facts are known.
    pub fn check_identity(&self, room_id: &str, is_encrypted: bool) -> Result<(), Error> {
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

    /// Looks the subject up, and returns the room's id unless another room has replaced it.
    pub async fn find(&self, bus: &Unibus) -> Result<RoomId, Error> {
        let found = bus.room(&self.room).await?;
        self.check(&found)?;
        RoomId::from_bytes(&found.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))
    }
}
