//! Keyrings, the default way in which keys reach readers. A keyring is a secret that encrypts one writer's session
//! keys, and the nodes store a copy of it that is encrypted for each reading device. The protocol is in
//! `docs/internals/keyrings.md`.

pub(crate) mod giving;
pub(crate) mod keyring;
pub(crate) mod session;
pub(crate) mod succession;
pub(crate) mod tickets;
pub(crate) mod writer;
