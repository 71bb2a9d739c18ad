//! Checks before an import that its keys fit into the room.

use std::collections::BTreeMap;

use unibus_client::state::{Entry, RoomState, StateKind};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::{ROOM_STATE_BYTES_MAX, ROOM_STATE_ENTRIES_MAX};

use super::{BATCH_SIZE, Values};
use crate::base::exit::{Failure, Result};
use crate::base::output::thousands;
use crate::session::During;

/// A lower bound of the space that a room's keys, locks and schedules take. It leaves out signatures, the overhead of
/// encryption, and values that this device cannot read.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub entries: u64,
    pub bytes: u64,
}

impl Usage {
    fn add(&mut self, name: &str, value: &[u8]) {
        self.entries += 1;
        self.bytes += (name.len() + value.len()) as u64;
    }

    fn add_all<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        for entry in entries {
            self.add(&entry.name, entry.value().map(|value| &value[..]).unwrap_or_default());
        }
    }

    /// Fails if a room cannot hold this much.
    pub fn check(self) -> Result<()> {
        let (found, limit) = if self.entries > ROOM_STATE_ENTRIES_MAX {
            (thousands(self.entries), thousands(ROOM_STATE_ENTRIES_MAX))
        } else if self.bytes > ROOM_STATE_BYTES_MAX {
            (format!("{} bytes of", thousands(self.bytes)), format!("{} MiB", ROOM_STATE_BYTES_MAX >> 20))
        } else {
            return Ok(());
        };
        let message = format!("the room would have {found} keys, locks and schedules, but the limit is {limit}");
        Err(Failure::of_code(ErrorCode::QuotaExceeded, message)
            .remedy("no key was written; delete keys from the room, or import into another room"))
    }
}

/// Returns the usage of the room once `values` are written. `stored` has the room's keys that begin with `prefix`.
pub async fn usage_after_import(
    state: &RoomState,
    prefix: &str,
    stored: &BTreeMap<&String, &Entry>,
    values: &Values,
) -> Result<Usage> {
    let mut usage = Usage::default();
    values.iter().for_each(|(key, value)| usage.add(key, value));
    usage.add_all(stored.values().copied().filter(|entry| !values.contains_key(&entry.name)));
    // The nodes report no totals, and a typical import of one batch should not have to list a large room.
    if values.len() <= BATCH_SIZE {
        return Ok(usage);
    }

    let step = "count the room's keys, locks and schedules";
    if !prefix.is_empty() {
        let keys = state.list("").await.during(step)?;
        usage.add_all(keys.entries.iter().filter(|entry| !entry.name.starts_with(prefix)));
    }
    for kind in [StateKind::Lock, StateKind::Schedule] {
        usage.add_all(state.list_of(kind, "").await.during(step)?.entries.iter());
    }
    Ok(usage)
}
