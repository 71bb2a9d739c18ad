//! The composition root: a node over any environment.

pub mod accept;
pub mod disk_trend;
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

use crate::cluster::formation::{Formation, FormationError};
use crate::cluster::healing::{Blank, Provisions, Search};
use crate::cluster::members::{Members, reconcile, watch};
use crate::cluster::plan::Plan;
use crate::service::{Service, ServiceParts, Vitals};
use accept::Acceptor;
use vitals::NodeVitals;

/// Time limit for handing over leaderships. They move within one election; groups that have not moved by then elect a
/// new leader.
const HAND_OVER_PATIENCE: Duration = Duration::from_secs(3);
/// Pause between two checks for the first admin, for whom a new cluster waits.
const FOUNDING_PAUSE: Duration = Duration::from_millis(100);

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's id in the plan.
    pub node: NodeId,
    /// The plan, which all nodes share.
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
    /// The data cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node takes no part in the cluster.
    #[error(transparent)]
    Formation(#[from] FormationError),
}

/// A running node. Clones share all state.
pub struct Node<E: Env> {
    inner: Arc<Inner<E>>,
}

impl<E: Env> Clone for Node<E> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct Inner<E: Env> {
    identity: Identity,
    store: Store<E>,
    service: Service<E>,
    vitals: Arc<NodeVitals<E>>,
    report: mpsc::Sender<String>,
    reported: Mutex<mpsc::Receiver<String>>,
    _lock: DirectoryLock<E>,
}

/// Returns the id under which a node from a bundle must start. `env` and `config` have the planned id.
///
/// A directory that is not blank has its id. A blank one waits, possibly for ever, until the node may form or join a
/// cluster under the planned id, or is offered a spare; `waiting` gets each new reason. Writes nothing, and is cancel
/// safe.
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
    let search = Search::new(env.clone(), identity, plan, provisions);
    let blank = Blank { search, dir: data_dir, plan, join: *join, provisions };
    Ok(Box::pin(blank.choose(&waiting)).await)
}

impl<E: Env> Node<E> {
    /// Opens the node's directory and starts all its tasks. It returns while the node may still wait for the others:
    /// [`not_ready`](Self::not_ready) tells for what, and [`fault`](Self::fault) when it gives up.
    pub async fn start(env: E, config: NodeConfig, sign_key: SigningKey) -> Result<Self, NodeError> {
        // Opening the store makes a large future, which callers need not hold.
        Box::pin(Self::open(env, config, sign_key, None)).await
    }

    /// Like [`start`](Self::start), for a node from a bundle. `env`, `config.node` and `sign_key` belong to the id from
    /// [`choose_identity`]; the rest of `config` is that of the planned node.
    pub async fn start_with(
        env: E,
        config: NodeConfig,
        sign_key: SigningKey,
        provisions: Provisions,
    ) -> Result<Self, NodeError> {
        let config = match provisions.plan_of_spare(&config.plan, config.node) {
            Some(plan) => NodeConfig { plan, join: true, ..config },
            None => config,
        };
        Box::pin(Self::open(env, config, sign_key, Some(provisions))).await
    }

    async fn open(
        env: E,
        config: NodeConfig,
        sign_key: SigningKey,
        provisions: Option<Provisions>,
    ) -> Result<Self, NodeError> {
        let NodeConfig { node, plan, join, data_dir, store, version } = config;
        let (identity, lock) = Identity::open(&env, &data_dir, plan.cluster, node).await?;
        let peers = plan.nodes.iter().map(|node| node.id).collect();
        let mut store = StoreConfig { dir: data_dir.clone(), groups: plan.groups(), peers, ..store };
        let identity = identity.agreeing(Agreed::of(&store));

        let bundled = provisions.as_ref().map(|provisions| provisions.addresses(&plan, node)).unwrap_or_default();
        let search =
            provisions.as_ref().map(|provisions| Arc::new(Search::new(env.clone(), identity, &plan, provisions)));
        if let Some(search) = &search {
            env.net().set_peers(bundled.clone());
            store.peers = search.current_ids(&plan).await;
        }

        let store = Store::open(env.clone(), identity, store).await?;
        check_level(&store)?;
        let is_spare = search.as_ref().is_some_and(|search| search.is_spare);
        let formation =
            Formation::load_as(env.clone(), data_dir.clone(), identity, plan.clone(), join, is_spare).await?;
        let formation = Arc::new(formation);
        let members = Members::new(identity, &store, plan.planned_nodes()).map(|members| members.with_bundled(bundled));
        let members = Arc::new(members.ok_or_else(|| StoreError::Config("the store has no Raft groups".into()))?);
        let vitals = NodeVitals::new(env.clone(), node, data_dir, store.clone(), formation.clone(), members.clone());
        let vitals = Arc::new(vitals);
        let service = Service::new(ServiceParts {
            env: env.clone(),
            store: store.clone(),
            identity,
            nodes: plan.planned_nodes(),
            sign_key,
            version,
            members: members.clone(),
            vitals: vitals.clone(),
        });
        let (report, reported) = mpsc::channel(1);
        let inner = Inner { identity, store, service, vitals, report, reported: Mutex::new(reported), _lock: lock };
        let node = Self { inner: Arc::new(inner) };
        if let Some(provisions) = provisions.filter(|_| !join) {
            node.spawn_founding(formation.clone(), provisions);
        }
        if let Some(search) = search.clone() {
            let members = members.clone();
            let peers = node.service().shards().peers().clone();
            node.spawn_until_stopped(async move { search.follow(&members, &peers, join).await });
        }
        node.spawn_tasks(env.clone(), formation, members.clone(), join, search);
        node.spawn_membership(env, members);
        Ok(node)
    }

    /// Keeps the node unready until the cluster has a user. Every node tries to add the first admin at every start, so
    /// no crash can skip that step.
    fn spawn_founding(&self, formation: Arc<Formation<E>>, provisions: Provisions) {
        let spares = provisions.lists();
        let Some(admin) = provisions.admin else { return };
        let service = self.service();
        formation.set_founding(Some("the cluster's first admin".into()));
        self.spawn_until_stopped(async move {
            while let Err(what) = service.found(&admin, &spares).await {
                formation.set_founding(Some(what));
                sleep::<E>(FOUNDING_PAUSE).await;
            }
            formation.set_founding(None);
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
        search: Option<Arc<Search<E>>>,
    ) {
        let Inner { identity, store, service, vitals, report, .. } = &*self.inner;
        let acceptor = Arc::new(Acceptor {
            env,
            identity: *identity,
            store: store.clone(),
            service: service.clone(),
            formation: formation.clone(),
            members: members.clone(),
        });
        let accept_report = report.clone();
        spawn::<E>(async move {
            let error = acceptor.run().await;
            accept_report.try_send(format!("accept the peers' streams: {error}")).ok();
        });
        let (groups, shards, form_report) =
            (store.groups().collect::<Vec<_>>(), service.shards().clone(), report.clone());
        spawn::<E>(async move {
            let ran = match join {
                true => formation.run_join(&groups, &members, search.as_deref()).await,
                false => formation.run(&groups, &shards).await,
            };
            if let Err(error) = ran {
                form_report.try_send(error.to_string()).ok();
            }
        });
        let (faults, store_report) = (store.faults(), report.clone());
        spawn::<E>(async move {
            store_report.try_send(faults.await).ok();
        });
        spawn::<E>(vitals.clone().watch(service.clone()));
    }

    /// Keeps the memberships as the registry wants them, and takes this node out of service when it is removed. The
    /// process keeps running and shows the reason on `/readyz`; after a restart it could tell no more.
    fn spawn_membership(&self, env: E, members: Arc<Members<E>>) {
        let Inner { store, service, .. } = &*self.inner;
        spawn::<E>(reconcile::run(members.clone(), service.clone()));
        let (store, service) = (store.clone(), service.clone());
        spawn::<E>(async move {
            let why = watch::run(env, members, service.clone()).await;
            tracing::error!(why, "this node no longer takes part in the cluster and serves no requests");
            service.stop();
            store.shutdown().await;
        });
    }

    /// The API.
    pub fn service(&self) -> Service<E> {
        self.inner.service.clone()
    }

    /// The groups.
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

    /// Days until the disk is full, as it fills up now; `None` in the first hour.
    pub fn disk_days_left(&self) -> Option<f64> {
        self.inner.vitals.disk_days_left()
    }

    /// Resolves after the first check of the node; before it, readiness and disk usage are unknown.
    pub async fn looked(&self) {
        self.inner.vitals.looked().await;
    }

    /// Resolves with the first reason for which the process must end.
    pub async fn fault(&self) -> String {
        let fault = self.inner.reported.lock().await.recv().await;
        fault.unwrap_or_else(|| "the node's tasks have ended".into())
    }

    /// Hands over the node's leaderships, ends the clients' streams, and stops.
    pub async fn shutdown(&self) {
        let Inner { service, store, vitals, .. } = &*self.inner;
        vitals.stop();
        match timeout::<E, _>(HAND_OVER_PATIENCE + service.shards().peers().allowance(), service.hand_over()).await {
            Some(kept) => {
                kept.iter().for_each(|why| tracing::info!(%why, "leadership could not be handed over before shutdown"))
            }
            None => tracing::info!("leaderships were not handed over within {HAND_OVER_PATIENCE:?}"),
        }
        service.stop();
        store.shutdown().await;
    }
}

/// Refuses logs with commands that this version does not know: it would skip them, and its state would differ from
/// the others.
fn check_level<E: Env>(store: &Store<E>) -> Result<(), StoreError> {
    let cluster = store.group(GroupId::META).and_then(|meta| meta.view(|machine| machine.cluster()));
    match cluster.map_or(0, |cluster| cluster.feature_level) {
        0..=FEATURE_LEVEL => Ok(()),
        level => Err(StoreError::Config(format!(
            "the cluster has enabled features of a newer unibus version: it uses feature level {level}, but this \
             version supports only levels up to {FEATURE_LEVEL}; run the same version as the other nodes"
        ))),
    }
}
