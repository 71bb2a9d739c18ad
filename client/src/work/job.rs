//! The values that a worker and its program exchange.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use unibus_proto::id::RoomId;
use unibus_proto::limits::DELAY_MS_MAX;
use unibus_proto::position::Sequence;

use super::Notice;
use crate::e2e::Refusal;
use crate::{BoxError, Error, Position, Received};

/// A message that a consumer has delivered to this worker.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Job {
    /// The message, decrypted if its room is encrypted. If it is a file, its body is the file's
    /// [content](super::Worker::content_max).
    pub message: Received,
    /// Number of deliveries, including this one.
    pub deliveries: u32,
    /// The position of the message, which identifies it even after a restore of the cluster.
    pub position: Position,
    /// Identifies this delivery; 0 if the nodes are too old for that.
    #[doc(hidden)]
    pub lease_id: u64,
    /// The reason why the job's file was not loaded. Only a worker with `deliver_unloaded_files` sets it.
    #[doc(hidden)]
    pub content_error: Option<Box<Error>>,
}

/// The failure of a handler.
///
/// A dead letter keeps the first 200 characters of its reason, encrypted if its room is. The `?` operator retries the job,
/// with the error's text as the reason.
#[derive(Debug)]
pub struct JobError {
    pub(super) action: FailureAction,
    pub(super) reason: String,
}

/// What the worker does with a job whose handler has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    Retry,
    RetryIn(Duration),
    DeadLetter,
    Shutdown,
}

impl JobError {
    /// Retries the job, unless this was its last delivery.
    ///
    /// ```no_run
    /// let error = unibus_client::JobError::retry("the database is down");
    /// ```
    pub fn retry(reason: impl Into<String>) -> Self {
        Self { action: FailureAction::Retry, reason: reason.into() }
    }

    /// Like [`retry`](Self::retry), after `delay` instead of the consumer's delay. A delay of more than 7 days is
    /// shortened to that.
    ///
    /// ```no_run
    /// let error = unibus_client::JobError::retry_in(std::time::Duration::from_secs(90), "the API answered 429");
    /// ```
    pub fn retry_in(delay: Duration, reason: impl Into<String>) -> Self {
        Self { action: FailureAction::RetryIn(delay.min(Duration::from_millis(DELAY_MS_MAX))), ..Self::retry(reason) }
    }

    /// Makes the job a dead letter at once.
    ///
    /// ```no_run
    /// let error = unibus_client::JobError::dead_letter("the body is not JSON");
    /// ```
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self { action: FailureAction::DeadLetter, reason: reason.into() }
    }

    /// Shuts the worker down, for a fault of the worker and not of the job. Other workers get the job at once, and
    /// this delivery does not count.
    ///
    /// ```no_run
    /// let error = unibus_client::JobError::shutdown();
    /// ```
    pub fn shutdown() -> Self {
        Self { action: FailureAction::Shutdown, reason: "the worker shuts down".into() }
    }
}

impl<E: Into<BoxError>> From<E> for JobError {
    fn from(error: E) -> Self {
        Self::retry(error.into().to_string())
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// The result of a job, as it is reported to the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub enum JobOutcome {
    /// The job is done, and is not delivered again.
    Done,
    /// The job has failed, and is delivered again after the consumer's retry delay.
    Retry,
    /// The job has failed for good, and becomes a dead letter.
    DeadLetter,
    /// Nobody has worked on the job. It is delivered again at once, and this delivery does not count.
    Release,
    /// Nobody can work on the job yet. It is delivered again after the delay, and this delivery does not count.
    Defer(Duration),
    /// The job has failed, and is delivered again after this delay, which is 7 days at most.
    RetryIn(Duration),
}

/// The outcome of one delivery, or a warning.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum WorkerEvent {
    /// A job is done and acknowledged.
    #[non_exhaustive]
    Acknowledged {
        /// The room of the job.
        room_id: RoomId,
        /// The sequence of the job's message.
        sequence: Sequence,
    },
    /// A job has failed.
    Failed(FailedJob),
    /// A message cannot be decrypted, and is delivered again later.
    #[non_exhaustive]
    Deferred {
        /// The message, with an empty body.
        message: Received,
        /// The reason why it cannot be decrypted.
        refusal: Refusal,
    },
    /// A warning about jobs that no handler gets or finishes.
    Notice(Notice),
}

/// A delivery whose handler has failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailedJob {
    /// The room of the job.
    pub room_id: RoomId,
    /// The subject of the job's room.
    pub subject: Arc<str>,
    /// The sequence of the job's message.
    pub sequence: Sequence,
    /// Number of deliveries, including this one.
    pub deliveries: u32,
    /// Maximum number of deliveries that the consumer allows.
    pub deliveries_max: u32,
    /// The reason that the handler gave, or the text of its error.
    pub reason: String,
    /// True if the job has become a dead letter. A consumer that already has the maximum number of dead letters retries
    /// the job instead.
    pub is_dead: bool,
    /// The delay before the retry, if the handler has asked for one and the job is not dead.
    pub delay: Option<Duration>,
}

/// The reason why a worker has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WorkerEnd {
    /// The worker has reached the number of deliveries that [`count`](super::Worker::count) sets.
    Counted,
    /// No job was left, and [`until_empty`](super::Worker::until_empty) is set.
    Empty,
    /// The signal of [`shutdown_on`](super::Worker::shutdown_on), a handler or the closing bus has shut the worker down.
    Shutdown,
}
