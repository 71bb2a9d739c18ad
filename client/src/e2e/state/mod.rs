//! Encrypts and verifies the keys, locks and schedules of a room.

pub(super) mod bases;
pub(super) mod entries;
pub(super) mod firings;
