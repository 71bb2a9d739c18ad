//! The program `unibus-node`, which runs the node's core on real sockets, disks and clocks. Each module imports only
//! those below it in this list:
//!
//! - [`commands`]: the command line;
//! - [`api`]: all ports except the peer port: gRPC, the local socket, metrics;
//! - [`node`]: the production environment, and a node on it;
//! - [`setup`]: writes a folder for each node from a list of hosts, and loads a node's configuration from its folder;
//! - [`cluster`]: QUIC between the nodes;
//! - [`env`](mod@env): the runtime, disk, clock and limits of a real host.
//!
//! [`service`], [`delivery`] and [`shard`] come from `unibus-broker-core`, which the simulator runs too.

pub mod api;
pub mod cluster;
pub mod commands;
pub mod env;
pub mod node;
mod os;
pub mod setup;

pub use unibus_broker_core::{counters, delivery, failure, service, shard, spans};
