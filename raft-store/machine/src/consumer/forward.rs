//! The start of a forward's consumer. A forward is an outgoing webhook of the gate.
//!
//! Other consumers begin at the oldest message by default, so one that is removed and created again skips nothing. A new
//! forward begins at the end of its room instead. From feature level 15 on, a room therefore remembers the position of a
//! forward's consumer that is removed, and the next consumer of that name continues there.

use unibus_proto::id::ConsumerName;
use unibus_proto::limits::CONSUMERS_PER_USER_MAX;
use unibus_proto::row::{ConsumerRow, RoomRow};

use super::ConsumerId;
use super::cursor::Cursor;
use crate::key::{self, Key, ordinal};
use crate::level::FORWARD_POSITIONS_LEVEL;
use crate::rows::{self, Rows};
use crate::step::Step;

/// The `next_sequence` of a `ConsumerPut` that leaves the start of a forward's consumer to the state machine. Below
/// feature level 15, it means the end of the room, like any sequence beyond that end.
pub const FORWARD_DEFAULT_START: u64 = u64::MAX;

/// Returns whether a consumer of this name belongs to a forward.
pub fn is_forward(name: &ConsumerName) -> bool {
    name.as_str().starts_with("gate-")
}

fn position_key(id: &ConsumerId) -> Key<'_> {
    Key::ForwardPosition(id.room, id.user.as_str(), id.name.as_str())
}

/// Records the position of a consumer that is being removed, if it belongs to a forward.
///
/// A room keeps [`CONSUMERS_PER_USER_MAX`] positions for each user, and drops the lowest one first. The limit is per user
/// so that no reader can push out the position of somebody else's forward.
pub(super) fn record_position(step: &mut Step<'_>, id: &ConsumerId, row: &ConsumerRow) {
    if step.group.feature_level < FORWARD_POSITIONS_LEVEL || !is_forward(&id.name) {
        return;
    }
    // Dead letters do not count, because all messages since the oldest one would be posted again.
    let sequence = Cursor::for_step(row.clone(), step).first_unacked_sequence();
    let (from, to) = key::range_of_forward_positions(id.room, id.user.as_str());
    let known = step.rows.scan(&from, &to, CONSUMERS_PER_USER_MAX);

    if known.len() == CONSUMERS_PER_USER_MAX
        && !rows::exists(step.rows, &position_key(id))
        && let Some((lowest, _)) = known.iter().min_by_key(|(key, value)| rows::decode::<u64>(key, value.clone()))
    {
        step.rows.delete(lowest);
    }
    rows::put(step.rows, &position_key(id), &sequence);
}

/// Returns the start of a new consumer that does not ask for the room's stored messages: the position of a removed
/// forward of the same name, or else the end of the room.
pub(super) fn default_start(rows: &dyn Rows, id: &ConsumerId, room: &RoomRow) -> u64 {
    let recorded = if is_forward(&id.name) { read_position(rows, id) } else { None };
    recorded.map_or(room.next_sequence, |sequence| sequence.clamp(room.floor, room.next_sequence))
}

/// Reads the recorded position of `id`. If its user has none, returns the lowest one that other users have under that
/// name, because an operator may create the consumer for the gate.
fn read_position(rows: &dyn Rows, id: &ConsumerId) -> Option<u64> {
    if let Some(own) = rows::get::<u64>(rows, &position_key(id)) {
        return Some(own);
    }
    let (from, to) = key::range_of_room(ordinal::FORWARD_POSITION, id.room);
    let mut found = rows.scan(&from, &to, usize::MAX);
    found.retain(
        |(key, _)| matches!(Key::parse(key), Some(Key::ForwardPosition(_, _, name)) if name == id.name.as_str()),
    );
    found.into_iter().map(|(key, value)| rows::decode::<u64>(&key, value)).min()
}
