//! Gives the copy of a room the message ids that the original remembered, so that a repeated publish is stored once.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use unibus_client::Client;
use unibus_machine::{Machine, RememberedId};
use unibus_proto::id::RoomId;
use unibus_proto::limits::BATCH_MESSAGES_MAX;
use unibus_proto::row::MessageIdRow;
use unibus_proto::v1::{PartRun, SavedId};

use super::copier::Places;
use crate::base::exit::Result;
use crate::session::During;

/// The message ids of a saved room. They stay packed until they are sent, since there may be millions.
pub struct SavedIds {
    /// A machine with the room's rows of ids.
    pub machine: Machine,
    pub room: RoomId,
    /// The time up to which stored ids have left the room's id window, in milliseconds since the Unix epoch.
    pub expired_ms: u64,
}

impl SavedIds {
    /// Returns the ids that are still within the room's id window.
    pub fn remembered(&self) -> impl Iterator<Item = RememberedId> {
        self.machine.remembered_ids(self.room).filter(|id| id.stored_ms > self.expired_ms)
    }
}

/// Restores `ids` in the room `copy`, and returns their number. The id of an `unreadable` message is left out, so that
/// its sender can publish it again.
pub async fn restore(
    client: &Client,
    copy: RoomId,
    ids: &SavedIds,
    places: &Places,
    unreadable: &BTreeSet<u64>,
) -> Result<u64> {
    let mut remembered = ids.remembered();
    let mut count = 0;
    loop {
        let is_wanted = |id: &RememberedId| !unreadable.contains(&id.row.sequence);
        let translate = |id: RememberedId| SavedId {
            hash: Bytes::copy_from_slice(&id.hash),
            record: translate_row(id.row, places).encode_to_vec().into(),
            stored_ms: id.stored_ms,
        };
        let page: Vec<_> = remembered.by_ref().filter(is_wanted).take(BATCH_MESSAGES_MAX).map(translate).collect();
        if page.is_empty() {
            return Ok(count);
        }
        client.restore_ids(copy, &page).await.during("restore the message ids")?;
        count += page.len() as u64;
    }
}

/// Returns the record of an id with the sequences of the copy. A message that is gone, such as a finished job, gets 0.
fn translate_row(mut row: MessageIdRow, places: &Places) -> MessageIdRow {
    row.sequence = places.messages.get(row.sequence).unwrap_or_default();
    if let Some(batch) = &mut row.batch {
        batch.last_sequence = places.messages.get(batch.last_sequence).unwrap_or_default();
        // A record must not grow beyond the number of runs that the nodes keep.
        let mut runs: Vec<PartRun> = places.messages.translate_parts(&batch.runs);
        runs.truncate(batch.runs.len());
        batch.runs = runs;
    }
    row
}
