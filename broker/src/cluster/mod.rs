//! The nodes of a cluster: how they form it, who is a member, and the streams between them.

pub mod peer;

pub use unibus_broker_core::cluster::{formation, healing, members, restore};
