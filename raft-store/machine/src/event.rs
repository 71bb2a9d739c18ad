//! The input and output of the state machine. An [`Entry`] identifies a position in the Raft log, and [`Applied`] holds
//! the result of applying it. Events report what has happened, so that the node can update its files and notify its
//! subscribers.

pub use unibus_proto::delivery::StoredDelivery;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::principal::Principal;
use unibus_proto::subject::Subject;
use unibus_proto::{log, v1};

use crate::deletion::rewrite::{Gaps, Rewrite};

/// The position of an entry in a Raft log. The entry's time is not stored here: it is the `at_ms` of the entry's
/// proposal, or the previous entry's time if that is later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The Raft group whose log contains the entry.
    pub group: GroupId,
    /// The entry's index in the Raft log.
    pub index: u64,
    /// The Raft term in which the entry was created.
    pub term: u64,
}

/// The result of applying a log entry. It is the same on every replica.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The reply for the node that proposed the entry.
    pub reply: log::Reply,
    /// The changes that the entry has caused and that the node must act on, in order.
    pub events: Vec<Event>,
}

/// A change that results from applying a log entry, and on which the node acts by updating files or notifying
/// subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Consecutive entries were added to one room. The node must append them to the shard's open segment.
    Appended {
        /// Number of the open segment.
        segment: u64,
        /// The room that got the entries.
        room: RoomId,
        /// The entries, ascending by sequence.
        deliveries: Vec<StoredDelivery>,
    },
    /// The segment is complete; everything that follows goes to `segment + 1`.
    SegmentCut {
        /// Number of the completed segment.
        segment: u64,
    },
    /// The length and hash of a complete segment were committed. The node must compare its own file with them.
    SegmentSealed {
        /// Number of the sealed segment.
        segment: u64,
        /// Length of the segment file, in bytes.
        length: u64,
        /// BLAKE3 hash of the segment file.
        hash: [u8; 32],
    },
    /// All entries of a sealed segment file were deleted from their rooms, so nobody reads the file any more.
    SegmentDropped {
        /// Number of the dropped segment. For a rewritten file, this is its last segment.
        segment: u64,
    },
    /// Sealed segment files were replaced by a single rewritten file. Each node writes that file from its own copies of
    /// the old ones.
    SegmentsRewritten(Box<Rewrite>),
    /// Like [`SegmentsRewritten`](Self::SegmentsRewritten), for a file that also lacks entries above their rooms' floors.
    SegmentsRewrittenWithGaps(Box<Rewrite>, Gaps),
    /// A member joined, left or got another role. Only shards emit this event.
    MemberChanged {
        /// The room whose membership changed.
        room: RoomId,
        /// The user who joined, left or got another role.
        user: Handle,
        /// The new role; `None` if the user is no longer a member.
        role: Option<v1::RoomRole>,
    },
    /// A room was created. Only shards emit this event.
    RoomCreated {
        /// The new room.
        room: RoomId,
    },
    /// A room was removed, and will get no further entries. Only shards emit this event.
    RoomClosed {
        /// The removed room.
        room: RoomId,
    },
    /// A key, a lock or a schedule was put or removed. Only shards emit this event.
    StateChanged {
        /// The room whose state changed.
        room: RoomId,
        /// Whether the entry is a key, a lock or a schedule.
        kind: v1::StateKind,
        /// The name of the key, lock or schedule.
        name: String,
        /// The revision of the change.
        revision: u64,
    },
    /// A room was reserved in the cluster's directory of rooms, or became active there. Only the cluster's metadata
    /// group emits this event.
    DirectoryChanged {
        /// The room's id.
        room: RoomId,
        /// The room's subject.
        subject: Subject,
        /// The shard that stores the room.
        shard: GroupId,
        /// Whether the shard has created the room. False while the room is only reserved.
        active: bool,
    },
    /// A user was added or changed. Only the cluster's metadata group emits this event.
    UserChanged {
        /// The user who was added or changed.
        user: Handle,
    },
    /// The access of a user or a role changed. Only shards emit this event.
    AccessChanged {
        /// The user or role whose access changed.
        principal: Principal,
    },
    /// A user's key was registered or replaced in this shard, or the user's devices changed. Only shards emit this
    /// event.
    DevicesChanged {
        /// The user whose key or devices changed.
        user: Handle,
    },
}
