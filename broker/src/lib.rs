//! The program `unibus-node`: the node's core on real sockets, disks and clocks. Imports point down:
//!
//! - [`commands`]: the command line;
//! - [`node`]: a node on the production environment;
//! - [`api`]: the ports of a node beside the peer port: gRPC, the local socket, metrics;
//! - [`cluster`]: QUIC between the nodes;
//! - [`setup`]: from a list of hosts to a folder for each node, and to everything that a node starts with;
//! - [`env`](mod@env): the production environment.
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
