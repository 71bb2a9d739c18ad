//! The encryption that a publisher uses for one room.

use std::sync::{Arc, OnceLock};

use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;
use unibus_proto::v1;
use unibus_trust::Roster;

use super::{Sealer, SealerState};
use crate::e2e::digest::Digester;
use crate::e2e::keyrings::naming::RoomNames;
use crate::e2e::keyrings::session::KeyringSession;
use crate::e2e::letters::publishing::SendWindow;
use crate::e2e::messages::naming_key::NamingKey;
use crate::message::outgoing::Outgoing;
use crate::trust::verifier::LookupPurpose;
use crate::{Ack, Error};

/// A [`Sealer`] that is bound to one encrypted room. Clones share all state.
///
/// It seals with a [`KeyringSession`] where it can, and otherwise
/// [with letters](Self::publish_with_letters).
pub(crate) struct RoomSealer {
    pub sealer: Sealer,
    pub room: RoomId,
    /// Deriving its key costs about as much as hashing a message, so it is kept from the first message with an id on.
    digester: Arc<OnceLock<Digester>>,
}

impl Clone for RoomSealer {
    fn clone(&self) -> Self {
        let sealer = self.sealer.with_state(self.sealer.state.clone());
        Self { sealer, room: self.room, digester: self.digester.clone() }
    }
}

impl RoomSealer {
    /// Restricts `sealer` to one encrypted room that it has already looked up and verified. The result shares its state
    /// with `sealer`.
    pub fn new(sealer: &Sealer, room: RoomId) -> Self {
        Self { sealer: sealer.with_state(sealer.state.clone()), room, digester: Arc::default() }
    }

    /// Verifies the room that a node has just named for a subject. Returns `None` if it is a plaintext room.
    pub async fn resolve(sealer: Sealer, subject: &Subject, room: &v1::Room) -> Result<Option<Self>, Error> {
        let encrypted = sealer.resolve_for(subject, room, LookupPurpose::Publish).await?;
        Ok(encrypted.map(|room| Self { sealer, room, digester: Arc::default() }))
    }

    /// Returns the [`Digester`] that hashes the content of this room's messages, so that the nodes can detect a message
    /// id that is reused for other content. `room` is the room as the nodes describe it.
    pub async fn digester(&self, room: &v1::Room) -> Digester {
        if room.keyrings && self.has_keyrings().await {
            self.digester.get_or_init(|| Digester::secret(self.sealer.client(), self.room)).clone()
        } else {
            Digester::Disabled
        }
    }

    /// Returns whether the room's verified settings let publishers store encrypted keys on the nodes (keyrings). Such a
    /// room is not forward secret.
    async fn has_keyrings(&self) -> bool {
        self.sealer.state.lock().await.rooms.roster(self.room).is_some_and(Roster::uses_keyrings)
    }

    /// Begins a session under this device's current keyring for the room. Returns `None` if the room has no keyrings.
    pub async fn begin_session(&self, is_stored: bool, now_ms: u64) -> Result<Option<KeyringSession>, Error> {
        let keyrings = &self.sealer.keyrings;
        let writer = keyrings.current_writing_keyring(&mut self.sealer.state.lock().await.rooms, self.room).await?;
        Ok(writer.map(|writer| keyrings.begin_session(writer, is_stored, now_ms)))
    }

    /// Makes the session unusable if another program of this device has seen a newer roster.
    pub async fn recheck_session(&self, session: &mut KeyringSession) -> Result<(), Error> {
        self.sealer.keyrings.recheck_session(session).await
    }

    /// Discards a session whose messages the nodes have refused as encrypted for outdated readers.
    pub fn retire_session(&self, session: KeyringSession) {
        self.sealer.keyrings.retire_session(session);
    }

    /// Returns the room's naming key, which hashes ids and headers. The room must be a stored one.
    pub async fn naming_key(&self) -> Result<Arc<RoomNames>, Error> {
        self.sealer.keyrings.naming_key(&mut self.sealer.state.lock().await.rooms, self.room).await
    }

    /// Publishes messages whose key travels in letters. See [`Letters::publish`](crate::e2e::letters::Letters::publish).
    pub async fn publish_with_letters(
        &self,
        window: &dyn SendWindow,
        names: Option<&NamingKey>,
        messages: &[&Outgoing],
        acks: &mut [Option<Ack>],
    ) -> Result<(), Error> {
        let started_at = self.sealer.client.core.platform.now();
        let SealerState { rooms, letters, .. } = &mut *self.sealer.state.lock().await;
        letters.publish(rooms, window, (self.room, names), messages, acks, started_at).await
    }
}
