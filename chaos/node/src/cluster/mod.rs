//! The nodes of a simulated cluster, and what can be done to them: start, kill, power cut, pause.
//!
//! The functions name a node by its host, which has the node's planned id even if the node runs as a spare.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ed25519_dalek::SigningKey;
use parking_lot::{Mutex, MutexGuard};
use unibus_broker_core::cluster::healing::Provisions;
use unibus_broker_core::cluster::plan::{Plan as Planned, PlanNode};
use unibus_broker_core::node::{Node, NodeConfig};
use unibus_machine::Limits;
use unibus_proto::id::{ClusterId, GroupId, NodeId};
use unibus_raft_store::StoreConfig;
use unibus_raft_store::wal::WalConfig;

use crate::plan::{Fault, Plan, Timed};
use crate::sim;
use crate::sim::clock::SimClock;
use crate::sim::disk::{DiskTiming, SimDisk};
use crate::sim::env::{SimEnv, SimRng};
use crate::sim::executor::Domain;
use crate::sim::filesystem::Filesystem;
use crate::sim::grpc::Listeners;
use crate::sim::hub::{Endpoint, Hub};
use crate::sim::net::SimNet;
use crate::sim::random::Random;
use crate::sim::runtime::Handle;

mod bundle;
mod clocks;
mod look;
mod successor;

pub use successor::Saved;

const DATA_DIR: &str = "/data";

/// A node's running process.
#[derive(Clone)]
struct Running {
    domain: Domain,
    node: Option<Node<SimEnv>>,
    /// The reason why a blank node has no identity yet.
    waiting: Option<String>,
}

struct Slot {
    /// The id in the node's configuration.
    planned: NodeId,
    /// The planned id, or that of a spare.
    identity: NodeId,
    disk: SimDisk,
    clock: SimClock,
    key: SigningKey,
    /// The node's description of itself for its request to join. `None` for a node of the plan.
    joins: Option<PlanNode>,
    life: u64,
    /// Failed syncs of earlier lives.
    bad_syncs: u64,
    running: Option<Running>,
}

#[derive(Default)]
struct State {
    slots: BTreeMap<NodeId, Slot>,
    /// Unexpected exits and refused starts, one line each.
    exits: Vec<String>,
    power_cuts: u64,
    /// The public part of the bundle, if nodes run from one.
    provisions: Option<Provisions>,
}

impl Slot {
    fn blank(seed: u64, sync_nanos: (u64, u64), id: NodeId, key: SigningKey) -> Self {
        let disk = SimDisk::new(seed, id.0, Path::new(DATA_DIR));
        disk.set_timing(DiskTiming { sync_nanos, ..DiskTiming::default() });
        Self {
            planned: id,
            identity: id,
            disk,
            clock: SimClock::default(),
            key,
            joins: None,
            life: 0,
            bad_syncs: 0,
            running: None,
        }
    }
}

/// The signing key of a node that is not in the plan.
fn joining_key(seed: u64, id: NodeId) -> SigningKey {
    let mut key = [0; 32];
    Random::stream(seed, "joining key", id.0).fill(&mut key);
    SigningKey::from_bytes(&key)
}

fn plan_node(id: NodeId, key: &SigningKey) -> PlanNode {
    PlanNode {
        id,
        name: format!("n{id}"),
        peer_address: format!("n{id}:7401"),
        client_address: client_address(id),
        sign_key: key.verifying_key().to_bytes(),
    }
}

/// A simulated cluster. Clones share it.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    handle: Handle,
    hub: Arc<Hub>,
    listeners: Listeners,
    seed: u64,
    planned: Planned,
    store: StoreConfig,
    limits: Limits,
    sync_nanos: (u64, u64),
    state: Mutex<State>,
}

impl Cluster {
    /// Makes the cluster of a plan. No node runs yet.
    pub fn new(plan: &Plan) -> Self {
        // A few dozen message ids then fill several chunks, and several levels of their index.
        let mut limits = Limits::default();
        limits.id_chunk = 3;
        limits.id_index_page = 2;
        Self::with_limits(plan, limits)
    }

    /// Like [`new`](Self::new), with other internal limits.
    pub fn with_limits(plan: &Plan, limits: Limits) -> Self {
        let mut random = Random::stream(plan.seed, "keys", 0);
        let mut draw = || {
            let mut bytes = [0; 32];
            random.fill(&mut bytes);
            bytes
        };
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&draw()[..16]);
        let keys: BTreeMap<_, _> = (1..=plan.nodes).map(|id| (NodeId(id), SigningKey::from_bytes(&draw()))).collect();
        let nodes = keys.iter().map(|(id, key)| plan_node(*id, key));
        let planned = Planned { cluster: ClusterId(cluster), shards: plan.shards, nodes: nodes.collect() };
        let slot = |(id, key): (NodeId, SigningKey)| (id, Slot::blank(plan.seed, plan.sync_nanos, id, key));
        let state = State { slots: keys.into_iter().map(slot).collect(), ..State::default() };
        let hub = Hub::new(plan.seed);
        hub.set_timing(plan.link);
        for timed in &plan.faults {
            if let Timed { at_ms: 0, fault: Fault::Distance { routes } } = timed {
                hub.geography().lay(routes);
            }
        }
        let inner = Inner {
            handle: Handle::current(),
            hub,
            listeners: Listeners::default(),
            seed: plan.seed,
            planned,
            store: store_config(plan),
            limits,
            sync_nanos: plan.sync_nanos,
            state: Mutex::new(state),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Lets restarted leaders lead on without an election. This breaks Raft, to show that the checkers catch it.
    #[must_use]
    pub fn with_leader_restore(self, on: bool) -> Self {
        let Ok(mut inner) = Arc::try_unwrap(self.inner) else {
            unreachable!("the cluster was just made and nobody shares it");
        };
        inner.store.danger_enable_leader_restore = on;
        Self { inner: Arc::new(inner) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock()
    }

    /// The id of the cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.planned.cluster
    }

    /// The network.
    pub fn hub(&self) -> &Arc<Hub> {
        &self.inner.hub
    }

    /// The client listeners, by address.
    pub fn listeners(&self) -> &Listeners {
        &self.inner.listeners
    }

    /// The node ids, ascending.
    pub fn ids(&self) -> Vec<NodeId> {
        self.lock().slots.keys().copied().collect()
    }

    /// The groups.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.inner.planned.groups()).map(GroupId)
    }

    /// A running node that has opened its directory.
    pub fn node(&self, id: NodeId) -> Option<Node<SimEnv>> {
        self.lock().slots.get(&id)?.running.as_ref()?.node.clone()
    }

    /// Adds a blank node that is not in the plan. Once started, it asks to join.
    pub fn add_joining(&self, id: NodeId) {
        let Inner { seed, sync_nanos, .. } = &*self.inner;
        let key = joining_key(*seed, id);
        let joins = Some(plan_node(id, &key));
        self.lock().slots.insert(id, Slot { joins, ..Slot::blank(*seed, *sync_nanos, id, key) });
    }

    /// Removes a node that is down, together with its disk.
    pub fn retire(&self, id: NodeId) {
        self.lock().slots.remove(&id);
    }

    /// A node's disk.
    pub fn disk(&self, id: NodeId) -> Option<SimDisk> {
        self.lock().slots.get(&id).map(|slot| slot.disk.clone())
    }

    /// Kills a node if it runs, and replaces the files on its disk.
    pub fn replace_disk(&self, id: NodeId, files: Filesystem) {
        self.kill(id, false);
        if let Some(slot) = self.lock().slots.get_mut(&id) {
            slot.disk.replace(files);
            slot.identity = slot.planned;
        }
    }

    /// Sets the error of a node's wall clock, in milliseconds.
    pub fn set_clock(&self, id: NodeId, error_ms: i64) {
        if let Some(slot) = self.lock().slots.get(&id) {
            slot.clock.set_error(error_ms);
        }
    }

    /// Makes a node's syncs take 50 to 200 ms, or as long as the plan says.
    pub fn set_slow(&self, id: NodeId, slow: bool) {
        let sync_nanos = if slow { (50_000_000, 200_000_000) } else { self.inner.sync_nanos };
        let timing = DiskTiming { sync_nanos, ..DiskTiming::default() };
        if let Some(disk) = self.disk(id) {
            disk.set_timing(timing);
        }
    }

    /// Unexpected exits and refused starts, one line each.
    pub fn exits(&self) -> Vec<String> {
        self.lock().exits.clone()
    }

    /// Starts a node that is down.
    pub fn start(&self, id: NodeId) {
        self.start_with(id, self.inner.store.clone());
    }

    /// Gives up all other nodes, and starts `survivor`, which is down, as the only node of a closed cluster. It has lost
    /// contact with the others after `lost_from_ms`.
    pub fn recover(&self, survivor: NodeId, lost_from_ms: u64) {
        for lost in self.ids().into_iter().filter(|id| *id != survivor) {
            self.kill(lost, false);
            self.retire(lost);
        }
        self.start_with(survivor, StoreConfig { recover: true, lost_from_ms, ..self.inner.store.clone() });
    }

    fn start_with(&self, id: NodeId, store: StoreConfig) {
        let Inner { handle, hub, seed, .. } = &*self.inner;
        let (env, node, key, domain, life, joins) = {
            let mut state = self.lock();
            let Some(slot) = state.slots.get_mut(&id).filter(|slot| slot.running.is_none()) else { return };
            slot.life += 1;
            slot.bad_syncs = slot.disk.bad_syncs();
            let label = format!("n{id}#{}", slot.life);
            let domain = handle.open_domain(&label);
            slot.running = Some(Running { domain, node: None, waiting: None });
            let rng = SimRng::stream(*seed, &label, 0);
            let net = SimNet::on_host(hub.clone(), id, slot.planned);
            let env = SimEnv::new(net, slot.disk.clone(), slot.clock.clone(), rng);
            (env.with_limits(self.inner.limits), slot.planned, slot.key.clone(), domain, slot.life, slot.joins.clone())
        };
        hub.start(Endpoint::node(id));
        handle.note(&format!("n{id} starts (life {life})"));
        let cluster = self.clone();
        let mut planned = self.inner.planned.clone();
        let join = joins.is_some();
        planned.nodes.extend(joins);
        let config =
            NodeConfig { node, plan: planned, join, data_dir: PathBuf::from(DATA_DIR), store, version: "sim".into() };
        let _detached = handle.spawn_in(domain, async move {
            let why = match cluster.open(id, env, config, key).await {
                Ok(node) => {
                    cluster.serve(id, domain, &node);
                    node.fault().await.to_string()
                }
                Err(error) if cluster.disk(id).is_some_and(|disk| disk.is_filled()) => {
                    // A start needs a little space. `Run::fill` starts the node again once there is some.
                    return cluster.ends(id, &format!("does not start on a full disk: {error}"));
                }
                Err(error) => format!("does not start: {error}"),
            };
            cluster.exited(id, &why);
        });
    }

    fn serve(&self, id: NodeId, domain: Domain, node: &Node<SimEnv>) {
        let routes = sim::node::routes(node.service());
        self.inner.listeners.listen(&client_address(id), id, domain, routes);
        if let Some(running) = self.lock().slots.get_mut(&id).and_then(|slot| slot.running.as_mut()) {
            running.node = Some(node.clone());
        }
    }

    /// Ends the process of a node that gave up, and records the exit unless a failed sync explains it.
    fn exited(&self, id: NodeId, why: &str) {
        if !self.explains_exit(id, why) {
            self.lock().exits.push(format!("n{id}: {why}"));
        }
        self.ends(id, why);
    }

    /// True if a sync of the node's disk failed in this life and `why` names that error (EIO).
    fn explains_exit(&self, id: NodeId, why: &str) -> bool {
        let state = self.lock();
        state.slots.get(&id).is_some_and(|slot| slot.disk.bad_syncs() > slot.bad_syncs) && why.contains("EIO")
    }

    /// Records a failure that is not a node's own exit.
    pub fn blame(&self, what: String) {
        self.lock().exits.push(what);
    }

    /// Number of the node's current life, `None` while it is down.
    pub fn life(&self, id: NodeId) -> Option<u64> {
        self.lock().slots.get(&id).filter(|slot| slot.running.is_some()).map(|slot| slot.life)
    }

    /// The number of times that a node has been started, also if it is down now.
    pub fn starts(&self, id: NodeId) -> u64 {
        self.lock().slots.get(&id).map_or(0, |slot| slot.life)
    }

    fn ends(&self, id: NodeId, why: &str) {
        self.inner.handle.note(&format!("n{id} exits: {why}"));
        let cluster = self.clone();
        // From a harness task: a node's own task cannot end the node.
        let _detached = self.inner.handle.spawn_in(Domain::HARNESS, async move { cluster.kill(id, false) });
    }

    /// Kills a node's process, or cuts its power.
    pub fn kill(&self, id: NodeId, power: bool) {
        let Inner { handle, hub, listeners, .. } = &*self.inner;
        let Some((running, disk)) = ({
            let mut state = self.lock();
            let slot = state.slots.get_mut(&id);
            slot.and_then(|slot| Some((slot.running.take()?, slot.disk.clone())))
        }) else {
            return;
        };
        handle.note(&format!("n{id} {}", if power { "loses power" } else { "is killed" }));
        // The network first: a dead process closes no connection properly.
        hub.kill(Endpoint::node(id));
        listeners.close(&client_address(id));
        handle.kill(running.domain);
        drop(running);
        self.lock().power_cuts += u64::from(power);
        if power { disk.cut_power() } else { disk.release_locks() }
    }

    /// The number of times that a running node has lost power.
    pub fn power_cuts(&self) -> u64 {
        self.lock().power_cuts
    }

    /// Pauses a node's process. Returns what [`Self::resume`] needs, or `None` if the node is down.
    pub fn pause(&self, id: NodeId) -> Option<Domain> {
        let domain = self.lock().slots.get(&id)?.running.as_ref()?.domain;
        self.inner.handle.note(&format!("n{id} is paused"));
        self.inner.handle.pause(domain, true);
        Some(domain)
    }

    /// Resumes a paused process. If the node was restarted meanwhile, its new process is not affected.
    pub fn resume(&self, domain: Domain) {
        self.inner.handle.note("a paused process goes on");
        self.inner.handle.pause(domain, false);
    }

    /// Resumes all paused processes.
    pub fn resume_all(&self) {
        let running: Vec<_> =
            self.lock().slots.values().filter_map(|slot| Some(slot.running.as_ref()?.domain)).collect();
        running.into_iter().for_each(|domain| self.inner.handle.pause(domain, false));
    }

    /// True while a node's process runs and is not paused.
    pub fn is_awake(&self, id: NodeId) -> bool {
        let domain = self.lock().slots.get(&id).and_then(|slot| Some(slot.running.as_ref()?.domain));
        domain.is_some_and(|domain| !self.inner.handle.is_paused(domain))
    }

    /// True while a node's process runs.
    pub fn runs(&self, id: NodeId) -> bool {
        self.lock().slots.get(&id).is_some_and(|slot| slot.running.is_some())
    }
}

/// The address at which a node serves its clients.
pub fn client_address(id: NodeId) -> String {
    format!("n{id}:7400")
}

fn store_config(plan: &Plan) -> StoreConfig {
    StoreConfig {
        // Simulated clients send small messages: with this threshold some frames are padded and some are not.
        wal: WalConfig {
            file_bytes: plan.wal_file_bytes,
            padded_from: 1 << 10,
            spare_files: 1,
            ..WalConfig::default()
        },
        snapshot_log_bytes: plan.snapshot_log_bytes,
        segment_bytes: plan.segment_bytes,
        checkpoint_log_bytes: plan.checkpoint_log_bytes,
        overlay_bytes: plan.overlay_bytes,
        space: plan.space,
        timeline_tail_bytes: 1 << 20,
        ..StoreConfig::default()
    }
}
