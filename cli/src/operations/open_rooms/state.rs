//! The keys, locks and schedules of the rooms that a server keeps open.

use std::sync::atomic::Ordering;

use unibus_client::state::{RoomState, StateError};
use unibus_client::{Client, ErrorCode};
use unibus_proto::code::Outcome;
use unibus_proto::subject::Subject;

use super::room::{Room, Rooms};
use crate::base::exit::Failure;

/// The cached handle for a room's keys, locks and schedules.
pub(super) struct OpenState {
    state: RoomState,
    /// True if the room was encrypted when the handle was opened.
    is_encrypted: bool,
}

impl Room {
    /// Returns the handle for the room's keys, locks and schedules. The handle is reopened once the room has become
    /// encrypted, so that no value is sent as plaintext.
    async fn state(&self) -> Result<RoomState, StateError> {
        let is_encrypted = self.is_encrypted.load(Ordering::Relaxed);
        if let Some(open) = self.state.lock().as_ref().filter(|open| open.is_encrypted == is_encrypted) {
            return Ok(open.state.clone());
        }
        let state = Box::pin(self.bus.state(self.subject.as_str())).await?;
        *self.state.lock() = Some(OpenState { state: state.clone(), is_encrypted });
        Ok(state)
    }
}

impl Rooms {
    /// Runs `call` on the keys, locks and schedules of a room. If the cached room turns out to have been recreated or
    /// encrypted, so that the call had no effect, the call is retried once. The outer error is that of looking up the
    /// room, and the inner one is that of `call`.
    pub async fn with_state<T, F>(
        &self,
        subject: &Subject,
        call: impl Fn(RoomState) -> F,
    ) -> Result<Result<T, StateError>, Failure>
    where
        F: Future<Output = Result<T, StateError>>,
    {
        let room = self.get(subject).await?;
        match async { call(room.state().await?).await }.await {
            Err(error) if is_stale_handle_error(&error) => *room.state.lock() = None,
            called => return Ok(called),
        }
        let room = self.get_fresh(subject).await?;
        Ok(async { call(room.state().await?).await }.await)
    }

    /// The client with which the rooms are opened.
    pub fn client(&self) -> &Client {
        self.bus.client()
    }
}

fn is_stale_handle_error(error: &StateError) -> bool {
    let outdated = [ErrorCode::RoomClosed, ErrorCode::RoomNotFound, ErrorCode::EpochStale, ErrorCode::NotEncrypted];
    matches!(error, StateError::Failed(error) if error.outcome == Outcome::None && outdated.contains(&error.code))
}
