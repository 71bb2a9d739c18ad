//! Cluster formation, membership, and the streams between the nodes.

pub mod peer;

pub use unibus_broker_core::cluster::{formation, healing, members, restore};
