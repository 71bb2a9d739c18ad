//! Decides which rooms, members and user keys this device accepts, from signed data and from what it has seen before.

pub(crate) mod acquaintance;
pub(crate) mod audience;
pub(crate) mod creators;
pub(crate) mod ended;
pub(crate) mod file;
pub(crate) mod invitations;
pub(crate) mod own_changes;
pub(crate) mod people;
pub(crate) mod pins;
pub(crate) mod plaintext;
pub(crate) mod readers;
pub(crate) mod recipients;
pub(crate) mod replacement;
mod restores;
pub(crate) mod rooms;
mod root;
pub(crate) mod rosters;
pub(crate) mod signed;
pub(crate) mod verifier;
