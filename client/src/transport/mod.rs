//! The transport layer: connections to the nodes, sign-in, the choice of a node, and retries. Every call of the SDK
//! goes through `core.rs`, which gets time, tasks and randomness from a `Platform`.

pub(crate) mod addresses;
pub(crate) mod config;
pub(crate) mod core;
pub(crate) mod event;
pub(crate) mod failover;
pub(crate) mod flight;
pub(crate) mod hedge;
pub(crate) mod journal;
pub(crate) mod known_ends;
pub(crate) mod link;
pub(crate) mod nodes;
pub(crate) mod platform;
pub(crate) mod retries;
pub(crate) mod saved;
pub(crate) mod signin;
pub(crate) mod singletons;
mod task_group;
pub(crate) mod tokio_platform;
pub(crate) mod trace;
pub(crate) mod unary;
pub(crate) mod vitals;
pub(crate) mod warnings;
