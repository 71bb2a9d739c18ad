//! Firing schedules. One log entry publishes the message and advances the schedule, so each occurrence is stored once,
//! whichever node leads.

use bytes::Bytes;
use prost::Message;
use unibus_proto::fields::invalid;
use unibus_proto::id::RoomId;
use unibus_proto::log::StateTick;
use unibus_proto::row::RoomRow;
use unibus_proto::signed::sha256;
use unibus_proto::state::firing_headers;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{OutgoingMessage, Reject, SealedBody, StateEntry};
use unibus_trust::mutants;

use super::fired::FiredOccurrences;
use super::suspension::suspension_reason;
use super::{RoomState, keyring_of};
use crate::backlog::PendingSkips;
use crate::consumer;
use crate::e2e::keyring;
use crate::key::Key;
use crate::publish::ids::shows_ids;
use crate::room::retention;
use crate::room::timeline::{Appender, Labels, Sender};
use crate::rows;
use crate::step::Step;

/// Returns the time at which a newly put schedule first fires. If it replaces a schedule with the same repeating rule,
/// it keeps the old due time, so that no occurrence is repeated or skipped.
pub(super) fn first_due_ms(
    old: Option<&StateEntry>,
    new: &StateEntry,
    log_ms: u64,
    agreed_ms: u64,
) -> Result<u64, Reject> {
    let timetable = new.timetable().cloned().unwrap_or_default();
    let is_occurrence = |due_ms: &u64| timetable.next_after(due_ms.saturating_sub(1)) == Some(*due_ms);
    let is_continued =
        |old: &&StateEntry| old.due_ms > 0 && old.timetable().is_some_and(|it| it.has_rule_of(&timetable));
    let due_ms = match timetable.times {
        Some(Times::AfterMs(delay_ms)) => Some(log_ms.saturating_add(delay_ms)),
        Some(Times::AtMs(time_ms)) => Some(time_ms),
        _ => old
            .filter(is_continued)
            .map(|old| old.due_ms)
            .filter(is_occurrence)
            .or_else(|| timetable.next_after(clamp_to_signing_time(new, agreed_ms))),
    };
    let never = || invalid(format!("schedule {:?} would never fire; choose days that exist in its months", new.name));
    due_ms.map(|due_ms| due_ms.max(1)).ok_or_else(never)
}

/// Starts the record of fired occurrences for a schedule that is put. If it replaces a schedule with the same rule, the
/// old record is continued.
pub(super) fn start_fired_record(
    step: &mut Step<'_>,
    room: RoomId,
    old: Option<&StateEntry>,
    new: &StateEntry,
    agreed_ms: u64,
) {
    let is_continued =
        |old: &&StateEntry| old.timetable().zip(new.timetable()).is_some_and(|(old, new)| old.has_rule_of(new));
    let Some(old) = old.filter(is_continued) else {
        return FiredOccurrences::empty(new).save(step, room, &new.name, agreed_ms);
    };
    let fired = FiredOccurrences::load(step.rows, room, new);
    // If the author's clock was ahead too, the old signing has kept the schedule from going back. The next tick
    // retries.
    let planned_ms = clamp_to_signing_time(old, fired.planned_ms().max(agreed_ms));
    fired.save(step, room, &new.name, planned_ms);
}

/// Moves a repeating schedule back to its first unfired occurrence after `now_ms`. A suspended schedule stays
/// suspended.
pub(super) fn rewind_schedule(step: &mut Step<'_>, state: &mut RoomState, entry: &StateEntry, now_ms: u64) {
    let fired = FiredOccurrences::load(step.rows, state.id, entry);
    if let Some(due_ms) = fired.next_after(clamp_to_signing_time(entry, now_ms)).filter(|due_ms| *due_ms < entry.due_ms)
    {
        state.replace_entry_row(step, Some(entry), Some(&StateEntry { due_ms, ..entry.clone() }));
    }
    fired.save(step, state.id, &entry.name, now_ms);
}

/// Returns `time_ms`, or the time at which the schedule was signed if that is later. Readers refuse a firing that is
/// dated before the signature. That could otherwise happen while a node is down, when the cluster's time may follow a
/// slow clock.
fn clamp_to_signing_time(entry: &StateEntry, time_ms: u64) -> u64 {
    time_ms.max(entry.terms().map_or(0, |terms| terms.signed_ms))
}

/// Publishes the message of a schedule that is due at `now_ms`, and advances the schedule. If the schedule may not
/// fire, suspends it instead.
pub(super) fn fire_schedule(
    step: &mut Step<'_>,
    state: &mut RoomState,
    entry: &StateEntry,
    now_ms: u64,
    tick: &StateTick,
) {
    let mut room: RoomRow = rows::get(step.rows, &Key::Room(state.id)).expect("a schedule has its room");
    if let Some(suspended) =
        suspension_reason(step.rows, (state.id, &room), entry, tick.quotas.as_ref(), &tick.revoked_devices)
    {
        return state.replace_entry_row(step, Some(entry), Some(&StateEntry { due_ms: 0, suspended, ..entry.clone() }));
    }

    let until_ms = clamp_to_signing_time(entry, now_ms);
    let mut fired = FiredOccurrences::load(step.rows, state.id, entry);
    let mut firings = entry.firings;
    if let Some((due_ms, missed)) = fired.catch_up(entry.due_ms, until_ms) {
        let message = build_scheduled_message(room.epoch, entry, due_ms, missed);
        publish_scheduled_message(step, (state.id, &mut room), entry, message);
        step.group.state.get_or_insert_default().firings += 1;
        firings += 1;
        if mutants::is(mutants::SCHEDULE_NOT_ADVANCED) && entry.firings.is_multiple_of(3) {
            return state.replace_entry_row(step, Some(entry), Some(&StateEntry { due_ms, firings, ..entry.clone() }));
        }
    }

    match fired.next_after(until_ms) {
        Some(due_ms) => {
            state.replace_entry_row(step, Some(entry), Some(&StateEntry { due_ms, firings, ..entry.clone() }));
            fired.save(step, state.id, &entry.name, now_ms);
        }
        None => state.expire_entry(step, entry),
    }
}

/// Resumes a suspended schedule. A one-time schedule is due at its original time, and a repeating schedule at its next
/// occurrence.
pub(super) fn resume_schedule(step: &mut Step<'_>, state: &mut RoomState, entry: &StateEntry) {
    let now_ms = step.now();
    let fired = FiredOccurrences::load(step.rows, state.id, entry);
    let due_ms = match entry.timetable().and_then(|timetable| timetable.times.as_ref()) {
        Some(Times::AfterMs(delay_ms)) => Some(entry.time_ms.saturating_add(*delay_ms)),
        Some(Times::AtMs(time_ms)) => Some(*time_ms),
        _ => fired.next_after(clamp_to_signing_time(entry, now_ms)),
    };
    let Some(due_ms) = due_ms else { return };
    let resumed = StateEntry { due_ms: due_ms.max(1), suspended: String::new(), ..entry.clone() };
    state.replace_entry_row(step, Some(entry), Some(&resumed));
    fired.save(step, state.id, &entry.name, now_ms);
}

/// Builds the message for one occurrence of a schedule. The nodes cannot encrypt or sign, so the message carries the
/// content exactly as the author signed it.
fn build_scheduled_message(epoch: u64, entry: &StateEntry, due_ms: u64, missed: u64) -> OutgoingMessage {
    let content = entry.content.clone().unwrap_or_default();
    let mut headers = entry.terms().map(|terms| terms.headers.clone()).unwrap_or_default();
    headers.extend(firing_headers(&entry.name, due_ms, missed));
    headers.extend((!content.signature.is_empty()).then(|| content.to_proof()));

    let keyring_id = Bytes::copy_from_slice(keyring_of(Some(entry)));
    if keyring_id.is_empty() {
        return OutgoingMessage { headers, body: content.body, ..OutgoingMessage::default() };
    }
    // Older clients take this for a message whose key they lack, and leave it to a newer one.
    let sealed = SealedBody {
        session_id: Bytes::copy_from_slice(&sha256(&content.signature)),
        epoch,
        ciphertext: content.body,
        keyring_id,
        in_memory: true,
        has_envelope: entry.terms().is_some_and(|terms| terms.has_envelope),
        ..SealedBody::default()
    };
    OutgoingMessage { headers, body: sealed.encode_to_vec().into(), ..OutgoingMessage::default() }
}

/// Appends a schedule's message to the room. Its producer id is the schedule's revision, and its message number is the
/// count of firings.
fn publish_scheduled_message(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    entry: &StateEntry,
    message: OutgoingMessage,
) {
    let sender = Sender::new(&entry.user, &entry.device_id, &Bytes::copy_from_slice(&entry.revision.to_be_bytes()));
    let mut appender = Appender::for_messages(&sender, std::slice::from_ref(&message), 0);
    let mut pending_skips = PendingSkips::default();
    pending_skips.record_message(room.next_sequence, false, &message.headers, step.now(), 0);
    let message_id = entry.terms().filter(|_| shows_ids(room)).map(|terms| terms.id.clone()).unwrap_or_default();
    let labels = Labels { number: entry.firings + 1, original: None, id: message_id };
    let sequence = appender.push_message(room, step.now(), &sender, &message, labels);
    appender.finish(step, id, room);
    keyring::entries::record_scheduled_message(step.rows, id, keyring_of(Some(entry)), sequence);

    let mut budget = retention::DeletionBudget::default();
    pending_skips.flush(step, (id, room));
    retention::enforce_retention(step, (id, room), &mut budget);
    consumer::wake_idle_consumers(step, id, room);
    rows::put(step.rows, &Key::Room(id), room);
    budget.finish(step);
}
