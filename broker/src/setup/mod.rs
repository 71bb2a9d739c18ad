//! Writes a folder for each node from a list of hosts, and loads a node's configuration, keys and certificates from
//! that folder.

pub mod config;
pub mod plan;
pub mod renewal;
pub mod resolve;

pub(crate) use unibus_broker_core::certificates::bundle;
pub use unibus_broker_core::certificates::{certs, tls};
