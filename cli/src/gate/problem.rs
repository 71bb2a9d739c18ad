//! Errors of the gate: an HTTP status for simple programs, and JSON that tells whether to retry and whether the
//! request took effect.

use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use unibus_client::state::StateError;
use unibus_client::{Error, Reason};
use unibus_proto::code::{ErrorCode, Retry};

use super::condition::{ABSENT_REVISION, etag};
use super::publish::REUSE_REMEDY;
use crate::base::exit::{Exit, Failure};
use crate::base::output::with_schema;
use crate::base::warning::is_refusal;
use crate::operations::state::{StateFailure, failure};

/// The value of `Retry-After` if the cluster does not suggest a delay.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// An error response of the gate, with its HTTP status and the details for its JSON body.
#[derive(Debug)]
pub struct Problem {
    status: StatusCode,
    failure: Box<Failure>,
    retry_after: Option<Duration>,
    /// The handles of the jobs whose results came too late.
    lost: Vec<String>,
}

impl Problem {
    /// Creates an error that the gate raises itself, with an explicit HTTP status.
    pub fn new(status: StatusCode, code: ErrorCode, message: impl Into<String>) -> Self {
        let failure = Failure { remedy: None, ..Failure::of_code(code, message) };
        Self {
            status,
            failure: failure.into(),
            retry_after: (code.retry() == Retry::Safe).then_some(RETRY_AFTER),
            lost: Vec::new(),
        }
    }

    /// Creates a 400 error for a malformed request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, ErrorCode::Invalid, message)
    }

    /// Creates an error whose `code` is not an [`ErrorCode`], such as `KEY_NOT_FOUND`.
    pub fn named(status: StatusCode, code: &str, message: String) -> Self {
        Self { status, failure: Failure::named(code, message).into(), retry_after: None, lost: Vec::new() }
    }

    /// Adds the current revision of the key, lock or schedule to the error. It is also sent in the `ETag` header.
    pub fn with_revision(mut self, revision: u64) -> Self {
        self.failure.revision = Some(revision);
        self
    }

    /// Adds the handles of the jobs whose results came too late.
    pub fn with_lost(self, lost: Vec<String>) -> Self {
        Self { lost, ..self }
    }

    /// Sets the remedy, the advice on what the caller should do next.
    pub fn remedy(mut self, remedy: impl Into<String>) -> Self {
        *self.failure = self.failure.remedy(remedy);
        self
    }

    /// Returns the HTTP status of the response.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Replaces the HTTP status of the response.
    pub fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Returns the error message, which names the failed step and the reason.
    pub fn message(&self) -> &str {
        &self.failure.message
    }

    /// Returns the JSON body of the response.
    pub fn to_json(&self) -> Value {
        let mut value = with_schema("error", self.failure.to_json());
        value["schema"] = "unibus.gate.v1.error".into();
        if !self.lost.is_empty() {
            value["lost"] = self.lost.clone().into();
        }
        if let Some(object) = value.as_object_mut() {
            object.remove("exit_code");
        }
        value
    }
}

/// The HTTP status for an error code of the cluster.
fn http_status_for(code: ErrorCode) -> StatusCode {
    match code {
        ErrorCode::Invalid | ErrorCode::NotEncrypted => StatusCode::BAD_REQUEST,
        ErrorCode::Forbidden => StatusCode::FORBIDDEN,
        ErrorCode::RoomNotFound | ErrorCode::UserNotFound | ErrorCode::DeviceNotFound | ErrorCode::ConsumerNotFound => {
            StatusCode::NOT_FOUND
        }
        ErrorCode::AlreadyExists | ErrorCode::SequenceMismatch | ErrorCode::EpochStale => StatusCode::CONFLICT,
        ErrorCode::OutOfOrder | ErrorCode::UnknownProducer => StatusCode::CONFLICT,
        ErrorCode::IdReused => StatusCode::UNPROCESSABLE_ENTITY,
        ErrorCode::RoomClosed => StatusCode::GONE,
        ErrorCode::OutOfRange => StatusCode::RANGE_NOT_SATISFIABLE,
        ErrorCode::RateLimited | ErrorCode::QuotaExceeded => StatusCode::TOO_MANY_REQUESTS,
        ErrorCode::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        ErrorCode::Overloaded
        | ErrorCode::NotLeader
        | ErrorCode::NoLeader
        | ErrorCode::NoReplier
        | ErrorCode::Draining
        | ErrorCode::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorCode::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        // The nodes refuse the gate, or it does not understand them: not the caller's fault.
        ErrorCode::Unauthenticated | ErrorCode::VersionSkew | ErrorCode::Corrupt => StatusCode::BAD_GATEWAY,
        ErrorCode::ServiceFailed => StatusCode::BAD_GATEWAY,
        ErrorCode::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let asked_for = error.retry_after;
        let problem = Self::from(Failure::from(error));
        Self { retry_after: asked_for.or(problem.retry_after), ..problem }
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        let failure = failure.with_reuse_remedy(REUSE_REMEDY);
        let code = failure.code.parse().unwrap_or(ErrorCode::Internal);
        let is_safe = failure.retry == "safe";
        let status = match http_status_for(code) {
            _ if is_refusal(&failure) => StatusCode::BAD_REQUEST,
            // An earlier attempt had no answer, so this refusal does not mean that nothing happened.
            _ if failure.retry == "same_id" && code != ErrorCode::Internal => StatusCode::GATEWAY_TIMEOUT,
            // Not 429, which HTTP clients repeat.
            _ if failure.reasons.has(Reason::FileTooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            status => status,
        };
        Self { status, failure: failure.into(), retry_after: is_safe.then_some(RETRY_AFTER), lost: Vec::new() }
    }
}

impl From<StateError> for Problem {
    fn from(error: StateError) -> Self {
        let (status, retry_after) = match error {
            StateError::Failed(error) => return error.into(),
            StateError::ConditionFailed { .. } => (StatusCode::PRECONDITION_FAILED, None),
            StateError::LockHeld { .. } => (StatusCode::CONFLICT, Some(RETRY_AFTER)),
            StateError::LocksPaused { remaining } => (StatusCode::CONFLICT, Some(remaining)),
            // Not 412, after which a caller would read the key and try again.
            StateError::LockLost { .. } => (StatusCode::CONFLICT, None),
            // The gate cannot read or trust a value: not the caller's fault.
            _ => (StatusCode::BAD_GATEWAY, None),
        };
        // A lock has no entity tag.
        let mut failure = failure(error);
        failure.revision.take_if(|_| status == StatusCode::CONFLICT);
        Self { status, failure: failure.into(), retry_after, lost: Vec::new() }
    }
}

impl From<StateFailure> for Problem {
    fn from(refused: StateFailure) -> Self {
        match refused {
            StateFailure::State { error, .. } => Self::from(*error),
            StateFailure::Other(failure) if failure.exit == Exit::Usage && !is_refusal(&failure) => {
                Self::from(Failure { code: ErrorCode::Invalid.as_str().into(), ..*failure })
            }
            StateFailure::Other(failure) => Self::from(*failure),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let kind = [(header::CONTENT_TYPE, "application/json")];
        let mut response = (self.status, kind, format!("{}\n", self.to_json())).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(revision) = self.failure.revision.filter(|revision| *revision != ABSENT_REVISION) {
            response.headers_mut().insert(header::ETAG, etag(revision));
        }
        if let Some(after) = self.retry_after {
            let seconds = after.as_secs_f64().ceil() as u64;
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_never_contradicts_the_answer_below_it() {
        for &code in ErrorCode::ALL {
            let problem = Problem::from(Error::new(code, "x"));
            let json = problem.to_json();
            match &json["retry"] {
                Value::String(retry) if retry == "safe" => {
                    assert!([429, 503, 507].contains(&problem.status.as_u16()), "{code}");
                    assert!(problem.into_response().headers().contains_key(header::RETRY_AFTER), "{code}");
                }
                Value::String(retry) if retry == "same_id" => assert!(problem.status.is_server_error(), "{code}"),
                _ => assert_ne!(problem.status, StatusCode::SERVICE_UNAVAILABLE, "{code}"),
            }
            assert_eq!(json["schema"], "unibus.gate.v1.error");
            assert!(json.get("exit_code").is_none() && json["happened"].is_string());
        }
    }
}
