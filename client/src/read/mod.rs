//! Reading a room: subscriptions that follow it, and pages of its stored messages.
//!
//! `subscribe.rs` and `reader.rs` are what applications use, and decrypt. `subscription/`, `page/` and `look_back.rs`
//! fetch the messages as nodes store them.

pub(crate) mod look_back;
pub(crate) mod page;
pub(crate) mod reader;
pub(crate) mod subscribe;
pub(crate) mod subscription;
