//! `unibusctl` at a real node, in pipes and scripts as people write them.

#![allow(clippy::disallowed_methods, reason = "a test of real programs in real time")]

mod bus;
mod consume;
#[path = "../../../proto/tests/forms/mod.rs"]
mod forms;
mod lines;
mod node;
mod rooms;
mod slow_line;
mod subscribe;
