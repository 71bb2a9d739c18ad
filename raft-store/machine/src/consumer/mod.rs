//! Consumers. The log decides which consumer has which message and until when, so any node can hand messages
//! out and none has to remember them. Time is log time: nothing happens when a message becomes due again; the
//! next fetch finds it. When most clocks were ahead and are set back, a message is due later by as much.
//!
//! A message that was given back waits for its next delivery and counts as held by nobody: up to
//! 1,024 of them do not keep others from being handed out. Entries from before feature level 5 do
//! not carry this flag (`Settlement::waits`); messages that they give back count as handed out until they
//! are delivered again.
//!
//! The answer of a fetch may be lost. If the fetch has an id, a retry gets the same entries and the delivery counts
//! once. If no retry comes, the time runs out, just as when a message crashes its worker. To tell the two apart, a
//! redelivery or last delivery counts only once any settlement confirms its arrival. Other first deliveries always
//! count, which saves nearly all messages a log entry. So lost answers cost a message at most one of its
//! deliveries, and never the last.

mod check;
mod cursor;
mod dead;
mod due;
pub(crate) mod filter;
mod in_order;
mod settings;
mod unacked;
mod views;
mod work_queue;

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, CONSUMERS_PER_USER_MAX, HEADER_NAME_BYTES_MAX};
use unibus_proto::log::{ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRef, ConsumerRemove, FetchReply};
use unibus_proto::row::{ConsumerRow, RoomRow};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{PutConsumerResponse, Reject, Settlement};

pub(crate) use self::check::check;
use self::cursor::Cursor;
pub(crate) use self::due::wake;
use self::settings::{checked, checked_sharing, other_key, with_unset};
pub(crate) use self::work_queue::finished_by_all;
use crate::fields::{at_most, invalid, parse, reject, require, room_not_found};
use crate::key::{self, Key, ordinal};
use crate::meta::recovery;
use crate::mutants;
use crate::room::retention::{self, Work};
use crate::room::{access, closing, is_ephemeral};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// The identity of a consumer.
struct ConsumerId {
    room: RoomId,
    user: Handle,
    name: ConsumerName,
}

impl ConsumerId {
    fn of(consumer: Option<&ConsumerRef>) -> Result<Self, Reject> {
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

    fn left_out_key(&self) -> Key<'_> {
        Key::LeftOut(self.room, self.user.as_str(), self.name.as_str())
    }

    /// Reads the room, if the user may read it at this place in the log.
    fn room<R: Rows>(&self, rows: &R) -> Result<RoomRow, Reject> {
        let room: Option<RoomRow> = rows::get(rows, &Key::Room(self.room));
        let may_read = |room: &RoomRow| access::in_room(rows, self.room, room, self.user.as_str()).subscribe;
        let room = room.filter(may_read).ok_or_else(|| room_not_found(self.room))?;
        require(!closing::is_closed(&room), || closing::room_closed(&room))?;
        Ok(room)
    }

    fn row<R: Rows>(&self, rows: &R) -> Result<ConsumerRow, Reject> {
        rows::get(rows, &self.key()).ok_or_else(|| self.not_found())
    }

    fn not_found(&self) -> Reject {
        let message = format!(
            "consumer {} was not found: user {} has no consumer with that name in room {}; create it with `unibusctl \
             consumer put`",
            self.name, self.user, self.room
        );
        reject(ErrorCode::ConsumerNotFound, message)
    }
}

/// The first `limit` consumers in a range of keys.
fn in_range<R: Rows>(rows: &R, (from, to): (Vec<u8>, Vec<u8>), limit: usize) -> Vec<(ConsumerId, ConsumerRow)> {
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

/// The first `limit` consumers of a room.
fn of_room<R: Rows>(rows: &R, room: RoomId, limit: usize) -> Vec<(ConsumerId, ConsumerRow)> {
    in_range(rows, key::range_of_room(ordinal::CONSUMER, room), limit)
}

/// Writes a consumer with its dead letters and its place in the index. The caller writes `room` if it has changed.
fn save<R: Rows>(
    step: &mut Step<'_, R>,
    id: &ConsumerId,
    mut cursor: Cursor,
    room: &mut RoomRow,
    has_had_its_turn: bool,
) -> ConsumerRow {
    if cursor.has_shelves {
        dead::put_aside(step.rows, id, &mut cursor);
    }
    let mut row = cursor.into_row();
    due::update(step, id, &mut row, room, has_had_its_turn);
    rows::put(step.rows, &id.key(), &row);
    row
}

fn delete<R: Rows>(step: &mut Step<'_, R>, id: &ConsumerId, mut row: ConsumerRow) {
    dead::delete_all(step.rows, id, &mut row);
    due::remove(step.rows, id, &row);
    rows::delete(step.rows, &id.key());
}

/// Runs `change`, and writes the room's row if it has changed that.
fn changing<R: Rows, T>(
    step: &mut Step<'_, R>,
    (id, before): (RoomId, &RoomRow),
    change: impl FnOnce(&mut Step<'_, R>, &mut RoomRow) -> T,
) -> T {
    let mut room = before.clone();
    let result = change(step, &mut room);
    if room != *before {
        rows::put(step.rows, &Key::Room(id), &room);
    }
    result
}

pub(crate) fn put<R: Rows>(step: &mut Step<'_, R>, put: ConsumerPut) -> Result<CommandReply, Reject> {
    let id = ConsumerId::of(put.consumer.as_ref())?;
    let room = id.room(step.rows)?;
    require(!is_ephemeral(&room), || {
        invalid(format!(
            "cannot create a consumer: room {} is ephemeral and stores no messages; subscribe to the room instead",
            room.subject
        ))
    })?;
    let known: Option<ConsumerRow> = rows::get(step.rows, &id.key());
    let created = known.is_none();
    require(!created || !put.must_exist, || id.not_found())?;
    let named = put.settings.unwrap_or_default();
    let settings = checked(match &known {
        Some(row) if put.keeps_unset => with_unset(named, row.settings.unwrap_or_default()),
        _ => named,
    })?;
    at_most(put.key_header.len(), HEADER_NAME_BYTES_MAX, "bytes of the key's header")?;
    if let Some(ConsumerRow { key_header, .. }) = &known {
        let is_same = put.key_header.is_empty() || put.key_header == *key_header;
        require(is_same, || other_key(&id.name, key_header, &put.key_header))?;
    }
    put.sharing.as_ref().map_or(Ok(()), checked_sharing)?;

    let next_sequence = put.next_sequence.clamp(room.floor, room.next_sequence);
    let moved_from = known.as_ref().filter(|_| put.moves).map(|row| row.next_sequence);
    let first_skipped = match &known {
        None => Some(room.floor),
        Some(row) if put.clears => moved_from.map(|_| finished_below(row)),
        Some(_) => moved_from,
    };
    let mut row = match known {
        Some(row) => row,
        None => ConsumerRow { next_sequence, key_header: put.key_header, ..create(step, &id, &room)? },
    };
    if let Some(first) = first_skipped {
        // A move backwards takes a skip back.
        row.skipped_to = row.skipped_to.min(next_sequence);
        let keeps_skipped = put.keeps_skipped && !mutants::is(mutants::READER_DELETES_JOBS);
        let skipped = if keeps_skipped { first..next_sequence } else { 0..0 };
        work_queue::note_skipped(step.rows, (id.room, &room), &mut row, skipped);
    }
    row.settings = Some(settings);
    row.paused = put.paused.unwrap_or(row.paused);
    row.shared_with = put.sharing.map_or(row.shared_with, |sharing| sharing.users);
    let mut cursor = Cursor::in_shard(row, step);
    if moved_from.is_some() {
        if cursor.has_shelves {
            dead::put_aside(step.rows, &id, &mut cursor);
            dead::before_move(step.rows, &id, &mut cursor.row, next_sequence, put.clears);
        }
        cursor.move_to(next_sequence, put.clears);
    }

    let row = changing(step, (id.room, &room), |step, room| {
        retention::remind_of_work(step, (id.room, room));
        if cursor.has_shelves {
            return save(step, &id, cursor, room, false);
        }
        // Older nodes keep all reasons here, and replicas must have the same bytes.
        let row = ConsumerRow { unacked: cursor.unacked.into_runs(), ..cursor.row };
        rows::put(step.rows, &id.key(), &row);
        row
    });
    let consumer = Some(views::describe(step.rows, &step.group, &id, row));
    Ok(CommandReply::Consumer(PutConsumerResponse { consumer, created, moved_from }))
}

/// The row of a new consumer, if its user may have one more in the room.
fn create<R: Rows>(step: &mut Step<'_, R>, id: &ConsumerId, room: &RoomRow) -> Result<ConsumerRow, Reject> {
    let (from, to) = key::range_of_consumers(id.room, id.user.as_str());
    let others = step.rows.scan(&from, &to, CONSUMERS_PER_USER_MAX).len();
    require(others < CONSUMERS_PER_USER_MAX, || {
        let message = format!("{} has {others} consumers in the room, the most; remove one", id.user);
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    if rows::exists(step.rows, &id.left_out_key()) {
        rows::delete(step.rows, &id.left_out_key());
    }
    Ok(ConsumerRow {
        created_ms: step.now(),
        is_indexed: filter::is_selected(step.rows, id, room),
        ..ConsumerRow::default()
    })
}

pub(crate) fn remove<R: Rows>(step: &mut Step<'_, R>, remove: &ConsumerRemove) -> Result<CommandReply, Reject> {
    let id = ConsumerId::of(remove.consumer.as_ref())?;
    let Some(room) = rows::get::<RoomRow>(step.rows, &Key::Room(id.room)) else { return Ok(done()) };
    changing(step, (id.room, &room), |step, room| {
        match rows::get(step.rows, &id.key()) {
            // Its rows are being deleted.
            Some(_) if step.knows_work_queues() && closing::is_closed(room) => {}
            Some(row) => {
                work_queue::vacate(step, room, &id.name, &row);
                delete(step, &id, row);
                filter::leave_out(step, &id, room);
            }
            None => {}
        }
        retention::remind_of_work(step, (id.room, room));
    });
    Ok(done())
}

pub(crate) fn fetch<R: Rows>(step: &mut Step<'_, R>, fetch: &ConsumerFetch) -> Result<CommandReply, Reject> {
    let id = ConsumerId::of(fetch.consumer.as_ref())?;
    let room = id.room(step.rows)?;
    let mut cursor = Cursor { fetch_id: fetch.fetch_id, ..Cursor::in_shard(id.row(step.rows)?, step) };
    let mut reply = FetchReply { until_ms: cursor.until_ms(), ..FetchReply::default() };
    if cursor.row.paused {
        return Ok(CommandReply::Fetched(reply));
    }
    let keys = fetch.keys.clone().unwrap_or_default();
    at_most(keys.hashes.len(), BATCH_MESSAGES_MAX, "keys")?;

    let before = cursor.clone();
    dead::forget_below(step.rows, &id, &mut cursor.row, &room);
    cursor.forget_below(&room);
    cursor.new_end = dead::skip(step.rows, &id, &mut cursor.row);
    cursor.fetch(fetch.count_max, &room, &keys, &mut reply);
    if cursor != before || cursor.row.is_indexed {
        changing(step, (id.room, &room), |step, room| save(step, &id, cursor, room, true));
    }
    Ok(CommandReply::Fetched(reply))
}

pub(crate) fn ack<R: Rows>(step: &mut Step<'_, R>, ack: &ConsumerAck) -> Result<CommandReply, Reject> {
    at_most(ack.settlements.len(), BATCH_MESSAGES_MAX, "settlements")?;
    if recovery::is_other_history(&step.group, ack.history) && !mutants::is(mutants::LOST_JOB_ACKNOWLEDGED) {
        // The sequences may name other messages now. Those that do not are delivered again.
        return Ok(done());
    }
    let id = ConsumerId::of(ack.consumer.as_ref())?;
    let row = id.row(step.rows)?;
    let room: RoomRow = rows::get(step.rows, &Key::Room(id.room)).expect("a consumer has its room");
    require(!(step.knows_work_queues() && closing::is_closed(&room)), || id.not_found())?;
    at_most(ack.reasons.len(), BATCH_MESSAGES_MAX, "reasons")?;

    let finished = finished_below(&row);
    let mut cursor = Cursor { fetch_id: ack.fetch_id, ..Cursor::in_shard(row, step) };
    cursor.renew();
    ack.settlements.iter().try_for_each(|settlement| cursor.settle(settlement))?;
    ack.reasons.iter().for_each(|reason| cursor.note(reason));
    // Only now that nothing can be refused any more.
    ack.settlements.iter().for_each(|settlement| dead::settle(step.rows, &id, &mut cursor.row, settlement));
    ack.reasons.iter().for_each(|reason| dead::note(step.rows, &id, &cursor, reason));
    dead::forget_below(step.rows, &id, &mut cursor.row, &room);
    for settlement in ack.settlements.iter().filter(|_| ack.keeps_skipped) {
        let end =
            settlement.first_sequence.saturating_add(settlement.count.max(1).into()).min(cursor.row.next_sequence);
        work_queue::note_skipped(
            step.rows,
            (id.room, &room),
            &mut cursor.row,
            settlement.first_sequence.max(finished)..end,
        );
    }
    save_settled(step, &id, cursor, &room, finished);
    Ok(done())
}

/// Keeps an erased message from holding up the room's consumers: it is no dead letter, and its retry is due at once. A
/// worker that has the message keeps it, so that the next one with its key is not handed out early.
pub(crate) fn pass_erased<R: Rows>(step: &mut Step<'_, R>, room: RoomId, sequence: u64) {
    let dropped = Settlement { first_sequence: sequence, outcome: Outcome::Ack.into(), ..Settlement::default() };
    for (id, row) in of_room(step.rows, room, usize::MAX) {
        let finished = finished_below(&row);
        let mut cursor = Cursor::in_shard(row, step);
        let before = cursor.clone();
        cursor.hasten(sequence, sequence + 1);
        dead::settle(step.rows, &id, &mut cursor.row, &dropped);
        if cursor != before {
            let room: RoomRow = rows::get(step.rows, &Key::Room(room)).expect("a consumer has its room");
            save_settled(step, &id, cursor, &room, finished);
        }
    }
}

/// Saves a consumer that had finished the entries below `finished`, and tells retention if it has got further.
fn save_settled<R: Rows>(step: &mut Step<'_, R>, id: &ConsumerId, cursor: Cursor, room: &RoomRow, finished: u64) {
    changing(step, (id.room, room), |step, room| {
        if finished_below(&save(step, id, cursor, room, false)) > finished {
            retention::remind_of_work(step, (id.room, room));
        }
    });
}

/// Deletes the consumers of a removed room as far as this entry may, and returns true if none is left.
pub(crate) fn tidy<R: Rows>(rows: &mut R, room: RoomId, work: &mut Work) -> bool {
    if ![ordinal::SET_ASIDE, ordinal::LEFT_OUT]
        .into_iter()
        .all(|kind| work.delete(rows, key::range_of_room(kind, room)))
    {
        return false;
    }
    for (id, row) in of_room(rows, room, work.left()) {
        due::remove(rows, &id, &row);
    }
    work.delete(rows, key::range_of_room(ordinal::CONSUMER, room))
}

/// The first entry that a consumer still needs: dead ones may be tried again.
fn finished_below(row: &ConsumerRow) -> u64 {
    let in_row = row.unacked.first().map_or(row.next_sequence, |run| run.first_sequence);
    [row.dead, row.revived].into_iter().flatten().map(|shelf| shelf.first_sequence).fold(in_row, u64::min)
}
