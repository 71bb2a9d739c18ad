//! Keyrings, the default way in which keys reach readers: nodes store them, wrapped for each device. The protocol is in
//! `docs/internals/keyrings.md`.

pub(super) mod audience;
pub(super) mod giving;
pub(super) mod keyring;
pub(super) mod session;
pub(super) mod succession;
pub(super) mod tickets;
pub(super) mod writer;
