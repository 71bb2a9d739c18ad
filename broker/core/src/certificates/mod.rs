//! A node's certificates: their authorities, their files, their renewal, and the TLS configurations that use them.
//! Simulated nodes have no certificates.

pub mod bundle;
pub mod certs;
pub mod files;
pub mod renewal;
pub mod tls;
