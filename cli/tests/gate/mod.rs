//! Tests of `unibusctl gate` at a real node, with requests as curl sends them.

mod agent_state;
pub mod agents;
mod encodings;
mod forwards;
#[cfg(target_os = "linux")]
mod hooks;
pub mod http;
mod operation;
#[allow(dead_code, reason = "shared with the other tests of real programs")]
mod rooms;
pub mod state;
mod work;
