//! Encrypts, decrypts and verifies single messages, however the keys of their Megolm sessions travel.

pub(super) mod ahead;
pub(super) mod attached;
pub(super) mod inbound;
pub(super) mod outbound;
pub(super) mod reading;
pub(super) mod signed;
