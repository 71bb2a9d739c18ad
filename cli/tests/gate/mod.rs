//! Tests of `unibusctl gate` at a real node, with requests as curl sends them.

mod agents;
mod hooks;
mod http;
#[allow(dead_code, reason = "shared with the other tests of real programs")]
mod rooms;
mod work;
