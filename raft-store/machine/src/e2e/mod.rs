//! The keys and letters that nodes keep for encrypted rooms, without being able to open them.

pub(crate) mod backup;
pub(crate) mod keyring;
pub(crate) mod keys;
pub(crate) mod mailbox;
