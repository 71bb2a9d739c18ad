//! Jobs that are published with ids to the rooms of a filter, and their deliveries to its workers.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::RoomId;

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Jobs {
    /// The sequences at which nodes have acknowledged or delivered each id of a room.
    pub places: BTreeMap<(RoomId, String), BTreeSet<u64>>,
    /// Jobs that a worker has begun to acknowledge.
    pub done: BTreeSet<(RoomId, u64)>,
    /// Rooms whose removal has begun.
    pub removed: BTreeSet<RoomId>,
    /// The ids that were known when the workers of the healed cluster began; set once they have found nothing more to do.
    pub due: BTreeSet<(RoomId, String)>,
}
