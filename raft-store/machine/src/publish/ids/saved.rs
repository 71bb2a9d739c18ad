//! Carries the message ids of a room from a backup to a copy of that room.

use prost::Message as _;
use unibus_proto::fields::{invalid, require};
use unibus_proto::id::RoomId;
use unibus_proto::row::{BatchProgress, MessageIdRow, RoomRow};
use unibus_proto::v1::{PartRun, Reject, SavedId};

use super::log::IdLog;
use super::{BATCH_SEQUENCE_RANGES_MAX, IdHash, IdStore, own_rows, too_many_ids_error};
use crate::apply::Machine;
use crate::key::ordinal;
use crate::step::Step;

/// A message id that a room remembers.
pub struct RememberedId {
    /// The id's hash, of which only the first 12 bytes count.
    pub hash: [u8; 16],
    /// The id's record.
    pub row: MessageIdRow,
    /// The time from which the room's id window counts, in milliseconds since the Unix epoch.
    pub stored_ms: u64,
}

impl RememberedId {
    /// The kinds of a room's rows that [`Machine::remembered_ids`] reads.
    pub const ROW_KINDS: [u8; 5] =
        [ordinal::MESSAGE_ID, ordinal::ID_PAGE, ordinal::ROOM_IDS, ordinal::ID_LOG, ordinal::ID_CHUNK];
}

impl Machine {
    /// Returns all message ids of a room, roughly oldest first. They are unpacked as the iterator advances.
    pub fn remembered_ids(&self, room: RoomId) -> impl Iterator<Item = RememberedId> {
        let rows = self.rows();
        let logged = IdLog::open(rows, room).into_chunks(rows).flat_map(|chunk| {
            let unpack = |(index, hash)| (hash, chunk.record(index), chunk.last_ms());
            chunk.hashes().enumerate().map(unpack).collect::<Vec<_>>()
        });
        own_rows::read_all(rows, room).chain(logged).map(|(hash, row, stored_ms)| RememberedId { hash, row, stored_ms })
    }
}

/// Makes a room remember the ids of a backup for the rest of their time. Ids that it knows stay as they are.
pub(crate) fn restore_ids(
    step: &mut Step<'_>,
    (id, room): (RoomId, &RoomRow),
    saved: &[SavedId],
) -> Result<(), Reject> {
    let parsed: Vec<_> = saved.iter().map(|saved| parse_saved_id(room, saved)).collect::<Result<_, _>>()?;
    let mut store = IdStore::open(step.rows, id);
    // The limit is doubled, because a full room must fit into its copy, also when a step is repeated.
    let has_space = store.count() < 2 * step.limits.room_ids && store.has_space_for(saved.len());
    require(has_space, || too_many_ids_error(room, store.oldest_age_ms(step)))?;

    for ((hash, row), saved) in parsed.into_iter().zip(saved) {
        if store.find(step, hash).is_none() {
            store.insert(step, hash, &row, saved.stored_ms.min(step.now()));
        }
    }
    store.save(step.rows);
    Ok(())
}

fn parse_saved_id(room: &RoomRow, saved: &SavedId) -> Result<(IdHash, MessageIdRow), Reject> {
    let malformed = |why: &str| invalid(format!("restore a message id of {}: {why}; use another backup", room.subject));
    let hash = saved.hash[..].try_into().map_err(|_| malformed("its hash does not have 16 bytes"))?;
    let row = MessageIdRow::decode(saved.record.clone()).map_err(|_| malformed("its record cannot be decoded"))?;
    let is_stored = |run: &PartRun| run.first_sequence.saturating_add(run.count.into()) <= room.next_sequence;
    let is_valid_batch = |batch: &BatchProgress| {
        (1..=batch.size).contains(&batch.stored)
            && batch.last_sequence < room.next_sequence
            && batch.runs.len() <= BATCH_SEQUENCE_RANGES_MAX
            && batch.runs.iter().all(|run| run.count <= batch.stored && is_stored(run))
    };
    let is_valid = row.sequence < room.next_sequence && row.batch.as_ref().is_none_or(is_valid_batch);
    require(is_valid, || malformed("it names messages that the room has not stored"))?;
    Ok((hash, row))
}
