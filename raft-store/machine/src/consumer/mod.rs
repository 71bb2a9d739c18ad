//! Consumers. The log decides which consumer has which message and until when, so any node can hand messages
//! out and none has to remember them. Time is log time: nothing happens when a message becomes due again; the
//! next fetch finds it. When most clocks were ahead and are set back, a message is due later by as much.
//!
//! A message that was given back waits for its next delivery and counts as held by nobody: up to
//! [`WAITING_MAX`] of them do not keep others from being handed out. Entries from before feature level 5 do
//! not carry this flag ([`Settlement::waits`]); messages that they give back count as handed out until they
//! are delivered again.
//!
//! The answer of a fetch may be lost. If the fetch has an id, a retry gets the same entries and the delivery counts
//! once. If no retry comes, the time runs out, just as when a message crashes its worker. To tell the two apart, a
//! redelivery or last delivery counts only once any settlement confirms its arrival. Other first deliveries always
//! count, which saves nearly all messages a log entry. So lost answers cost a message at most one of its
//! deliveries, and never the last.

mod in_order;
mod unacked;

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, CONSUMERS_PER_USER_MAX, DEAD_MAX, HEADER_NAME_BYTES_MAX, UNACKED_MAX};
use unibus_proto::log::{
    ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRef, ConsumerRemove, EntryKeys, FetchReply, HandedOut,
};
use unibus_proto::row::{ConsumerRow, FailureRow, RoomRow, UnackedRun};
use unibus_proto::v1::{
    Consumer, ConsumerSettings, DeadMessage, FailureReason, PutConsumerResponse, Reject, Settlement,
    settlement::Outcome,
};

use self::unacked::{Unacked, end};
use crate::fields::{at_most, invalid, parse, reject, require, room_not_found};
use crate::key::{self, Key, ordinal};
use crate::mutants;
use crate::room::access;
use crate::room::closing;
use crate::room::is_ephemeral;
use crate::room::retention;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Longest pause before another delivery: one hour.
const RETRY_MS_MAX: u64 = 3_600_000;
/// Dead entries that a description lists.
const DEAD_SHOWN_MAX: usize = 100;
/// Entries whose reason for failing is kept, and the characters of each: a row is rewritten with each fetch.
const FAILURES_MAX: usize = 128;
const REASON_CHARS_MAX: usize = 200;
/// Entries that may wait for another delivery before nothing new is handed out. Each may be a run of its own
/// in the row, which every fetch and settlement rewrites.
const WAITING_MAX: u32 = 1_024;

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

pub(crate) fn put<R: Rows>(step: &mut Step<'_, R>, put: ConsumerPut) -> Result<CommandReply, Reject> {
    let id = ConsumerId::of(put.consumer.as_ref())?;
    let mut room = id.room(step.rows)?;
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
        require(put.key_header.is_empty() || put.key_header == *key_header, || other_key(&id, key_header, &put))?;
    }
    let next_sequence = put.next_sequence.clamp(room.floor, room.next_sequence);
    let moved_from = known.as_ref().filter(|_| put.moves).map(|row| row.next_sequence);
    let mut row = match known {
        Some(row) if put.moves => moved(ConsumerRow { settings: Some(settings), ..row }, next_sequence, put.clears),
        Some(row) => ConsumerRow { settings: Some(settings), ..row },
        None => {
            let (from, to) = key::range_of_consumers(id.room, id.user.as_str());
            let others = step.rows.scan(&from, &to, CONSUMERS_PER_USER_MAX).len();
            require(others < CONSUMERS_PER_USER_MAX, || {
                let message = format!("{} has {others} consumers in the room, the most; remove one", id.user);
                reject(ErrorCode::QuotaExceeded, message)
            })?;
            let (created_ms, key_header) = (step.now(), put.key_header);
            ConsumerRow { settings: Some(settings), next_sequence, created_ms, key_header, ..ConsumerRow::default() }
        }
    };
    row.paused = put.paused.unwrap_or(row.paused);
    rows::put(step.rows, &id.key(), &row);
    look_at_work(step, id.room, &mut room);
    let consumer = Some(describe(id.name.as_str(), row));
    Ok(CommandReply::Consumer(PutConsumerResponse { consumer, created, moved_from }))
}

/// The refusal for another key: messages that are with workers have their place by the first one.
fn other_key(id: &ConsumerId, known: &str, put: &ConsumerPut) -> Reject {
    if known.is_empty() {
        return invalid(format!(
            "cannot update consumer {}: the request names the key header {:?}, but the consumer was created without a \
             key header, and that setting cannot be changed; create another consumer",
            id.name, put.key_header
        ));
    }
    invalid(format!(
        "cannot update consumer {}: the request names the key header {:?}, but the consumer was created with the key \
         header {known:?}, and that setting cannot be changed; create another consumer",
        id.name, put.key_header
    ))
}

/// Moves a consumer to another place. Entries from there on are handed out anew; earlier ones that are not
/// acknowledged still have to be, unless `clears` is set and they are not dead.
fn moved(mut row: ConsumerRow, next_sequence: u64, clears: bool) -> ConsumerRow {
    let mut unacked = Unacked::new(std::mem::take(&mut row.unacked));
    unacked.take(next_sequence, u64::MAX);
    if clears {
        let dead = unacked.into_runs().into_iter().filter(|run| run.dead);
        unacked = Unacked::new(dead.collect());
    }
    ConsumerRow { next_sequence, unacked: unacked.into_runs(), ..row }
}

/// Takes each setting from `named`, or from `known` if it is not set there.
fn with_unset(named: ConsumerSettings, known: ConsumerSettings) -> ConsumerSettings {
    let either = |named: u64, known: u64| if named == 0 { known } else { named };
    ConsumerSettings {
        ack_wait_ms: either(named.ack_wait_ms, known.ack_wait_ms),
        deliveries_max: either(named.deliveries_max.into(), known.deliveries_max.into()) as u32,
        unacked_max: either(named.unacked_max.into(), known.unacked_max.into()) as u32,
        retry_ms: either(named.retry_ms, known.retry_ms),
    }
}

/// Fills in defaults and checks the limits.
fn checked(settings: ConsumerSettings) -> Result<ConsumerSettings, Reject> {
    let within = |what: &str, found: u64, default: u64, (least, most): (u64, u64)| {
        let value = if found == 0 { default } else { found };
        let why = || invalid(format!("{what}: found {value}, expected {least} to {most}"));
        require((least..=most).contains(&value), why).map(|()| value)
    };
    let ConsumerSettings { ack_wait_ms, deliveries_max, unacked_max, retry_ms } = settings;
    Ok(ConsumerSettings {
        ack_wait_ms: within("ack wait in ms", ack_wait_ms, 30_000, (1_000, 12 * RETRY_MS_MAX))?,
        deliveries_max: within("deliveries at most", deliveries_max.into(), 20, (1, 1_000))? as u32,
        unacked_max: within("unacknowledged at most", unacked_max.into(), 256, (1, UNACKED_MAX.into()))? as u32,
        retry_ms: within("retry pause in ms", retry_ms, 1_000, (1, RETRY_MS_MAX))?,
    })
}

pub(crate) fn remove<R: Rows>(step: &mut Step<'_, R>, remove: &ConsumerRemove) -> Result<CommandReply, Reject> {
    let id = ConsumerId::of(remove.consumer.as_ref())?;
    rows::delete(step.rows, &id.key());
    if let Some(mut room) = rows::get(step.rows, &Key::Room(id.room)) {
        look_at_work(step, id.room, &mut room);
    }
    Ok(done())
}

pub(crate) fn fetch<R: Rows>(step: &mut Step<'_, R>, fetch: &ConsumerFetch) -> Result<CommandReply, Reject> {
    let id = ConsumerId::of(fetch.consumer.as_ref())?;
    let room = id.room(step.rows)?;
    let mut cursor = Cursor::of(id.row(step.rows)?, step.now());
    cursor.fetch_id = fetch.fetch_id;
    let mut reply = FetchReply { until_ms: cursor.until_ms(), ..FetchReply::default() };
    if cursor.row.paused {
        return Ok(CommandReply::Fetched(reply));
    }
    let before = cursor.clone();
    cursor.forget_below(&room);
    let keys = fetch.keys.clone().unwrap_or_default();
    at_most(keys.hashes.len(), BATCH_MESSAGES_MAX, "keys")?;

    let repeated = |run: &UnackedRun| HandedOut {
        first_sequence: run.first_sequence,
        count: run.count,
        deliveries: run.deliveries,
    };
    reply.runs = cursor.held().filter(|run| run.due_ms > cursor.now).map(repeated).collect();
    if reply.runs.is_empty() {
        let mut left = u64::from(fetch.count_max);
        if cursor.turn_is_new() {
            left -= cursor.hand_out_new(left, &room, &keys, &mut reply.runs);
        }
        left = cursor.hand_out_again(left, &mut reply.runs);
        cursor.hand_out_new(left, &room, &keys, &mut reply.runs);
        reply.runs.sort_by_key(|run| run.first_sequence);
    } else {
        cursor.renew();
    }
    if fetch.fetch_id != 0 {
        reply.confirm = cursor.held().any(|run| run.unconfirmed);
        reply.ack_wait_ms = cursor.settings.ack_wait_ms;
    }

    if cursor != before {
        rows::put(step.rows, &id.key(), &cursor.into_row());
    }
    Ok(CommandReply::Fetched(reply))
}

pub(crate) fn ack<R: Rows>(step: &mut Step<'_, R>, ack: &ConsumerAck) -> Result<CommandReply, Reject> {
    at_most(ack.settlements.len(), BATCH_MESSAGES_MAX, "settlements")?;
    let id = ConsumerId::of(ack.consumer.as_ref())?;
    let row = id.row(step.rows)?;
    let finished = finished_below(&row);
    let mut cursor = Cursor::of(row, step.now());
    at_most(ack.reasons.len(), BATCH_MESSAGES_MAX, "reasons")?;
    cursor.fetch_id = ack.fetch_id;
    cursor.renew();
    ack.settlements.iter().try_for_each(|settlement| cursor.settle(settlement))?;
    ack.reasons.iter().for_each(|reason| cursor.note(reason));
    let row = cursor.into_row();
    rows::put(step.rows, &id.key(), &row);
    if finished_below(&row) > finished
        && let Some(mut room) = rows::get(step.rows, &Key::Room(id.room))
    {
        look_at_work(step, id.room, &mut room);
    }
    Ok(done())
}

/// The first entry that a consumer still needs: dead ones may be tried again.
fn finished_below(row: &ConsumerRow) -> u64 {
    row.unacked.first().map_or(row.next_sequence, |run| run.first_sequence)
}

/// The first entry that some consumer of a room still needs; `None` if the room has no consumers. Those of users who may
/// not read the room any more do not count.
pub(crate) fn finished_by_all<R: Rows>(rows: &R, id: RoomId, room: &RoomRow) -> Option<u64> {
    let (from, to) = key::range_of_room(ordinal::CONSUMER, id);
    let finished = |(key, row): (Bytes, Bytes)| match Key::parse(&key)? {
        Key::Consumer(_, user, _) if access::in_room(rows, id, room, user).subscribe => {
            Some(finished_below(&rows::decode(&key, row)))
        }
        _ => None,
    };
    let finished = rows.scan(&from, &to, usize::MAX).into_iter().filter_map(finished);
    if mutants::is(mutants::SLOWEST_IGNORED) { finished.max() } else { finished.min() }
}

/// Has retention look at the consumers of a room, if it depends on them.
fn look_at_work<R: Rows>(step: &mut Step<'_, R>, id: RoomId, room: &mut RoomRow) {
    let due_ms = room.retention_due_ms;
    retention::remind_of_work(step, (id, room));
    if room.retention_due_ms != due_ms {
        rows::put(step.rows, &Key::Room(id), room);
    }
}

/// A consumer's row while a command changes it.
#[derive(Clone, PartialEq)]
struct Cursor {
    row: ConsumerRow,
    settings: ConsumerSettings,
    unacked: Unacked,
    now: u64,
    /// The fetch that the command belongs to; 0 = none.
    fetch_id: u64,
}

impl Cursor {
    fn of(mut row: ConsumerRow, now: u64) -> Self {
        let unacked = Unacked::new(std::mem::take(&mut row.unacked));
        Self { settings: row.settings.unwrap_or_default(), row, unacked, now, fetch_id: 0 }
    }

    fn into_row(mut self) -> ConsumerRow {
        let mut failures = std::mem::take(&mut self.row.failures);
        failures.retain(|failure| self.is_given_up(failure.sequence));
        ConsumerRow { unacked: self.unacked.into_runs(), failures, ..self.row }
    }

    fn holds(&self, run: &UnackedRun) -> bool {
        self.fetch_id != 0 && run.fetch_id == self.fetch_id
    }

    /// The entries that the fetch was handed, and that were neither settled nor handed to another since.
    fn held(&self) -> impl Iterator<Item = &UnackedRun> {
        self.unacked.runs().iter().filter(|run| self.holds(run))
    }

    /// Restarts the time of the entries that the fetch holds.
    fn renew(&mut self) {
        for held in self.held().copied().collect::<Vec<_>>() {
            self.unacked.take(held.first_sequence, end(&held));
            self.unacked.put(UnackedRun { due_ms: self.until_ms(), ..held });
        }
    }

    /// True if an entry is dead, or will be instead of its next delivery.
    fn is_given_up(&self, sequence: u64) -> bool {
        let run = self.unacked.find(sequence);
        run.is_some_and(|run| run.dead || run.deliveries >= self.settings.deliveries_max)
    }

    /// Keeps the reason for which an entry failed, if it is given up.
    fn note(&mut self, FailureReason { sequence, reason }: &FailureReason) {
        if reason.is_empty() || !self.is_given_up(*sequence) {
            return;
        }
        let failures = &mut self.row.failures;
        failures.retain(|failure| failure.sequence != *sequence);
        let excess = (failures.len() + 1).saturating_sub(FAILURES_MAX);
        failures.drain(..excess);
        let reason = reason.chars().take(REASON_CHARS_MAX).collect();
        failures.push(FailureRow { sequence: *sequence, reason, at_ms: self.now });
    }

    /// The number of further entries that may be handed out before some are acknowledged.
    fn free_hands(&self) -> u64 {
        self.settings.unacked_max.saturating_sub(self.unacked.in_hand()).into()
    }

    /// True if few enough entries wait for another delivery.
    fn takes_new(&self) -> bool {
        self.unacked.waiting() < WAITING_MAX
    }

    /// True if this fetch hands out new entries first. If entries that fail again and again always went
    /// first, slow workers would never get others, so about every other fetch begins with new ones; log time
    /// decides, which is the same on every replica. Entries that were given back untried keep their place
    /// before new ones.
    fn turn_is_new(&self) -> bool {
        let is_due = |run: &UnackedRun| run.waits && run.due_ms <= self.now;
        let mut due = in_order::candidates(self.unacked.runs()).into_iter().filter(is_due).peekable();
        self.now % 2 == 1 && due.peek().is_some() && due.all(|run| run.deliveries > 0)
    }

    /// Log time until which an entry that is handed out now belongs to the worker that gets it.
    fn until_ms(&self) -> u64 {
        self.now + self.settings.ack_wait_ms
    }

    /// Skips entries that retention has deleted, and counts them as missed, unless their time to live was over.
    fn forget_below(&mut self, room: &RoomRow) {
        let missed_below = room.floor.saturating_sub(room.expired);
        let lost: u64 = self.unacked.take(0, missed_below).iter().map(|run| u64::from(run.count)).sum();
        self.row.missed += lost + missed_below.saturating_sub(self.row.next_sequence);
        self.unacked.take(missed_below, room.floor);
        self.row.next_sequence = self.row.next_sequence.max(room.floor);
    }

    /// Hands out entries that are due again, at most `left`. Returns how many more may be handed out.
    fn hand_out_again(&mut self, mut left: u64, out: &mut Vec<HandedOut>) -> u64 {
        let mut due = in_order::candidates(self.unacked.runs());
        due.retain(|run| run.due_ms <= self.now);
        for run in due {
            let was_lost = (run.unconfirmed || self.holds(&run)) && !mutants::is(mutants::LOST_DELIVERY_COUNTED);
            let deliveries = run.deliveries.saturating_sub(was_lost.into());
            if mutants::is(mutants::REDELIVERY_DROPPED) {
                self.unacked.take(run.first_sequence, end(&run));
            } else if deliveries >= self.settings.deliveries_max {
                self.give_up(run.first_sequence, end(&run), run.waits);
            } else {
                let room = if run.waits { self.free_hands() } else { u64::MAX };
                let count = left.min(run.count.into()).min(room);
                if count > 0 {
                    left -= count;
                    self.unacked.take(run.first_sequence, run.first_sequence + count);
                    self.hand_out(run.first_sequence, count, deliveries + 1, run.key, out);
                }
            }
        }
        left
    }

    /// Hands out entries for the first time, at most `left`. Returns their number.
    fn hand_out_new(&mut self, left: u64, room: &RoomRow, keys: &EntryKeys, out: &mut Vec<HandedOut>) -> u64 {
        if !self.takes_new() {
            return 0;
        }
        let first = self.row.next_sequence;
        let there = room.next_sequence.saturating_sub(first);
        if !self.row.key_header.is_empty() {
            return self.hand_out_in_order(left.min(self.free_hands()), there, keys, out);
        }
        let count = left.min(self.free_hands()).min(there);
        if count > 0 {
            self.row.next_sequence += count;
            self.hand_out(first, count, 1, 0, out);
        }
        count
    }

    /// Hands out at most `left` of the next `there` entries, and lets those wait whose key is taken. Ends at the first
    /// one whose key is not known.
    fn hand_out_in_order(&mut self, left: u64, there: u64, keys: &EntryKeys, out: &mut Vec<HandedOut>) -> u64 {
        if keys.header != self.row.key_header {
            return 0;
        }
        let mut taken = in_order::unfinished(self.unacked.runs());
        let (mut count, mut may_wait) = (0, WAITING_MAX - self.unacked.waiting());
        for sequence in (self.row.next_sequence..).take(there as usize) {
            let Some(key) = in_order::key_of(keys, sequence).filter(|_| count < left && may_wait > 0) else { break };
            self.row.next_sequence += 1;
            if key == 0 || taken.insert(key) || mutants::is(mutants::KEY_IGNORED) {
                self.hand_out(sequence, 1, 1, key, out);
                count += 1;
            } else {
                let run =
                    UnackedRun { first_sequence: sequence, count: 1, due_ms: self.now, key, ..Default::default() };
                self.unacked.put(UnackedRun { waits: true, ..run });
                may_wait -= 1;
            }
        }
        count
    }

    /// Hands out entries that are in no run.
    fn hand_out(&mut self, first_sequence: u64, count: u64, deliveries: u32, key: u64, out: &mut Vec<HandedOut>) {
        let (count, due_ms) = (count as u32, self.until_ms());
        let fetch_id = self.fetch_id;
        let unconfirmed = fetch_id != 0 && (deliveries > 1 || deliveries >= self.settings.deliveries_max);
        let run = UnackedRun {
            first_sequence,
            count,
            deliveries,
            due_ms,
            key,
            fetch_id,
            unconfirmed,
            ..UnackedRun::default()
        };
        self.unacked.put(run);
        match out.last_mut() {
            Some(last)
                if last.deliveries == deliveries && last.first_sequence + u64::from(last.count) == first_sequence =>
            {
                last.count += count;
            }
            _ => out.push(HandedOut { first_sequence, count, deliveries }),
        }
    }

    fn settle(&mut self, settlement: &Settlement) -> Result<(), Reject> {
        let Settlement { first_sequence: first, count, delay_ms, waits, .. } = *settlement;
        let end = first.saturating_add(count.max(1).into());
        match settlement.outcome() {
            Outcome::Ack if mutants::is(mutants::ACK_FORGOTTEN) => {}
            Outcome::Ack => drop(self.unacked.take(first, end)),
            Outcome::Nak => self.change(first, end, |cursor, run| cursor.again(run, delay_ms, waits)),
            Outcome::Term => self.give_up(first, end, waits),
            Outcome::InProgress => self.change(first, end, |cursor, run| match run.dead {
                true => run,
                false => UnackedRun { due_ms: cursor.until_ms(), waits: false, ..run },
            }),
            Outcome::Release => self.change(first, end, |cursor, run| cursor.released(run, delay_ms, waits)),
            Outcome::Unspecified => return Err(invalid("settlement: its outcome is not set")),
        }
        Ok(())
    }

    /// Changes entries, which then belong to no fetch any more.
    fn change(&mut self, from: u64, to: u64, change: impl Fn(&Self, UnackedRun) -> UnackedRun) {
        for run in self.unacked.take(from, to) {
            let run = change(self, UnackedRun { fetch_id: 0, unconfirmed: false, ..run });
            self.unacked.put(run);
        }
    }

    /// Schedules another delivery after a pause that doubles each time. A dead entry starts over at once.
    fn again(&self, run: UnackedRun, delay_ms: u64, waits: bool) -> UnackedRun {
        let deliveries = if run.dead { 0 } else { run.deliveries };
        let doubled = self.settings.retry_ms.saturating_mul(1 << deliveries.saturating_sub(1).min(32));
        let pause = match delay_ms {
            _ if run.dead => 0,
            0 => doubled,
            delay => delay,
        };
        UnackedRun { deliveries, due_ms: self.now + pause.min(RETRY_MS_MAX), dead: false, waits, ..run }
    }

    /// Schedules another delivery as if this one had not happened.
    fn released(&self, run: UnackedRun, delay_ms: u64, waits: bool) -> UnackedRun {
        if run.dead || !waits {
            let deliveries = run.deliveries.saturating_sub(u32::from(!run.dead));
            return UnackedRun { deliveries, due_ms: self.now.min(run.due_ms), ..run };
        }
        let due_ms = self.now + delay_ms.min(RETRY_MS_MAX);
        if run.waits {
            // Nobody holds it, so there is no delivery to take back.
            return UnackedRun { due_ms: due_ms.min(run.due_ms), ..run };
        }
        UnackedRun { deliveries: run.deliveries.saturating_sub(1), due_ms, waits, ..run }
    }

    /// Marks entries as dead, so that they are not handed out any more. Beyond [`DEAD_MAX`] they are tried
    /// again later: nothing is dropped.
    fn give_up(&mut self, from: u64, to: u64, waits: bool) {
        self.change(from, to, |cursor, run| {
            let dead = run.dead || cursor.unacked.count(true) + run.count <= DEAD_MAX;
            let due_ms = if dead { 0 } else { cursor.now + RETRY_MS_MAX };
            UnackedRun { dead, due_ms, waits: !dead && (waits || run.waits), ..run }
        });
    }
}

/// The dead entries of a consumer, with the reasons.
pub(crate) fn dead(row: ConsumerRow) -> Vec<DeadMessage> {
    let ConsumerRow { unacked, failures, .. } = row;
    let message = |sequence: u64, deliveries: u32| {
        let failure = failures.iter().find(|failure| failure.sequence == sequence).cloned().unwrap_or_default();
        DeadMessage { sequence, deliveries, reason: failure.reason, failed_ms: failure.at_ms }
    };
    let of =
        |run: &UnackedRun| (run.first_sequence..end(run)).map(|at| message(at, run.deliveries)).collect::<Vec<_>>();
    unacked.iter().filter(|run| run.dead).flat_map(of).collect()
}

/// A consumer as its user sees it.
pub(crate) fn describe(name: &str, row: ConsumerRow) -> Consumer {
    let cursor = Cursor::of(row, 0);
    let runs = cursor.unacked.runs();
    let dead = runs.iter().filter(|run| run.dead).flat_map(|run| run.first_sequence..end(run));
    Consumer {
        name: name.into(),
        next_sequence: cursor.row.next_sequence,
        acked_to: runs.iter().find(|run| !run.dead).map_or(cursor.row.next_sequence, |run| run.first_sequence),
        unacked: cursor.unacked.count(false),
        dead: cursor.unacked.count(true),
        dead_sequences: dead.take(DEAD_SHOWN_MAX).collect(),
        missed: cursor.row.missed,
        created_ms: cursor.row.created_ms,
        settings: Some(cursor.settings),
        waiting: cursor.unacked.waiting(),
        retry_at_ms: runs.iter().filter(|run| run.waits).map(|run| run.due_ms).min().unwrap_or(0),
        paused: cursor.row.paused,
        key_header: cursor.row.key_header,
        ..Consumer::default()
    }
}

/// The log time from which on a fetch finds something, as the room is now; `u64::MAX` if only a new
/// entry can change that, or an end of the pause.
pub(crate) fn ready_ms(row: ConsumerRow, room: &RoomRow, fetch_id: u64, now: u64) -> u64 {
    if row.paused {
        return u64::MAX;
    }
    let cursor = Cursor { fetch_id, ..Cursor::of(row, now) };
    if cursor.held().any(|run| run.due_ms > now) {
        return 0;
    }
    let (has_new, has_free_hands) = (cursor.row.next_sequence < room.next_sequence, cursor.free_hands() > 0);
    if has_new && has_free_hands && cursor.takes_new() {
        return 0;
    }
    let may_come = |run: &UnackedRun| has_free_hands || !run.waits;
    in_order::candidates(cursor.unacked.runs())
        .into_iter()
        .filter(may_come)
        .map(|run| run.due_ms)
        .min()
        .unwrap_or(u64::MAX)
}

/// Checks that runs ascend without overlap up to what was handed out, and that their number is within the
/// limits.
pub(crate) fn check<R: Rows>(rows: &R, key: Key<'_>, row: &ConsumerRow) -> Result<(), String> {
    let Key::Consumer(room, user, name) = key else { return Ok(()) };
    let wrong = |why: &str| Err(format!("consumer {name} of {user}: {why}"));
    if !rows::exists(rows, &Key::Room(room)) {
        return wrong("its room is not there");
    }
    let mut at = 0;
    for run in &row.unacked {
        if run.count == 0 || run.first_sequence < at || end(run) > row.next_sequence {
            return wrong("its runs do not ascend to what was handed out");
        }
        at = end(run);
    }
    let unacked = Unacked::new(row.unacked.clone());
    // Dead entries that are tried again add to those that are held or wait.
    if unacked.count(false) > UNACKED_MAX + WAITING_MAX + DEAD_MAX || unacked.count(true) > DEAD_MAX {
        return wrong("more is unacknowledged or dead than may be");
    }
    if row.failures.len() > FAILURES_MAX {
        return wrong("more reasons than are kept");
    }
    if row.unacked.iter().any(|run| run.dead && run.waits) {
        return wrong("what is dead waits for another delivery");
    }
    Ok(())
}
