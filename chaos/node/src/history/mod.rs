//! Observations of a run from outside: answers to clients, deliveries to readers, the contents of each replica at the
//! end, and the replicas' reports in between.

pub mod erasures;
pub mod file;
mod healing;
pub mod in_order;
pub mod keyrings;
pub mod log_time;
pub mod old_copies;
pub mod record;
pub mod registers;
pub mod removals;
mod restored;
pub mod state;
pub mod survivors;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use unibus_proto::id::{GroupId, NodeId, ProducerId, RoomId};

/// Identity of a timeline entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EntryId {
    /// A message, by its id.
    Message(#[serde(with = "file::text")] ProducerId, u64),
    /// A roster event, by a hash of its payload.
    Roster(u64),
}

/// An entry of a timeline. The workload gives each message a unique body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    /// Sequence in the room.
    pub sequence: u64,
    /// Its identity.
    pub id: EntryId,
    /// A hash of the body.
    pub body: u64,
}

/// Result of a publish. Times are nanoseconds of virtual time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// No answer, or one that leaves it open.
    Unknown,
    /// It did not happen.
    Refused,
    /// Stored. Sequence 0 means that the message is so old that its place is no longer known.
    Acked {
        /// Time of the answer.
        at: u64,
        /// Sequence in the room.
        sequence: u64,
    },
}

/// A publish, from the client's first call to the SDK's answer, retries included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// The room.
    #[serde(with = "file::text")]
    pub room: RoomId,
    /// A hash of the body.
    pub body: u64,
    /// The producer.
    #[serde(with = "file::text")]
    pub producer: ProducerId,
    /// Time of the client's call.
    pub began: u64,
    /// Its result.
    pub outcome: Outcome,
}

/// A subscriber and everything that it received, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reader {
    /// Its name, e.g. "r2@n1".
    pub name: String,
    /// True if it began at the start of each timeline and was drained at the end.
    pub complete: bool,
    /// Received entries, by room.
    pub rooms: BTreeMap<RoomId, Vec<Entry>>,
    /// Positions that it was moved to, because retention had dropped the requested ones.
    pub moved: BTreeSet<(RoomId, u64)>,
}

/// A node's report about one of its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Time of the report.
    pub at: u64,
    /// The node.
    #[serde(with = "file::NodeIdOf")]
    pub node: NodeId,
    /// Number of the node's life.
    pub life: u64,
    /// The group.
    #[serde(with = "file::GroupIdOf")]
    pub group: GroupId,
    /// Its term.
    pub term: u64,
    /// True if it led.
    pub leads: bool,
    /// Commit index that it knew.
    pub committed: u64,
    /// Applied index.
    pub applied: u64,
    /// Hash of the state at an index.
    pub state_hash: Option<(u64, [u8; 32])>,
}

/// Everything that the checkers read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Every publish.
    pub publishes: Vec<Publish>,
    /// Every subscriber.
    pub readers: Vec<Reader>,
    /// Contents of each replica after everything was healed and caught up.
    pub scans: BTreeMap<(NodeId, RoomId), Vec<Entry>>,
    /// First sequence of each timeline on each replica at the end. Retention dropped what came before.
    pub floors: BTreeMap<(NodeId, RoomId), u64>,
    /// Reports of the replicas, in order of time.
    pub statuses: Vec<Status>,
    /// Hashes of the files that must be the same everywhere, by group and name, each with the nodes that have them.
    pub files: BTreeMap<(GroupId, FileName), Vec<HashAt>>,
    /// Events in the ephemeral room.
    pub ephemeral: Ephemeral,
    /// The user who loses access to the stored rooms, and the messages that they received.
    pub fences: Fences,
    /// Ids of the one-time keys that were handed out.
    pub taken_keys: Vec<u64>,
    /// Number of repeated key requests whose answer differed from the first one.
    pub other_answers: u64,
    /// Messages that a consumer has handed out.
    pub work: Vec<Given>,
    /// Sequences with an acknowledgement under way: the consumer may count them as done.
    pub ack_begun: BTreeSet<u64>,
    /// Sequences whose acknowledgement was answered, with the time of the answer.
    pub work_done: Vec<(u64, u64)>,
    /// Dead letters that never reached the worker that loses answers.
    pub dead_unseen: BTreeSet<u64>,
    /// Clients' writes and reads of everything but messages.
    pub registers: registers::Registers,
    /// Messages that expired by age, and the state of the clocks.
    pub log_time: log_time::LogTime,
    /// Directories that were set back to older copies.
    pub old_copies: old_copies::OldCopies,
    /// The directories of all node ids.
    pub healing: healing::Healing,
    /// Rooms that were purged and removed.
    pub removals: removals::Removals,
    /// Messages that were erased, and their neighbours.
    pub erasures: erasures::Erasures,
    /// The same for an encrypted room, whose messages share records.
    pub records: erasures::Erasures,
    /// The history of the nodes that continued from a backup.
    pub restored: Option<Box<History>>,
    /// The findings of clients that have outlived restores.
    pub survivors: Vec<survivors::Survived>,
    /// Messages of a consumer with a key.
    pub in_order: in_order::InOrder,
    /// Events in the encrypted room.
    pub keyrings: keyrings::Keyrings,
    /// Keys, locks and schedules.
    pub state: state::State,
    /// Faults that hit. No checker reads them; they explain the rest.
    pub faults: Vec<Hit>,
}

/// A message that a consumer has handed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Given {
    /// Its sequence.
    pub sequence: u64,
    /// Time of the request that received it.
    pub asked: u64,
}

/// A fault that hit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hit {
    /// Its description, e.g. "kill n2".
    pub what: String,
    /// Time at which it began.
    pub from: u64,
    /// Time at which it ended.
    pub to: u64,
}

/// A user who loses access to the stored rooms and gets it back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fences {
    /// Periods without access: from the cluster's answer until a client asked to give it back.
    pub lost: Vec<(u64, Option<u64>)>,
    /// Every message that the user received.
    pub overheard: Vec<Overheard>,
}

/// A message that the user received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overheard {
    /// Node that delivered it.
    pub node: String,
    /// A hash of the body.
    pub body: u64,
    /// Time of the delivery.
    pub at: u64,
}

/// Events in the ephemeral room. A message is known by the hash of its body, which is unique.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ephemeral {
    /// Every message.
    pub sends: Vec<EphemeralSend>,
    /// Every subscription.
    pub listeners: Vec<Listener>,
    /// Time at which the removal of a member was acknowledged, by user.
    pub removed: BTreeMap<String, u64>,
}

/// A message to the ephemeral room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EphemeralSend {
    /// The sender.
    pub user: String,
    /// A hash of the body.
    pub body: u64,
    /// Time of the client's call.
    pub began: u64,
    /// Its result. Acknowledged means sent.
    pub outcome: Outcome,
}

/// A subscription to the ephemeral room and everything that it received, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listener {
    /// Its name, e.g. "bob@n1".
    pub name: String,
    /// The user who listens.
    pub user: String,
    /// Hashes of the received bodies.
    pub received: Vec<u64>,
}

/// The hash of a file on a node.
pub type HashAt = (NodeId, [u8; 32]);

/// A file that has the same bytes on every replica that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileName {
    /// The sealed segment of this id.
    Segment(u64),
    /// The manifest of the snapshot at this index, which names its files by their hashes.
    Snapshot(u64),
}

impl History {
    /// Lowest sequence that a room still has at the end. It is the same on each replica, as I2 checks.
    pub fn floor(&self, room: RoomId) -> u64 {
        self.floors.iter().filter(|((_, of), _)| *of == room).map(|(_, floor)| *floor).min().unwrap_or(0)
    }

    /// Acknowledged publishes, with the time of the answer and the sequence.
    pub fn acked(&self) -> impl Iterator<Item = (&Publish, u64, u64)> {
        self.publishes.iter().filter_map(|publish| match publish.outcome {
            Outcome::Acked { at, sequence } => Some((publish, at, sequence)),
            Outcome::Unknown | Outcome::Refused => None,
        })
    }
}

/// Small histories for the tests of this crate and of `unibus-chaos`.
#[doc(hidden)]
pub mod testing {
    use super::*;

    pub const ROOM: RoomId = RoomId([7; 16]);
    pub const PRODUCER: ProducerId = ProducerId([3; 8]);
    pub const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    pub fn entry(sequence: u64) -> Entry {
        let id = if sequence == 0 { EntryId::Roster(99) } else { EntryId::Message(PRODUCER, sequence) };
        Entry { sequence, id, body: 1_000 + sequence }
    }

    pub fn publish(sequence: u64) -> Publish {
        let began = sequence * 100;
        let outcome = Outcome::Acked { at: began + 50, sequence };
        Publish { room: ROOM, body: 1_000 + sequence, producer: PRODUCER, began, outcome }
    }

    pub fn status(node: u64, at: u64, term: u64, leads: bool, applied: u64) -> Status {
        Status {
            at,
            node: NodeId(node),
            life: 0,
            group: GroupId(1),
            term,
            leads,
            committed: applied,
            applied,
            state_hash: Some((applied, [applied as u8; 32])),
        }
    }

    /// The honest history of a room that keeps the entries from `floor` on.
    pub fn retained(floor: u64) -> History {
        let mut history = honest();
        history.scans.values_mut().for_each(|entries| entries.retain(|entry| entry.sequence >= floor));
        history.floors.values_mut().for_each(|known| *known = floor);
        history
    }

    /// Ten messages after the creation, three replicas, a reader from the start and one from the middle.
    pub fn honest() -> History {
        let timeline: Vec<_> = (0..=10).map(entry).collect();
        let reader = |name: &str, complete, from: usize| Reader {
            name: name.into(),
            complete,
            rooms: [(ROOM, timeline[from..].to_vec())].into(),
            ..Reader::default()
        };
        History {
            dead_unseen: BTreeSet::new(),
            erasures: Default::default(),
            records: Default::default(),
            publishes: (1..=10).map(publish).collect(),
            readers: vec![reader("r1", true, 0), reader("r2", false, 4)],
            scans: NODES.map(|node| ((node, ROOM), timeline.clone())).into(),
            floors: NODES.map(|node| ((node, ROOM), 0)).into(),
            statuses: vec![
                status(1, 10, 1, true, 5),
                status(2, 10, 1, false, 3),
                status(2, 20, 2, true, 5),
                status(1, 20, 1, true, 5),
                status(3, 30, 2, false, 10),
                status(2, 30, 2, true, 10),
            ],
            files: [((GroupId(1), FileName::Segment(0)), NODES.map(|node| (node, [7; 32])).to_vec())].into(),
            ephemeral: Ephemeral::default(),
            fences: Fences::default(),
            taken_keys: Vec::new(),
            other_answers: 0,
            work: Vec::new(),
            ack_begun: BTreeSet::new(),
            work_done: Vec::new(),
            registers: Default::default(),
            log_time: Default::default(),
            old_copies: Default::default(),
            healing: Default::default(),
            removals: Default::default(),
            restored: None,
            survivors: Vec::new(),
            in_order: Default::default(),
            keyrings: Default::default(),
            state: Default::default(),
            faults: Vec::new(),
        }
    }
}
