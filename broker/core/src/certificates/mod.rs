//! A node's certificates, which the API reports and renews: their authorities, their files, and the TLS settings that
//! are made of them. Simulated nodes have none.

pub mod bundle;
pub mod certs;
pub mod files;
pub mod renewal;
pub mod tls;
