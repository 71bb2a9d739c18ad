//! Ephemeral rooms. Their messages bypass Raft and are never stored, so delivery is fast and happens at most once.
//!
//! A message goes from the node that accepted it to the nodes that have subscribers of its room, on a separate stream
//! per pair of nodes. A message of a request goes only to the nodes of its addressees. Nothing here waits: a full
//! bounded queue drops its oldest messages, and counts them.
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
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use unibus_proto::id::{GroupId, Handle, NodeId, ProducerId, RoomId};
use unibus_proto::peer::{EphemeralBatch, EphemeralFrame, ephemeral_frame::Frame};
use unibus_proto::request::{Audience, Selector};
use unibus_proto::v1::{NodeStatus, Placement};
use unibus_raft_store::Identity;
use unibus_raft_store::env::{Env, spawn};

use super::fanout::{Burst, Mailbox, Notices, Registry};
use crate::counters::Counters;
use crate::failure::Failure;
use crate::shard::Shards;
use lease::{LeaseUse, Leases};
use listeners::{Listener, Listeners, return_questions};
use outbox::Outbox;

/// Maximum number of notices of undelivered questions that wait to be sent. They take about 1 MiB.
const NOTICES_MAX: usize = 4_096;
/// Round-trip time up to which the nodes count as near each other. A client then reaches each of them about equally
/// fast, so it loses nothing by changing its node.
const NEAR_ROUND_TRIP_MAX: Duration = Duration::from_millis(5);

/// The nodes that may have a receiver for a message of a request, as far as this node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    has_this_node: bool,
    peers: Vec<NodeId>,
    /// True for a direct question that exists only once, and is therefore returned if it reaches nobody.
    is_only_copy: bool,
}

impl Route {
    /// Makes this the route of a direct question.
    pub fn for_direct_question(self) -> Self {
        Self { is_only_copy: usize::from(self.has_this_node) + self.peers.len() == 1, ..self }
    }
}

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
    notices: Notices,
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
        let (notices, queued_notices) = mpsc::channel(NOTICES_MAX);
        let inner = EphemeralInner {
            env,
            identity,
            shards,
            counters,
            leases,
            listeners: Arc::default(),
            outboxes: Mutex::default(),
            notices,
            stop_signal: Semaphore::new(0),
        };
        let ephemeral = Self { inner: Arc::new(inner) };
        spawn::<E>(ephemeral.clone().keep_streams_open());
        spawn::<E>(ephemeral.clone().send_notices(queued_notices));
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

    /// Makes a replier of a stored room known to all nodes, until the returned value is dropped. Its messages come from
    /// the room's timeline, so `mailbox` gets none.
    pub fn announce(&self, room: RoomId, replier: ProducerId, mailbox: &Arc<Mailbox>) -> Result<Listener, Failure> {
        self.inner.listeners.listen(room, Some(Selector::Replier(replier)), mailbox)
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

    /// Returns true if the room has a replier on this node, or on one that it is connected to.
    pub fn is_served(&self, room: RoomId) -> bool {
        self.inner.listeners.is_served(room) || self.outboxes().values().any(|outbox| outbox.is_served(room))
    }

    /// Returns true if the requests of all clients should move to the peer `leader`, because the nodes are near each
    /// other, and no node reaches more of them than that one.
    pub fn may_gather_requests_at(&self, leader: NodeId) -> bool {
        let peers = self.inner.shards.peers();
        peers.round_trip() <= NEAR_ROUND_TRIP_MAX
            && peers.reports(NodeStatus::placement).get(&leader) == Some(&Placement::Near)
    }

    /// Returns the route of a message for any of `audiences`, or `None` if this node knows no subscriber that may
    /// receive it.
    pub fn route_to(&self, room: RoomId, audiences: &[Audience]) -> Option<Route> {
        let has_this_node = self.inner.listeners.reaches(room, audiences);
        let outboxes = self.outboxes();
        let reached = outboxes.iter().filter(|(_, outbox)| outbox.reaches(room, audiences));
        let peers: Vec<NodeId> = reached.map(|(&peer, _)| peer).collect();
        (has_this_node || !peers.is_empty()).then_some(Route { has_this_node, peers, is_only_copy: false })
    }

    /// Sends messages along a route, or without one to all nodes with subscribers of their room. Returns the number of
    /// nodes.
    pub fn send(&self, burst: &Burst, route: Option<&Route>) -> u32 {
        let is_only_copy = route.is_some_and(|route| route.is_only_copy);
        let is_for_this_node = route.is_none_or(|route| route.has_this_node);
        let is_delivered_here = is_for_this_node && self.deliver_locally(burst, is_only_copy);

        let frame = || Frame::Batch(EphemeralBatch { is_only_copy, ..to_batch(burst) });
        let peers = self.send_to_peers(burst, frame, |peer| route.is_none_or(|route| route.peers.contains(&peer)));
        // The peer has stopped listening since the route was chosen.
        if is_only_copy && !is_for_this_node && peers == 0 {
            return_questions(burst, &self.inner.notices);
        }
        u32::from(is_delivered_here) + peers
    }

    /// Sends the frame with some messages to the chosen peers that listen to their room; returns the number of peers.
    fn send_to_peers(&self, burst: &Burst, frame: impl FnOnce() -> Frame, is_chosen: impl Fn(NodeId) -> bool) -> u32 {
        let mut peers = 0;
        let frame = LazyCell::new(|| encode_frame(frame()));
        for (&peer, outbox) in self.outboxes().iter() {
            if is_chosen(peer)
                && outbox.listens_to(burst.room)
                && let Some(dropped) = outbox.offer(burst.room, &frame, burst.count)
            {
                peers += 1;
                self.inner.counters.ephemeral_forwarded(burst.count.into());
                self.inner.counters.ephemeral_dropped(dropped);
            }
        }
        peers
    }

    /// Sends the notices of undelivered questions until the node stops. A requester may be subscribed at any node.
    async fn send_notices(self, mut queued: mpsc::Receiver<Burst>) {
        loop {
            let notice = tokio::select! {
                biased;
                _ = self.inner.stop_signal.acquire() => return,
                Some(notice) = queued.recv() => notice,
            };
            self.inner.listeners.deliver_notices(&notice);
            self.send_to_peers(&notice, || Frame::Undelivered(to_batch(&notice)), |_| true);
        }
    }

    /// Delivers messages to the subscribers of this node; returns true if there are any. `is_only_copy` says that they
    /// are direct questions that no other node has.
    fn deliver_locally(&self, burst: &Burst, is_only_copy: bool) -> bool {
        let returns = is_only_copy.then_some(&self.inner.notices);
        let Some(dropped) = self.inner.listeners.deliver(burst, returns) else { return false };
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

fn to_batch(burst: &Burst) -> EphemeralBatch {
    let entries = burst.bytes.clone();
    EphemeralBatch { room_id: burst.room.to_bytes(), count: burst.count, entries, is_only_copy: false }
}

fn encode_frame(frame: Frame) -> Bytes {
    EphemeralFrame { frame: Some(frame) }.encode_to_vec().into()
}
