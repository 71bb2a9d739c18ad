//! The identities under which nodes have taken part in the cluster.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::{DirectoryId, NodeId};

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Healing {
    /// The directories in which each id has voted or followed a leader.
    pub directories: BTreeMap<NodeId, BTreeSet<DirectoryId>>,
    /// The ids that became ready on their old disks after they were removed.
    pub revived: Vec<NodeId>,
}
