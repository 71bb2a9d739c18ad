//! The tests of the node that need real sockets, files or processes. They are one program, so that tests that wait run
//! side by side. The tests of the service run in virtual time, in `chaos/service-tests/`.
#![allow(clippy::disallowed_methods, reason = "these tests use real sockets, processes and time")]

mod bundle;
mod client_port;
mod dev;
mod nodes;
mod peer_port;
mod plan_and_config;
mod program;
mod ready;
mod strangers;
