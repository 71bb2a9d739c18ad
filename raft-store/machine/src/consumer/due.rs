//! The index of the rooms that have work for a consumer over a filter. Each such room has a row, keyed by the log time
//! at which a fetch would find a job. With this index, a worker asks each shard instead of each room.
//!
//! A consumer that has handed out all its entries is not in the index. Its room then has the flag `wakes_consumers`,
//! and the room's next message puts the consumer back.

use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::row::{ConsumerRow, RoomRow};
use unibus_trust::mutants;

use super::cursor::Cursor;
use super::{ConsumerId, read_room_consumers};
use crate::apply::Machine;
use crate::key::{self, Key, ordinal};
use crate::rows::{self, Rows};
use crate::step::Step;

/// Number of rows that one scan reads from the index of rooms that have jobs due.
const ROWS_PER_SCAN: usize = 64;

fn due_index_key(id: &ConsumerId, due_ms: u64) -> Key<'_> {
    Key::WorkDue(id.user.as_str(), id.name.as_str(), due_ms, id.room)
}

/// Records when a consumer next has a job to deliver, in the index by which workers find rooms with due jobs. A
/// consumer that is already due keeps its place in that order, unless a fetch has just served it (`has_had_its_turn`).
pub(super) fn update_due_index(
    step: &mut Step<'_>,
    id: &ConsumerId,
    row: &mut ConsumerRow,
    room: &mut RoomRow,
    has_had_its_turn: bool,
) {
    if !row.is_indexed {
        return;
    }
    let now = step.now().max(1);
    let cursor = Cursor { now, ..Cursor::for_step(row.clone(), step) };
    let due_ms = match cursor.ready_ms(room) {
        u64::MAX => 0,
        ready_ms if ready_ms <= now && (1..=now).contains(&row.due_ms) && !has_had_its_turn => row.due_ms,
        ready_ms => ready_ms.max(now),
    };
    room.wakes_consumers |= row.next_sequence >= room.next_sequence;
    if due_ms != row.due_ms {
        remove_from_due_index(step.rows, id, row);
        if due_ms != 0 {
            step.rows.put(due_index_key(id, due_ms).encode(), Default::default());
        }
        row.due_ms = due_ms;
    }
}

/// Removes a consumer from the index of rooms that have work due.
pub(super) fn remove_from_due_index(rows: &mut dyn Rows, id: &ConsumerId, row: &ConsumerRow) {
    if row.due_ms != 0 {
        rows::delete(rows, &due_index_key(id, row.due_ms));
    }
}

/// Marks a room's idle consumers as due after the room has received messages, so that the workers of subject filters
/// find them.
pub(crate) fn wake_idle_consumers(step: &mut Step<'_>, id: RoomId, room: &mut RoomRow) {
    if !std::mem::take(&mut room.wakes_consumers) || mutants::is(mutants::WORK_NOT_INDEXED) {
        return;
    }
    for (id, mut row) in read_room_consumers(step.rows, id, usize::MAX) {
        let before = row.due_ms;
        update_due_index(step, &id, &mut row, room, false);
        if row.due_ms != before {
            rows::put(step.rows, &id.key(), &row);
        }
    }
}

impl Machine {
    /// Lists the users whose consumers have an entry in the index. Call it only on a shard.
    pub fn owners_with_work(&self) -> Vec<Handle> {
        let (mut from, to) = key::range_of_kind(ordinal::WORK_DUE);
        let mut owners = Vec::new();
        while let Some((first, _)) = self.rows.scan(&from, &to, 1).pop() {
            let Some(Key::WorkDue(user, ..)) = Key::parse(&first) else { unreachable!("{first:?} in the index") };
            owners.push(user.parse().expect("keys hold valid names"));
            (_, from) = key::range_of(&[&[ordinal::WORK_DUE], user.as_bytes(), &[0]].concat());
        }
        owners
    }

    /// Lists up to `limit` rooms in which a consumer over a subject filter has jobs due by the log time `until_ms`.
    /// Only rooms for which `wanted` returns true are listed. Each room comes with its due time, earliest first. Call
    /// it only on a shard.
    pub fn rooms_with_work(
        &self,
        (user, name): (&Handle, &ConsumerName),
        until_ms: u64,
        limit: usize,
        mut wanted: impl FnMut(RoomId) -> bool,
    ) -> Vec<(u64, RoomId)> {
        let bound = |ms| Key::WorkDue(user.as_str(), name.as_str(), ms, RoomId([0; 16])).encode();
        let mut from = bound(0);
        let to = bound(until_ms.saturating_add(1));
        let mut found = Vec::new();
        loop {
            let page = self.rows.scan(&from, &to, ROWS_PER_SCAN);
            for (key, _) in &page {
                if let Some(Key::WorkDue(_, _, due_ms, room)) = Key::parse(key)
                    && found.len() < limit
                    && wanted(room)
                {
                    found.push((due_ms, room));
                }
            }
            match page.last() {
                Some((last, _)) if page.len() == ROWS_PER_SCAN && found.len() < limit => {
                    from = [&last[..], &[0]].concat()
                }
                _ => return found,
            }
        }
    }
}

/// Checks that a consumer with due jobs is in the index by which workers find such consumers, or that the room's next
/// message will add it.
pub(super) fn check_due_index(rows: &dyn Rows, id: &ConsumerId, cursor: &Cursor, room: &RoomRow) -> Result<(), String> {
    let ConsumerRow { is_indexed, due_ms, .. } = cursor.row;
    if due_ms != 0 && !rows::exists(rows, &due_index_key(id, due_ms)) {
        return Err("its row of the index is missing".into());
    }
    let is_late = due_ms == 0 || due_ms > cursor.now.max(1);
    if is_indexed && is_late && cursor.ready_ms(room) == 0 && !room.wakes_consumers {
        return Err("it has work, and is not due in the index".into());
    }
    Ok(())
}
