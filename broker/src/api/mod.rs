//! All of a node's ports except the peer port: gRPC over TLS, the local socket, and the admin port with its metrics.

pub mod admin;
mod gather;
pub mod local;
pub mod metrics;
mod remote;
pub mod server;
mod yielding;

pub use unibus_broker_core::api::{LocalCaller, connection, routes, to_status, with_reflection};
