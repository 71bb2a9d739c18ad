//! Opens the messages of a backup of the cluster. Keys that nodes have deleted since, and the roster of a room that was
//! removed, come from the backup.

use std::sync::Arc;

use unibus_proto::id::RoomId;

use super::{Sealer, State};
use crate::e2e::SavedKeys;
use crate::e2e::roster::Roster;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// A room of a backup.
pub(super) struct Saved {
    pub keys: Arc<SavedKeys>,
    /// Nodes no longer show the room to this user, so only the backup is asked.
    pub is_gone: bool,
}

impl State {
    /// Returns whether the roster of a room is that of a backup.
    pub(super) fn is_only_saved(&self, room: RoomId) -> bool {
        self.saved.as_ref().is_some_and(|saved| saved.is_gone && saved.keys.room() == room)
    }
}

impl<P: Platform> Sealer<P> {
    /// A [fork](Self::fork) that also finds keys in a backup of the cluster.
    pub(crate) fn with_saved_keys(&self, keys: Arc<SavedKeys>) -> Self {
        let state = State { saved: Some(Saved { keys, is_gone: false }), ..State::default() };
        Self { state: Arc::new(state.into()), ..self.fork() }
    }

    /// Loads a room's roster from the backup if the `error` of its lookup says that the room is gone, and returns that
    /// error otherwise. The roster is not pinned: the subject may stand for another room by now.
    pub(super) async fn load_saved_roster(&self, room: RoomId, error: Error) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        let is_gone = matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed);
        let Some(saved) = state.saved.as_mut().filter(|saved| is_gone && saved.keys.room() == room) else {
            return Err(error);
        };
        let mut roster = Roster::new(room, self.client.cluster_id());
        roster.take_page(saved.keys.roster())?;
        if !roster.policy().encrypt {
            return Err(error);
        }
        self.check_creation(room, &roster).await?;

        saved.is_gone = true;
        state.rooms.insert(roster.subject().into(), room);
        state.rosters.insert(room, roster);
        Ok(())
    }
}
