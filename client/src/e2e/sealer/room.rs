//! The encryption that a publisher uses for one room.

use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;
use unibus_proto::v1;

use super::Sealer;
use crate::Error;
use crate::e2e::digest::Digester;
use crate::trust::verifier::LookupPurpose;

/// A [`Sealer`] that is bound to one encrypted room. Clones share all state.
///
/// It seals with a [`KeyringSession`](super::KeyringSession) where it can, and otherwise
/// [with letters](Self::publish_with_letters).
pub(crate) struct RoomSealer {
    pub sealer: Sealer,
    pub room: RoomId,
}

impl Clone for RoomSealer {
    fn clone(&self) -> Self {
        Self::new(&self.sealer, self.room)
    }
}

impl RoomSealer {
    /// Restricts `sealer` to one encrypted room that it has already looked up and verified. The result shares its state
    /// with `sealer`.
    pub fn new(sealer: &Sealer, room: RoomId) -> Self {
        Self { sealer: Sealer { state: sealer.state.clone(), ..sealer.fork() }, room }
    }

    /// Verifies the room that a node has just named for a subject. Returns `None` if it is a plaintext room.
    pub async fn resolve(sealer: Sealer, subject: &Subject, room: &v1::Room) -> Result<Option<Self>, Error> {
        let encrypted = sealer.resolve_for(subject, room, LookupPurpose::Publish).await?;
        Ok(encrypted.map(|room| Self { sealer, room }))
    }

    /// Returns the [`Digester`] that hashes the content of this room's messages, so that the nodes can detect a message
    /// id that is reused for other content. `room` is the room as the nodes describe it.
    pub async fn digester(&self, room: &v1::Room) -> Digester {
        if room.keyrings && self.sealer.has_keyrings(self.room).await {
            Digester::secret(self.sealer.client(), self.room)
        } else {
            Digester::Disabled
        }
    }
}
