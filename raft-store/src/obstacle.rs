//! Classifies the reasons why a node cannot open a stream to a peer, or is not ready. No other module parses such texts.
//!
//! On the wire, a refusal is a stable lower-case word, then ": " and an explanation. Nodes of all versions write and
//! read these words, so they never change. The network reports its failures only as text, part of which comes from the
//! peer.

use std::fmt;

use crate::env::NetError;
use crate::stream::StreamError;

/// Stable prefix of the error text with which a peer refuses a node whose settings differ from its own.
pub const SETTINGS: &str = "settings: ";
/// Stable prefix of the error text with which a peer refuses a node that was removed from the cluster.
pub const REMOVED: &str = "removed: ";
/// Stable prefix of the error text with which a peer refuses a kind of stream that its version does not know.
pub const UNKNOWN_PURPOSE: &str = "purpose: ";
/// Stable prefix of the error text of a node whose committed entries contradict those of its peers.
pub const CONFLICT: &str = "conflict: ";
/// Stable prefix of the error text of a node that was started from an older copy of its data directory.
pub const OLDER_COPY: &str = "older copy: ";
/// Stable prefix of the reason for being unready that a node gives if it lacks disk space or file descriptors.
pub const STORAGE_SHORTAGE: &str = "takes no new messages: ";
/// The phrase in a network error which means that a peer's host name could not be resolved.
pub const LOOK_UP_FAILED: &str = "its name cannot be looked up";

/// The phrase in a TLS error which means that the node at the address has another id than the one that was dialled.
const WRONG_ID_PHRASE: &str = "certificate not valid for name";
/// The phrase in a QUIC error which means that one side has rejected the other's certificate.
const TLS_FAILURE_PHRASE: &str = "cryptographic handshake failed";
/// The phrases in a network error which mean that the peer did not answer.
const TIMEOUT_PHRASES: [&str; 3] = ["no answer", "did not answer", "timed out"];

/// The reason that a peer has given for refusing to work with this node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The two nodes differ in a setting that must be the same everywhere.
    Settings,
    /// This node was removed from the cluster, with the peer's explanation.
    Removed(String),
    /// The peer runs an earlier version, which does not know the purpose of the stream.
    UnknownPurpose,
    /// The peer has committed entries that conflict with those of other nodes, and therefore stays out of the cluster.
    Conflict,
    /// The peer runs on an older copy of its data directory, and therefore stays out of the cluster.
    OlderCopy,
    /// Any other reason. Nodes do not handle it specially.
    Other,
}

impl Refusal {
    /// Classifies the text that a peer sent when it refused a stream or reported that it is not ready.
    pub fn decode(why: &str) -> Self {
        match why.strip_prefix(REMOVED) {
            Some(explanation) => Self::Removed(explanation.into()),
            None if why.starts_with(SETTINGS) => Self::Settings,
            None if why.starts_with(UNKNOWN_PURPOSE) => Self::UnknownPurpose,
            None if why.starts_with(CONFLICT) => Self::Conflict,
            None if why.starts_with(OLDER_COPY) => Self::OlderCopy,
            None => Self::Other,
        }
    }
}

/// Returns true if `why`, a reason for being unready, is a lack of disk space or file descriptors. A node without
/// other reasons still votes and follows its leaders, so the quorum may depend on it.
pub fn is_storage_shortage(why: &str) -> bool {
    why.starts_with(STORAGE_SHORTAGE)
}

/// The category of a failure to reach a peer ([`Obstacle`]).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The peer has refused the stream.
    Refused(Refusal),
    /// The node at the address has another id than the one that was dialled.
    OtherId,
    /// One side has rejected the certificate of the other.
    Untrusted,
    /// The peer's host name could not be resolved.
    Unresolved,
    /// The peer did not answer in time.
    Silent,
    /// Any other failure. Nodes do not handle it specially.
    Other,
}

impl Cause {
    /// Classifies a network error by its text.
    pub fn of_network(error: &impl fmt::Display) -> Self {
        let why = error.to_string();
        match why {
            // A wrong id also fails the handshake, and a look-up can time out.
            _ if why.contains(WRONG_ID_PHRASE) => Self::OtherId,
            _ if why.contains(TLS_FAILURE_PHRASE) => Self::Untrusted,
            _ if why.contains(LOOK_UP_FAILED) => Self::Unresolved,
            _ if TIMEOUT_PHRASES.iter().any(|words| why.contains(words)) => Self::Silent,
            _ => Self::Other,
        }
    }

    /// Classifies a failure to open a stream.
    pub fn of_stream(error: &StreamError) -> Self {
        match error {
            StreamError::Net(error) => Self::of_network(error),
            StreamError::Refused { why, .. } => Self::Refused(Refusal::decode(why)),
            StreamError::Rejected { .. } => Self::Other,
        }
    }
}

/// The reason why a request to a peer has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
#[non_exhaustive]
pub struct Obstacle {
    /// The category of the failure, which decides how this node reacts.
    pub cause: Cause,
    /// The human-readable explanation.
    pub text: String,
}

impl Obstacle {
    /// Creates the error for a failed request to a peer, from the failure's category and a human-readable explanation.
    pub fn new(cause: Cause, text: impl fmt::Display) -> Self {
        Self { cause, text: text.to_string() }
    }

    /// Creates an error of the category `Cause::Other`, which nodes do not handle specially.
    pub fn other(text: impl fmt::Display) -> Self {
        Self::new(Cause::Other, text)
    }

    /// Creates the error for a request that has timed out.
    pub fn timeout() -> Self {
        Self::new(Cause::Silent, "no answer")
    }
}

impl From<StreamError> for Obstacle {
    fn from(error: StreamError) -> Self {
        Self::new(Cause::of_stream(&error), error)
    }
}

impl From<NetError> for Obstacle {
    fn from(error: NetError) -> Self {
        Self::new(Cause::of_network(&error), error)
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::NodeId;

    use super::*;

    #[test]
    fn the_refusals_of_released_nodes_are_understood() {
        let cases = [
            ("settings: shards is 4 on node 2, 8 on node 1", Refusal::Settings),
            ("removed: node 3 was removed", Refusal::Removed("node 3 was removed".into())),
            ("purpose: the stream does not state its purpose", Refusal::UnknownPurpose),
            ("conflict: node 2 has committed other entries", Refusal::Conflict),
            ("older copy: this node's log has 7 frames", Refusal::OlderCopy),
            ("unknown: no answer; removed: settings: ", Refusal::Other),
        ];
        for (why, refusal) in cases {
            let error = StreamError::Refused { peer: NodeId(1), why: why.into() };
            let text = format!("node 1 refused the stream: {why}");
            assert_eq!(Obstacle::from(error), Obstacle::new(Cause::Refused(refusal), text));
        }
    }

    #[test]
    fn failures_of_the_network_are_told_apart() {
        let cases = [
            ("the cryptographic handshake failed: error 42: certificate not valid for name \"n2\"", Cause::OtherId),
            ("the cryptographic handshake failed: error 48: UnknownIssuer", Cause::Untrusted),
            ("its name cannot be looked up: timed out", Cause::Unresolved),
            ("no answer within 2s on UDP", Cause::Silent),
            ("removed: the words of a refusal", Cause::Other),
        ];
        for (why, cause) in cases {
            assert_eq!(Cause::of_stream(&NetError::Unreachable(why.into()).into()), cause, "{why}");
        }
    }
}
