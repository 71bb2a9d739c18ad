//! Erases one message. The entry keeps its sequence and loses its content. An erase starts a wipe, and a row hides the
//! content from readers until that wipe has rewritten the message's segment.

use std::slice;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require};
use unibus_proto::id::RoomId;
use unibus_proto::limits::ERASING_MAX;
use unibus_proto::log::MessageErase;
use unibus_proto::row::{ErasingRow, RoomRow};
use unibus_proto::v1::Reject;
use unibus_trust::mutants;

use super::{require_wipes_level, wipe};
use crate::apply::Machine;
use crate::backlog;
use crate::consumer;
use crate::key::{Key, ordinal, range_of_kind, range_of_room};
use crate::level::ENVELOPES_LEVEL;
use crate::publish::ids;
use crate::room::retention::DeletionBudget;
use crate::room::{closing, files};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

pub(crate) fn erase_message(step: &mut Step<'_>, erase: &MessageErase) -> Result<CommandReply, Reject> {
    require_wipes_level(step)?;
    let id = RoomId::from_bytes(&erase.room_id).map_err(invalid)?;
    let sequence = erase.sequence;
    let room = closing::require_manageable(step.rows, id, &erase.user)?;
    require(sequence < room.next_sequence, || {
        invalid(format!("sequence {sequence} does not exist; the room's newest is {}", room.next_sequence - 1))
    })?;
    let key = Key::Erasing(id, sequence);
    if rows::exists(step.rows, &key) || mutants::is(mutants::ERASE_IGNORED) {
        return Ok(done());
    }
    // Retention may have been faster, but the bytes and the id may still be there.
    let is_deleted = sequence < room.floor;
    let forgets_ids = step.group.feature_level >= ENVELOPES_LEVEL;
    if is_deleted && !forgets_ids {
        return wipe::begin_wipe_if_needed(step);
    }
    let erasing = step.group.wipes.map_or(0, |wipes| wipes.erasing);
    require(erasing < ERASING_MAX, || {
        let message = format!(
            "the message was not erased: {ERASING_MAX} erased messages of this shard are still being removed from the \
             disks, which is the limit; try again in a few seconds"
        );
        reject(ErrorCode::Overloaded, message)
    })?;

    if forgets_ids && ids::forget_content(step.rows, id, sequence, erase.stored_ms) {
        wipe::schedule_wipe_for_rows(step);
    } else if is_deleted {
        return wipe::begin_wipe_if_needed(step);
    }
    if !is_deleted {
        withdraw_message(step, (id, &room), sequence);
    }
    let wipe = wipe::begin_next_wipe(step);
    rows::put(step.rows, &key, &ErasingRow { wipe });
    step.group.wipes.get_or_insert_default().erasing += 1;
    Ok(done())
}

/// Takes a message away from the room's consumers, and deletes the parts of its file.
fn withdraw_message(step: &mut Step<'_>, (id, room): (RoomId, &RoomRow), sequence: u64) {
    let erased = sequence..sequence + 1;
    backlog::exclude_from_backlogs(step, (id, room), erased.clone());
    consumer::deleted::remove_from_all_consumers(step, id, slice::from_ref(&erased));
    // The parts go first, so that the same wipe covers them.
    let mut budget = DeletionBudget::default();
    for upload in files::drop_files_named_in(step, id, &[erased]) {
        files::delete_parts(step, id, upload, &mut budget);
    }
    budget.finish(step);
}

/// Deletes the rows that track erased messages whose bytes were removed from disk by wipe number `wipe` or an earlier
/// one. Returns the number of deleted rows.
pub(super) fn delete_wiped_rows(rows: &mut dyn Rows, wipe: u64) -> u32 {
    let (from, to) = range_of_kind(ordinal::ERASING);
    let mut forgotten = 0;
    for (key, row) in rows.scan(&from, &to, usize::MAX) {
        if rows::decode::<ErasingRow>(&key, row).wipe <= wipe {
            rows.delete(&key);
            forgotten += 1;
        }
    }
    forgotten
}

impl Machine {
    /// Lists the erased messages whose content may still be in segment files, for one room or for all. Call it only on
    /// a shard.
    pub fn erasing(&self, room: Option<RoomId>) -> Vec<(RoomId, u64)> {
        // Every read of a timeline calls this, and the list is nearly always empty.
        if self.wipes().erasing == 0 {
            return Vec::new();
        }
        let (from, to) =
            room.map_or_else(|| range_of_kind(ordinal::ERASING), |room| range_of_room(ordinal::ERASING, room));
        let place = |key: &[u8]| match Key::parse(key)? {
            Key::Erasing(room, sequence) => Some((room, sequence)),
            _ => None,
        };
        self.rows.scan(&from, &to, usize::MAX).iter().filter_map(|(key, _)| place(key)).collect()
    }
}
