//! The errors of operations on keys, locks and schedules.

use unibus_client::state::StateError;

use crate::base::exit::{Exit, Failure};
use crate::session::During;

/// The error of an operation on a key, lock or schedule. It keeps the SDK's error, from which the gate derives its HTTP
/// status.
#[derive(Debug)]
pub enum StateFailure {
    /// The room was opened, but the operation itself failed.
    State {
        /// A description of the operation, with which the error message begins.
        step: String,
        /// The SDK's error.
        error: Box<StateError>,
    },
    /// The input is wrong, or the room cannot be opened.
    Other(Box<Failure>),
}

impl StateFailure {
    /// Returns the entry's current revision if a conditional write failed because it required a different revision.
    pub fn conflicting_revision(&self) -> Option<u64> {
        let Self::State { error, .. } = self else { return None };
        let StateError::ConditionFailed { revision, .. } = **error else { return None };
        Some(revision)
    }
}

impl From<Failure> for StateFailure {
    fn from(failure: Failure) -> Self {
        Self::Other(failure.into())
    }
}

impl From<StateFailure> for Failure {
    fn from(refused: StateFailure) -> Self {
        match refused {
            StateFailure::State { step, error } => failure(*error).during_once(step),
            StateFailure::Other(failure) => *failure,
        }
    }
}

impl<T> During<T> for Result<T, StateError> {
    fn during(self, step: impl AsRef<str>) -> Result<T, Failure> {
        self.map_err(|error| failure(error).during_once(step))
    }
}

/// Converts the SDK's [`StateError`] to a [`Failure`]. Errors about conditions, locks and unreadable values get no
/// separate remedy, because their messages include one.
pub fn failure(error: StateError) -> Failure {
    let named = Failure::named(error.name(), error.to_string());
    match error {
        StateError::Failed(error) => error.into(),
        StateError::ConditionFailed { revision, .. } => Failure { revision: Some(revision), ..named },
        StateError::LockHeld { token, .. } => {
            Failure { exit: Exit::Unavailable, retry: "safe", revision: Some(token), ..named }
        }
        StateError::LocksPaused { .. } => Failure { exit: Exit::Unavailable, retry: "safe", ..named },
        StateError::Unreadable(_) => Failure { retry: "after_repair", ..named },
        _ => named,
    }
}
