//! Decides which rooms, members and user keys this device accepts, from signed data and from what it has seen before.

pub(super) mod acquaintance;
pub(super) mod creators;
pub(super) mod ended;
pub(super) mod file;
pub(super) mod invitations;
mod losses;
pub(super) mod own_changes;
pub(super) mod people;
pub(super) mod pins;
pub(super) mod plaintext;
pub(super) mod readers;
pub(super) mod rosters;
pub(super) mod trail;
