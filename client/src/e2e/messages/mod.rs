//! Encrypts, decrypts and verifies messages, however the keys of their Megolm sessions travel.

pub(crate) mod ahead;
pub(crate) mod attached;
mod hash;
pub(crate) mod inbound;
pub(crate) mod outbound;
pub(crate) mod run;
pub(crate) mod seen;
pub(crate) mod signed;
