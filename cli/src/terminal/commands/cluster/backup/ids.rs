//! Gives the copy of a room the message ids that the original remembered, so that a repeated publish is stored once.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use unibus_client::Client;
use unibus_proto::id::RoomId;
use unibus_proto::row::MessageIdRow;
use unibus_proto::v1::{PartRun, SavedId};

use super::copier::Places;
use crate::base::exit::Result;
use crate::session::During;

/// A message id of a saved room.
pub struct RememberedId {
    pub hash: [u8; 16],
    pub row: MessageIdRow,
    /// The time from which its lifetime counts, in milliseconds since the Unix epoch.
    pub stored_ms: u64,
}

/// Restores `ids` in the room `copy`, and returns their number. The id of an `unreadable` message is left out, so that
/// its sender can publish it again.
pub async fn restore(
    client: &Client,
    copy: RoomId,
    ids: &[RememberedId],
    places: &Places,
    unreadable: &BTreeSet<u64>,
) -> Result<u64> {
    let translate = |id: &RememberedId| SavedId {
        hash: Bytes::copy_from_slice(&id.hash),
        record: translate_row(id.row.clone(), places).encode_to_vec().into(),
        stored_ms: id.stored_ms,
    };
    let ids: Vec<_> = ids.iter().filter(|id| !unreadable.contains(&id.row.sequence)).map(translate).collect();
    client.restore_ids(copy, &ids).await.during("restore the message ids")?;
    Ok(ids.len() as u64)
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
