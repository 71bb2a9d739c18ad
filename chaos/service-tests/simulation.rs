//! The simulation in which a test runs: virtual time, the network, and a host with a disk for each node.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use openraft_rt::AsyncRuntime;
use unibus_broker_core::node::{Node, NodeConfig};
use unibus_machine::Limits;
use unibus_proto::id::NodeId;
use unibus_raft_store::env::Clock;
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::disk::SimDisk;
use unibus_sim_node::sim::env::{SimEnv, SimRng};
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::firewall::Firewall;
use unibus_sim_node::sim::grpc::Listeners;
use unibus_sim_node::sim::hub::{Endpoint, Hub};
use unibus_sim_node::sim::net::SimNet;
use unibus_sim_node::sim::node;
use unibus_sim_node::sim::runtime::{Handle, SimRuntime};

use crate::cluster::sign_key;

pub const DATA_DIR: &str = "/data";

/// The seed that decides the order of tasks and the delays of network and disks. A test must pass with every seed.
pub fn seed() -> u64 {
    std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a decimal number"))
}

/// Runs a test in virtual time. A panic in any task fails the test.
///
/// Time advances only while all tasks wait, so a loop that retries a call must sleep between its attempts.
pub fn simulate(test: impl Future<Output = ()>) {
    let mut runtime = SimRuntime::with_seed(seed());
    // As a trait object, so that the executor is compiled once and not for each test.
    runtime.block_on(futures::FutureExt::boxed_local(test));
    assert_eq!(runtime.handle().panics(), []);
}

/// The wall-clock time of all hosts, in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    SimClock::default().now_ms()
}

/// The hosts of one network. A host's disk and clock outlive its processes.
pub struct Hosts {
    hub: Arc<Hub>,
    disks: BTreeMap<NodeId, SimDisk>,
    clocks: BTreeMap<NodeId, SimClock>,
    processes: BTreeMap<NodeId, Domain>,
    starts: u64,
    /// The limits of the state machine in the processes that start from now on.
    pub limits: Limits,
}

impl Hosts {
    pub fn new() -> Self {
        Self {
            hub: Hub::new(seed()),
            disks: BTreeMap::new(),
            clocks: BTreeMap::new(),
            processes: BTreeMap::new(),
            starts: 0,
            limits: Limits::default(),
        }
    }

    pub fn firewall(&self) -> Arc<Firewall> {
        self.hub.firewall().clone()
    }

    /// The disks, in the order of their nodes.
    pub fn disks(&self) -> impl Iterator<Item = &SimDisk> {
        self.disks.values()
    }

    pub fn clock(&self, id: NodeId) -> &SimClock {
        &self.clocks[&id]
    }

    /// Connects a host to the network, and returns the environment for a new process on it.
    pub fn env(&mut self, id: NodeId) -> SimEnv {
        self.starts += 1;
        self.hub.start(Endpoint::node(id));
        let disk = self.disks.entry(id).or_insert_with(|| SimDisk::new(seed(), id.0, Path::new(DATA_DIR)));
        let rng = SimRng::stream(seed(), "process", self.starts);
        SimEnv::new(SimNet::new(self.hub.clone(), id), disk.clone(), self.clocks.entry(id).or_default().clone(), rng)
            .with_limits(self.limits)
    }

    /// Starts a node in a new process on its host.
    pub async fn start(&mut self, config: NodeConfig) -> Node<SimEnv> {
        let id = config.node;
        let process = Handle::current().open_domain(&format!("n{id}"));
        self.processes.insert(id, process);
        let starting = node::start(self.env(id), config, sign_key(id.0));
        Handle::current().spawn_in(process, starting).await.expect("no panic").expect("the node starts")
    }

    /// Lets a node listen at an address, and returns the network through which clients reach it.
    #[allow(dead_code, reason = "only the tests in `chaos/tests/sdk/` have clients")]
    pub fn listen(&self, node: &Node<SimEnv>, address: &str, listeners: &Listeners) -> Arc<Hub> {
        let id = node.identity().node;
        listeners.listen(address, id, self.processes[&id], node::routes(node.service()));
        self.hub.clone()
    }

    /// Shuts a node down and ends its process.
    pub async fn stop(&mut self, node: Node<SimEnv>) {
        node.shutdown().await;
        Handle::current().kill(self.processes.remove(&node.identity().node).expect("the node runs"));
    }
}
