//! The API without gRPC: it takes domain and `unibus.v1` types, and returns an answer or a [`Failure`].
//!
//! The node uses it as follows:
//! - `Service::new(ServiceParts { .. })` once the groups are open; it starts its own tasks;
//! - `service.serve_link(peer, duplex).await` for each accepted peer stream whose purpose is `node`,
//!   `service.serve_ephemeral(peer, duplex).await` for each whose purpose is `ephemeral`;
//! - `service.local_status()`, `service.subscriptions()`, `service.peers_reachable()` for the admin port;
//! - `service.hand_over().await`, then `service.stop()` at shutdown;
//! - `api::routes(service)` is the gRPC surface.

mod attention;
mod check;
pub mod cluster;
pub mod figures;
mod opening;
mod parts;
pub mod people;
mod permit;
pub mod rooms;
mod saga;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::peer::{Exchange, NodeError, node_request::Request, node_response::Response};
use unibus_proto::v1::ConfigValue;
use unibus_raft_store::env::{Clock, Duplex, Env, InstantOf, now, spawn};
use unibus_raft_store::obstacle::{Cause, Refusal};

use crate::certificates::renewal::InUse;
use crate::cluster::peer::exchange::Peers;
use crate::cluster::peer::link::{self, Responder};
pub use crate::counters::{Counted, Counters};
use crate::delivery::ephemeral::Ephemeral;
use crate::delivery::fanout::{self, Registry};
pub use crate::failure::{Failure, Outcome};
use crate::shard::Shards;
use attention::AttentionState;
use cluster::bundle::LoadedBundle;
use figures::ScrapeState;
pub use opening::Authorized;
use opening::journals::Journals;
pub use parts::{ServiceParts, Vitals};
use people::access::BriefPages;
pub use people::auth::Caller;
use people::auth::TokenCache;
use people::challenges::Challenges;
use people::sign_in;
pub use rooms::quota::Quota;
use rooms::quota::RateLimiter;
use rooms::space::CachedQuotas;
pub use rooms::stream_rights::StreamRights;
pub use rooms::subscribe::Subscription;
pub use rooms::workers::Presence;
use rooms::workers::WorkerConnections;

/// The API of a node. Clones share everything.
pub struct Service<E: Env> {
    inner: Arc<ServiceInner<E>>,
}

impl<E: Env> Clone for Service<E> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct ServiceInner<E: Env> {
    parts: ServiceParts<E>,
    shards: Shards<E>,
    registry: Arc<Registry>,
    ephemeral: Ephemeral<E>,
    challenges: Mutex<Challenges<E>>,
    forwarded_sign_in_permits: Semaphore,
    tokens: Mutex<TokenCache>,
    brief_pages: BriefPages,
    /// The index of the room that has gained a member last.
    roster_index: Mutex<unibus_machine::RosterIndex>,
    journals: Mutex<Journals>,
    counters: Arc<Counters>,
    started: InstantOf<E>,
    config: OnceLock<Vec<ConfigValue>>,
    certificates: InUse,
    bundle: Mutex<Option<LoadedBundle>>,
    /// True if this node keeps the cluster from raising its feature level.
    holds_feature_level: bool,
    /// Held while this node registers a signing key, so that concurrent sign-ins register it once.
    sign_key_lock: tokio::sync::Mutex<()>,
    rate_limiter: OnceLock<RateLimiter>,
    space_quotas: Mutex<CachedQuotas>,
    scrape_state: ScrapeState,
    attention: AttentionState,
    presences: WorkerConnections,
    /// Limits the number of backups that this node sends at the same time.
    backup_permits: Arc<Semaphore>,
    /// True once this node has heard from a majority of the nodes since its start.
    has_heard_majority: AtomicBool,
    /// A semaphore that is closed when the node stops, which wakes all tasks that wait on it.
    stop_signal: Semaphore,
}

impl<E: Env> Service<E> {
    /// Starts the service of a node with its background tasks, which connect to the peers, deliver entries to
    /// subscribers, batch writes, expire data, and resume interrupted operations.
    pub fn new(parts: ServiceParts<E>) -> Self {
        Self::start(parts, false)
    }

    /// Like [`new`](Self::new). `holds_feature_level` must be known before the first status goes to a peer.
    pub(crate) fn start(parts: ServiceParts<E>, holds_feature_level: bool) -> Self {
        let peers = Peers::connect(&parts.env, parts.identity, &parts.nodes);
        let (groups, counters) = (parts.store.groups().collect(), Arc::<Counters>::default());
        let shards = Shards::start(
            parts.env.clone(),
            parts.identity.node,
            parts.nodes.clone(),
            groups,
            peers.clone(),
            Arc::clone(&counters),
        );
        let registry = Arc::new(Registry::new(parts.store.waits().clone()));
        fanout::start(&shards, &registry);
        let (env, identity) = (parts.env.clone(), parts.identity);
        let ephemeral = Ephemeral::start(env, identity, shards.clone(), Arc::clone(&registry), Arc::clone(&counters));
        let service = Self {
            inner: Arc::new(ServiceInner {
                parts,
                shards,
                registry,
                ephemeral,
                challenges: Mutex::default(),
                forwarded_sign_in_permits: Semaphore::new(sign_in::FORWARDED_SIGN_INS_MAX),
                tokens: Mutex::default(),
                brief_pages: BriefPages::default(),
                roster_index: Mutex::default(),
                journals: Mutex::default(),
                counters,
                started: now::<E>(),
                config: OnceLock::new(),
                certificates: InUse::default(),
                bundle: Mutex::default(),
                holds_feature_level,
                sign_key_lock: tokio::sync::Mutex::default(),
                rate_limiter: OnceLock::new(),
                space_quotas: Mutex::default(),
                scrape_state: ScrapeState::default(),
                attention: AttentionState::default(),
                presences: WorkerConnections::default(),
                backup_permits: Arc::new(Semaphore::new(cluster::backup::CONCURRENT_BACKUPS_MAX)),
                has_heard_majority: AtomicBool::new(false),
                stop_signal: Semaphore::new(0),
            }),
        };
        // The peers are part of the service, so they must not keep it alive.
        let (says, hears) = (Arc::downgrade(&service.inner), service.inner.parts.members.clone());
        let say = move || says.upgrade().map(|inner| Self { inner }.exchange_message()).unwrap_or_default();
        let tells = Arc::downgrade(&service.inner);
        let urgent = move || tells.upgrade().map(|inner| inner.parts.urgent()).unwrap_or_default();
        peers.exchange_with_all(say, move |said| hears.learn(said.registry.as_ref()), urgent);
        spawn::<E>(service.clone().resume_interrupted_operations());
        spawn::<E>(service.clone().compare_replicas());
        service
    }

    /// Answers the requests that another node sends on a stream that it has opened, until the stream ends.
    pub async fn serve_link(&self, peer: NodeId, duplex: Duplex<E::Net>) {
        link::serve::<E>(peer, duplex, self.clone()).await;
    }

    /// Receives the ephemeral messages that another node sends on a stream that it has opened, until the stream ends.
    pub async fn serve_ephemeral(&self, peer: NodeId, duplex: Duplex<E::Net>) {
        self.inner.ephemeral.serve(peer, duplex).await;
    }

    /// Returns the handle to this node's Raft groups, through which commands are proposed and replicas are read.
    pub fn shards(&self) -> &Shards<E> {
        &self.inner.shards
    }

    /// The counters since the start of the node.
    pub fn counters(&self) -> &Counters {
        &self.inner.counters
    }

    /// Number of open subscriptions.
    pub fn subscriptions(&self) -> usize {
        self.inner.registry.count()
    }

    /// Number of calls that wait for changes of keys, locks or schedules.
    pub fn watchers(&self) -> usize {
        self.inner.registry.watchers().count()
    }

    /// Wakes all subscriptions, so that idle ones check whether this node can still serve them.
    pub(crate) fn wake_subscriptions(&self) {
        self.inner.registry.to_all(|| fanout::Item::Lease);
    }

    /// Number of peers that were heard within the last two seconds.
    pub fn peers_reachable(&self) -> usize {
        self.shards().peers().reachable()
    }

    /// Returns a message for the readiness check if this node has not heard from a majority of the nodes since its
    /// start; otherwise `None`. A removed node also gets `None`, because no node talks to it.
    pub fn not_heard(&self) -> Option<String> {
        if self.inner.has_heard_majority.load(Ordering::Relaxed) || self.inner.parts.members.removed().is_some() {
            return None;
        }
        let (nodes, heard) = (self.nodes().len(), self.peers_reachable() + 1);
        let is_majority = 2 * heard > nodes;
        self.inner.has_heard_majority.fetch_or(is_majority, Ordering::Relaxed);
        let obstacles = self.shards().peers().obstacles();
        let reason = |cause: Cause| obstacles.iter().find(|it| it.cause == cause).map(|it| it.text.clone());
        // Under Kubernetes, a node that does not run has no name either.
        let unresolved = || reason(Cause::Unresolved).map(|why| format!("start the others if they are down; {why}"));
        let remedy = reason(Cause::Refused(Refusal::Settings)).or_else(unresolved).unwrap_or_else(|| {
            "start the others, or check that the firewalls pass UDP between the nodes' peer ports".into()
        });
        (!is_majority).then(|| format!("this node has heard from {heard} of {nodes} nodes, itself included; {remedy}"))
    }

    /// Sets the configuration that `GetConfig` returns; only the first call counts.
    pub fn set_config(&self, values: Vec<ConfigValue>) {
        drop(self.inner.config.set(values));
    }

    /// Returns a shared handle to the TLS certificates that this node currently uses. The handle reflects each renewal.
    pub fn certificates(&self) -> InUse {
        self.inner.certificates.clone()
    }

    /// Hands each group that this node leads to the best other node, and declines new leaderships from then on. Returns
    /// the failures of the hand-overs that did not succeed.
    pub async fn hand_over(&self) -> Vec<Failure> {
        let shards = self.shards();
        shards.decline_leadership(Some("it is shutting down".into()));
        let leads = |group| shards.group(group).is_ok_and(|it| it.leader() == Some(shards.node()));
        let transfers = shards
            .ids()
            .filter(|&group| leads(group))
            .map(|group| async move { (group, shards.give_up_leadership(group).await) });
        let moved = futures::future::join_all(transfers).await;
        // The regular spreading of leaderships may have moved a group first.
        moved.into_iter().filter(|(group, _)| leads(*group)).filter_map(|(_, moved)| moved.err()).collect()
    }

    /// Refuses new requests with `Draining` and ends all subscriptions, which the clients resume elsewhere.
    pub fn stop(&self) {
        self.inner.stop_signal.close();
        self.inner.ephemeral.stop();
    }

    /// Resolves when the node stops.
    pub async fn stopped(&self) {
        drop(self.inner.stop_signal.acquire().await);
    }

    /// Awaits `wait`, or fails as soon as the node stops. A stopping node applies no more entries, so a caller that waits
    /// for one is better off at another node.
    async fn while_running<T>(&self, wait: impl Future<Output = T>) -> Outcome<T> {
        tokio::select! {
            biased;
            () = self.stopped() => Err(self.draining_failure()),
            done = wait => Ok(done),
        }
    }

    /// Fails when the node is stopping.
    pub fn check_running(&self) -> Outcome<()> {
        if self.inner.stop_signal.is_closed() { Err(self.draining_failure()) } else { Ok(()) }
    }

    fn draining_failure(&self) -> Failure {
        let stopping = || format!("{} is shutting down", self.shards().name_of(self.node()));
        let why = self.inner.parts.members.removed().unwrap_or_else(stopping);
        Failure::new(ErrorCode::Draining, format!("{why}; use another node"))
    }

    /// Builds the message with this node's clock, status and registry, which it sends to its peers each second.
    fn exchange_message(&self) -> Exchange {
        Exchange {
            now_ms: self.inner.parts.env.clock().now_ms(),
            status: Some(self.local_status()),
            agreed_ms: Some(self.shards().certain_agreed_time_ms(GroupId::META).unwrap_or(0)),
            registry: Some(self.inner.parts.members.registry()),
        }
    }

    /// Returns the ids of all groups but meta.
    fn shard_ids(&self) -> impl Iterator<Item = GroupId> {
        self.shards().ids().filter(|group| !group.is_meta())
    }

    fn node(&self) -> NodeId {
        self.inner.parts.identity.node
    }

    /// Returns the current time in Unix milliseconds: this node's wall clock, clamped to within the tolerated skew of
    /// most clocks.
    fn now_ms(&self) -> u64 {
        self.shards().time_ms()
    }
}

impl<E: Env> Responder for Service<E> {
    async fn answer(&self, peer: NodeId, request: Request) -> Response {
        match request {
            Request::Propose(propose) => self.shards().serve_propose(propose).await,
            Request::ReadIndex(read) => self.shards().serve_read_index(peer, read).await,
            Request::LeadOffer(offer) => self.shards().serve_lead_offer(peer, offer).await,
            Request::Inspect(inspect) => self.serve_inspect(inspect).await,
            Request::Exchange(said) => {
                self.shards().peers().heard_from(peer, said);
                Response::Exchange(self.exchange_message())
            }
            Request::MembershipQuery(query) => self.shards().serve_membership_query(GroupId(query.group)),
            Request::MembershipChange(change) => self.shards().serve_membership_change(change).await,
            Request::Confirm(confirm) => self.serve_confirm(confirm).await,
            Request::WipeQuery(query) => self.serve_wipe_query(query),
            Request::WorkerQuery(query) => Response::WorkerReport(self.worker_report(&query)),
            Request::Pause(pause) => Response::Paused(self.shards().serve_pause(peer, pause)),
            Request::SignIn(request) => self.serve_sign_in(request).await,
            #[allow(unreachable_patterns, reason = "requests of later versions")]
            _ => Response::Error(NodeError {
                code: ErrorCode::VersionSkew.as_str().into(),
                message: "unknown request; upgrade this node".into(),
                leader: 0,
            }),
        }
    }
}
