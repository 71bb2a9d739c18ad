//! Keys in backups: the user's backup of room keys, and the keyrings in a backup of the cluster.

pub(super) mod recovery_key;
pub(super) mod room_keys;
pub(super) mod saved;
pub(super) mod saved_keys;
