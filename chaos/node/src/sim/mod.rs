//! The simulated world: one thread, one seed, virtual time.

pub mod clock;
pub mod disk;
pub mod entropy;
pub mod env;
pub mod executor;
pub mod filesystem;
pub mod firewall;
pub mod geography;
pub mod grpc;
pub mod hub;
pub mod join;
pub mod net;
pub mod node;
mod pipe;
pub mod random;
pub mod runtime;
pub mod timer;
pub mod trace;
pub mod watch;
