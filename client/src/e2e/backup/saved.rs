//! Decrypts the messages in a backup of the cluster. The backup supplies the keys that the nodes have deleted since,
//! and the roster of a room that was removed.

use std::sync::Arc;

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomMember, StateEntry};
use unibus_trust::Roster;

use crate::e2e::sealer::{Sealer, SealerState};
use crate::e2e::{Refusal, SavedKeys};
use crate::{Error, ErrorCode};

/// Describes the room whose messages are being decrypted from a backup of the cluster.
pub(in crate::e2e) struct BackedUpRoom {
    pub keys: Arc<SavedKeys>,
    /// True if the nodes no longer show the room to this user, so that its keys and roster come only from the backup.
    pub is_gone: bool,
}

impl SealerState {
    /// Returns whether a room is gone from the nodes, so that its roster and keys come only from a backup of the
    /// cluster.
    pub(in crate::e2e) fn is_only_in_backup(&self, room: RoomId) -> bool {
        self.backed_up_room.as_ref().is_some_and(|saved| saved.is_gone && saved.keys.room() == room)
    }
}

impl Sealer {
    /// Returns a [fork](Self::fork) of this sealer, which shares its key store, and also looks for decryption keys in
    /// `keys`, read from a backup of the cluster.
    pub(crate) fn with_saved_keys(&self, keys: Arc<SavedKeys>) -> Self {
        let state =
            SealerState { backed_up_room: Some(BackedUpRoom { keys, is_gone: false }), ..SealerState::default() };
        Self { state: Arc::new(state.into()), ..self.fork() }
    }

    /// Verifies the membership history of an encrypted room in a cluster backup, and decrypts the key-value entries and
    /// schedules in `stored`. Returns the room's members at the time of the backup and, for each entry, its value or
    /// the reason why it is unreadable.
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
        saved.apply_page(keys.roster())?;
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

    /// Falls back to the cluster backup for a room's roster (signed membership history), if the lookup of the room has
    /// failed with an `error` that says that the room is gone. Returns any other `error` unchanged. The device does not
    /// remember this roster as trusted, because the subject may belong to another room by now.
    pub(in crate::e2e) async fn load_saved_roster(&self, room: RoomId, error: Error) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        let is_gone = matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed);
        let Some(saved) = state.backed_up_room.as_mut().filter(|saved| is_gone && saved.keys.room() == room) else {
            return Err(error);
        };
        let mut roster = Roster::new(room, self.client.cluster_id());
        roster.apply_page(saved.keys.roster())?;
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
