//! The tests of the node. They are one program, so that the node is compiled once and tests that wait run side by side.
#![allow(clippy::disallowed_methods, reason = "these tests use real sockets, processes and time")]

mod client_port;
mod nodes;
mod peer_port;
mod plan_and_config;
mod program;
mod ready;
mod send;
mod service;
mod strangers;
