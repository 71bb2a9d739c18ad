//! The SDK's error type: the cause, whether the call may have had an effect, and whether to repeat it.

pub(crate) mod cause;
pub(crate) mod doubt;
pub(crate) mod reason;
pub(crate) mod refusal;
pub(crate) mod remedy;

use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use unibus_proto::code::{GrpcCode, Outcome, Retry};
use unibus_proto::id::NodeId;
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::reason::{METADATA_KEY, Reasons};
use unibus_proto::v1;
use unibus_trust::{DevicesError, RosterError};

pub use unibus_proto::code::ErrorCode;

use crate::error::cause::situation_of_cause;
use crate::error::reason::{Detail, Reason};

/// The `domain` of the gRPC `ErrorInfo` that nodes attach to a status.
const ERROR_INFO_DOMAIN: &str = "unibus";

/// A special circumstance of an error. Together with the error's code, it determines the remedy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Situation {
    /// No special circumstance applies.
    #[default]
    Plain,
    /// A node's certificate is expired or not yet valid by this machine's clock.
    WrongTime,
    /// The server at the address is not a node of the cluster.
    OtherServer,
    /// The file with the keys of this device cannot be read or written.
    KeyStore,
}

impl Situation {
    /// The name that stands for each situation in the metadata of a gRPC status.
    const WIRE_NAMES: [(Self, &str); 3] =
        [(Self::WrongTime, "wrong-time"), (Self::OtherServer, "other-server"), (Self::KeyStore, "key-store")];
}

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Error {
    /// The kind of error, which says whether to repeat the call.
    pub code: ErrorCode,
    /// A description for people, with the found and the expected values and often a remedy.
    pub message: String,
    /// The minimum time to wait before a retry, if the node asks for one.
    pub retry_after: Option<Duration>,
    /// The leader of the Raft group that the call needed, if the answering node knows that leader.
    pub leader: Option<NodeId>,
    /// Whether the call certainly had no effect, or may have had one.
    pub outcome: Outcome,
    /// For `SEQUENCE_MISMATCH` and `OUT_OF_ORDER`: the number that the node expected next.
    pub expected: Option<u64>,
    /// For `OUT_OF_RANGE`: the lowest and the highest sequence that can be read.
    pub range: Option<(u64, u64)>,
    /// A special circumstance that affects the [remedy](Self::remedy), such as a wrong clock.
    pub situation: Situation,
    /// The causes that [`has`](Self::has) reports.
    pub(crate) reasons: Reasons,
    /// The code of the last failure, if `OUTCOME_UNKNOWN` has replaced it.
    pub(crate) replaced_code: Option<ErrorCode>,
    /// Boxed, because few errors have one, and every `Result` is as large as its error.
    pub(crate) detail: Option<Box<Detail>>,
}

impl Error {
    /// Creates an error with the code's default outcome, and without optional details.
    #[doc(hidden)]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            retry_after: None,
            leader: None,
            outcome: code.outcome(),
            expected: None,
            range: None,
            situation: Situation::Plain,
            reasons: Reasons::default(),
            replaced_code: None,
            detail: None,
        }
    }

    /// Returns whether the same call may succeed later or at another node.
    pub fn is_transient(&self) -> bool {
        matches!(self.code.retry(), Retry::Safe | Retry::SameId) && !self.has(Reason::SourceConsumed)
    }

    /// Creates the `UNREACHABLE` error for a node to which nothing could be sent.
    pub(crate) fn unreachable(address: &str, cause: &dyn fmt::Display) -> Self {
        let cause = cause.to_string();
        let situation = situation_of_cause(&cause);
        let error = Self {
            situation,
            ..Self::new(ErrorCode::Unreachable, format!("node {address} cannot be reached: {cause}"))
        };
        if cause == Reason::UnknownAuthority.phrase() { error.because(Reason::UnknownAuthority) } else { error }
    }

    /// Creates the `OUTCOME_UNKNOWN` error for a call that got no answer, and so may have been carried out.
    pub(crate) fn outcome_unknown(what: impl fmt::Display) -> Self {
        Self::new(ErrorCode::OutcomeUnknown, what.to_string())
    }

    /// Chooses which error of two attempts to report. Returns the earlier error `before` if it is a node's answer while
    /// `self` only says `UNREACHABLE`. Otherwise returns `self`.
    pub(crate) fn or_earlier_answer(self, before: Option<Self>) -> Self {
        before.filter(|before| self.code == ErrorCode::Unreachable && before.is_answer()).unwrap_or(self)
    }

    /// Returns whether the error is a node's answer, and not the lack of one.
    fn is_answer(&self) -> bool {
        !matches!(self.code, ErrorCode::Unreachable | ErrorCode::OutcomeUnknown)
    }

    /// Appends the total time of all attempts (`waited`) to the message of an `OUTCOME_UNKNOWN` error, which otherwise
    /// mentions only how long the last attempt waited. Other errors stay unchanged.
    pub(crate) fn after_retries(self, waited: Duration) -> Self {
        if self.code != ErrorCode::OutcomeUnknown {
            return self;
        }
        Self { message: format!("{}; gave up after {:.1} s of attempts", self.message, waited.as_secs_f64()), ..self }
    }

    /// Converts a gRPC status into an error. A status without unibus details (from a proxy, a broken stream or a
    /// deadline) becomes `OUTCOME_UNKNOWN`, because it does not say whether the call was carried out.
    pub(crate) fn from_status(status: &Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info().filter(|info| info.domain == ERROR_INFO_DOMAIN);
        let Some(info) = info else {
            let why = status.message();
            let why = if why.is_empty() { status.code().description() } else { why };
            return Self::outcome_unknown(format_args!("the answer was lost: {why}"));
        };
        let number = |name: &str| info.metadata.get(name).and_then(|text| text.parse::<u64>().ok());
        let code = info.reason.parse().unwrap_or_else(|()| closest_known_code(status.code()));
        let outcome = match info.metadata.get("outcome").map(String::as_str) {
            Some("none") => Outcome::None,
            Some(_) => Outcome::Unknown,
            None => code.outcome(),
        };
        let error = Self {
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
            leader: number("leader").filter(|&id| id != 0).map(NodeId),
            expected: number("expected"),
            range: number("floor").zip(number("head")),
            situation: info.metadata.get("situation").map_or(Situation::Plain, |found| {
                let named = Situation::WIRE_NAMES.into_iter().find(|(_, name)| name == found);
                named.map_or(Situation::Plain, |(situation, _)| situation)
            }),
            ..Self::new(code, status.message())
        };
        error.with_cause(info.metadata.get(METADATA_KEY).map_or("", String::as_str)).with_outcome(outcome)
    }

    /// Parses the failure of a request on a publish stream.
    pub(crate) fn from_failure(failure: &v1::Failure, leader: u64) -> Self {
        let code = failure.code.parse().unwrap_or(ErrorCode::VersionSkew);
        let error = Self {
            retry_after: (failure.retry_after_ms != 0).then(|| Duration::from_millis(failure.retry_after_ms)),
            leader: (leader != 0).then_some(NodeId(leader)),
            ..Self::new(code, failure.message.clone())
        };
        let outcome = if failure.outcome == "none" { Outcome::None } else { Outcome::Unknown };
        error.with_cause(&failure.cause).with_outcome(outcome)
    }

    /// Converts the state machine's rejection of a command into an error. A rejected command has had no effect.
    pub(crate) fn from_reject(reject: &v1::Reject) -> Self {
        Self {
            outcome: Outcome::None,
            expected: Some(reject.expected),
            range: Some((reject.floor, reject.head)),
            ..Self::new(reject.error_code(), reject.message.clone())
        }
        .with_cause(reject.reason().map_or("", Reason::name))
    }

    /// Converts the error into the gRPC status that a node would send for it.
    pub(crate) fn into_status(self) -> Status {
        let mut details = ErrorDetails::new();
        let situation = Situation::WIRE_NAMES.into_iter().find(|(situation, _)| *situation == self.situation);
        let cause = Reason::ALL.iter().find(|reason| self.has(**reason));
        let metadata = [
            Some(("outcome", self.outcome.as_str())),
            situation.map(|(_, name)| ("situation", name)),
            cause.map(|cause| (METADATA_KEY, cause.name())),
        ];
        let metadata = metadata.into_iter().flatten().map(|(key, value)| (key.to_owned(), value.to_owned()));
        #[allow(clippy::disallowed_types, reason = "tonic-types takes no other map")]
        details.set_error_info(self.code.as_str(), ERROR_INFO_DOMAIN, std::collections::HashMap::from_iter(metadata));
        Status::with_error_details(Code::from_i32(self.code.grpc() as i32), self.message, details)
    }
}

/// Maps a gRPC status code to the closest error code. It is the fallback when a newer node sends an error code that
/// this client does not know.
fn closest_known_code(code: Code) -> ErrorCode {
    let same = |known: &&ErrorCode| known.grpc() as i32 == code as i32;
    match code {
        Code::Unknown | Code::Internal => ErrorCode::OutcomeUnknown,
        Code::Unavailable => ErrorCode::Draining,
        _ if code as i32 == GrpcCode::Aborted as i32 => ErrorCode::VersionSkew,
        _ => ErrorCode::ALL.iter().find(same).copied().unwrap_or(ErrorCode::VersionSkew),
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

impl std::error::Error for Error {}

impl From<RosterError> for Error {
    fn from(error: RosterError) -> Self {
        Self::new(ErrorCode::Corrupt, error.to_string())
    }
}

impl From<DevicesError> for Error {
    fn from(error: DevicesError) -> Self {
        let message = format!(
            "{error}. Either {NODE_LIES} (it is faulty or compromised), or the cluster has lost data, for example in \
             a restore from a backup; nothing was sent"
        );
        Self::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::from_status(&status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse<const N: usize>(code: Code, reason: &str, domain: &str, metadata: [(&str, &str); N]) -> Error {
        let mut details = ErrorDetails::new();
        let metadata = metadata.map(|(name, value)| (name.to_owned(), value.to_owned()));
        details.set_error_info(reason, domain, metadata).set_retry_info(Some(Duration::from_millis(30)));
        Error::from_status(&Status::with_error_details(code, "said", details))
    }

    #[test]
    fn reads_the_details_of_a_node() {
        let metadata = [("outcome", "none"), ("leader", "3"), ("expected", "7"), ("floor", "2"), ("head", "9")];
        let error = parse(Code::Unavailable, "NOT_LEADER", "unibus", metadata);
        assert_eq!((error.code, error.outcome), (ErrorCode::NotLeader, Outcome::None));
        assert_eq!((error.leader, error.expected, error.range), (Some(NodeId(3)), Some(7), Some((2, 9))));
        assert_eq!((error.retry_after, &*error.message), (Some(Duration::from_millis(30)), "said"));
    }

    #[test]
    fn a_named_cause_holds_whatever_the_message_says() {
        let named = |name| parse(Code::ResourceExhausted, "DISK_FULL", "unibus", [("cause", name)]);
        assert!(named("ROOM_FULL").has(Reason::RoomFull));
        assert_eq!(named("SOMETHING_NEW").message, "said");

        let streamed = |message: &str, cause: &str| {
            let failure = v1::Failure {
                code: "DISK_FULL".into(),
                message: message.into(),
                outcome: "none".into(),
                cause: cause.into(),
                ..v1::Failure::default()
            };
            Error::from_failure(&failure, 0)
        };
        assert!(streamed("reworded", "ROOM_FULL").has(Reason::RoomFull));
        assert!(!streamed("reworded", "").has(Reason::RoomFull));
        let quoted = streamed("a room named 'no space left in its quota' is not there", "");
        assert!(!quoted.has(Reason::RoomFull), "only the name counts");
    }

    #[test]
    fn a_status_without_our_details_says_nothing_about_the_outcome() {
        for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Internal, Code::Cancelled, Code::NotFound] {
            let error = Error::from_status(&Status::new(code, "from a proxy"));
            assert_eq!((error.code, error.outcome), (ErrorCode::OutcomeUnknown, Outcome::Unknown));
            assert!(error.is_transient());
        }
        assert_eq!(parse(Code::NotFound, "ROOM_NOT_FOUND", "proxy", []).code, ErrorCode::OutcomeUnknown);
    }

    #[test]
    fn a_newer_node_is_understood_by_its_status() {
        let parsed = |code| parse(code, "SOMETHING_NEW", "unibus", [("outcome", "none")]);
        assert_eq!(parsed(Code::PermissionDenied).code, ErrorCode::Forbidden);
        assert_eq!(parsed(Code::Unavailable).code, ErrorCode::Draining);
        assert_eq!(parsed(Code::Aborted).code, ErrorCode::VersionSkew);
        assert_eq!(parsed(Code::Unknown).code, ErrorCode::OutcomeUnknown);
        assert!(!parsed(Code::FailedPrecondition).is_transient());
    }

    #[test]
    fn an_error_survives_its_status() {
        for &code in ErrorCode::ALL {
            let error = Error::new(code, "why");
            assert_eq!(Error::from_status(&error.clone().into_status()), error);
        }
        for (situation, _) in Situation::WIRE_NAMES {
            let error = Error { situation, ..Error::new(ErrorCode::Unreachable, "why") };
            assert_eq!(Error::from_status(&error.clone().into_status()), error);
        }
    }
}
