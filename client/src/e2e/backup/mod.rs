//! The user's backup of room keys, and the recovery key that opens it.

pub(crate) mod recovery_key;
pub(crate) mod room_keys;
