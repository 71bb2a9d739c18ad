//! Starts of nodes with an older copy of their directory.

use std::collections::BTreeMap;

use unibus_proto::id::{NodeId, RoomId};

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OldCopies {
    /// Each start with an older copy, in order of time.
    pub starts: Vec<Start>,
}

/// A start of a node with an older copy of its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The node.
    pub node: NodeId,
    /// Its result.
    pub outcome: Outcome,
}

/// Result of a start with an older copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The node takes no part, and reports that its copy is older.
    Refused,
    /// A node reports a conflict between what it has committed and what others have, or the copy is refused after it
    /// has taken part.
    Conflict,
    /// No node objects.
    Accepted {
        /// Rooms that end before what was acknowledged: the last acknowledged sequence, and the last one stored.
        missing: BTreeMap<RoomId, (u64, u64)>,
    },
}
