//! The system's only error code type. Each code answers three questions: the gRPC status, whether to retry, and
//! whether the request took effect.

use std::fmt;
use std::str::FromStr;

use crate::v1::Reject;

/// Whether and how the caller may retry a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Do not retry: the same request gets the same answer.
    Never,
    /// Retry at once, or after the suggested delay. The request had no effect.
    Safe,
    /// Retry after removing the cause: read again, resend from the expected number, open a new producer, rejoin, or
    /// sign in.
    AfterRepair,
    /// Retry only with the same message id or request id, because the request may have taken effect.
    SameId,
}

impl Retry {
    /// Returns the value that stands for this retry rule in the metadata of an `ErrorInfo`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::Safe => "safe",
            Self::AfterRepair => "after_repair",
            Self::SameId => "same_id",
        }
    }
}

/// Whether a failed request may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request had no effect.
    None,
    /// The request may have taken effect.
    Unknown,
}

impl Outcome {
    /// Returns the value that stands for this outcome in the metadata of an `ErrorInfo`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Unknown => "unknown",
        }
    }
}

macro_rules! codes {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal, $grpc:ident, $retry:ident, $outcome:ident;)*) => {
        /// The reason why a request failed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ErrorCode { $($(#[doc = $doc])* $name,)* }

        impl ErrorCode {
            /// All codes.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The name in UPPER_SNAKE, as in `ErrorInfo.reason` and `Reject.code`.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The meaning of the code, in a sentence or two.
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*).trim_ascii(),)* }
            }

            /// The gRPC status with which this error is reported.
            pub fn grpc(self) -> GrpcCode {
                match self { $(Self::$name => GrpcCode::$grpc,)* }
            }

            /// Returns whether and how the caller may try again.
            pub fn retry(self) -> Retry {
                match self { $(Self::$name => Retry::$retry,)* }
            }

            /// Returns whether the request took effect.
            pub fn outcome(self) -> Outcome {
                match self { $(Self::$name => Outcome::$outcome,)* }
            }
        }

        impl FromStr for ErrorCode {
            type Err = ();

            fn from_str(text: &str) -> Result<Self, ()> {
                match text { $($text => Ok(Self::$name),)* _ => Err(()) }
            }
        }
    };
}

codes! {
    /// The request contains a malformed name, subject, frame, signature or document, or has an invalid size.
    Invalid = "INVALID", InvalidArgument, Never, None;
    /// The caller is not signed in, or the sign-in is no longer valid. Sign in again.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, AfterRepair, None;
    /// The caller may read the object but lacks the right for this operation, or has been revoked.
    Forbidden = "FORBIDDEN", PermissionDenied, Never, None;
    /// The room does not exist, or the caller may not read it.
    RoomNotFound = "ROOM_NOT_FOUND", NotFound, Never, None;
    /// The user does not exist.
    UserNotFound = "USER_NOT_FOUND", NotFound, Never, None;
    /// The device does not exist, or is no longer active.
    DeviceNotFound = "DEVICE_NOT_FOUND", NotFound, Never, None;
    /// The caller has no consumer with this name in the room.
    ConsumerNotFound = "CONSUMER_NOT_FOUND", NotFound, Never, None;
    /// An object with this name or id already exists.
    AlreadyExists = "ALREADY_EXISTS", AlreadyExists, Never, None;
    /// A signed document, such as a roster event, is not based on the latest version. Read the latest version and sign
    /// again.
    SequenceMismatch = "SEQUENCE_MISMATCH", Aborted, AfterRepair, None;
    /// The encrypted room has switched to new keys since the message was encrypted. Encrypt the message again with a
    /// new key.
    EpochStale = "EPOCH_STALE", FailedPrecondition, AfterRepair, None;
    /// The room is encrypted, but the message is not.
    NotEncrypted = "NOT_ENCRYPTED", InvalidArgument, Never, None;
    /// The message's producer number is not the next one expected. Send the earlier messages first, then this one
    /// again.
    OutOfOrder = "OUT_OF_ORDER", Aborted, AfterRepair, None;
    /// The producer is unknown or has expired. Open a new producer.
    UnknownProducer = "UNKNOWN_PRODUCER", Aborted, AfterRepair, None;
    /// The message id or request id was already used with different content.
    IdReused = "ID_REUSED", Aborted, Never, None;
    /// The room has been removed.
    RoomClosed = "ROOM_CLOSED", FailedPrecondition, Never, None;
    /// The request needs a newer version of the nodes, or uses a feature that this version does not support.
    VersionSkew = "VERSION_SKEW", FailedPrecondition, Never, None;
    /// The requested sequence number has been deleted from the room, or the room has not reached it yet. The error
    /// gives the valid range (`floor` to `head`).
    OutOfRange = "OUT_OF_RANGE", OutOfRange, AfterRepair, None;
    /// The caller has sent too many requests. Wait for the time given in the error, then retry.
    RateLimited = "RATE_LIMITED", ResourceExhausted, Safe, None;
    /// A quota or a limit on the number of objects has been reached.
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted, Never, None;
    /// The node is overloaded or behind, or the subscriber has fallen behind. Wait for the time given in the error and
    /// retry, or resume the subscription.
    Overloaded = "OVERLOADED", ResourceExhausted, Safe, None;
    /// A node is low on disk space, most nodes are nearly out of open files, or the room has reached its quota.
    /// Nothing was stored.
    DiskFull = "DISK_FULL", ResourceExhausted, Safe, None;
    /// This node is not the leader of the Raft group, and refused the request before writing it to the log.
    NotLeader = "NOT_LEADER", Unavailable, Safe, None;
    /// The Raft group has no leader, because it lacks a quorum or an election is under way, or the nodes' clocks
    /// differ so much that the write could expire or fire early. Nothing was written to the log.
    NoLeader = "NO_LEADER", Unavailable, Safe, None;
    /// This node cannot serve the request: it is shutting down, it is cut off from the leader, its disk is full, or the
    /// user has too many connections to it. Use another node.
    Draining = "DRAINING", Unavailable, Safe, None;
    /// The node could not be reached, so the request was not sent.
    Unreachable = "UNREACHABLE", Unavailable, Safe, None;
    /// No program serves the requests of the room, so the request was not sent to any.
    NoReplier = "NO_REPLIER", Unavailable, Safe, None;
    /// The request was submitted, but its result is unknown. It may have taken effect.
    OutcomeUnknown = "OUTCOME_UNKNOWN", Unknown, SameId, Unknown;
    /// The handler of a service has failed, perhaps after a part of its work. The Rust SDK and the gate report this code,
    /// and the other SDKs a `ServiceError`.
    ServiceFailed = "SERVICE_FAILED", Aborted, Never, None;
    /// The node found that stored data is damaged, and does not serve that data.
    Corrupt = "CORRUPT", DataLoss, Never, None;
    /// The request ran into a bug in unibus.
    Internal = "INTERNAL", Internal, SameId, Unknown;
}

/// The gRPC status codes that unibus uses, by their standard numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum GrpcCode {
    Unknown = 2,
    InvalidArgument = 3,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Reject {
    /// Creates a rejection. `message` should state what was found, what was expected, and a remedy.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code: code.as_str().into(), message: message.into(), ..Self::default() }
    }

    /// Parses the rejection's error code. A code that this version does not know becomes [`ErrorCode::VersionSkew`].
    pub fn error_code(&self) -> ErrorCode {
        self.code.parse().unwrap_or(ErrorCode::VersionSkew)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_parse_back() {
        for &code in ErrorCode::ALL {
            assert_eq!(code.as_str().parse(), Ok(code));
        }
    }

    #[test]
    fn only_unknown_outcomes_need_the_same_id() {
        for &code in ErrorCode::ALL {
            assert_eq!(code.outcome() == Outcome::Unknown, code.retry() == Retry::SameId, "{code}");
        }
    }
}
