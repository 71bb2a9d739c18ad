//! Stores what this device has pinned about each user.

use unibus_proto::id::Handle;
use unibus_trust::Acquaintance;

use crate::Error;
use crate::key_store::Records;

const RECORD_PREFIX: &str = "user/";

/// Loads a user's pin from the key store.
pub(crate) fn load_acquaintance(records: &Records<'_>, user: &Handle) -> Result<Option<Acquaintance>, Error> {
    records.get(&record_name(user))
}

/// Saves a user's pin in the key store.
pub(crate) fn save_acquaintance(records: &mut Records<'_>, user: &Handle, pin: &Acquaintance) {
    records.put(&record_name(user), pin);
}

/// Returns the handles of all users that the key store has pinned.
pub(crate) fn list_pinned_users(records: &Records<'_>) -> Result<Vec<Handle>, Error> {
    Ok(records.names(RECORD_PREFIX)?.iter().filter_map(|name| name.strip_prefix(RECORD_PREFIX)?.parse().ok()).collect())
}

fn record_name(user: &Handle) -> String {
    format!("{RECORD_PREFIX}{user}")
}
