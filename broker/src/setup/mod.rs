//! From a list of hosts to a folder for each node, and from that folder to everything that a node starts with.

pub mod config;
pub mod plan;
pub mod renewal;
pub mod resolve;

pub(crate) use unibus_broker_core::certificates::bundle;
pub use unibus_broker_core::certificates::{certs, tls};
