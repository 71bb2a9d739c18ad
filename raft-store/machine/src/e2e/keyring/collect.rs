//! Garbage collection of keyrings and tickets. Each is checked an hour after it was stored, and then once a day. It is
//! deleted if it was not needed at two checks an hour apart, and no message used it in between. A running writer
//! therefore keeps its keys even in a room that deletes each message at once, and readers can still fetch the keys of
//! messages in transit.

use unibus_proto::id::RoomId;
use unibus_proto::row::{KeyringRow, RoomRow, TicketRow, WriterRow};

use super::{DAY_MS, decode_keyring_terms, is_for_current_readers};
use crate::key::{Key, ordinal, range_of_keyring};
use crate::room::retention::DeletionBudget;
use crate::room::{closing, spans};
use crate::rows::{self, Rows};
use crate::step::Step;

const HOUR_MS: u64 = 3_600 * 1_000;

/// Returns the current log time plus `delay_ms`, rounded up to a full hour so that one tick checks many keys.
fn next_check_time_ms(step: &Step<'_>, delay_ms: u64) -> u64 {
    step.now().saturating_add(delay_ms).div_ceil(HOUR_MS).saturating_mul(HOUR_MS)
}

fn store_deadline(step: &mut Step<'_>, due: &Key<'_>) {
    step.rows.put(due.encode(), Default::default());
}

/// Schedules the first garbage collection check of a new keyring.
pub(super) fn schedule_keyring_check(step: &mut Step<'_>, room: RoomId, keyring: [u8; 32]) {
    store_deadline(step, &Key::KeyringDue(next_check_time_ms(step, HOUR_MS), room, keyring));
}

/// Schedules the first garbage collection check of a new ticket (a session key that is encrypted under a keyring).
pub(super) fn schedule_ticket_check(step: &mut Step<'_>, room: RoomId, keyring: [u8; 32], session: [u8; 32]) {
    store_deadline(step, &Key::TicketDue(next_check_time_ms(step, HOUR_MS), room, keyring, session));
}

/// Reads a room's row, unless the room was removed.
fn read_live_room(rows: &dyn Rows, room: RoomId) -> Option<RoomRow> {
    rows::get(rows, &Key::Room(room)).filter(|row| !closing::is_closed(row))
}

/// Deletes a ticket (a session key that is encrypted under a keyring) if no stored message needed it at this check and
/// the previous one. Otherwise schedules the next check.
pub(crate) fn delete_ticket_if_unused(step: &mut Step<'_>, room: RoomId, keyring: [u8; 32], session: [u8; 32]) {
    let place = Key::Ticket(room, keyring, session);
    let Some(row) = rows::get::<TicketRow>(step.rows, &place) else { return };
    let is_needed = read_live_room(step.rows, room)
        .is_some_and(|live| spans::first_stored_from(step.rows, (room, &live), row.first_sequence) < row.end_sequence);
    if !is_needed && row.is_idle {
        return rows::delete(step.rows, &place);
    }
    rows::put(step.rows, &place, &TicketRow { is_idle: !is_needed, ..row });
    let due_ms = next_check_time_ms(step, if is_needed { DAY_MS } else { HOUR_MS });
    store_deadline(step, &Key::TicketDue(due_ms, room, keyring, session));
}

/// Deletes a keyring if it was not needed at this check and the previous one. Otherwise schedules the next check. A
/// device's current keyring counts as needed even if no stored message uses it, because ephemeral rooms store no
/// messages.
pub(crate) fn delete_keyring_if_unused(step: &mut Step<'_>, room: RoomId, id: [u8; 32], budget: &mut DeletionBudget) {
    let place = Key::Keyring(room, id);
    let row: KeyringRow = rows::get(step.rows, &place).expect("a deadline has its keyring");
    let terms = decode_keyring_terms(&row);
    let writer_place = Key::Writer(room, &terms.user);
    let mut writer: WriterRow = rows::get(step.rows, &writer_place).unwrap_or_default();
    let is_newest = writer.newest.iter().any(|newest| newest.keyring_id == id[..]);
    let is_needed = read_live_room(step.rows, room).is_some_and(|live| {
        row.entries > 0
            || spans::first_stored_from(step.rows, (room, &live), row.first_sequence) < row.end_sequence
            || (is_newest && is_for_current_readers(&terms, &step.group, &live))
    });
    if is_needed || !row.is_idle {
        rows::put(step.rows, &place, &KeyringRow { is_idle: !is_needed, ..row });
        let due_ms = next_check_time_ms(step, if is_needed { DAY_MS } else { HOUR_MS });
        return store_deadline(step, &Key::KeyringDue(due_ms, room, id));
    }

    writer.newest.retain(|newest| newest.keyring_id != id[..]);
    if writer.newest.is_empty() {
        rows::delete(step.rows, &writer_place);
    } else {
        rows::put(step.rows, &writer_place, &writer);
    }
    let kinds = [ordinal::WRAP, ordinal::TICKET];
    if kinds.into_iter().all(|kind| budget.delete(step.rows, range_of_keyring(kind, room, &id))) {
        return rows::delete(step.rows, &place);
    }
    // The rest goes in the next tick. Until its writer stores all wraps again, no message may use the keyring.
    rows::put(step.rows, &place, &KeyringRow { is_complete: false, ..row });
    store_deadline(step, &Key::KeyringDue(step.expiry_clock_ms(), room, id));
}
