//! Assembles a node from its store, service and background tasks, on any implementation of `Env`.

pub mod accept;
mod admission;
pub mod disk_trend;
pub mod formation;
pub mod replica_health;
pub mod vitals;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ed25519_dalek::SigningKey;
use tokio::sync::{Mutex, mpsc};
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_raft_store::env::{Env, Net, sleep, spawn, timeout};
use unibus_raft_store::error::StoreError;
use unibus_raft_store::identity::{Agreed, DirectoryLock, IdentityError};
use unibus_raft_store::{Identity, Store, StoreConfig};

use crate::cluster::healing::{BlankNode, PeerSearch, Provisions};
use crate::cluster::members::{Members, watch};
use crate::cluster::plan::Plan;
use crate::service::{Service, ServiceParts, Vitals};
use crate::shard::reconcile;
use accept::Acceptor;
use formation::{Formation, FormationError};
use vitals::NodeVitals;

/// Timeout for handing over this node's leaderships at shutdown. A hand-over takes at most as long as one election;
/// groups that still have no new leader then elect one.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two attempts to add the first admin to a new cluster.
const FIRST_ADMIN_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's id in the plan.
    pub node: NodeId,
    /// The cluster's plan: its id, number of shards and nodes. All nodes have the same plan.
    pub plan: Plan,
    /// True if the cluster already exists and the node asks to be admitted.
    pub join: bool,
    /// The data directory. `store.dir` is set to it, and `store.groups` to the number in the plan.
    pub data_dir: PathBuf,
    /// Timing of Raft, and sizes of the store.
    pub store: StoreConfig,
    /// Version of the program, as shown to operators.
    pub version: String,
}

/// The reason why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory belongs to another node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The store in the data directory cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node cannot form or join the cluster.
    #[error(transparent)]
    Formation(#[from] FormationError),
}

/// A running node. Clones share all state.
pub struct Node<E: Env> {
    inner: Arc<NodeInner<E>>,
}

impl<E: Env> Clone for Node<E> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct NodeInner<E: Env> {
    identity: Identity,
    store: Store<E>,
    service: Service<E>,
    vitals: Arc<NodeVitals<E>>,
    fault_sender: mpsc::Sender<Fault>,
    fault_receiver: Mutex<mpsc::Receiver<Fault>>,
    _lock: DirectoryLock<E>,
}

/// Returns the node id under which a node that runs from a bundle must start. `env` and `config` must have the id from
/// the plan.
///
/// If the data directory is not blank, its id is returned. Otherwise the call waits, possibly for ever, until the node
/// may form or join a cluster under the planned id, or is offered a spare identity. `waiting` is called with each new
/// reason for the wait. The call writes nothing, and is cancel safe.
pub async fn choose_identity<E: Env>(
    env: &E,
    config: &NodeConfig,
    provisions: &Provisions,
    waiting: impl Fn(String) + Send + Sync,
) -> Result<NodeId, NodeError> {
    let NodeConfig { node, plan, join, data_dir, store, .. } = config;
    if let Some(identity) = Identity::load(env, data_dir).await? {
        return Ok(identity.node);
    }
    let agreed = Some(Agreed::of(&StoreConfig { groups: plan.groups(), ..store.clone() }));
    // No member has this directory id.
    let identity = Identity { cluster: plan.cluster, node: *node, directory: DirectoryId([0; 16]), agreed };
    let search = PeerSearch::new(env.clone(), identity, plan, provisions);
    let blank = BlankNode { search, dir: data_dir, plan, join: *join, provisions };
    Ok(Box::pin(blank.choose_id(&waiting)).await)
}

impl<E: Env> Node<E> {
    /// Opens the node's data directory and starts all its tasks. The node may still be waiting for other nodes when
    /// this returns: [`not_ready`](Self::not_ready) says what it waits for, and [`fault`](Self::fault) resolves if it
    /// gives up.
    pub async fn start(env: E, config: NodeConfig, sign_key: SigningKey) -> Result<Self, NodeError> {
        Self::launch(env, config, sign_key, None, false).await
    }

    /// Starts a node that runs from a node bundle, like [`start`](Self::start). `env`, `config.node` and `sign_key`
    /// must be those of the node id that [`choose_identity`] has returned. The rest of `config` is as originally
    /// planned.
    pub async fn start_with(
        env: E,
        config: NodeConfig,
        sign_key: SigningKey,
        provisions: Provisions,
    ) -> Result<Self, NodeError> {
        Self::launch(env, config, sign_key, Some(provisions), false).await
    }

    /// Starts a node with or without a bundle. If `holds_feature_level` is set, the cluster does not raise its feature
    /// level while this node runs.
    #[doc(hidden)]
    pub async fn launch(
        env: E,
        config: NodeConfig,
        sign_key: SigningKey,
        provisions: Option<Provisions>,
        holds_feature_level: bool,
    ) -> Result<Self, NodeError> {
        let config = match provisions.as_ref().and_then(|it| it.plan_of_spare(&config.plan, config.node)) {
            Some(plan) => NodeConfig { plan, join: true, ..config },
            None => config,
        };
        // Opening the store makes a large future, which callers need not hold.
        Box::pin(Self::open(env, config, sign_key, provisions, holds_feature_level)).await
    }

    async fn open(
        env: E,
        config: NodeConfig,
        sign_key: SigningKey,
        provisions: Option<Provisions>,
        holds_feature_level: bool,
    ) -> Result<Self, NodeError> {
        let NodeConfig { node, plan, join, data_dir, store, version } = config;
        let (identity, lock) = Identity::open(&env, &data_dir, plan.cluster, node).await?;
        let peers = plan.nodes.iter().map(|node| node.id).collect();
        let mut store = StoreConfig { dir: data_dir.clone(), groups: plan.groups(), peers, ..store };
        let identity = identity.agreeing(Agreed::of(&store));

        let bundled = provisions.as_ref().map(|provisions| provisions.addresses(&plan, node)).unwrap_or_default();
        let search =
            provisions.as_ref().map(|provisions| Arc::new(PeerSearch::new(env.clone(), identity, &plan, provisions)));
        if let Some(search) = &search {
            env.net().set_peers(bundled.clone());
            store.peers = search.current_ids(&plan).await;
        }

        let store = Store::open(env.clone(), identity, store).await?;
        check_feature_level(&store)?;
        let is_spare = search.as_ref().is_some_and(|search| search.is_spare);
        let formation =
            Formation::load_as(env.clone(), data_dir.clone(), identity, plan.clone(), join, is_spare).await?;
        let formation = Arc::new(formation);
        let members =
            Members::new(identity, &store, plan.planned_nodes()).map(|members| members.with_bundled_addresses(bundled));
        let members = Arc::new(members.ok_or_else(|| StoreError::Config("the store has no Raft groups".into()))?);
        let vitals = NodeVitals::new(env.clone(), node, data_dir, store.clone(), formation.clone(), members.clone());
        let vitals = Arc::new(vitals);
        let parts = ServiceParts {
            env: env.clone(),
            store: store.clone(),
            identity,
            nodes: plan.planned_nodes(),
            sign_key,
            version,
            members: members.clone(),
            vitals: vitals.clone(),
        };
        let service = Service::start(parts, holds_feature_level);
        let (fault_sender, fault_receiver) = mpsc::channel(1);
        let inner = NodeInner {
            identity,
            store,
            service,
            vitals,
            fault_sender,
            fault_receiver: Mutex::new(fault_receiver),
            _lock: lock,
        };
        let node = Self { inner: Arc::new(inner) };
        if let Some(provisions) = provisions.filter(|_| !join) {
            node.spawn_add_first_admin(formation.clone(), provisions);
        }
        if let Some(search) = search.clone() {
            let members = members.clone();
            let peers = node.service().shards().peers().clone();
            node.spawn_until_stopped(
                async move { search.refresh_registry_while_isolated(&members, &peers, join).await },
            );
        }
        node.spawn_tasks(env.clone(), formation, members.clone(), join, search);
        node.spawn_membership_tasks(env, members);
        Ok(node)
    }

    /// Keeps the node unready until the cluster has a user. Every node tries to add the first admin at every start, so
    /// no crash can skip that step.
    fn spawn_add_first_admin(&self, formation: Arc<Formation<E>>, provisions: Provisions) {
        let spares = provisions.spares_by_node();
        let Some(admin) = provisions.admin else { return };
        let service = self.service();
        formation.set_first_admin_wait(Some("the cluster's first admin".into()));
        self.spawn_until_stopped(async move {
            while let Err(what) = service.add_first_admin(&admin, &spares).await {
                formation.set_first_admin_wait(Some(what));
                sleep::<E>(FIRST_ADMIN_RETRY_PAUSE).await;
            }
            formation.set_first_admin_wait(None);
        });
    }

    fn spawn_until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        let service = self.service();
        spawn::<E>(async move {
            tokio::select! {
                biased;
                () = service.stopped() => {}
                () = task => {}
            }
        });
    }

    fn spawn_tasks(
        &self,
        env: E,
        formation: Arc<Formation<E>>,
        members: Arc<Members<E>>,
        join: bool,
        search: Option<Arc<PeerSearch<E>>>,
    ) {
        let NodeInner { identity, store, service, vitals, fault_sender, .. } = &*self.inner;
        let acceptor = Arc::new(Acceptor {
            env,
            identity: *identity,
            store: store.clone(),
            service: service.clone(),
            formation: formation.clone(),
            members: members.clone(),
        });
        let accept_report = fault_sender.clone();
        spawn::<E>(async move {
            let error = acceptor.run().await;
            accept_report.try_send(Fault::Failed(format!("accept the peers' streams: {error}"))).ok();
        });
        let (groups, shards, form_report) =
            (store.groups().collect::<Vec<_>>(), service.shards().clone(), fault_sender.clone());
        spawn::<E>(async move {
            let ran = match join {
                true => formation.run_join(&groups, &members, search.as_deref()).await,
                false => formation.run(&groups, &shards).await,
            };
            if let Err(error) = ran {
                form_report.try_send(Fault::Failed(error.to_string())).ok();
            }
        });
        let (faults, store_report) = (store.faults(), fault_sender.clone());
        spawn::<E>(async move {
            store_report.try_send(Fault::Failed(faults.await)).ok();
        });
        let (raising, level_report) = (service.clone(), fault_sender.clone());
        self.spawn_until_stopped(async move {
            if let Err(why) = raising.raise_feature_levels().await {
                level_report.try_send(Fault::Refused(why)).ok();
            }
        });
        spawn::<E>(vitals.clone().watch(service.clone()));
    }

    /// Starts the tasks that make each group's membership match the registry of nodes, and that take this node out of
    /// service when it is removed. The process then keeps running and shows the reason on `/readyz`, because a restart
    /// would reveal nothing more.
    fn spawn_membership_tasks(&self, env: E, members: Arc<Members<E>>) {
        let NodeInner { store, service, .. } = &*self.inner;
        spawn::<E>(reconcile::run(members.clone(), service.shards().clone()));
        let (store, service) = (store.clone(), service.clone());
        spawn::<E>(async move {
            let shards = service.shards();
            let why = watch::run(env, members, shards.peers(), || shards.hand_over_led_groups()).await;
            tracing::error!(why, "this node no longer takes part in the cluster and serves no requests");
            service.stop();
            store.shutdown().await;
        });
    }

    /// Returns the service that implements the node's API.
    pub fn service(&self) -> Service<E> {
        self.inner.service.clone()
    }

    /// Returns the store that holds the node's Raft groups.
    pub fn store(&self) -> &Store<E> {
        &self.inner.store
    }

    /// The ids of the cluster, the node and its directory.
    pub fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// The reasons why the node is not ready; empty when it is.
    pub fn not_ready(&self) -> Vec<String> {
        self.inner.vitals.not_ready()
    }

    /// Returns true if clients should be sent to this node: it is ready, and neither drained nor being removed.
    pub fn wants_clients(&self) -> bool {
        self.inner.vitals.wants_clients()
    }

    /// Returns the estimated days until the disk is full, at the last day's growth; `None` in the first hour.
    pub fn disk_days_left(&self) -> Option<f64> {
        self.inner.vitals.disk_days_left()
    }

    /// Waits until the node has checked its own health for the first time. Until then, readiness and disk usage are
    /// unknown.
    pub async fn looked(&self) {
        self.inner.vitals.looked().await;
    }

    /// Waits for a fatal error that must end the process.
    pub async fn fault(&self) -> Fault {
        let fault = self.inner.fault_receiver.lock().await.recv().await;
        fault.unwrap_or_else(|| Fault::Failed("the node's tasks have ended".into()))
    }

    /// Hands over the node's leaderships, ends the clients' streams, and stops.
    pub async fn shutdown(&self) {
        let NodeInner { service, store, vitals, .. } = &*self.inner;
        vitals.stop();
        match timeout::<E, _>(HAND_OVER_TIMEOUT + service.shards().peers().allowance(), service.hand_over()).await {
            Some(kept) => {
                kept.iter().for_each(|why| tracing::info!(%why, "leadership could not be handed over before shutdown"))
            }
            None => tracing::info!("leaderships were not handed over within {HAND_OVER_TIMEOUT:?}"),
        }
        service.stop();
        store.shutdown().await;
    }
}

/// An error that ends a running node.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// A disk, the network or a task has failed. A restart may help.
    #[error("{0}")]
    Failed(String),
    /// The node must not run on the cluster's data until the operator has acted.
    #[error("{0}")]
    Refused(String),
}

impl From<String> for Fault {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

/// Fails if the cluster's feature level is newer than this version supports. The node would otherwise skip unknown
/// commands in the log, and its state would diverge from that of the other nodes.
fn check_feature_level<E: Env>(store: &Store<E>) -> Result<(), StoreError> {
    let cluster = store.group(GroupId::META).and_then(|meta| meta.view(|machine| machine.cluster()));
    match cluster.map_or(0, |cluster| cluster.feature_level) {
        0..=FEATURE_LEVEL => Ok(()),
        level => Err(StoreError::Config(format!(
            "the cluster has enabled features of a newer unibus version: it uses feature level {level}, but this \
             version supports only levels up to {FEATURE_LEVEL}; run the same version as the other nodes"
        ))),
    }
}
