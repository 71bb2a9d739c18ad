//! Opens the messages of a backup of the cluster. Keys that nodes have deleted since, and the roster of a room that was
//! removed, come from the backup.

use std::sync::Arc;

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomMember, StateEntry};

use crate::e2e::sealer::{Sealer, State};
use crate::e2e::trust::roster::Roster;
use crate::e2e::{Refusal, SavedKeys};
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// A room of a backup.
pub(in crate::e2e) struct Saved {
    pub keys: Arc<SavedKeys>,
    /// Nodes no longer show the room to this user, so only the backup is asked.
    pub is_gone: bool,
}

impl State {
    /// Returns whether the roster of a room is that of a backup.
    pub(in crate::e2e) fn is_only_saved(&self, room: RoomId) -> bool {
        self.saved.as_ref().is_some_and(|saved| saved.is_gone && saved.keys.room() == room)
    }
}

impl<P: Platform> Sealer<P> {
    /// A [fork](Self::fork) that also finds keys in a backup of the cluster.
    pub(crate) fn with_saved_keys(&self, keys: Arc<SavedKeys>) -> Self {
        let state = State { saved: Some(Saved { keys, is_gone: false }), ..State::default() };
        Self { state: Arc::new(state.into()), ..self.fork() }
    }

    /// Verifies the roster of an encrypted room in a backup, and opens its keys and schedules. Returns the members at the
    /// time of the backup, and the value of each entry.
    pub(crate) async fn verify_saved(
        &self,
        subject: &Subject,
        keys: Arc<SavedKeys>,
        stored: &[StateEntry],
    ) -> Result<(Vec<RoomMember>, Vec<Result<Bytes, Refusal>>), Error> {
        let room = keys.room();
        let sealer = self.with_saved_keys(keys.clone());
        match self.client.room(room).await {
            Ok(_) => sealer.read_roster(&mut *sealer.state.lock().await, room).await?,
            Err(error) => sealer.load_saved_roster(room, error).await?,
        }
        let mut state = sealer.state.lock().await;
        let mut saved = Roster::new(room, self.client.cluster_id());
        saved.take_page(keys.roster())?;
        if saved.creation() != state.rosters[&room].creation() || saved.subject() != subject.as_str() {
            let message =
                format!("{subject}: the member list in the backup is that of another room; use another backup");
            return Err(Error::new(ErrorCode::Corrupt, message));
        }

        let mut values = Vec::with_capacity(stored.len());
        for entry in stored {
            let value = sealer.open_entry(&mut state, room, entry).await?.map(|author| author.body);
            values.push(value);
        }
        Ok((saved.member_list(), values))
    }

    /// Loads a room's roster from the backup if the `error` of its lookup says that the room is gone, and returns that
    /// error otherwise. The roster is not pinned: the subject may stand for another room by now.
    pub(in crate::e2e) async fn load_saved_roster(&self, room: RoomId, error: Error) -> Result<(), Error> {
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
