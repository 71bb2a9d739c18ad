//! The ways in which a call about keys, locks or schedules fails.

use std::fmt;
use std::time::Duration;

use unibus_proto::v1::StateKind;

use crate::e2e::Refusal;
use crate::{Error, ErrorCode};

/// The reason why a call about keys, locks or schedules failed. Except for [`Failed`](Self::Failed), nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StateError {
    /// The entry does not have the revision that the write required, or the key whose expiry was to be kept is absent.
    ConditionFailed {
        /// The name of the entry.
        name: String,
        /// The entry's current revision; 0 if the entry is absent.
        revision: u64,
    },
    /// Somebody else has held the lock for the whole wait.
    LockHeld {
        /// The name of the lock.
        name: String,
        /// The holder's fencing token.
        token: u64,
    },
    /// Locks are temporarily refused after the cluster was restored or the room was created again, because an earlier
    /// holder may still be running.
    LocksPaused {
        /// The time until locks are granted again.
        remaining: Duration,
    },
    /// The lock has expired, or was released or broken.
    LockLost {
        /// The name of the lock.
        name: String,
    },
    /// The entry exists, but this device cannot read or trust its value.
    Unreadable(Unreadable),
    /// Any other failure.
    Failed(Error),
}

impl StateError {
    /// The name of the failure in UPPER_SNAKE, as the command line and the other SDKs report it.
    #[doc(hidden)]
    pub fn name(&self) -> &'static str {
        match self {
            Self::ConditionFailed { .. } => "CONDITION_FAILED",
            Self::LockHeld { .. } | Self::LocksPaused { .. } => "LOCK_HELD",
            Self::LockLost { .. } => "LOCK_LOST",
            Self::Unreadable(unreadable) => unreadable.refusal.as_str(),
            Self::Failed(error) => error.code.as_str(),
        }
    }
}

impl fmt::Display for StateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ConditionFailed { name, revision: 0 } => {
                write!(f, "{name:?} was not changed, because it does not exist; create it with a plain put")
            }
            Self::ConditionFailed { name, revision } => {
                write!(
                    f,
                    "{name:?} was not changed, because it has revision {revision}; read it again, and write with that revision"
                )
            }
            Self::LockHeld { name, token } => {
                write!(f, "lock {name:?} is held by somebody else, with token {token}; wait longer, or try again later")
            }
            Self::LocksPaused { remaining } => write!(
                f,
                "the lock is not granted for another {} s: the cluster was restored or the room was created again, and an \
                 earlier holder may still be running; try again then",
                remaining.as_secs() + 1
            ),
            Self::LockLost { name } => {
                write!(
                    f,
                    "lock {name:?} is no longer held with this token; stop the work that it guards, and acquire it again"
                )
            }
            Self::Unreadable(unreadable) => unreadable.fmt(f),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for StateError {}

impl From<Error> for StateError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<Unreadable> for StateError {
    fn from(unreadable: Unreadable) -> Self {
        Self::Unreadable(unreadable)
    }
}

/// Converts a `StateError` into the general error type. A failed condition or lock becomes `SEQUENCE_MISMATCH`, with
/// the current revision in `expected`.
impl From<StateError> for Error {
    fn from(error: StateError) -> Self {
        let mismatch = |expected| Self { expected, ..Self::new(ErrorCode::SequenceMismatch, error.to_string()) };
        match &error {
            StateError::Failed(error) => error.clone(),
            StateError::ConditionFailed { revision, .. } | StateError::LockHeld { token: revision, .. } => {
                mismatch(Some(*revision))
            }
            StateError::LocksPaused { remaining } => Self { retry_after: Some(*remaining), ..mismatch(None) },
            StateError::LockLost { .. } => mismatch(None),
            StateError::Unreadable(unreadable) => {
                let code =
                    if unreadable.refusal == Refusal::KeyPending { ErrorCode::Forbidden } else { ErrorCode::Corrupt };
                Self::new(code, error.to_string())
            }
        }
    }
}

/// An entry whose value this device cannot read or trust.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unreadable {
    /// The subject of the entry's room.
    pub room: String,
    /// Whether the entry is a key, a lock or a schedule.
    pub kind: StateKind,
    /// The name of the entry.
    pub name: String,
    /// The reason why the value cannot be read or trusted.
    pub refusal: Refusal,
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { room, kind, name, refusal } = self;
        write!(f, "{} {name:?} in room {room} exists, but cannot be read: ", kind.noun())?;
        match refusal {
            Refusal::KeyPending => write!(
                f,
                "this device has not been given its encryption key; ask a member who can read it to run: unibusctl kv share {room}"
            ),
            Refusal::Rollback => write!(
                f,
                "this device has seen a newer value. If the cluster was restored, write the key again, or run: unibusctl kv \
                 accept {room}, and restart the programs that do not share that command's key store. Otherwise a node is \
                 faulty or compromised; tell the cluster's admins"
            ),
            Refusal::NotEncrypted => {
                f.write_str("it is not encrypted. If it was written before the room was encrypted, write it again")
            }
            _ => {
                write!(f, "{refusal}. Write it again; if no member has written it like this, tell the cluster's admins")
            }
        }
    }
}

impl std::error::Error for Unreadable {}
