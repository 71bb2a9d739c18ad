//! The error type of the service.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::reason::{METADATA_KEY, Reason};
use unibus_proto::v1::{self, Reject};

/// A failed request. The message names the step, the object, what was found, what was expected, and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Failure {
    /// The error code; tells whether the request had an effect and whether to retry.
    pub code: ErrorCode,
    /// The human-readable explanation.
    pub message: String,
    /// Time to wait before a retry; `None` if there is no recommended delay.
    pub retry_after: Option<Duration>,
    /// Machine-readable details as name and value. The names are `cause`, `expected`, `floor`, `head` and `leader`.
    pub facts: Vec<(&'static str, String)>,
}

/// The result of a request.
pub type Outcome<T> = Result<T, Failure>;

impl Failure {
    /// Creates a failure without a retry delay or machine-readable details.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), retry_after: None, facts: Vec::new() }
    }

    /// Creates an `Invalid` failure, for a malformed request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Invalid, message)
    }

    /// Creates an `Unauthenticated` failure, for a caller without a valid sign-in.
    pub fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Unauthenticated, message)
    }

    /// Creates a `Forbidden` failure, for a caller who lacks the necessary right.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Forbidden, message)
    }

    /// Adds the time after which a retry may help.
    #[must_use]
    pub fn after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    /// Adds a machine-readable detail to the failure.
    #[must_use]
    pub fn fact(mut self, name: &'static str, value: impl ToString) -> Self {
        self.facts.push((name, value.to_string()));
        self
    }

    /// Adds the machine-readable name of the failure's cause. The message must also contain the fixed phrase of
    /// `reason`, because released clients match that phrase.
    #[must_use]
    pub(crate) fn with_cause(self, reason: Reason) -> Self {
        debug_assert!(reason.is_in(&self.message), "{self} lacks the phrase of {reason:?}");
        self.fact(METADATA_KEY, reason.name())
    }

    /// Converts the failure to the protobuf message that reports it on a publish stream.
    pub fn to_message(&self) -> v1::Failure {
        let cause = self.facts.iter().find(|(name, _)| *name == METADATA_KEY);
        v1::Failure {
            code: self.code.as_str().into(),
            message: self.message.clone(),
            outcome: self.code.outcome().as_str().into(),
            retry_after_ms: self.retry_after.map_or(0, |wait| wait.as_millis() as u64),
            retry: self.code.retry().as_str().into(),
            cause: cause.map(|(_, name)| name.clone()).unwrap_or_default(),
        }
    }
}

impl From<Reject> for Failure {
    fn from(reject: Reject) -> Self {
        let code = reject.error_code();
        let failure = match reject.reason() {
            Some(reason) => Self::new(code, reject.message).with_cause(reason),
            None => Self::new(code, reject.message),
        };
        match code {
            ErrorCode::OutOfRange => failure.fact("floor", reject.floor).fact("head", reject.head),
            ErrorCode::OutOfOrder | ErrorCode::SequenceMismatch => failure.fact("expected", reject.expected),
            _ => failure,
        }
    }
}

impl From<unibus_proto::id::InvalidId> for Failure {
    fn from(error: unibus_proto::id::InvalidId) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<unibus_proto::subject::InvalidSubject> for Failure {
    fn from(error: unibus_proto::subject::InvalidSubject) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<unibus_proto::signed::SignatureError> for Failure {
    fn from(error: unibus_proto::signed::SignatureError) -> Self {
        Self::invalid(error.to_string())
    }
}
