//! Ephemeral rooms. Their messages bypass Raft and are never stored, so delivery is fast and happens at most once.
//!
//! A message goes from the node that accepted it to the nodes that have subscribers of its room, on a separate stream
//! per pair of nodes. Nothing here waits: a full bounded queue drops its oldest messages, and counts them.
//!
//! - [`lease`] decides when this node is recent enough to check access rights against its local replicas;
//! - [`listeners`] holds the subscriptions of this node, and what the other nodes were told of them;
//! - [`outbox`] queues messages for another node, and knows the rooms that it listens to;
//! - [`mesh`] keeps the streams.

pub mod lease;
pub mod listeners;
pub mod mesh;
pub mod outbox;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::Semaphore;
use unibus_proto::id::{GroupId, Handle, NodeId, ProducerId, RoomId};
use unibus_proto::peer::{EphemeralBatch, EphemeralFrame, ephemeral_frame::Frame};
use unibus_proto::request::Selector;
use unibus_raft_store::Identity;
use unibus_raft_store::env::{Env, spawn};

use super::fanout::{Burst, Mailbox, Registry};
use crate::counters::Counters;
use crate::failure::Failure;
use crate::shard::Shards;
use lease::{LeaseUse, Leases};
use listeners::{Listener, Listeners};
use outbox::Outbox;

/// Sends and receives the ephemeral messages of this node. Clones share all state.
pub struct Ephemeral<E: Env> {
    inner: Arc<EphemeralInner<E>>,
}

impl<E: Env> Clone for Ephemeral<E> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct EphemeralInner<E: Env> {
    env: E,
    identity: Identity,
    shards: Shards<E>,
    counters: Arc<Counters>,
    leases: Arc<Leases<E>>,
    listeners: Arc<Listeners>,
    outboxes: Mutex<BTreeMap<NodeId, Arc<Outbox>>>,
    /// A semaphore that is closed when the node stops, which wakes the tasks that wait on it.
    stop_signal: Semaphore,
}

/// A subscription's registration for the messages of an ephemeral room. It also keeps up this node's permission to
/// check the subscriber's access locally (its leases). Dropping it ends the registration.
pub struct Listening<E: Env> {
    _listener: Listener,
    leases: [LeaseUse<E>; 3],
}

impl<E: Env> Listening<E> {
    /// Returns true if this node's permission to check the subscriber's access locally (its leases) has never expired
    /// since this registration began.
    pub fn holds(&self) -> bool {
        self.leases.iter().all(LeaseUse::holds)
    }
}

impl<E: Env> Ephemeral<E> {
    /// Starts the tasks that renew the leases and keep the streams to the other nodes open.
    pub fn start(
        env: E,
        identity: Identity,
        shards: Shards<E>,
        registry: Arc<Registry>,
        counters: Arc<Counters>,
    ) -> Self {
        let leases = Leases::start(&env, &shards, &registry);
        let inner = EphemeralInner {
            env,
            identity,
            shards,
            counters,
            leases,
            listeners: Arc::default(),
            outboxes: Mutex::default(),
            stop_signal: Semaphore::new(0),
        };
        let ephemeral = Self { inner: Arc::new(inner) };
        spawn::<E>(ephemeral.clone().keep_streams_open());
        ephemeral
    }

    /// Closes the streams of ephemeral messages to and from the other nodes.
    pub fn stop(&self) {
        self.inner.stop_signal.close();
    }

    /// Waits until this node may check a user's access to the rooms of `shard` against its local replicas. That
    /// permission is a lease per Raft group. For each missing lease, the node first catches up with the group's leader.
    pub async fn obtain(&self, shard: GroupId, user: &Handle) -> Result<(), Failure> {
        let groups = self.groups_deciding_access(shard, user);
        if groups.into_iter().all(|group| self.inner.leases.holds(group)) {
            return Ok(());
        }
        let obtained = groups.map(|group| self.inner.leases.obtain(&self.inner.shards, group));
        futures::future::try_join_all(obtained).await.map(drop)
    }

    /// Builds the error for `user` when this node cannot serve the ephemeral rooms of `shard`, because it is not known
    /// to be up to date enough to check access (it lacks a lease).
    pub fn refusal(&self, shard: GroupId, user: &Handle) -> Failure {
        let lapsed =
            self.groups_deciding_access(shard, user).into_iter().find(|&group| !self.inner.leases.holds(group));
        lease::refusal(&self.inner.shards, lapsed.unwrap_or(shard))
    }

    /// Delivers the messages of an ephemeral room to `mailbox`, the queue of a user's subscription, until the returned
    /// value is dropped.
    pub fn listen(
        &self,
        (shard, room): (GroupId, RoomId),
        user: &Handle,
        selector: Option<Selector>,
        mailbox: &Arc<Mailbox>,
    ) -> Result<Listening<E>, Failure> {
        let listener = self.inner.listeners.listen(room, selector, mailbox)?;
        let leases = self.groups_deciding_access(shard, user).map(|group| self.inner.leases.use_lease(group));
        Ok(Listening { _listener: listener, leases })
    }

    /// Waits until all connected nodes know which ephemeral rooms have subscribers here, but at most 500 ms plus the
    /// allowance for network latency.
    pub async fn told(&self) {
        self.inner.listeners.told::<E>(self.inner.shards.peers().allowance()).await;
    }

    /// Returns the number of nodes that have confirmed which ephemeral rooms have subscribers here.
    pub fn told_nodes(&self) -> usize {
        self.inner.listeners.told_nodes()
    }

    /// Returns true if a subscriber on any node may receive a direct question for `replier`, as far as this node knows.
    pub fn reaches(&self, room: RoomId, replier: ProducerId) -> bool {
        self.inner.listeners.reaches(room, replier)
            || self.outboxes().values().any(|outbox| outbox.reaches(room, replier))
    }

    /// Sends messages to all nodes with subscribers of their room; returns the number of nodes.
    pub fn send(&self, burst: &Burst) -> u32 {
        let mut nodes = u32::from(self.deliver_locally(burst));
        let frame = LazyCell::new(|| encode_burst(burst));
        for outbox in self.outboxes().values().filter(|outbox| outbox.listens_to(burst.room)) {
            let Some(dropped) = outbox.offer(burst.room, &frame, burst.count) else { continue };
            nodes += 1;
            self.inner.counters.ephemeral_dropped(dropped);
        }
        nodes
    }

    /// Delivers messages to the subscribers of this node; returns true if there are any.
    fn deliver_locally(&self, burst: &Burst) -> bool {
        let Some(dropped) = self.inner.listeners.deliver(burst) else { return false };
        self.inner.counters.ephemeral_dropped(dropped);
        true
    }

    /// Returns the Raft groups that decide a user's access to the rooms of `shard`: that shard stores the members, the
    /// metadata group the users, and the user's own shard the devices. The result may name a group twice.
    pub fn groups_deciding_access(&self, shard: GroupId, user: &Handle) -> [GroupId; 3] {
        [shard, GroupId::META, self.inner.shards.of_user(user)]
    }

    fn outboxes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Outbox>>> {
        self.inner.outboxes.lock()
    }
}

fn encode_burst(burst: &Burst) -> Bytes {
    let batch = EphemeralBatch { room_id: burst.room.to_bytes(), count: burst.count, entries: burst.bytes.clone() };
    EphemeralFrame { frame: Some(Frame::Batch(batch)) }.encode_to_vec().into()
}
