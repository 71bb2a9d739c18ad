//! The keys and letters that nodes store for encrypted rooms. The nodes cannot decrypt them.

pub(crate) mod backup;
pub(crate) mod keyring;
pub(crate) mod keys;
pub(crate) mod mailbox;
