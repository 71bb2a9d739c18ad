//! A worker's warnings.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use unibus_host::warning::{Warning, WarningCode};
use unibus_proto::position::Sequence;

use crate::e2e::Refusal;
use crate::{Error, ErrorCode, Received};

/// A warning about jobs that no handler gets or finishes. The worker keeps running. The displayed text includes the remedy.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Notice {
    /// The consumer has skipped, without acknowledging them, the messages that were encrypted while its user was not a
    /// member.
    #[non_exhaustive]
    SetAside {
        /// The subject of the room.
        subject: Arc<str>,
        /// The range of sequences during which the user was not a member.
        sequences: Range<u64>,
    },
    /// A message has failed verification, and has become a dead letter.
    #[non_exhaustive]
    Unverified {
        /// The message, with an empty body.
        message: Received,
        /// The check that the message has failed.
        refusal: Refusal,
    },
    /// This device refuses to read a whole room, for the reason in `error`. The room's jobs stay with the consumer, and
    /// the worker tries again after 30 seconds.
    #[non_exhaustive]
    Parked {
        /// The subject of the room.
        subject: Arc<str>,
        /// The reason why this device refuses the room.
        error: Error,
    },
    /// In the last 24 hours, retention has deleted jobs that were not finished.
    #[non_exhaustive]
    Missed {
        /// The subject of the room.
        subject: Arc<str>,
        /// Number of jobs that the consumer has missed since it was created.
        total: u64,
    },
    /// A job no longer belongs to this worker. Its handler is cancelled, or its result is ignored.
    #[non_exhaustive]
    Lost {
        /// The subject of the room.
        subject: Arc<str>,
        /// The sequence of the job's message.
        sequence: Sequence,
    },
    /// A job has gone back to the consumer, because a cancelled handler of the same job or key has not ended yet.
    #[non_exhaustive]
    Blocked {
        /// The subject of the room.
        subject: Arc<str>,
        /// The sequence of the job's message.
        sequence: Sequence,
    },
    /// The worker may run more handlers than the consumer delivers jobs at a time.
    #[non_exhaustive]
    Capped {
        /// The subject of the room.
        subject: Arc<str>,
        /// The consumer's limit of unacknowledged jobs, for all its workers together.
        unacked_max: u32,
    },
}

impl Notice {
    /// Returns the notice's text with its stable code.
    pub fn warning(&self) -> Warning {
        let code = match self {
            Self::SetAside { .. } => WarningCode::JobsSetAside,
            Self::Unverified { .. } => WarningCode::JobUnverified,
            Self::Parked { .. } => WarningCode::RoomRefused,
            Self::Missed { .. } => WarningCode::JobsMissed,
            Self::Lost { .. } => WarningCode::JobLost,
            Self::Blocked { .. } => WarningCode::JobBlocked,
            Self::Capped { .. } => WarningCode::WorkerCapped,
        };
        code.with(self.to_string())
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetAside { subject, sequences: Range { start, end } } => write!(
                f,
                "the jobs of {subject} after sequence {start} and before {end} are set aside unacknowledged: they were \
                 encrypted while this user was not a member; they are delivered once an admin of the room runs: \
                 unibusctl room member share {subject} USER --all-history"
            ),
            Self::Unverified { message: Received { subject, sequence, .. }, refusal } => write!(
                f,
                "sequence {sequence} of {subject} has failed verification and is a dead letter: {refusal} [{}]; for details, \
                 run: unibusctl explain {subject} {sequence}",
                refusal.as_str()
            ),
            Self::Parked { subject, error } => {
                write!(f, "room {subject} is parked, and its jobs wait until this device accepts it: {error}")
            }
            Self::Missed { subject, total } => write!(
                f,
                "the retention of {subject} has deleted unfinished jobs, and this consumer has missed {total} in all; run \
                 more workers, raise the room's limits with `unibusctl room update`, or replace them with a quota, which \
                 makes publishers wait"
            ),
            Self::Lost { subject, sequence } => write!(
                f,
                "sequence {sequence} of {subject} was taken from this worker, so this run of it does not count: the worker \
                 did not renew it within the consumer's ack wait, a command has moved or deleted it, or the cluster was \
                 restored; for its state, run: unibusctl explain {subject} {sequence} --consumer NAME"
            ),
            Self::Blocked { subject, sequence } => write!(
                f,
                "sequence {sequence} of {subject} waits, because an earlier handler of the same job or key still runs in this \
                 worker; make the handler end when it is cancelled"
            ),
            Self::Capped { subject, unacked_max } => write!(
                f,
                "the consumer of {subject} gives out only {unacked_max} jobs at a time, and one worker at most half of them, \
                 so some of this worker's handlers stay idle; raise the consumer's limit of unacknowledged jobs"
            ),
        }
    }
}

impl From<Notice> for Error {
    fn from(notice: Notice) -> Self {
        match &notice {
            Notice::SetAside { .. } => Self::warning(ErrorCode::Forbidden, &notice),
            Notice::Unverified { message, refusal } => Self::unreadable(message, *refusal),
            Notice::Parked { error, .. } => Self::warning(error.code, &notice),
            Notice::Missed { .. } => Self::warning(ErrorCode::OutOfRange, &notice),
            Notice::Lost { .. } | Notice::Blocked { .. } => Self::warning(ErrorCode::OutOfOrder, &notice),
            Notice::Capped { .. } => Self::warning(ErrorCode::QuotaExceeded, &notice),
        }
    }
}
