//! The user's backup of room keys, and the recovery key that opens it.

pub(super) mod recovery_key;
pub(super) mod room_keys;
