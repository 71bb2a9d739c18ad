//! Queries about consumers.

use bytes::Bytes;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::{DEAD_LETTERS_MAX, DEAD_MAX};
use unibus_proto::row::{ConsumerRow, GroupRow, RoomRow, UnackedRun};
use unibus_proto::v1::explain_delivery_response::State;
use unibus_proto::v1::{Consumer, DeadMessage, ExplainDeliveryResponse};

use super::cursor::Cursor;
use super::dead::{self, Shelf};
use super::unacked::{end, is_queued};
use super::{ConsumerId, in_range};
use crate::apply::Machine;
use crate::backlog;
use crate::key::{self, Key, ordinal};
use crate::meta::cluster::WORK_QUEUES_LEVEL;
use crate::rows::{self, Rows};

/// Dead entries that a description lists.
const DEAD_SHOWN_MAX: usize = 100;

/// A consumer as its user sees it. Dead letters that retention has deleted count as missed, although the consumer
/// forgets them only with its next commands.
pub(super) fn describe<R: Rows>(rows: &R, group: &GroupRow, id: &ConsumerId, row: ConsumerRow) -> Consumer {
    let has_dead = row.dead.is_some() || row.unacked.iter().any(|run| run.dead);
    let room: RoomRow = has_dead.then(|| rows::get(rows, &Key::Room(id.room))).flatten().unwrap_or_default();
    let deleted = dead::list(rows, id, &row, 0..room.floor, usize::MAX);
    let missed = deleted.iter().filter(|dead| dead.sequence < room.floor.saturating_sub(room.expired)).count();
    let shown = dead::list(rows, id, &row, room.floor..u64::MAX, DEAD_SHOWN_MAX);

    let cursor = Cursor::of(row, 0);
    let runs = cursor.unacked.runs();
    let revived = dead::count(cursor.row.revived);
    // Entries that wait only for their key have a nominal due time, which counts only if no retry is planned.
    let next_retry = runs.iter().filter(|run| run.waits).min_by_key(|run| (is_queued(run), run.due_ms));
    let unfinished = runs.iter().find(|run| !run.dead).map_or(cursor.row.next_sequence, |run| run.first_sequence);
    Consumer {
        name: id.name.to_string(),
        next_sequence: cursor.row.next_sequence,
        acked_to: cursor.row.revived.map_or(unfinished, |shelf| shelf.first_sequence.min(unfinished)),
        unacked: cursor.unacked.count(false) + revived,
        dead: cursor.unacked.count(true) + dead::count(cursor.row.dead) - deleted.len() as u32,
        dead_sequences: shown.iter().map(|dead| dead.sequence).collect(),
        dead_max: if group.feature_level >= WORK_QUEUES_LEVEL { DEAD_LETTERS_MAX } else { DEAD_MAX },
        missed: cursor.row.missed + missed as u64,
        created_ms: cursor.row.created_ms,
        settings: Some(cursor.settings),
        waiting: cursor.unacked.waiting() + revived,
        retry_at_ms: next_retry.map_or(0, |run| run.due_ms.max(cursor.row.created_ms)),
        paused: cursor.row.paused,
        key_header: cursor.row.key_header,
        shared_with: cursor.row.shared_with,
        ..Consumer::default()
    }
}

/// The number of messages that a consumer has yet to reach and will deliver.
fn undelivered<R: Rows>(rows: &R, id: &ConsumerId, row: &ConsumerRow) -> u64 {
    let room: RoomRow = rows::get(rows, &Key::Room(id.room)).unwrap_or_default();
    let from = row.next_sequence.max(room.floor);
    // After a reset, dead letters lie ahead. One page of them is read, so that the cost has a bound.
    let ahead = Shelf::Dead.find(rows, (id, row.dead), from..u64::MAX, DEAD_MAX as usize);
    let dead = ahead.iter().filter(|(sequence, _)| !backlog::is_marked(rows, id.room, *sequence)).count();
    backlog::jobs_from(rows, (id.room, &room), from).saturating_sub(dead as u64)
}

impl<R: Rows> Machine<R> {
    fn consumer_row(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<(ConsumerId, ConsumerRow)> {
        let id = ConsumerId { room, user: user.clone(), name: name.clone() };
        let row = rows::get(&self.rows, &id.key())?;
        Some((id, row))
    }

    /// The consumers in a range of keys, each with its user and its backlog.
    fn described(&self, range: (Vec<u8>, Vec<u8>), limit: usize) -> Vec<(ConsumerId, Consumer)> {
        let group = self.group_row();
        let describe = |(id, row): (ConsumerId, _)| {
            let undelivered = undelivered(&self.rows, &id, &row);
            let consumer =
                Consumer { user: id.user.to_string(), undelivered, ..describe(&self.rows, &group, &id, row) };
            (id, consumer)
        };
        in_range(&self.rows, range, limit).into_iter().map(describe).collect()
    }

    /// A user's consumers of a room, by name (shard).
    pub fn consumers(&self, room: RoomId, user: &Handle) -> Vec<Consumer> {
        let found = self.described(key::range_of_consumers(room, user.as_str()), usize::MAX);
        found.into_iter().map(|(_, consumer)| Consumer { user: String::new(), ..consumer }).collect()
    }

    /// The consumers of all users in a room, by user and name (shard).
    pub fn consumers_of_all(&self, room: RoomId) -> Vec<Consumer> {
        let found = self.described(key::range_of_room(ordinal::CONSUMER, room), usize::MAX);
        found.into_iter().map(|(_, consumer)| consumer).collect()
    }

    /// Consumers of all rooms and users in ascending order of their keys, after the given key, and the key to
    /// continue after if there are more (shard).
    pub fn consumer_page(&self, after: Option<&Bytes>, limit: usize) -> (Vec<(RoomId, Consumer)>, Option<Bytes>) {
        let (first, to) = key::range_of_kind(ordinal::CONSUMER);
        let from = after.map_or(first, |after| [after, &[0][..]].concat());
        let found = self.described((from, to), limit);
        let last = found.last().filter(|_| found.len() == limit).map(|(id, _)| id.key().encode().into());
        (found.into_iter().map(|(id, consumer)| (id.room, consumer)).collect(), last)
    }

    /// The number of messages that a consumer has yet to reach and will deliver (shard); `None` if there is no such
    /// consumer.
    pub fn consumer_backlog(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<u64> {
        self.consumer_row(room, user, name).map(|(id, row)| undelivered(&self.rows, &id, &row))
    }

    /// The users who may work with a consumer beside its own (shard); `None` if there is no such consumer.
    pub fn consumer_shared_with(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<Vec<String>> {
        self.consumer_row(room, user, name).map(|(_, row)| row.shared_with)
    }

    /// All dead entries of a consumer, ascending (shard); `None` if there is no such consumer.
    pub fn dead_messages(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<Vec<DeadMessage>> {
        self.dead_page(room, (user, name), 0, usize::MAX)
    }

    /// Like [`dead_messages`](Self::dead_messages), for the first `limit` from a sequence on.
    pub fn dead_page(
        &self,
        room: RoomId,
        (user, name): (&Handle, &ConsumerName),
        from: u64,
        limit: usize,
    ) -> Option<Vec<DeadMessage>> {
        let (id, row) = self.consumer_row(room, user, name)?;
        Some(dead::list(&self.rows, &id, &row, from.max(self.room(room)?.floor)..u64::MAX, limit))
    }

    /// The state of an entry in a consumer (shard); `None` if there is no such consumer.
    pub fn explain_delivery(
        &self,
        room: RoomId,
        (user, name): (&Handle, &ConsumerName),
        sequence: u64,
    ) -> Option<ExplainDeliveryResponse> {
        let (id, row) = self.consumer_row(room, user, name)?;
        let room = self.room(room)?;
        let only = sequence..sequence.saturating_add(1);
        let mut answer = ExplainDeliveryResponse::default();
        let run = row.unacked.iter().find(|run| (run.first_sequence..end(run)).contains(&sequence));
        let state = if sequence < room.floor {
            State::Deleted
        } else if let Some(dead) = dead::list(&self.rows, &id, &row, only.clone(), 1).pop() {
            answer.deliveries = dead.deliveries;
            answer.reason = dead.reason;
            State::Dead
        } else if let Some(run) = run {
            answer.deliveries = run.deliveries;
            answer.due_ms = run.due_ms.max(row.created_ms);
            let has_key = |other: &&UnackedRun| run.key != 0 && other.key == run.key && !other.dead;
            let first_of_key = row.unacked.iter().find(has_key).map(|first| first.first_sequence);
            match first_of_key.filter(|first| *first < sequence) {
                _ if !run.waits => State::Held,
                Some(first) => {
                    answer.behind_sequence = first;
                    State::BehindKey
                }
                None => State::Waiting,
            }
        } else if !Shelf::Revived.find(&self.rows, (&id, row.revived), only, 1).is_empty() {
            State::Waiting
        } else if sequence < row.next_sequence {
            State::Done
        } else {
            State::New
        };
        answer.set_state(state);
        answer.consumer = Some(describe(&self.rows, &self.group_row(), &id, row));
        Some(answer)
    }

    /// The header by which a consumer keeps an order, and the next entry that it has not looked at (shard); `None` if
    /// it keeps none.
    pub fn consumer_order(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<(String, u64)> {
        let (_, row) = self.consumer_row(room, user, name)?;
        let next = row.next_sequence.max(self.room(room)?.floor);
        (!row.key_header.is_empty()).then_some((row.key_header, next))
    }

    /// The log time from which a consumer has something to hand out, as the room is now (shard). 0 if it has
    /// now, `u64::MAX` if only a new entry can change that, `None` if there is no such consumer.
    pub fn consumer_ready_ms(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Option<u64> {
        self.fetch_ready_ms(room, user, name, 0)
    }

    /// Like [`consumer_ready_ms`](Self::consumer_ready_ms), for a fetch that may hold entries from an earlier attempt.
    pub fn fetch_ready_ms(&self, room: RoomId, user: &Handle, name: &ConsumerName, fetch_id: u64) -> Option<u64> {
        let (_, row) = self.consumer_row(room, user, name)?;
        let room = self.room(room)?;
        // A deleted entry holds up the later ones with its key until a fetch forgets it.
        if !row.paused && row.unacked.iter().any(|run| run.waits && run.key != 0 && run.first_sequence < room.floor) {
            return Some(0);
        }
        let due_ms =
            Cursor { fetch_id, waiting_max: self.limits.waiting, ..Cursor::of(row, self.log_time()) }.ready_ms(&room);
        Some(if due_ms <= self.log_time() { 0 } else { due_ms })
    }
}
