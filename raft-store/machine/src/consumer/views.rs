//! Queries about consumers.

use bytes::Bytes;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::{DEAD_LETTERS_MAX, DEAD_MAX, MISSED_REPORTED_FOR};
use unibus_proto::row::{ConsumerRow, RoomRow, UnackedRun};
use unibus_proto::v1::explain_delivery_response::State;
use unibus_proto::v1::{Consumer, DeadMessage, ExplainDeliveryResponse};

use super::cursor::Cursor;
use super::dead::{self, DeadLetterShelf};
use super::overflow::Overflow;
use super::unacked::{end_sequence, waits_for_ordering_key};
use super::{ConsumerId, lease, read_consumers_in_range, set_aside};
use crate::apply::Machine;
use crate::backlog;
use crate::key::{self, Key, ordinal};
use crate::room::spans;
use crate::rows::{self, Rows};

/// Maximum number of dead letters whose sequences a consumer's description lists.
const LISTED_DEAD_LETTERS_MAX: usize = 100;

/// Builds the description of a consumer for the API. Dead letters that retention has deleted are reported as missed,
/// even if the consumer has not removed them yet.
pub(super) fn describe_consumer(rows: &dyn Rows, id: &ConsumerId, cursor: Cursor) -> Consumer {
    let row = ConsumerRow { unacked: cursor.unacked.runs().to_vec(), ..cursor.row.clone() };
    let has_dead = row.dead.is_some() || row.unacked.iter().any(|run| run.dead);
    let needs_room = has_dead || row.rate.is_some() || !row.set_aside.is_empty();
    let room: RoomRow = needs_room.then(|| rows::get(rows, &Key::Room(id.room))).flatten().unwrap_or_default();
    let deleted = dead::list_dead_letters(rows, id, &row, 0..room.floor, usize::MAX);
    let missed = deleted.iter().filter(|dead| dead.sequence < room.floor.saturating_sub(room.expired)).count();
    let shown = dead::list_dead_letters(rows, id, &row, room.floor..u64::MAX, LISTED_DEAD_LETTERS_MAX);

    let waiting = cursor.waiting_count() + dead::shelf_row_count(row.revived);
    // Entries that wait only for their key have a nominal due time, which counts only if no retry is planned.
    let in_row = row.unacked.iter().filter(|run| run.waits).map(|run| (waits_for_ordering_key(run), run.due_ms));
    let next_retry = in_row.chain(row.overflow.map(|summary| (summary.due_ms == 0, summary.due_ms))).min();
    Consumer {
        name: id.name.to_string(),
        next_sequence: cursor.row.next_sequence,
        acked_to: cursor.first_unacked_sequence(),
        unacked: cursor.unacked.leased_count() + waiting,
        dead: cursor.unacked.count(true) + dead::shelf_row_count(cursor.row.dead) - deleted.len() as u32,
        dead_sequences: shown.iter().map(|dead| dead.sequence).collect(),
        dead_max: dead_letters_max(&cursor),
        missed: cursor.row.missed + missed as u64,
        created_ms: cursor.row.created_ms,
        settings: Some(cursor.settings),
        waiting,
        retry_at_ms: next_retry.map_or(0, |(_, due_ms)| due_ms.max(row.created_ms)),
        rate: row.rate,
        throttled: row.rate.is_some() && !row.paused && has_due_jobs(rows, id, &cursor, &room),
        set_aside: set_aside::count_jobs(rows, (id.room, &room), &row.set_aside),
        missed_ms: row.missed_ms,
        paused: cursor.row.paused,
        key_header: cursor.row.key_header,
        shared_with: cursor.row.shared_with,
        ..Consumer::default()
    }
}

fn dead_letters_max(cursor: &Cursor) -> u32 {
    if cursor.has_dead_letter_rows { DEAD_LETTERS_MAX } else { DEAD_MAX }
}

/// Returns whether a consumer has jobs that are due, ignoring its pause and rate limit. Entries that are not jobs, such
/// as roster events, do not count, because they do not wake the workers of a filter.
fn has_due_jobs(rows: &dyn Rows, id: &ConsumerId, cursor: &Cursor, room: &RoomRow) -> bool {
    let has_new = backlog::count_jobs_from(rows, (id.room, room), cursor.row.next_sequence) > 0;
    cursor.next_due_ms(has_new) <= cursor.now
}

/// Returns a consumer's backlog: the number of jobs that are reopened, or at or after its position, without dead letters.
fn count_undelivered_jobs(rows: &dyn Rows, id: &ConsumerId, row: &ConsumerRow) -> u64 {
    let room: RoomRow = rows::get(rows, &Key::Room(id.room)).unwrap_or_default();
    let from = row.next_sequence.max(room.floor);
    // After a reset, dead letters lie ahead. Below feature level 13 they include expired ones; one page is checked for
    // those.
    let ahead = DeadLetterShelf::Dead.find(rows, (id, row.dead), from..u64::MAX, DEAD_MAX as usize);
    let expired = ahead.iter().filter(|(sequence, _)| backlog::is_marked(rows, id.room, *sequence)).count();
    let behind = || DeadLetterShelf::Dead.find(rows, (id, row.dead), 0..from, usize::MAX).len();
    let all =
        if ahead.len() < DEAD_MAX as usize { ahead.len() } else { dead::shelf_row_count(row.dead) as usize - behind() };
    let dead = all - expired;
    let reopened = set_aside::count_jobs(rows, (id.room, &room), &row.reopened);
    backlog::count_jobs_from(rows, (id.room, &room), from).saturating_sub(dead as u64) + reopened
}

impl Machine {
    fn consumer_row(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<(ConsumerId, ConsumerRow)> {
        let id = ConsumerId { room, user: user.clone(), name: name.clone() };
        let row = rows::get(self.rows(), &id.key())?;
        Some((id, row))
    }

    /// Describes the first `limit` consumers in a range of row keys, including the user and the backlog of each.
    fn describe_range(&self, range: (Vec<u8>, Vec<u8>), limit: usize) -> Vec<(ConsumerId, Consumer)> {
        let group = self.group_row();
        let describe = |(id, row): (ConsumerId, _)| {
            let undelivered = count_undelivered_jobs(self.rows(), &id, &row);
            let consumer = Consumer {
                user: id.user.to_string(),
                undelivered,
                ..describe_consumer(self.rows(), &id, Cursor::new(row, &group, self.limits))
            };
            (id, consumer)
        };
        read_consumers_in_range(self.rows(), range, limit).into_iter().map(describe).collect()
    }

    /// Lists a user's consumers in a room, sorted by name. Call it only on a shard.
    pub fn consumers(&self, room: RoomId, user: &Handle) -> Vec<Consumer> {
        let found = self.describe_range(key::range_of_consumers(room, user.as_str()), usize::MAX);
        found.into_iter().map(|(_, consumer)| Consumer { user: String::new(), ..consumer }).collect()
    }

    /// Lists all users' consumers in a room, sorted by user and name. Call it only on a shard.
    pub fn consumers_of_all(&self, room: RoomId) -> Vec<Consumer> {
        let found = self.describe_range(key::range_of_room(ordinal::CONSUMER, room), usize::MAX);
        found.into_iter().map(|(_, consumer)| consumer).collect()
    }

    /// Lists up to `limit` consumers of all rooms and users, starting after the row key `after`. If more may follow,
    /// also returns the key to pass as `after` for the next page. Call it only on a shard.
    pub fn consumer_page(&self, after: Option<&Bytes>, limit: usize) -> (Vec<(RoomId, Consumer)>, Option<Bytes>) {
        let (first, to) = key::range_of_kind(ordinal::CONSUMER);
        let from = after.map_or(first, |after| [after, &[0][..]].concat());
        let found = self.describe_range((from, to), limit);
        let last = found.last().filter(|_| found.len() == limit).map(|(id, _)| id.key().encode().into());
        (found.into_iter().map(|(id, consumer)| (id.room, consumer)).collect(), last)
    }

    /// Describes only what decides whether a failed job becomes a dead letter, and reads no dead letter for it. Returns
    /// `None` if the consumer does not exist. Call it only on a shard.
    pub fn consumer_limits(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<Consumer> {
        let (_, row) = self.consumer_row(room, user, name)?;
        let cursor = Cursor::new(row, &self.group_row(), self.limits);
        Some(Consumer {
            name: name.to_string(),
            settings: Some(cursor.settings),
            dead: cursor.unacked.count(true) + dead::shelf_row_count(cursor.row.dead),
            dead_max: dead_letters_max(&cursor),
            ..Consumer::default()
        })
    }

    /// Returns a consumer's backlog: the number of jobs that it has yet to deliver. Returns `None` if the consumer does
    /// not exist. Call it only on a shard.
    pub fn consumer_backlog(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<u64> {
        self.consumer_row(room, user, name).map(|(id, row)| count_undelivered_jobs(self.rows(), &id, &row))
    }

    /// Returns the users with whom a consumer's owner shares it, or `None` if the consumer does not exist. Call it only
    /// on a shard.
    pub fn consumer_shared_with(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<Vec<String>> {
        self.consumer_row(room, user, name).map(|(_, row)| row.shared_with)
    }

    /// Lists all dead letters of a consumer by sequence. Returns `None` if the consumer does not exist. Call it only on
    /// a shard.
    pub fn dead_messages(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<Vec<DeadMessage>> {
        self.dead_page(room, (user, name), 0, usize::MAX)
    }

    /// Like [`dead_messages`](Self::dead_messages), but lists only the first `limit` dead letters at or after the
    /// sequence `from`.
    pub fn dead_page(
        &self,
        room: RoomId,
        (user, name): (&Handle, &ConsumerName),
        from: u64,
        limit: usize,
    ) -> Option<Vec<DeadMessage>> {
        let (id, row) = self.consumer_row(room, user, name)?;
        Some(dead::list_dead_letters(self.rows(), &id, &row, from.max(self.room(room)?.floor)..u64::MAX, limit))
    }

    /// Reports the delivery state of one entry in a consumer, such as waiting, held or dead. Returns `None` if the
    /// consumer does not exist. Call it only on a shard.
    pub fn explain_delivery(
        &self,
        room: RoomId,
        (user, name): (&Handle, &ConsumerName),
        sequence: u64,
    ) -> Option<ExplainDeliveryResponse> {
        let (id, mut row) = self.consumer_row(room, user, name)?;
        let room = self.room(room)?;
        let only = sequence..sequence.saturating_add(1);
        let mut answer = ExplainDeliveryResponse::default();
        lease::extend_by_outages(&mut row, &self.group_row());
        let run = row.unacked.iter().find(|run| (run.first_sequence..end_sequence(run)).contains(&sequence));
        let mut overflow = Overflow::new(&id, row.overflow);
        let run = run.copied().or_else(|| overflow.find(self.rows(), sequence));
        let state = if spans::first_stored_from(self.rows(), (id.room, &room), sequence) > sequence {
            State::Deleted
        } else if let Some(dead) = dead::list_dead_letters(self.rows(), &id, &row, only.clone(), 1).pop() {
            answer.deliveries = dead.deliveries;
            answer.reason = dead.reason;
            State::Dead
        } else if let Some(run) = run {
            answer.deliveries = run.deliveries;
            answer.due_ms = run.due_ms.max(row.created_ms);
            let has_key = |other: &&UnackedRun| run.key != 0 && other.key == run.key && !other.dead;
            let in_overflow = overflow.first_runs_with_key(self.rows(), run.key);
            let first_of_key =
                row.unacked.iter().chain(&in_overflow).filter(has_key).map(|run| run.first_sequence).min();
            match first_of_key.filter(|first| *first < sequence) {
                _ if !run.waits => State::Held,
                Some(first) => {
                    answer.behind_sequence = first;
                    State::BehindKey
                }
                None => State::Waiting,
            }
        } else if !DeadLetterShelf::Revived.find(self.rows(), (&id, row.revived), only, 1).is_empty() {
            State::Waiting
        } else if row.reopened.iter().any(|range| (range.start..range.end).contains(&sequence)) {
            State::New
        } else if sequence < row.next_sequence {
            answer.set_aside = row.set_aside.iter().any(|range| (range.start..range.end).contains(&sequence));
            State::Done
        } else {
            State::New
        };
        answer.set_state(state);
        answer.consumer = Some(describe_consumer(self.rows(), &id, Cursor::new(row, &self.group_row(), self.limits)));
        Some(answer)
    }

    /// Returns the name of a consumer's ordering key header, and the sequence of the next entry that the consumer has
    /// not reached. Returns `None` if the consumer has no ordering key. Call it only on a shard.
    pub fn consumer_order(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<(String, u64)> {
        let (_, row) = self.consumer_row(room, user, name)?;
        let next = row.reopened.first().map_or(row.next_sequence, |range| range.start);
        let next = spans::first_stored_from(self.rows(), (room, &self.room(room)?), next);
        (!row.key_header.is_empty()).then_some((row.key_header, next))
    }

    /// Returns whether a consumer has waiting entries in overflow rows, because its main row was full. Call it only on
    /// a shard.
    pub fn consumer_overflows(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> bool {
        self.consumer_row(room, user, name).is_some_and(|(_, row)| row.overflow.is_some())
    }

    /// Returns whether an unpaused consumer has jobs at or after `from` that a worker declined because its user joined
    /// the room after they were published. Call it only on a shard.
    pub fn has_declined(&self, room: RoomId, (user, name): (&Handle, &ConsumerName), from: u64) -> bool {
        let row = self.consumer_row(room, user, name).map(|(_, row)| row).unwrap_or_default();
        !row.paused && row.declined.last().is_some_and(|range| range.end > from)
    }

    /// Returns the total number of jobs that a consumer has missed, if retention deleted one of its jobs within
    /// [`MISSED_REPORTED_FOR`] before `now_ms`. Call it only on a shard.
    pub fn recently_missed(&self, room: RoomId, (user, name): (&Handle, &ConsumerName), now_ms: u64) -> Option<u64> {
        let (_, row) = self.consumer_row(room, user, name)?;
        let age_ms = now_ms.saturating_sub(row.missed_ms);
        (row.missed_ms > 0 && u128::from(age_ms) < MISSED_REPORTED_FOR.as_millis()).then_some(row.missed)
    }

    /// Returns the log time at which a consumer next has a job to hand out: 0 if it has one now, and `u64::MAX` if it
    /// is paused or must wait for a new entry. Returns `None` if the consumer does not exist. Call it only on a shard.
    pub fn consumer_ready_ms(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<u64> {
        self.fetch_ready_ms(room, (user, name), 0, 0)
    }

    /// Returns the log time at which the fetch `fetch_id` can next get a job. Unlike
    /// [`consumer_ready_ms`](Self::consumer_ready_ms), it also counts the jobs that are still leased to an earlier
    /// attempt of that fetch, and waits while the worker `worker_id` has its whole share.
    pub fn fetch_ready_ms(
        &self,
        room: RoomId,
        (user, name): (&Handle, &ConsumerName),
        fetch_id: u64,
        worker_id: u64,
    ) -> Option<u64> {
        let (_, row) = self.consumer_row(room, user, name)?;
        let room = self.room(room)?;
        // A deleted entry holds up the later ones with its key until a fetch forgets it.
        if !row.paused && row.unacked.iter().any(|run| run.waits && run.key != 0 && run.first_sequence < room.floor) {
            return Some(0);
        }
        let worker_id = Some(worker_id);
        let due_ms = Cursor { fetch_id, worker_id, ..Cursor::new(row, &self.group_row(), self.limits) }.ready_ms(&room);
        Some(if due_ms <= self.log_time() { 0 } else { due_ms })
    }
}
