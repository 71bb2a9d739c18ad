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
use attention::Attention;
use figures::Watched;
pub use parts::{NoVitals, ServiceParts, Vitals};
pub use people::auth::Caller;
use people::auth::Tokens;
use people::challenges::Challenges;
use people::enrollment::Enrollments;
use people::sign_in;
pub use rooms::quota::Quota;
use rooms::quota::Quotas;
use rooms::space::KnownQuotas;
pub use rooms::subscribe::Subscription;
pub use rooms::workers::Presence;
use rooms::workers::Presences;

/// The API of a node. Clones share everything.
pub struct Service<E: Env> {
    inner: Arc<Inner<E>>,
}

impl<E: Env> Clone for Service<E> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct Inner<E: Env> {
    parts: ServiceParts<E>,
    shards: Shards<E>,
    registry: Arc<Registry>,
    ephemeral: Ephemeral<E>,
    challenges: Mutex<Challenges<E>>,
    sign_ins_elsewhere: Semaphore,
    enrollments: Mutex<Enrollments<E>>,
    tokens: Mutex<Tokens>,
    counters: Arc<Counters>,
    started: InstantOf<E>,
    config: OnceLock<Vec<ConfigValue>>,
    certificates: InUse,
    /// Held while this node registers a signing key, so that concurrent sign-ins register it once.
    rekeying: tokio::sync::Mutex<()>,
    quotas: OnceLock<Quotas>,
    space_quotas: Mutex<KnownQuotas>,
    watched: Watched,
    attention: Attention,
    presences: Presences,
    /// A permit for each backup that this node may send.
    backups: Arc<Semaphore>,
    /// Set once a majority of the nodes was heard.
    heard: AtomicBool,
    /// Closed when the node stops, which wakes all waiting tasks.
    running: Semaphore,
}

impl<E: Env> Service<E> {
    /// Starts the service of a node: links to the peers, fan-out, batches, ticks, reconciler.
    pub fn new(parts: ServiceParts<E>) -> Self {
        let nodes = parts.nodes.iter().map(|node| NodeId(node.node_id));
        let peers = Peers::connect(&parts.env, parts.identity, nodes);
        let (groups, counters) = (parts.store.groups().collect(), Arc::<Counters>::default());
        let shards =
            Shards::start(parts.env.clone(), parts.identity.node, groups, peers.clone(), Arc::clone(&counters));
        let registry = Arc::new(Registry::new(parts.store.waits().clone()));
        fanout::start(&shards, &registry);
        let (env, identity) = (parts.env.clone(), parts.identity);
        let ephemeral = Ephemeral::start(env, identity, shards.clone(), Arc::clone(&registry), Arc::clone(&counters));
        let service = Self {
            inner: Arc::new(Inner {
                parts,
                shards,
                registry,
                ephemeral,
                challenges: Mutex::default(),
                sign_ins_elsewhere: Semaphore::new(sign_in::ELSEWHERE_MAX),
                enrollments: Mutex::default(),
                tokens: Mutex::default(),
                counters,
                started: now::<E>(),
                config: OnceLock::new(),
                certificates: InUse::default(),
                rekeying: tokio::sync::Mutex::default(),
                quotas: OnceLock::new(),
                space_quotas: Mutex::default(),
                watched: Watched::default(),
                attention: Attention::default(),
                presences: Presences::default(),
                backups: Arc::new(Semaphore::new(cluster::backup::BACKUPS_MAX)),
                heard: AtomicBool::new(false),
                running: Semaphore::new(0),
            }),
        };
        // The peers are part of the service, so they must not keep it alive.
        let (says, hears) = (Arc::downgrade(&service.inner), service.inner.parts.members.clone());
        let say = move || says.upgrade().map(|inner| Self { inner }.said()).unwrap_or_default();
        let tells = Arc::downgrade(&service.inner);
        let urgent = move || tells.upgrade().map(|inner| inner.parts.urgent()).unwrap_or_default();
        peers.exchange_with_all(say, move |said| hears.learn(said.registry.as_ref()), urgent);
        spawn::<E>(service.clone().reconcile());
        spawn::<E>(service.clone().compare_replicas());
        service
    }

    /// Serves a `node` stream that a peer opened, until it ends.
    pub async fn serve_link(&self, peer: NodeId, duplex: Duplex<E::Net>) {
        link::serve::<E>(peer, duplex, self.clone()).await;
    }

    /// Serves an `ephemeral` stream that a peer opened, until it ends.
    pub async fn serve_ephemeral(&self, peer: NodeId, duplex: Duplex<E::Net>) {
        self.inner.ephemeral.serve(peer, duplex).await;
    }

    /// The groups of this node.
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

    /// Has idle subscriptions check whether this node can still serve them.
    pub(crate) fn wake_subscriptions(&self) {
        self.inner.registry.to_all(|| fanout::Item::Lease);
    }

    /// Number of peers that were heard within the last two seconds.
    pub fn peers_reachable(&self) -> usize {
        self.shards().peers().reachable()
    }

    /// The reason why this node does not know the state of the cluster yet: since its start it has not heard a
    /// majority of the nodes. A removed node has none, as no node talks to it.
    pub fn not_heard(&self) -> Option<String> {
        if self.inner.heard.load(Ordering::Relaxed) || self.inner.parts.members.removed().is_some() {
            return None;
        }
        let (nodes, heard) = (self.nodes().len(), self.peers_reachable() + 1);
        let is_majority = 2 * heard > nodes;
        self.inner.heard.fetch_or(is_majority, Ordering::Relaxed);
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

    /// The certificates in use, as the node reports them; updated at each renewal.
    pub fn certificates(&self) -> InUse {
        self.inner.certificates.clone()
    }

    /// Hands each leadership of this node to the best other node, and accepts none from then on. Returns the
    /// failures.
    pub async fn hand_over(&self) -> Vec<Failure> {
        let shards = self.shards();
        shards.decline_leadership(Some("it is shutting down".into()));
        let leads = |group| shards.group(group).is_ok_and(|it| it.leader() == Some(shards.node()));
        let transfers =
            shards.ids().filter(|&group| leads(group)).map(|group| async move { (group, shards.give_up(group).await) });
        let moved = futures::future::join_all(transfers).await;
        // The regular spreading of leaderships may have moved a group first.
        moved.into_iter().filter(|(group, _)| leads(*group)).filter_map(|(_, moved)| moved.err()).collect()
    }

    /// Refuses new requests with `Draining` and ends all subscriptions, which the clients resume elsewhere.
    pub fn stop(&self) {
        self.inner.running.close();
        self.inner.ephemeral.stop();
    }

    /// Resolves when the node stops.
    pub async fn stopped(&self) {
        drop(self.inner.running.acquire().await);
    }

    /// Fails when the node is stopping.
    pub fn check_running(&self) -> Outcome<()> {
        if self.inner.running.is_closed() { Err(self.draining()) } else { Ok(()) }
    }

    fn draining(&self) -> Failure {
        let node = self.node();
        let why = self.inner.parts.members.removed().unwrap_or_else(|| format!("node {node} is shutting down"));
        Failure::new(ErrorCode::Draining, format!("{why}; use another node"))
    }

    /// The message that this node sends its peers each second.
    fn said(&self) -> Exchange {
        Exchange {
            now_ms: self.inner.parts.env.clock().now_ms(),
            status: Some(self.local_status()),
            agreed_ms: Some(self.shards().certain_ms(GroupId::META).unwrap_or(0)),
            registry: Some(self.inner.parts.members.registry()),
        }
    }

    fn node(&self) -> NodeId {
        self.inner.parts.identity.node
    }

    /// The time of day: this node's clock, limited to what most clocks allow.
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
                Response::Exchange(self.said())
            }
            Request::MembershipQuery(query) => self.shards().serve_membership_query(GroupId(query.group)),
            Request::MembershipChange(change) => self.shards().serve_membership_change(change).await,
            Request::Confirm(confirm) => self.serve_confirm(confirm).await,
            Request::WipeQuery(query) => self.serve_wipe_query(query),
            Request::WorkerQuery(query) => Response::WorkerReport(self.worker_report(&query)),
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
