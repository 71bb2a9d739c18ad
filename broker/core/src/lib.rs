//! The core of a node: the layers between the sockets and the replicated log, generic over `Env`. This crate is
//! internal; other programs use the paths of `unibus-broker`. Imports point down:
//!
//! - [`node`]: the composition root, the forming of a cluster, and the readiness of what the node runs;
//! - [`api`]: the gRPC routes;
//! - [`service`]: the API without gRPC, for [people](service::people), [rooms](service::rooms) and the
//!   [cluster](service::cluster);
//! - [`delivery`]: what is committed or ephemeral, on its way to the subscribers of this node;
//! - [`shard`]: the groups of this node: who leads, what is proposed;
//! - [`cluster`]: the nodes: who is a member, and the requests between them;
//! - [`certificates`]: the node's certificates and their renewal.

pub mod api;
pub mod certificates;
pub mod cluster;
pub mod counters;
pub mod delivery;
pub mod failure;
pub mod node;
pub mod service;
pub mod shard;
pub mod spans;
