//! Tracks the state of the other nodes. Once a second, each node exchanges its wall clock and status with each peer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use unibus_proto::id::NodeId;
use unibus_proto::log::PlannedNode;
use unibus_proto::peer::{Exchange, node_request::Request, node_response::Response};
use unibus_proto::v1::{LinkStatus, NodeStatus};
use unibus_raft_store::env::{Clock, Env, Instant, InstantOf, Lane, Net, now, pause, spawn};
use unibus_raft_store::obstacle::Obstacle;
use unibus_raft_store::space::SpaceLevel;
use unibus_raft_store::{Identity, distance};

use super::link::{Link, LinkError};

/// Interval at which this node exchanges its clock and status with each peer.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// A peer on a local network counts as unreachable after this much silence, which is two missed status exchanges.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Number of recent round trips that are kept per peer. The shortest of them counts as the latency to that peer.
const ROUND_TRIP_SAMPLES: usize = 4;
/// Send rate, in bytes per second, below which this node's own traffic does not lengthen round trips: a quarter of a 1
/// Mbit/s line.
const UNCONGESTED_SEND_RATE_MAX: u64 = 32_000;

/// The other nodes: the links to them and their last status. Clones share all state.
pub struct Peers<E: Env> {
    inner: Arc<PeersInner<E>>,
}

struct PeersInner<E: Env> {
    env: E,
    identity: Identity,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer<E>>>>,
    callbacks: OnceLock<ExchangeCallbacks>,
}

/// The callbacks of the status exchange. They build this node's message, handle a peer's message, and read the state
/// whose changes are sent at once.
struct ExchangeCallbacks {
    build_message: Box<dyn Fn() -> Exchange + Send + Sync>,
    handle_message: Box<dyn Fn(&Exchange) + Send + Sync>,
    urgent: Box<dyn Fn() -> Urgent + Send + Sync>,
}

/// The part of this node's status whose changes are sent to the peers at once, instead of with the next periodic
/// report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Urgent {
    /// Level of this node's free disk space.
    pub space: SpaceLevel,
    /// True if this node is ready.
    pub is_ready: bool,
    /// True if this node is ready, or lacks only disk space or file descriptors.
    pub keeps_up: bool,
}

impl<E: Env> Clone for Peers<E> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct Peer<E: Env> {
    link: Arc<Link>,
    /// The link for forwarded publishes, which is separate so that small requests do not wait behind them.
    data_link: Arc<Link>,
    added_at: InstantOf<E>,
    observations: Mutex<PeerObservations<E>>,
}

struct PeerObservations<E: Env> {
    last_heard_at: Option<InstantOf<E>>,
    round_trip: Duration,
    /// Time at which the peer last answered a status exchange that this node started.
    last_answer_at: Option<InstantOf<E>>,
    /// The most recent round-trip times that this node's own traffic has not lengthened, newest first.
    recent_round_trips: VecDeque<Duration>,
    /// The latest reading of the peer's wall clock; `None` before the first one.
    clock: Option<Reading>,
    /// The peer's wall clock from its last answer to this node. It is more reliable than a clock in the peer's own
    /// requests, which may have been delayed for any time.
    measured_clock: Option<Reading>,
    /// The peer's estimate of the time on which most nodes' clocks agree, in Unix milliseconds, at the moment of the
    /// reading `clock`; see [`Exchange::agreed_ms`].
    agreed_ms: Option<u64>,
    status: Option<NodeStatus>,
}

/// A reading of a wall clock, with the monotonic time ([`Clock::since_boot`]) at which it was taken.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    /// Milliseconds since the Unix epoch.
    pub ms: u64,
    /// Time since boot at which the clock was read.
    pub at: Duration,
}

impl Reading {
    /// Extrapolates the reading to `now` (time since boot), assuming that the clock was not set meanwhile.
    pub fn carried_to(&self, now: Duration) -> u64 {
        self.ms.saturating_add(self.age(now).as_millis() as u64)
    }

    /// Returns how long before `now` (time since boot) the clock was read.
    pub fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.at)
    }
}

impl<E: Env> Peers<E> {
    /// Opens the links to all nodes but this one.
    pub fn connect(env: &E, identity: Identity, nodes: &[PlannedNode]) -> Self {
        let inner = PeersInner { env: env.clone(), identity, peers: RwLock::default(), callbacks: OnceLock::new() };
        let peers = Self { inner: Arc::new(inner) };
        peers.set(nodes);
        peers
    }

    /// Sets the nodes with which this node communicates: opens links to new ones, and closes the links to those not in
    /// `nodes`.
    pub fn set<'a>(&self, nodes: impl IntoIterator<Item = &'a PlannedNode>) {
        let mut nodes: BTreeMap<NodeId, &str> = nodes.into_iter().map(|it| (NodeId(it.node_id), &*it.name)).collect();
        nodes.remove(&self.inner.identity.node);
        let mut peers = self.inner.peers.write();
        peers.retain(|node, peer| {
            let stays = nodes.contains_key(node);
            if !stays {
                peer.link.close();
                peer.data_link.close();
            }
            stays
        });
        for (node, name) in nodes {
            peers.entry(node).or_insert_with(|| self.open_peer_links(node, name));
        }
    }

    fn open_peer_links(&self, node: NodeId, name: &str) -> Arc<Peer<E>> {
        let (link, run) = Link::new(self.inner.env.clone(), self.inner.identity, node, name);
        spawn::<E>(run);
        let (data_link, run) = Link::on_lane(self.inner.env.clone(), self.inner.identity, node, name, Lane::Log);
        spawn::<E>(run);
        let heard = PeerObservations {
            last_heard_at: None,
            round_trip: Duration::ZERO,
            last_answer_at: None,
            recent_round_trips: VecDeque::new(),
            clock: None,
            measured_clock: None,
            agreed_ms: None,
            status: None,
        };
        let peer = Arc::new(Peer { link, data_link, added_at: now::<E>(), observations: Mutex::new(heard) });
        if self.inner.callbacks.get().is_some() {
            spawn::<E>(self.clone().run_status_exchange(peer.clone()));
        }
        peer
    }

    /// Starts a task for each current and future peer that exchanges clock and status with it. `build_message` builds
    /// this node's message, `handle_message` gets the peer's, and a change in the result of `urgent` triggers an
    /// exchange at once. Later calls are ignored.
    pub fn exchange_with_all(
        &self,
        build_message: impl Fn() -> Exchange + Send + Sync + 'static,
        handle_message: impl Fn(&Exchange) + Send + Sync + 'static,
        urgent: impl Fn() -> Urgent + Send + Sync + 'static,
    ) {
        let peers = self.inner.peers.read();
        if self
            .inner
            .callbacks
            .set(ExchangeCallbacks {
                build_message: Box::new(build_message),
                handle_message: Box::new(handle_message),
                urgent: Box::new(urgent),
            })
            .is_err()
        {
            return;
        }
        for peer in peers.values() {
            spawn::<E>(self.clone().run_status_exchange(peer.clone()));
        }
    }

    async fn run_status_exchange(self, peer: Arc<Peer<E>>) {
        let Some(callbacks) = self.inner.callbacks.get() else { return };
        while !peer.link.is_closed() {
            let sent = now::<E>();
            let said = (callbacks.urgent)();
            match peer.link.request::<E>(Request::Exchange((callbacks.build_message)()), SILENCE_MAX).await {
                Ok(Response::Exchange(answer)) => {
                    (callbacks.handle_message)(&answer);
                    peer.record_answer(&self.inner.env, answer, sent.elapsed());
                    self.record_round_trip(&peer, sent.elapsed());
                }
                Err(LinkError::Lost(_)) => {
                    peer.link.reset();
                    peer.data_link.reset();
                }
                Ok(_) | Err(LinkError::NotSent(_)) => {}
            }
            // Until a peer was heard once, its state is unknown.
            let period = if peer.lock_observations().last_heard_at.is_some() {
                EXCHANGE_INTERVAL
            } else {
                EXCHANGE_INTERVAL / 10
            };
            loop {
                pause::<E>(EXCHANGE_INTERVAL / 10).await;
                if sent.elapsed() >= period || (callbacks.urgent)() != said {
                    break;
                }
            }
        }
    }

    /// Records a sample of the round-trip time to a peer. While this node sends much, only a new minimum is recorded,
    /// because longer round trips then measure queueing.
    fn record_round_trip(&self, peer: &Peer<E>, round_trip: Duration) {
        let net = self.inner.env.net();
        if net.path(peer.link.peer()).is_none() {
            return;
        }
        let send_rate: u64 = self.ids().into_iter().filter_map(|node| net.path(node)).map(|path| path.send_rate).sum();
        let recent_round_trips = &mut peer.lock_observations().recent_round_trips;
        if send_rate < UNCONGESTED_SEND_RATE_MAX || recent_round_trips.iter().all(|known| round_trip < *known) {
            recent_round_trips.push_front(round_trip);
            recent_round_trips.truncate(ROUND_TRIP_SAMPLES);
        }
    }

    /// Returns the network round-trip time to the farthest peer.
    pub fn round_trip(&self) -> Duration {
        let peers = self.inner.peers.read();
        peers.keys().map(|node| distance::round_trip(&self.inner.env, *node)).max().unwrap_or_default()
    }

    /// Returns the allowance for network latency: the time to add to a timeout that suits a local network, so that it
    /// suits the farthest peer.
    pub fn allowance(&self) -> Duration {
        distance::allowance(self.round_trip())
    }

    /// Returns the time without any message after which the peer `node` counts as unreachable.
    fn silence_max(&self, node: NodeId) -> Duration {
        SILENCE_MAX + distance::allowance(distance::round_trip(&self.inner.env, node))
    }

    /// Returns the time at which the peer `node` last answered this node's status message. An answer shows that the
    /// link works in both directions.
    pub fn answered_at(&self, node: NodeId) -> Option<InstantOf<E>> {
        self.peer(node)?.lock_observations().last_answer_at
    }

    /// Returns this node's measurements of the link to each peer, such as the round-trip time.
    pub fn links(&self) -> Vec<LinkStatus> {
        let describe = |peer: &Arc<Peer<E>>| {
            let node = peer.link.peer();
            let heard = peer.lock_observations();
            let silence = heard.last_heard_at.unwrap_or(peer.added_at).elapsed();
            let loss = self.inner.env.net().path(node).map_or(0.0, |path| path.loss);
            LinkStatus {
                node_id: node.0,
                silent_seconds: if heard.was_heard_within(self.silence_max(node)) {
                    0
                } else {
                    silence.as_secs().max(1)
                },
                round_trip_us: heard.recent_round_trips.iter().min().map_or(0, |distance| distance.as_micros() as u64),
                loss_per_thousand: (loss * 1_000.0).round() as u32,
            }
        };
        self.all_peers().iter().map(describe).collect()
    }

    /// Applies `read` to the last status of each reachable peer, and returns the results by node id.
    pub fn reports<T>(&self, read: impl Fn(&NodeStatus) -> T) -> BTreeMap<NodeId, T> {
        let reachable = self.all_peers().into_iter().filter(|peer| self.is_reachable(peer.link.peer()));
        reachable.filter_map(|peer| Some((peer.link.peer(), read(peer.lock_observations().status.as_ref()?)))).collect()
    }

    fn peer(&self, node: NodeId) -> Option<Arc<Peer<E>>> {
        self.inner.peers.read().get(&node).cloned()
    }

    fn all_peers(&self) -> Vec<Arc<Peer<E>>> {
        self.inner.peers.read().values().cloned().collect()
    }

    /// Returns the ids of all peers in ascending order.
    pub fn ids(&self) -> Vec<NodeId> {
        self.inner.peers.read().keys().copied().collect()
    }

    /// Returns, for each peer whose link is down, the reason why.
    pub fn refusals(&self) -> Vec<String> {
        self.obstacles().into_iter().map(|obstacle| obstacle.text).collect()
    }

    /// Returns, for each peer whose link is down, the reason as text and as a machine-readable cause.
    pub(crate) fn obstacles(&self) -> Vec<Obstacle> {
        self.all_peers().iter().filter_map(|peer| peer.link.obstacle()).collect()
    }

    /// The link for publishes and other large requests to a peer.
    pub fn data_link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.peer(node).map(|peer| peer.data_link.clone())
    }

    /// The link for small requests to a peer.
    pub fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.peer(node).map(|peer| peer.link.clone())
    }

    /// Records a status message that the peer `node` has sent on its own initiative. The clock in the message is used
    /// only if there is no recent reading, because the peer's answers to this node's requests give a more exact one.
    pub fn heard_from(&self, node: NodeId, said: Exchange) {
        let Some(peer) = self.peer(node) else { return };
        if let Some(callbacks) = self.inner.callbacks.get() {
            (callbacks.handle_message)(&said);
        }
        let since_boot = self.inner.env.clock().since_boot();
        let mut heard = peer.lock_observations();
        heard.last_heard_at = Some(now::<E>());
        if heard.clock.is_none_or(|clock| clock.age(since_boot) > SILENCE_MAX) {
            heard.clock = Some(Reading { ms: said.now_ms, at: since_boot });
            heard.agreed_ms = said.agreed_ms;
        }
        heard.status = said.status;
    }

    /// Returns true if a peer was heard within the last two seconds, plus the allowance for its distance.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.is_heard(node, self.silence_max(node))
    }

    /// Returns true if a peer was heard within `age`.
    pub fn is_heard(&self, node: NodeId, age: Duration) -> bool {
        self.peer(node).is_some_and(|peer| peer.lock_observations().was_heard_within(age))
    }

    /// Returns the reason why a peer's disk is too full for new messages, from its last status; `None` if it has
    /// space.
    pub fn disk_full(&self, node: NodeId) -> Option<String> {
        let peer = self.peer(node)?;
        let heard = peer.lock_observations();
        heard.status.as_ref().map(|status| status.disk_full.clone()).filter(|why| !why.is_empty())
    }

    /// Returns true if a peer's last status says that it is nearly out of file descriptors.
    pub fn lacks_descriptors(&self, node: NodeId) -> bool {
        let Some(peer) = self.peer(node) else { return false };
        peer.lock_observations().status.as_ref().is_some_and(|status| status.lacks_descriptors)
    }

    /// Returns true if a peer's last status reports neither a full disk nor a lack of file descriptors.
    pub fn can_store(&self, node: NodeId) -> bool {
        self.disk_full(node).is_none() && !self.lacks_descriptors(node)
    }

    /// Returns the peers whose last status says that their disks are below the reserve.
    pub fn refusing_entries(&self) -> BTreeSet<NodeId> {
        let peers = self.inner.peers.read();
        let refuses =
            |peer: &Arc<Peer<E>>| peer.lock_observations().status.as_ref().is_some_and(|status| status.refuses_entries);
        peers.iter().filter(|(_, peer)| refuses(peer)).map(|(node, _)| *node).collect()
    }

    /// Number of reachable peers.
    pub fn reachable(&self) -> usize {
        self.all_peers().iter().filter(|peer| self.is_reachable(peer.link.peer())).count()
    }

    /// Estimates a peer's current wall clock, in Unix milliseconds. Returns `None` if there is no recent reading,
    /// because the clock may have been changed since.
    pub fn clock_of(&self, node: NodeId) -> Option<u64> {
        let clock = self.peer(node)?.lock_observations().clock?;
        self.extrapolate_if_recent(node, clock)
    }

    /// Like [`clock_of`](Self::clock_of), but uses only answers to this node's own requests. The clock in a peer's
    /// request is outdated if this process was paused before reading it.
    pub(crate) fn measured_clock_of(&self, node: NodeId) -> Option<u64> {
        let clock = self.peer(node)?.lock_observations().measured_clock?;
        self.extrapolate_if_recent(node, clock)
    }

    /// Returns the time that most clocks agree on, as reported by any recently heard peer that is certain of it.
    pub(crate) fn agreed_ms(&self) -> Option<u64> {
        self.all_peers().iter().find_map(|peer| {
            let agreed = peer.lock_observations().agreed_time_reading()?;
            self.extrapolate_if_recent(peer.link.peer(), agreed)
        })
    }

    /// Returns true if a reachable peer has reported that it does not yet know for certain the time on which most
    /// clocks agree.
    pub(crate) fn is_uncertain_of_time(&self, node: NodeId) -> bool {
        self.peer(node).is_some_and(|peer| peer.lock_observations().agreed_ms == Some(0)) && self.is_reachable(node)
    }

    fn extrapolate_if_recent(&self, node: NodeId, clock: Reading) -> Option<u64> {
        let since_boot = self.inner.env.clock().since_boot();
        (clock.age(since_boot) <= self.silence_max(node)).then(|| clock.carried_to(since_boot))
    }

    /// Returns the last status that a peer has reported, with its reachability, round-trip time and clock offset as
    /// this node measures them; `None` if `node` is not a peer.
    pub fn status_of(&self, node: NodeId) -> Option<NodeStatus> {
        let peer = self.peer(node)?;
        let clock = self.inner.env.clock();
        let heard = peer.lock_observations();
        let offset = |reading: Reading| reading.carried_to(clock.since_boot()) as i64 - clock.now_ms() as i64;
        Some(NodeStatus {
            node_id: node.0,
            reachable: heard.was_heard_within(self.silence_max(node)),
            round_trip_us: heard.round_trip.as_micros() as u64,
            clock_offset_ms: heard.clock.map_or(0, offset),
            ..heard.status.clone().unwrap_or_default()
        })
    }
}

impl<E: Env> Peer<E> {
    fn record_answer(&self, env: &E, answer: Exchange, round_trip: Duration) {
        let mut heard = self.lock_observations();
        heard.last_heard_at = Some(now::<E>());
        heard.last_answer_at = heard.last_heard_at;
        heard.round_trip = round_trip;
        // If this process was suspended while the answer waited, the answer does not tell the current time.
        if round_trip <= SILENCE_MAX {
            let ms = answer.now_ms.saturating_add(round_trip.as_millis() as u64 / 2);
            heard.clock = Some(Reading { ms, at: env.clock().since_boot() });
            heard.measured_clock = heard.clock;
            heard.agreed_ms = answer.agreed_ms;
        }
        heard.status = answer.status;
    }

    fn lock_observations(&self) -> MutexGuard<'_, PeerObservations<E>> {
        self.observations.lock()
    }
}

impl<E: Env> PeerObservations<E> {
    fn agreed_time_reading(&self) -> Option<Reading> {
        Some(Reading { ms: self.agreed_ms.filter(|ms| *ms > 0)?, at: self.clock?.at })
    }

    fn was_heard_within(&self, age: Duration) -> bool {
        self.last_heard_at.is_some_and(|at| at.elapsed() < age)
    }
}
