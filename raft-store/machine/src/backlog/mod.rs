//! Backlogs: the number of jobs that a room has from a sequence on. A job is an entry that consumers deliver. They skip
//! roster events, parts of blobs, searches for a replier, and messages whose time to live is over.
//!
//! Roster events have rows already, in which a binary search counts them. [`skips`] marks all other entries that are
//! skipped, and [`expiring`] holds messages with a time to live until they are to be marked. A message without a time to
//! live writes nothing here. Marking begins with feature level 9, so earlier entries count as jobs unless they are roster
//! events.

mod check;
mod expiring;
mod skips;

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::{ExpiringRun, RoomRow, RosterRow};
use unibus_proto::v1::{Header, OutgoingMessage};

pub(crate) use self::check::check;
pub(crate) use self::expiring::tick;
pub(crate) use self::skips::{by_page, forget, is_marked, marked_in, page_of};
use crate::apply::Machine;
use crate::key::Key;
use crate::room::retention;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Headers of requests that look for a free replier (`client/src/request/protocol.rs`).
const SEARCHES: [&str; 2] = ["unibus-ask", "unibus-offer"];

/// Returns whether a message with these headers looks for a free replier, and so is no job.
pub fn is_search(headers: &[Header]) -> bool {
    headers.iter().any(|header| SEARCHES.contains(&header.name.as_str()))
}

/// Takes entries out of all backlogs of their room, because consumers no longer deliver them. It is safe to repeat, does
/// not change the room's row, and ignores entries that the room does not have. `sequences` must be either a single entry
/// of any kind, or a range without roster events.
pub(crate) fn exclude<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &RoomRow), sequences: Range<u64>) {
    let events_from = |sequence| roster_events_from(step.rows, (id, room), sequence);
    if step.knows_work_queues() && events_from(sequences.start) == events_from(sequences.end) {
        skips::mark(step.rows, (id, room), sequences);
    }
}

/// The messages that one log entry adds to a room and that are no jobs, or only for a time.
#[derive(Default)]
pub(crate) struct Arrivals {
    skipped: Vec<Range<u64>>,
    expiring: Vec<ExpiringRun>,
}

impl Arrivals {
    /// Notes the message that takes the room's next sequence. Its time to live is in ms; 0 = no limit.
    pub(crate) fn note(&mut self, sequence: u64, message: &OutgoingMessage, now_ms: u64, ttl_ms: u64) {
        if message.part || is_search(&message.headers) {
            skips::push(&mut self.skipped, sequence);
        } else if ttl_ms > 0 {
            expiring::push(&mut self.expiring, expiring::run(sequence, retention::expires_ms(now_ms, ttl_ms)));
        }
    }

    /// Writes the notes, before retention may raise the room's floor.
    pub(crate) fn flush<R: Rows>(self, step: &mut Step<'_, R>, (id, room): (RoomId, &RoomRow)) {
        if !step.knows_work_queues() {
            return;
        }
        for sequences in self.skipped {
            exclude(step, (id, room), sequences);
        }
        expiring::add(step.rows, id, &self.expiring);
    }
}

/// The number of jobs from a sequence on.
pub(crate) fn jobs_from<R: Rows>(rows: &R, (id, room): (RoomId, &RoomRow), from: u64) -> u64 {
    let from = from.max(room.floor);
    if from >= room.next_sequence {
        return 0;
    }
    let skipped = roster_events_from(rows, (id, room), from) + skips::count_from(rows, (id, room), from);
    (room.next_sequence - from).saturating_sub(skipped)
}

/// The number of jobs that a room still has within a range.
pub(crate) fn jobs_in<R: Rows>(rows: &R, room: (RoomId, &RoomRow), range: Range<u64>) -> u64 {
    jobs_from(rows, room, range.start).saturating_sub(jobs_from(rows, room, range.end))
}

/// The number of entries within a range that are no roster events, also below the floor.
pub(crate) fn messages_in<R: Rows>(rows: &R, room: (RoomId, &RoomRow), range: Range<u64>) -> u64 {
    if range.is_empty() {
        return 0;
    }
    let events = roster_events_from(rows, room, range.start) - roster_events_from(rows, room, range.end);
    range.end - range.start - events
}

/// The number of roster events from a sequence on.
fn roster_events_from<R: Rows>(rows: &R, (id, room): (RoomId, &RoomRow), from: u64) -> u64 {
    let is_earlier = |height| {
        let entry = rows::get::<RosterRow>(rows, &Key::Roster(id, height)).and_then(|row| row.entry);
        entry.is_none_or(|entry| entry.sequence < from)
    };
    // Most consumers have passed the newest event.
    if is_earlier(room.roster_height) {
        return 0;
    }
    room.roster_height + 1 - partition_point(0..room.roster_height, is_earlier)
}

/// The first number of a range for which `is_before` is false, or the range's end. It must stay false from there on.
fn partition_point(mut range: Range<u64>, is_before: impl Fn(u64) -> bool) -> u64 {
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        range = if is_before(middle) { middle + 1..range.end } else { range.start..middle };
    }
    range.start
}

impl<R: Rows> Machine<R> {
    /// The first entry from a sequence on that consumers deliver (shard); `None` if the room has none.
    pub fn next_job(&self, id: RoomId, from: u64) -> Option<u64> {
        let room = self.room(id)?;
        let from = from.max(room.floor);
        let all = jobs_from(&self.rows, (id, &room), from);
        let is_before = |sequence: u64| jobs_from(&self.rows, (id, &room), sequence + 1) == all;
        (all > 0).then(|| if is_before(from) { partition_point(from..room.next_sequence, is_before) } else { from })
    }
}
