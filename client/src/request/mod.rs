//! Requests and services. `protocol.rs` describes the messages between the two sides, `line.rs` sends requests, and
//! `serve.rs` with `dispatcher.rs` answers them. `forgotten.rs` keeps old requests from running twice.

pub(crate) mod dispatcher;
pub(crate) mod forgotten;
pub(crate) mod line;
pub(crate) mod protocol;
pub(crate) mod serve;
