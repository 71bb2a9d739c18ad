//! The members of the cluster, and the streams between the nodes.

pub mod peer;

pub use unibus_broker_core::cluster::{healing, members, restore};
