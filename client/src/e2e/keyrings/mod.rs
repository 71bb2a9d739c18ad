//! Keyrings, the default way in which keys reach readers. A keyring is a secret that encrypts one writer's session
//! keys, and the nodes store a copy of it that is encrypted for each reading device. The protocol is in
//! `docs/internals/keyrings.md`.

pub(super) mod audience;
pub(super) mod giving;
pub(super) mod keyring;
pub(super) mod session;
pub(super) mod succession;
pub(super) mod tickets;
pub(super) mod writer;
