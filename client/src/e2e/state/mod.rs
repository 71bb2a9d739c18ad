//! Encrypts and verifies the keys, locks and schedules of a room.

pub(crate) mod bases;
pub(crate) mod entries;
pub(crate) mod firings;
