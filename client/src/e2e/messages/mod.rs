//! Encrypts, decrypts and verifies messages, however the keys of their Megolm sessions travel.

pub(super) mod ahead;
pub(super) mod attached;
mod hash;
pub(super) mod inbound;
pub(super) mod outbound;
pub(super) mod reading;
pub(crate) mod run;
pub(super) mod seen;
pub(super) mod signed;
