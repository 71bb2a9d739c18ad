//! The groups of this node: proposals, publish batches, read barriers, log time, ticks, leaderships and members.

pub mod barrier;
pub mod batcher;
mod budget;
pub mod clock;
mod commands;
mod deadline;
mod entries;
mod fitness;
mod geography;
mod leaders;
mod level;
mod outage;
mod pause;
pub mod placement;
pub mod propose;
pub(crate) mod reconcile;
mod refusals;
mod space;
mod staleness;
mod stall;
mod state_tick;
mod tick;
mod time;
mod transfer;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use unibus_proto::id::{GroupId, Handle, NodeId, RoomId};
use unibus_proto::log::PlannedNode;
use unibus_raft_store::Group;
use unibus_raft_store::env::{Env, InstantOf, now, spawn};

use crate::cluster::members::NodeNames;
use crate::cluster::peer::exchange::Peers;
use crate::counters::Counters;
use crate::failure::Failure;
use barrier::Barrier;
use batcher::Batcher;
use budget::ByteBudget;
use clock::LogClock;
use commands::CommandQueues;
use fitness::LeaderFitness;
use geography::OwnPlacement;
use outage::Uptime;
use pause::ProposalPause;
use staleness::Staleness;

/// Maximum number of users whose shard a node remembers.
const USER_SHARDS_MAX: usize = 10_000;

/// The Raft groups of this node, and the connections to their leaders. Clones share all state.
pub struct Shards<E: Env> {
    inner: Arc<ShardsInner<E>>,
}

impl<E: Env> Clone for Shards<E> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct ShardsInner<E: Env> {
    env: E,
    node: NodeId,
    /// The nodes of this node's plan, which it knows before it has the registry of nodes.
    planned: Vec<PlannedNode>,
    peers: Peers<E>,
    slots: Vec<GroupSlot<E>>,
    publish_budget: ByteBudget,
    command_budget: ByteBudget,
    counters: Arc<Counters>,
    fitness: LeaderFitness<E>,
    placement: OwnPlacement<E>,
    pause: ProposalPause,
    started: InstantOf<E>,
    /// The shards of recent users. Computing one takes a hash for each shard.
    user_shards: Mutex<BTreeMap<Handle, GroupId>>,
}

/// The state that this node keeps for one Raft group.
struct GroupSlot<E: Env> {
    group: Group<E>,
    clock: LogClock,
    barrier: Barrier,
    batcher: Batcher,
    commands: CommandQueues<E>,
    staleness: Staleness<E>,
    uptime: Uptime,
    /// Held while the leadership is handed over: openraft silently accepts a second transfer.
    hand_over_lock: tokio::sync::Mutex<()>,
    /// True while a task waits for the next deadline of the group's keys, locks or schedules.
    has_state_timer: AtomicBool,
    /// True once this replica and that of meta have reached this version's feature level, which is never lowered.
    is_at_newest_level: AtomicBool,
}

impl<E: Env> Shards<E> {
    /// Starts the background tasks of the Raft groups. `groups` must have the metadata group first, and then the shards
    /// in order.
    pub fn start(
        env: E,
        node: NodeId,
        planned: Vec<PlannedNode>,
        groups: Vec<Group<E>>,
        peers: Peers<E>,
        counters: Arc<Counters>,
    ) -> Self {
        let mut runs = Vec::new();
        let slots = groups.into_iter().map(|group| {
            let (batcher, publishes) = Batcher::new();
            let (commands, lanes) = CommandQueues::new();
            runs.push((publishes, lanes));
            let (clock, barrier, hand_over_lock) =
                (LogClock::default(), Barrier::default(), tokio::sync::Mutex::default());
            GroupSlot {
                group,
                clock,
                barrier,
                batcher,
                commands,
                staleness: Staleness::new(),
                uptime: Uptime::default(),
                hand_over_lock,
                has_state_timer: false.into(),
                is_at_newest_level: false.into(),
            }
        });
        let slots = slots.collect();
        let (publish_budget, command_budget) = (ByteBudget::of_publishes(), ByteBudget::of_commands());
        let (fitness, started) = (LeaderFitness::default(), now::<E>());
        let inner = ShardsInner {
            env,
            node,
            planned,
            peers,
            slots,
            publish_budget,
            command_budget,
            counters,
            fitness,
            placement: OwnPlacement::new(),
            pause: ProposalPause::default(),
            started,
            user_shards: Mutex::default(),
        };
        let shards = Self { inner: Arc::new(inner) };
        for (index, (publishes, lanes)) in (0..).zip(runs) {
            spawn::<E>(batcher::propose_batches(shards.clone(), GroupId(index), publishes));
            for lane in lanes {
                spawn::<E>(commands::propose_queued_commands(shards.clone(), GroupId(index), lane));
            }
        }
        spawn::<E>(tick::run(shards.clone()));
        spawn::<E>(outage::run(shards.clone()));
        spawn::<E>(leaders::run(shards.clone()));
        shards
    }

    /// The id of this node.
    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    /// Returns the names by which messages refer to the nodes. Do not call it inside a view of meta.
    pub(crate) fn names(&self) -> NodeNames {
        NodeNames::new(&self.meta().view(|machine| machine.node_rows()), &self.inner.planned)
    }

    /// Returns the name by which messages refer to `node`; see [`names`](Self::names).
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.names().of(node)
    }

    /// Number of shard groups.
    pub fn count(&self) -> u32 {
        self.inner.slots.len().saturating_sub(1) as u32
    }

    /// Returns the ids of all Raft groups, which are the metadata group and the shards, in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = GroupId> + use<E> {
        (0..self.inner.slots.len() as u32).map(GroupId)
    }

    /// A group's replica on this node.
    pub fn group(&self, group: GroupId) -> Result<&Group<E>, Failure> {
        self.slot(group).map(|slot| &slot.group)
    }

    /// Returns this node's replica of the metadata group, which stores the users, grants, nodes and the list of rooms.
    pub fn meta(&self) -> &Group<E> {
        &self.inner.slots[0].group
    }

    /// Chooses the shard that will store a new room.
    pub fn place_room(&self, room: RoomId) -> GroupId {
        placement::of_room(room, self.count())
    }

    /// Returns the shard that stores a user's devices.
    pub fn of_user(&self, user: &Handle) -> GroupId {
        let mut known = self.inner.user_shards.lock();
        if let Some(&shard) = known.get(user) {
            return shard;
        }
        if known.len() >= USER_SHARDS_MAX {
            known.clear();
        }
        let shard = placement::of_user(user, self.count());
        known.insert(user.clone(), shard);
        shard
    }

    /// Returns the links to the other nodes, and their last known status.
    pub fn peers(&self) -> &Peers<E> {
        &self.inner.peers
    }

    fn slot(&self, group: GroupId) -> Result<&GroupSlot<E>, Failure> {
        let count = self.inner.slots.len();
        self.inner.slots.get(group.0 as usize).ok_or_else(|| {
            Failure::invalid(format!("group {}: no such group; this cluster has groups 0 to {}", group.0, count - 1))
        })
    }
}

/// Formats a list of groups for a message, such as "groups s1, s2" or "all 9 groups". `all` is the total number of
/// groups.
pub(crate) fn name_groups(groups: &[GroupId], all: usize) -> String {
    let names: Vec<String> = groups.iter().map(GroupId::to_string).collect();
    match names.len() {
        1 => format!("group {}", names.concat()),
        count if count == all => format!("all {all} groups"),
        _ => format!("groups {}", names.join(", ")),
    }
}
