//! Consumers. The replicated log records which messages are leased and until when, so any node can hand messages out,
//! and no node has to remember them. All times are log time. Nothing happens when a message becomes due again; the next
//! fetch finds it. If most clocks were ahead and are set back, a message becomes due later by the same amount.
//!
//! A message that a worker has returned waits for its next delivery and does not count as leased, so it does not keep
//! others from being handed out. Log entries from before feature level 5 lack the flag for this (`Settlement::waits`);
//! the messages that they return count as leased until they are delivered again.
//!
//! The reply to a fetch may be lost. If the fetch has an id, a retry gets the same entries, and the delivery counts
//! once. If no retry comes, the lease expires, just as when a message crashes its worker. To distinguish the two cases,
//! a redelivery or a last delivery counts only once a settlement confirms that it arrived. Other first deliveries
//! always count, which saves a log entry for nearly all messages. Lost replies therefore cost a message at most one of
//! its deliveries, and never the last.

mod check;
mod cursor;
mod dead;
pub(crate) mod deleted;
mod due;
pub(crate) mod filter;
pub(crate) mod forward;
pub(crate) mod in_order;
mod lease;
mod names;
mod overflow;
mod rate;
pub(crate) mod restore;
mod set_aside;
mod settings;
mod succession;
pub(crate) mod sweep;
mod unacked;
mod views;
mod waiting;
mod work_queue;

use std::ops::Range;

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, require_at_most, room_not_found};
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, CONSUMERS_PER_USER_MAX, DELAY_MS_MAX, HEADER_NAME_BYTES_MAX};
use unibus_proto::log::{ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRef, ConsumerRemove, FetchReply, HandedOut};
use unibus_proto::row::{ConsumerRow, RoomRow};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{AckResponse, PutConsumerResponse, Reject, SequenceRange, Settlement};
use unibus_trust::{mutants, room_closed_error};

pub(crate) use self::check::check_invariants;
use self::cursor::Cursor;
pub(crate) use self::due::wake_idle_consumers;
pub(crate) use self::set_aside::reopen_jobs;
use self::settings::{key_header_mismatch, merge_settings, validate_rate, validate_settings, validate_sharing};
pub(crate) use self::succession::hand_over_consumer;
pub(crate) use self::work_queue::delete_finished_jobs;
use crate::backlog;
use crate::key::{self, Key, ordinal};
use crate::level::LEASES_LEVEL;
use crate::meta::recovery;
use crate::room::retention::{self, DeletionBudget};
use crate::room::{access, closing, is_ephemeral, spans};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum number of upcoming entries whose ordering keys a fetch may include, from feature level 13 on. It exceeds the
/// batch size because many of those entries may have to wait.
pub const KEYS_AHEAD_MAX: usize = 4 * BATCH_MESSAGES_MAX;

/// Identifies a consumer by its room, the user who created it, and its name.
struct ConsumerId {
    room: RoomId,
    user: Handle,
    name: ConsumerName,
}

impl ConsumerId {
    fn from_reference(consumer: Option<&ConsumerRef>) -> Result<Self, Reject> {
        let consumer = consumer.ok_or_else(|| invalid("consumer: not set"))?;
        Ok(Self {
            room: RoomId::from_bytes(&consumer.room_id).map_err(invalid)?,
            user: parse(&consumer.user)?,
            name: parse(&consumer.name)?,
        })
    }

    fn key(&self) -> Key<'_> {
        Key::Consumer(self.room, self.user.as_str(), self.name.as_str())
    }

    fn filter_exclusion_key(&self) -> Key<'_> {
        Key::LeftOut(self.room, self.user.as_str(), self.name.as_str())
    }

    /// Reads the consumer's room. Fails if the room was removed, or if `actor` may not read it at this point in the log.
    /// Below feature level 15, or without an actor, the access of the consumer's user counts instead.
    fn require_readable_room(&self, step: &Step<'_>, actor: &str) -> Result<RoomRow, Reject> {
        let reader = if names::are_unique(step) && !actor.is_empty() { parse(actor)? } else { self.user.clone() };
        let room: Option<RoomRow> = rows::get(step.rows, &Key::Room(self.room));
        let may_read = |room: &RoomRow| access::rights_in_room(step.rows, self.room, room, reader.as_str()).subscribe;
        let room = room.filter(may_read).ok_or_else(|| room_not_found(self.room))?;
        require(!closing::is_closed(&room), || room_closed_error(&room))?;
        Ok(room)
    }

    fn require_row(&self, rows: &dyn Rows) -> Result<ConsumerRow, Reject> {
        rows::get(rows, &self.key()).ok_or_else(|| self.not_found_error())
    }

    fn not_found_error(&self) -> Reject {
        let message = format!(
            "consumer {} was not found: user {} has no consumer with that name in room {}; create it with `unibusctl \
             consumer put`",
            self.name, self.user, self.room
        );
        reject(ErrorCode::ConsumerNotFound, message)
    }
}

/// Reads the first `limit` consumers in a range of row keys.
fn read_consumers_in_range(
    rows: &dyn Rows,
    (from, to): (Vec<u8>, Vec<u8>),
    limit: usize,
) -> Vec<(ConsumerId, ConsumerRow)> {
    let decode = |(key, value): (Bytes, Bytes)| {
        let Some(Key::Consumer(room, user, name)) = Key::parse(&key) else {
            unreachable!("{key:?} among the consumers")
        };
        let valid = "keys hold valid names";
        (
            ConsumerId { room, user: user.parse().expect(valid), name: name.parse().expect(valid) },
            rows::decode(&key, value),
        )
    };
    rows.scan(&from, &to, limit).into_iter().map(decode).collect()
}

/// Reads the first `limit` consumers of a room, sorted by their row keys.
fn read_room_consumers(rows: &dyn Rows, room: RoomId, limit: usize) -> Vec<(ConsumerId, ConsumerRow)> {
    read_consumers_in_range(rows, key::range_of_room(ordinal::CONSUMER, room), limit)
}

/// Stores a consumer's changed state, including its dead letters, its waiting entries and the time at which it next has
/// a job. Returns the consumer's main row. The call may change `room`, which the caller must then store.
fn save_consumer(
    step: &mut Step<'_>,
    id: &ConsumerId,
    mut cursor: Cursor,
    room: &mut RoomRow,
    has_had_its_turn: bool,
) -> ConsumerRow {
    if cursor.has_overflow {
        deleted::remove_deleted_after_lease(step.rows, id, &mut cursor);
        waiting::spill_to_overflow(step.rows, id, &mut cursor);
    }
    if cursor.has_dead_letter_rows {
        dead::shelve_dead_letters(step.rows, id, &mut cursor);
    }
    waiting::restore_key_order(step.rows, id, &mut cursor);
    let mut row = cursor.into_row();
    due::update_due_index(step, id, &mut row, room, has_had_its_turn);
    rows::put(step.rows, &id.key(), &row);
    row
}

fn delete_consumer_rows(step: &mut Step<'_>, id: &ConsumerId, mut row: ConsumerRow) {
    dead::delete_all_shelves(step.rows, id, &mut row);
    due::remove_from_due_index(step.rows, id, &row);
    let mut cursor = Cursor::for_step(row, step);
    waiting::remove_overflow_entries(step.rows, id, &mut cursor, Some(0..u64::MAX), usize::MAX);
    rows::delete(step.rows, &id.key());
}

/// Runs `change` on a copy of the room's row, and writes the copy if it was modified.
fn update_room<T>(
    step: &mut Step<'_>,
    (id, before): (RoomId, &RoomRow),
    change: impl FnOnce(&mut Step<'_>, &mut RoomRow) -> T,
) -> T {
    let mut room = before.clone();
    let result = change(step, &mut room);
    if room != *before {
        rows::put(step.rows, &Key::Room(id), &room);
    }
    result
}

pub(crate) fn put_consumer(step: &mut Step<'_>, put: ConsumerPut) -> Result<CommandReply, Reject> {
    let id = ConsumerId::from_reference(put.consumer.as_ref())?;
    let mut room = id.require_readable_room(step, &put.actor)?;
    require(!is_ephemeral(&room), || {
        invalid(format!(
            "cannot create a consumer: room {} is ephemeral and stores no messages; subscribe to the room instead",
            room.subject
        ))
    })?;
    let known: Option<ConsumerRow> = rows::get(step.rows, &id.key());
    let created = known.is_none();
    require(!created || !put.must_exist, || id.not_found_error())?;
    if created {
        names::require_free_name(step, &id, &room.subject)?;
    }
    require(put.paused != Some(false) || known.as_ref().is_none_or(|row| !row.is_held), || {
        invalid(format!(
            "cannot resume consumer {}: it does not have its position from the backup yet, and would repeat finished \
             jobs; complete `unibusctl backup extract`, or remove the consumer",
            id.name
        ))
    })?;
    let named = put.settings.unwrap_or_default();
    let settings = match &known {
        Some(row) if put.keeps_unset => merge_settings(named, row.settings.unwrap_or_default()),
        _ => named,
    };
    let settings = validate_settings(step, settings)?;
    require_at_most(put.key_header.len(), HEADER_NAME_BYTES_MAX, "bytes of the key's header")?;
    if let Some(ConsumerRow { key_header, .. }) = &known {
        let is_same = put.key_header.is_empty() || put.key_header == *key_header;
        require(is_same, || key_header_mismatch(&id.name, key_header, &put.key_header))?;
    }
    put.sharing.as_ref().map_or(Ok(()), validate_sharing)?;
    validate_rate(put.rate)?;

    let start = match put.next_sequence {
        forward::FORWARD_DEFAULT_START if created => forward::default_start(step.rows, &id, &room),
        sequence => sequence,
    };
    let mut row = match known {
        Some(row) => row,
        None => {
            let row = ConsumerRow { key_header: put.key_header, ..new_consumer_row(step, &id, &room)? };
            room = update_room(step, (id.room, &room), |step, room| {
                work_queue::delete_finished_jobs_now(step, (id.room, room));
                room.clone()
            });
            ConsumerRow { next_sequence: start.clamp(room.floor, room.next_sequence), ..row }
        }
    };

    let next_sequence = start.clamp(room.floor, room.next_sequence);
    let moved_from = (put.moves && !created).then_some(row.next_sequence);
    let first_skipped = match moved_from {
        None => created.then_some(room.floor),
        Some(_) if put.clears => Some(first_needed_sequence(&row)),
        Some(_) => moved_from,
    };
    if let Some(first) = first_skipped {
        // Moving backwards undoes an earlier skip.
        row.skipped_to = row.skipped_to.min(next_sequence);
        set_aside::truncate_ranges(&mut row.set_aside, next_sequence);
        set_aside::truncate_ranges(&mut row.reopened, if put.clears { 0 } else { next_sequence });
        let keeps_skipped = put.keeps_skipped && !mutants::is(mutants::READER_DELETES_JOBS);
        let skipped = if keeps_skipped { first..next_sequence } else { 0..0 };
        work_queue::record_skipped_entries(step.rows, (id.room, &room), &mut row, skipped);
    }
    let earlier = row.settings.replace(settings).unwrap_or_default();
    row.paused = put.paused.unwrap_or(row.paused);
    row.shared_with = put.sharing.map_or(row.shared_with, |sharing| sharing.users);
    rate::change_rate(&mut row, put.rate, step.now());
    let mut cursor = Cursor::for_step(row, step);
    cursor.keep_ack_wait(earlier, &step.group);
    if moved_from.is_some() {
        if cursor.has_dead_letter_rows {
            dead::shelve_dead_letters(step.rows, &id, &mut cursor);
            dead::update_before_cursor_move(step.rows, &id, &mut cursor.row, next_sequence, put.clears);
        }
        let first_dropped = if put.clears { 0 } else { next_sequence };
        waiting::remove_overflow_entries(step.rows, &id, &mut cursor, Some(first_dropped..u64::MAX), usize::MAX);
        cursor.move_to(next_sequence, put.clears);
    }

    let row = update_room(step, (id.room, &room), |step, room| {
        retention::schedule_queue_check(step, (id.room, room));
        if moved_from.is_some() {
            sweep::reconsider(step, (id.room, room), 0..u64::MAX);
        }
        if cursor.has_dead_letter_rows {
            return save_consumer(step, &id, cursor, room, false);
        }
        // Older nodes keep all reasons here, and replicas must have the same bytes.
        let row = ConsumerRow { unacked: cursor.unacked.into_runs(), ..cursor.row };
        rows::put(step.rows, &id.key(), &row);
        row
    });
    let consumer = Some(views::describe_consumer(step.rows, &id, Cursor::for_step(row, step)));
    Ok(CommandReply::Consumer(PutConsumerResponse { consumer, created, moved_from }))
}

/// Builds the row of a new consumer. Fails if the user has reached the limit of consumers in the room.
fn new_consumer_row(step: &mut Step<'_>, id: &ConsumerId, room: &RoomRow) -> Result<ConsumerRow, Reject> {
    let (from, to) = key::range_of_consumers(id.room, id.user.as_str());
    let others = step.rows.scan(&from, &to, CONSUMERS_PER_USER_MAX).len();
    require(others < CONSUMERS_PER_USER_MAX, || {
        let message = format!("{} has {others} consumers in the room, the most; remove one", id.user);
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    if rows::exists(step.rows, &id.filter_exclusion_key()) {
        rows::delete(step.rows, &id.filter_exclusion_key());
    }
    Ok(ConsumerRow {
        created_ms: step.now(),
        is_indexed: filter::needs_index(step, id, room),
        ..ConsumerRow::default()
    })
}

pub(crate) fn remove_consumer(step: &mut Step<'_>, remove: &ConsumerRemove) -> Result<CommandReply, Reject> {
    let id = ConsumerId::from_reference(remove.consumer.as_ref())?;
    let Some(room) = rows::get::<RoomRow>(step.rows, &Key::Room(id.room)) else { return Ok(done()) };
    update_room(step, (id.room, &room), |step, room| {
        match rows::get(step.rows, &id.key()) {
            // Its rows are being deleted.
            Some(_) if step.has_work_queues_level() && closing::is_closed(room) => {}
            Some(row) => remove_from_room(step, &id, row, room),
            None => {}
        }
        retention::schedule_queue_check(step, (id.room, room));
    });
    Ok(done())
}

/// Deletes a consumer, and decides which filters of its name give the room another one.
fn remove_from_room(step: &mut Step<'_>, id: &ConsumerId, row: ConsumerRow, room: &mut RoomRow) {
    let shared_with = row.shared_with.clone();
    work_queue::record_removed_consumer(step, room, id, &row);
    forward::record_position(step, id, &row);
    delete_consumer_rows(step, id, row);
    filter::exclude_room(step, id, room);
    filter::pass_name_on(step, (id, room), &shared_with);
}

/// Applies the results that a fetch carries, and then hands out jobs.
pub(crate) fn fetch_jobs(step: &mut Step<'_>, fetch: &ConsumerFetch) -> Result<CommandReply, Reject> {
    let id = ConsumerId::from_reference(fetch.consumer.as_ref())?;
    let mut room = id.require_readable_room(step, &fetch.actor)?;
    let mut lost = Vec::new();
    if let Some(results) = &fetch.results {
        // A fetch that is refused must leave its results unapplied.
        require_few_keys(step, fetch)?;
        lost = apply_results(step, results)?;
        room = rows::get(step.rows, &Key::Room(id.room)).expect("results remove no room");
    }
    Ok(CommandReply::Fetched(FetchReply { lost, ..hand_out_jobs(step, id, room, fetch)? }))
}

fn require_few_keys(step: &Step<'_>, fetch: &ConsumerFetch) -> Result<(), Reject> {
    let count = fetch.keys.as_ref().map_or(0, |keys| keys.hashes.len());
    require_at_most(count, if step.has_jobs_level() { KEYS_AHEAD_MAX } else { BATCH_MESSAGES_MAX }, "keys")
}

fn hand_out_jobs(
    step: &mut Step<'_>,
    id: ConsumerId,
    room: RoomRow,
    fetch: &ConsumerFetch,
) -> Result<FetchReply, Reject> {
    let mut cursor = Cursor { fetch_id: fetch.fetch_id, ..Cursor::for_step(id.require_row(step.rows)?, step) };
    cursor.is_confirmed = fetch.confirmed;
    cursor.worker_id = fetch.worker_id.filter(|_| names::are_unique(step));
    cursor.free_handlers = lease::count_for_free_handlers(fetch.count_max, fetch.prefetch);
    if cursor.row.paused {
        return Ok(FetchReply { until_ms: cursor.lease_end_ms(), ..FetchReply::default() });
    }
    require_few_keys(step, fetch)?;
    let keys = fetch.keys.clone().unwrap_or_default();

    let before = cursor.clone();
    if step.has_jobs_level() {
        deleted::remove_below_floor(step, &id, &mut cursor, &room);
    } else {
        dead::drop_below_floor(step.rows, &id, &mut cursor.row, &room);
        cursor.drop_below_floor(&room);
    }
    if let Some(from) = fetch.takes_declined_from {
        set_aside::make_declined_jobs_due(step.rows, &id, &mut cursor, from)?;
    }
    cursor.row.next_sequence = spans::first_stored_from(step.rows, (id.room, &room), cursor.row.next_sequence);
    while let Some(start) = cursor.row.reopened.first().map(|range| range.start) {
        let stored = spans::first_stored_from(step.rows, (id.room, &room), start);
        if set_aside::take_ranges(&mut cursor.row.reopened, 0..stored).is_empty() {
            break;
        }
    }
    cursor.new_entries_end = dead::skip_dead_letters(step.rows, &id, &mut cursor.row);

    let mut runs = cursor.repeat_fetch();
    if runs.is_empty() {
        let count_max =
            lease::begin_lease(&mut cursor, fetch.count_max, fetch.prefetch).min(lease::share_left(&cursor));
        let count_max = rate::allowed_deliveries(&cursor.row, cursor.now).min(count_max.into());
        runs = waiting::hand_out_entries(step.rows, &id, &mut cursor, count_max, &room, &keys);
        lease::record_lease(&mut cursor, &runs);
        if cursor.row.rate.is_some() {
            let sequences = |run: &HandedOut| run.first_sequence..run.first_sequence + u64::from(run.count);
            let jobs = runs.iter().map(|run| backlog::count_jobs_in(step.rows, (id.room, &room), sequences(run))).sum();
            rate::charge_deliveries(&mut cursor.row, jobs, cursor.now);
        }
    }
    let reply = cursor.build_fetch_reply(runs);
    // Taking a lease id is no change unless entries went out under it.
    cursor.lease_id = 0;
    if cursor != before || cursor.row.is_indexed {
        update_room(step, (id.room, &room), |step, room| save_consumer(step, &id, cursor, room, true));
    }
    Ok(reply)
}

pub(crate) fn settle_jobs(step: &mut Step<'_>, ack: &ConsumerAck) -> Result<CommandReply, Reject> {
    let lost = apply_results(step, ack)?;
    Ok(if lost.is_empty() { done() } else { CommandReply::Settled(AckResponse { lost, ..AckResponse::default() }) })
}

/// Settles jobs, and returns the entries whose deliveries were over.
fn apply_results(step: &mut Step<'_>, ack: &ConsumerAck) -> Result<Vec<SequenceRange>, Reject> {
    require_at_most(ack.settlements.len(), BATCH_MESSAGES_MAX, "settlements")?;
    if recovery::was_restored_since(&step.group, ack.history) && !mutants::is(mutants::LOST_JOB_ACKNOWLEDGED) {
        // After a restore, the sequences may name other messages. Jobs that survived the restore are delivered again.
        let has_lease_ids = step.group.feature_level >= LEASES_LEVEL;
        return Ok(if has_lease_ids { lease::ranges_with_lease(&ack.settlements) } else { Vec::new() });
    }
    let id = ConsumerId::from_reference(ack.consumer.as_ref())?;
    let row = id.require_row(step.rows)?;
    let room: RoomRow = rows::get(step.rows, &Key::Room(id.room)).expect("a consumer has its room");
    require(!(step.has_work_queues_level() && closing::is_closed(&room)), || id.not_found_error())?;
    require_at_most(ack.reasons.len(), BATCH_MESSAGES_MAX, "reasons")?;

    let finished = first_needed_sequence(&row);
    let mut cursor = Cursor { fetch_id: ack.fetch_id, ..Cursor::for_step(row, step) };
    if ack.long_delays {
        cursor.delay_ms_max = DELAY_MS_MAX;
    }
    let checked = lease::check_leases(step.rows, &id, &cursor, &ack.settlements)?;
    let settlements = &checked.current;
    let has_stale = *settlements != ack.settlements;
    let reasons: Vec<_> = ack.reasons.iter().filter(|reason| !has_stale || checked.covers(reason.sequence)).collect();
    cursor.renew_leases();
    let leased = cursor.unacked.leased_count();
    settlements.iter().try_for_each(|settlement| cursor.settle(settlement))?;
    if ack.unreadable {
        rate::refund_deliveries(&mut cursor.row, leased.saturating_sub(cursor.unacked.leased_count()).into());
    }

    // Rows change only now that nothing can be refused any more.
    waiting::settle_overflow_entries(step.rows, &id, &mut cursor, settlements)?;
    reasons.iter().for_each(|reason| cursor.record_failure(reason));
    settlements.iter().for_each(|settlement| dead::settle_dead_letters(step.rows, &id, &mut cursor.row, settlement));
    reasons.iter().for_each(|reason| dead::record_late_reason(step.rows, &id, &cursor, reason));
    for range in settlements.iter().filter(|it| it.outcome() == Outcome::Ack).map(settled_range) {
        set_aside::give_up_range(step, (id.room, &room), &mut cursor.row, range, ack.keeps_skipped);
    }
    ack.set_aside.iter().for_each(|range| set_aside::set_range_aside(step, &id, &mut cursor, &room, range));
    set_aside::record_declined_jobs(&mut cursor, settlements, ack.member_since);
    if step.has_jobs_level() {
        deleted::remove_below_floor(step, &id, &mut cursor, &room);
    } else {
        dead::drop_below_floor(step.rows, &id, &mut cursor.row, &room);
    }
    for range in settlements.iter().filter(|_| ack.keeps_skipped).map(settled_range) {
        let skipped = range.start.max(finished)..range.end.min(cursor.row.next_sequence);
        work_queue::record_skipped_entries(step.rows, (id.room, &room), &mut cursor.row, skipped);
    }
    update_room(step, (id.room, &room), |step, room| {
        let acknowledged = settlements.iter().filter(|it| it.outcome() == Outcome::Ack).map(settled_range);
        for range in acknowledged.chain(ack.set_aside.iter().map(|range| range.start..range.end)) {
            sweep::reconsider(step, (id.room, room), range);
        }
        save_and_schedule_retention(step, &id, cursor, room, finished);
    });
    Ok(checked.lost)
}

/// Returns the range of sequences to which a settlement (a worker's acknowledgement, retry request or the like)
/// applies.
fn settled_range(settlement: &Settlement) -> Range<u64> {
    settlement.first_sequence..settlement.first_sequence.saturating_add(settlement.count.max(1).into())
}

/// Saves a consumer, and schedules a retention check if it has made progress. `finished` is the first sequence that the
/// consumer still needed before the command.
fn save_and_schedule_retention(
    step: &mut Step<'_>,
    id: &ConsumerId,
    cursor: Cursor,
    room: &mut RoomRow,
    finished: u64,
) {
    if first_needed_sequence(&save_consumer(step, id, cursor, room, false)) > finished {
        retention::schedule_queue_check(step, (id.room, room));
    }
}

/// Deletes the consumers of a removed room, as far as `budget` allows. Returns whether all are gone.
pub(crate) fn delete_for_removed_room(rows: &mut dyn Rows, room: RoomId, budget: &mut DeletionBudget) -> bool {
    if ![ordinal::SET_ASIDE, ordinal::OVERFLOW, ordinal::LEFT_OUT, ordinal::FORWARD_POSITION]
        .into_iter()
        .all(|kind| budget.delete(rows, key::range_of_room(kind, room)))
    {
        return false;
    }
    for (id, row) in read_room_consumers(rows, room, budget.left()) {
        due::remove_from_due_index(rows, &id, &row);
    }
    budget.delete(rows, key::range_of_room(ordinal::CONSUMER, room))
}

/// Returns the first sequence that a consumer still needs. Dead letters count as needed, because they can be retried.
fn first_needed_sequence(row: &ConsumerRow) -> u64 {
    let reopened = row.reopened.first().map_or(u64::MAX, |range| range.start);
    let pending = row.unacked.first().map_or(row.next_sequence, |run| run.first_sequence);
    pending.min(reopened).min(first_sequence_outside_main_row(row))
}

/// Returns the lowest sequence among a consumer's dead letters and overflow rows, or `u64::MAX` if it has none.
fn first_sequence_outside_main_row(row: &ConsumerRow) -> u64 {
    let on_shelves = [row.dead, row.revived].into_iter().flatten().map(|shelf| shelf.first_sequence);
    on_shelves.chain(row.overflow.map(|summary| summary.first_sequence)).min().unwrap_or(u64::MAX)
}
