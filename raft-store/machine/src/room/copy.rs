//! Fills a new room from a backup. While the copy is incomplete, one producer stores the original's entries, each once and
//! in their order, and nobody else publishes. The room records how far the copy has come, so any later run continues there.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require, require_at_most};
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::BATCH_MESSAGES_MAX;
use unibus_proto::log::RoomRestore;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::restore_room_request::Step as RestoreStep;
use unibus_proto::v1::{Original, OutgoingMessage, Reject, RoomCopy};

use super::{closing, envelopes, roster_sequence_count};
use crate::apply::Machine;
use crate::key::Key;
use crate::level::ROOM_COPIES_LEVEL;
use crate::publish::ids;
use crate::rows;
use crate::step::{CommandReply, Step, done};

/// Maximum size of the value that identifies a copy's source, which is a SHA-256.
const SOURCE_BYTES_MAX: usize = 32;

pub(crate) fn restore_room(step: &mut Step<'_>, restore: RoomRestore) -> Result<CommandReply, Reject> {
    require(step.group.feature_level >= ROOM_COPIES_LEVEL, || {
        invalid(format!("restore a room: this shard is below feature level {ROOM_COPIES_LEVEL}"))
    })?;
    let kind = restore.step();
    let id = RoomId::from_bytes(&restore.room_id).map_err(invalid)?;
    let asked = restore.copy.unwrap_or_default();
    let mut room = closing::require_manageable(step.rows, id, &asked.user)?;

    if room.copy.is_none() {
        // The copy gets messages whose ids the original may have forgotten.
        room.ids_since_ms = step.now();
    }
    let copy = match (kind, room.copy.take()) {
        (RestoreStep::Unspecified, _) => return Err(invalid("restore a room: the step is not set")),
        (RestoreStep::Begin, earlier) => begin_run(&room, earlier, asked)?,
        (_, Some(copy)) if copy.user != asked.user => return Err(occupied_error(&room, "the copy of another user")),
        (_, None) => return Err(invalid(format!("restore room {}: found no copy; begin one first", room.subject))),
        (_, Some(copy)) if copy.is_complete => copy,
        (RestoreStep::Ids, Some(copy)) => {
            require_at_most(restore.ids.len(), BATCH_MESSAGES_MAX, "message ids")?;
            ids::restore_ids(step, (id, &room), &restore.ids)?;
            envelopes::record_restored_ids(&mut room, step.now());
            copy
        }
        (RestoreStep::Finish, Some(copy)) => RoomCopy { is_complete: true, ..copy },
    };
    rows::put(step.rows, &Key::Room(id), &RoomRow { copy: Some(copy), ..room });
    Ok(done())
}

/// Returns the copy after a run has begun. The run's producer replaces that of an earlier run, whose messages may still be
/// on their way.
fn begin_run(room: &RoomRow, earlier: Option<RoomCopy>, asked: RoomCopy) -> Result<RoomCopy, Reject> {
    require_at_most(asked.source.len(), SOURCE_BYTES_MAX, "bytes of the source")?;
    ProducerId::from_bytes(&asked.producer_id).map_err(invalid)?;
    let Some(earlier) = earlier else {
        // Otherwise an admin could slip messages under other users' names into a room that is in use.
        require(room.next_sequence == roster_sequence_count(room), || occupied_error(room, "other messages"))?;
        return Ok(RoomCopy { copied_to: 0, is_complete: false, ..asked });
    };
    let is_same = earlier.source == asked.source
        && earlier.user == asked.user
        && earlier.restores_senders == asked.restores_senders;
    require(is_same, || occupied_error(room, "a copy from another backup, by another user or with other options"))?;
    Ok(if earlier.is_complete { earlier } else { RoomCopy { producer_id: asked.producer_id, ..earlier } })
}

fn occupied_error(room: &RoomRow, found: &str) -> Reject {
    let message = format!(
        "restore room {}: found {found}, expected a new room; remove the room, or choose another subject",
        room.subject
    );
    reject(ErrorCode::AlreadyExists, message)
}

/// Returns whether an incomplete copy keeps a message of `user` and `producer` out of the room. The copying user's parts
/// pass, because a forward-secret room shares its history as a file.
fn is_held_by_copy(room: &RoomRow, user: &str, producer: &[u8], message: &OutgoingMessage) -> bool {
    room.copy.as_ref().is_some_and(|copy| {
        let is_shared_history = message.part && message.original_sequence == 0;
        let passes = copy.user == user && (copy.producer_id == producer || is_shared_history);
        !copy.is_complete && !passes
    })
}

/// Checks a message against the room's copy, and returns the original with which it is to be stored.
pub(crate) fn check_original(
    level: u32,
    room: &RoomRow,
    (user, producer): (&str, ProducerId),
    message: &OutgoingMessage,
) -> Result<Option<Original>, Reject> {
    require(!is_held_by_copy(room, user, &producer.0, message), || {
        invalid(format!("publish: {} is being filled from a backup; publish again when it is complete", room.subject))
    })?;
    let sequence = message.original_sequence;
    if sequence == 0 || level < ROOM_COPIES_LEVEL {
        return Ok(None);
    }
    let copy = room.copy.as_ref().filter(|copy| !copy.is_complete && copy.copied_to < sequence).ok_or_else(|| {
        invalid(format!("publish: found a copy of entry {sequence}, but {} does not wait for it", room.subject))
    })?;
    Ok(Some(Original { sequence, restores_sender: copy.restores_senders }))
}

/// Records that the copy of `original` is stored.
pub(crate) fn record_copied(room: &mut RoomRow, original: Option<Original>) {
    if let (Some(copy), Some(original)) = (&mut room.copy, original) {
        copy.copied_to = original.sequence;
    }
}

impl Machine {
    /// Returns whether one of a producer's messages must wait until its room's copy is complete. Call it only on a shard.
    pub fn waits_for_copy(&self, room: RoomId, user: &str, producer: &[u8], messages: &[OutgoingMessage]) -> bool {
        self.room(room)
            .is_some_and(|room| messages.iter().any(|message| is_held_by_copy(&room, user, producer, message)))
    }
}
