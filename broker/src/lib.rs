//! The node: the layers between the sockets and the replicated log. Imports point down:
//!
//! - [`commands`]: the program `unibus-node`;
//! - [`node`]: the composition root, over any environment, and the readiness of what it runs;
//! - [`api`]: the ports of a node beside the peer port: gRPC, the local socket, metrics;
//! - [`service`]: the API without gRPC, for [people](service::people), [rooms](service::rooms) and the
//!   [cluster](service::cluster);
//! - [`delivery`]: what is committed or ephemeral, on its way to the subscribers of this node;
//! - [`shard`]: the groups of this node: who leads, what is proposed;
//! - [`cluster`]: the nodes: how they form a cluster, who is a member, the streams between them;
//! - [`setup`]: from a list of hosts to a folder for each node, and to everything that a node starts with;
//! - [`env`](mod@env): the production environment.

pub mod api;
pub mod cluster;
pub mod commands;
pub mod counters;
pub mod delivery;
pub mod env;
pub mod failure;
pub mod node;
mod os;
pub mod service;
pub mod setup;
pub mod shard;
pub mod spans;
