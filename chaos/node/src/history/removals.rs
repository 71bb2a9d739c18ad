//! Rooms that were purged and removed, and what was seen of them later.

use unibus_proto::id::RoomId;

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removals {
    /// Each acknowledged purge or removal, in order of time.
    pub deleted: Vec<Deleted>,
    /// Each time that a deleted room was found.
    pub seen: Vec<Seen>,
    /// Fetches from a consumer that was moved.
    pub delivered: Vec<Delivered>,
}

/// An acknowledged purge or removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// The room.
    pub room: RoomId,
    /// The first sequence that a purge left; `None` if the whole room was removed.
    pub below: Option<u64>,
    /// Time of the answer.
    pub at: u64,
}

/// A room that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The room.
    pub room: RoomId,
    /// The node, or the replica.
    pub node: String,
    /// Time of the request.
    pub asked: u64,
    /// The first sequence that it has there.
    pub floor: u64,
}

/// A fetch from a consumer that was moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// Its position.
    pub to: u64,
    /// True if it was paused.
    pub is_paused: bool,
    /// The first message that it delivered.
    pub first: Option<u64>,
}
