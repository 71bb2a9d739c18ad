//! The tests of the node's services that need the SDK, on the simulated cluster of `chaos/service-tests/`.
//!
//! `SEED=7 cargo test --workspace --test service-sdk` runs them with another order of tasks and other delays.

mod access;
#[allow(dead_code, reason = "these tests use a part of it")]
#[path = "../../service-tests/cluster.rs"]
mod cluster;
mod confirmations;
mod envelopes;
mod failed_reads;
mod founding;
mod healing;
mod id_window;
mod invitations;
mod migration;
mod opening;
mod rejoin;
mod root;
mod signed_times;
#[allow(dead_code, reason = "these tests use a part of it")]
#[path = "../../service-tests/simulation.rs"]
mod simulation;
mod workers;

use unibus_broker_core::node::Node;
use unibus_sim::platform::SimPlatform;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use simulation::{Hosts, seed};

/// Lets a node listen at an address, and returns the platform with which the SDK reaches it.
fn serve(hosts: &Hosts, node: &Node<SimEnv>, address: &str, listeners: &Listeners) -> SimPlatform {
    SimPlatform::new(seed(), 1, hosts.listen(node, address, listeners), listeners.clone())
}
