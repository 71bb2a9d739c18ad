//! The input and output of the machine: an [`Entry`] names a place in the log, [`Applied`] holds the results.
//! Events are in the past tense; a node updates its files and its subscribers by them.

pub use unibus_proto::delivery::StoredDelivery;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::principal::Principal;
use unibus_proto::subject::Subject;
use unibus_proto::{log, v1};

use crate::deletion::rewrite::Rewrite;

/// The place of a proposal in the log. Its time is the proposal's `at_ms`; the machine never lets log time go
/// back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The group whose log it is.
    pub group: GroupId,
    /// Raft index.
    pub index: u64,
    /// Raft term.
    pub term: u64,
}

/// The result of an entry, the same on every replica.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The answer for the proposer.
    pub reply: log::Reply,
    /// The events, in order.
    pub events: Vec<Event>,
}

/// A change that the node acts on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Consecutive entries of one room, for the open segment of the shard.
    Appended {
        /// The open segment.
        segment: u64,
        /// The room.
        room: RoomId,
        /// The entries, ascending by sequence.
        deliveries: Vec<StoredDelivery>,
    },
    /// The segment is complete; everything that follows goes to `segment + 1`.
    SegmentCut {
        /// The complete segment.
        segment: u64,
    },
    /// The log sealed a segment; the node compares its own file with it.
    SegmentSealed {
        /// The sealed segment.
        segment: u64,
        /// Bytes of the file.
        length: u64,
        /// BLAKE3 of the file.
        hash: [u8; 32],
    },
    /// All entries of a sealed segment are below the floors of their rooms: nobody reads the file any more.
    SegmentDropped {
        /// The dropped segment; the last one of a rewritten file.
        segment: u64,
    },
    /// Sealed files were replaced by one, which each node writes from them.
    SegmentsRewritten(Box<Rewrite>),
    /// A member joined, left or got another role (shard).
    MemberChanged {
        /// The room.
        room: RoomId,
        /// The member.
        user: Handle,
        /// The new role; `None` if the user is no longer a member.
        role: Option<v1::RoomRole>,
    },
    /// A room was created (shard).
    RoomCreated {
        /// The new room.
        room: RoomId,
    },
    /// A room was removed: nothing follows (shard).
    RoomClosed {
        /// The removed room.
        room: RoomId,
    },
    /// A key, a lock or a schedule was put or removed (shard).
    StateChanged {
        /// The room.
        room: RoomId,
        /// The kind of the entry.
        kind: v1::StateKind,
        /// Its name.
        name: String,
        /// The revision of the change.
        revision: u64,
    },
    /// A room was reserved or became active (meta).
    DirectoryChanged {
        /// The room.
        room: RoomId,
        /// Its subject.
        subject: Subject,
        /// The shard that orders it.
        shard: GroupId,
        /// True once the shard has created it.
        active: bool,
    },
    /// A user was added or changed (meta).
    UserChanged {
        /// The user.
        user: Handle,
    },
    /// The access of a user or a role changed (shard).
    AccessChanged {
        /// The user or role.
        principal: Principal,
    },
    /// A user's key was pinned, or their devices changed (shard).
    DevicesChanged {
        /// The user.
        user: Handle,
    },
}
