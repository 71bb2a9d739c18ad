//! Counts backlogs: the number of jobs that a room has from a given sequence on. A job is an entry that consumers
//! deliver. Consumers skip roster events, parts of blobs, messages that search for a replier, and expired or
//! deleted messages.
//!
//! Roster events already have rows, so a binary search counts them. [`skips`] marks all other skipped entries, and
//! [`expiring`] tracks messages with a time to live until they expire and are marked. An ordinary message without a
//! time to live writes nothing here. Marking begins with feature level 9, so earlier entries count as jobs unless they
//! are roster events.

mod check;
mod expiring;
mod skips;

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::{ExpiringRun, RoomRow, RosterRow};
use unibus_proto::v1::{Header, SequenceRange};

pub(crate) use self::check::check_invariants;
pub(crate) use self::expiring::skip_expired_messages;
pub(crate) use self::skips::{
    ENTRIES_PER_PAGE, delete_pages_below, delete_pages_within, is_marked, mark_skipped, page_of, skipped_ranges_in,
    split_by_page,
};
use crate::apply::Machine;
use crate::key::Key;
use crate::room::retention;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Names of the headers that mark the messages with which a requester finds a free replier before it sends its request
/// (`client/src/request/protocol.rs`).
const SEARCH_HEADERS: [&str; 2] = ["unibus-ask", "unibus-offer"];

/// Returns whether a message with these headers is part of the search for a free replier. Consumers do not deliver such
/// messages.
pub fn is_search(headers: &[Header]) -> bool {
    headers.iter().any(|header| SEARCH_HEADERS.contains(&header.name.as_str()))
}

/// Marks entries as skipped, so that no backlog of their room counts them. The call is idempotent, does not change the
/// room's row, and ignores sequences that the room does not have. `sequences` must be either a single entry of any
/// kind, or a range without roster events.
pub(crate) fn exclude_from_backlogs(step: &mut Step<'_>, (id, room): (RoomId, &RoomRow), sequences: Range<u64>) {
    let events_from = |sequence| count_roster_events_from(step.rows, (id, room), sequence);
    if step.has_work_queues_level() && events_from(sequences.start) == events_from(sequences.end) {
        mark_skipped(step.rows, (id, room), sequences);
    }
}

/// Collects the new messages of one room that consumers must skip, either from the start or once they expire.
#[derive(Default)]
pub(crate) struct PendingSkips {
    skipped: Vec<Range<u64>>,
    expiring: Vec<ExpiringRun>,
}

impl PendingSkips {
    /// Records the message at `sequence` if consumers must skip it, or if it will expire. A `ttl_ms` of 0 means that it
    /// never expires.
    pub(crate) fn record_message(
        &mut self,
        sequence: u64,
        is_part: bool,
        headers: &[Header],
        now_ms: u64,
        ttl_ms: u64,
    ) {
        if is_part || is_search(headers) {
            skips::push_sequence(&mut self.skipped, sequence);
        } else if ttl_ms > 0 {
            expiring::push_run(
                &mut self.expiring,
                expiring::single_message_run(sequence, retention::expires_ms(now_ms, ttl_ms)),
            );
        }
    }

    /// Stores which of the collected messages consumers must skip, and when the others expire. Call it before retention
    /// raises the room's floor (its lowest stored sequence).
    pub(crate) fn flush(self, step: &mut Step<'_>, (id, room): (RoomId, &RoomRow)) {
        if !step.has_work_queues_level() {
            return;
        }
        for sequences in self.skipped {
            exclude_from_backlogs(step, (id, room), sequences);
        }
        expiring::store_expiring_runs(step.rows, id, &self.expiring);
    }
}

/// Counts the jobs that a room still stores at or after the sequence `from`.
pub(crate) fn count_jobs_from(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), from: u64) -> u64 {
    let from = from.max(room.floor);
    if from >= room.next_sequence {
        return 0;
    }
    let skipped = count_roster_events_from(rows, (id, room), from) + skips::count_skipped_from(rows, (id, room), from);
    (room.next_sequence - from).saturating_sub(skipped)
}

/// Counts the jobs (the entries that consumers deliver) that a room still stores within `range`.
pub(crate) fn count_jobs_in(rows: &dyn Rows, room: (RoomId, &RoomRow), range: Range<u64>) -> u64 {
    count_jobs_from(rows, room, range.start).saturating_sub(count_jobs_from(rows, room, range.end))
}

/// Like [`count_jobs_in`], for many ranges. `events` are the sequences of all roster events, so none is searched for.
pub(crate) fn count_jobs_within(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    ranges: &[SequenceRange],
    events: &[u64],
) -> u64 {
    // Two events that share sequence 0 count once.
    let events = events.get(usize::from(room.spare_admin_at_creation)..).unwrap_or_default();
    let skips_any = room.floor < room.next_sequence && skips::count_skipped_from(rows, (id, room), room.floor) > 0;
    let count_from = |from: u64| {
        let from = from.max(room.floor);
        if from >= room.next_sequence {
            return 0;
        }
        let later_events = events.len() - events.partition_point(|sequence| *sequence < from);
        let skipped = if skips_any { skips::count_skipped_from(rows, (id, room), from) } else { 0 };
        (room.next_sequence - from).saturating_sub(later_events as u64 + skipped)
    };
    ranges.iter().map(|range| count_from(range.start).saturating_sub(count_from(range.end))).sum()
}

/// Counts the entries in `range` that are not changes of the room's members or settings. Entries that the room has
/// already deleted count too.
pub(crate) fn count_messages_in(rows: &dyn Rows, room: (RoomId, &RoomRow), range: Range<u64>) -> u64 {
    if range.is_empty() {
        return 0;
    }
    let events = count_roster_events_from(rows, room, range.start) - count_roster_events_from(rows, room, range.end);
    range.end - range.start - events
}

/// Lists the sequences of the room's first `limit` roster events within `range`.
pub(crate) fn roster_sequences_in(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    range: Range<u64>,
    limit: usize,
) -> Vec<u64> {
    let first_height = room.roster_height + 1 - count_roster_events_from(rows, (id, room), range.start);
    let sequence_of = |height| Some(rows::get::<RosterRow>(rows, &Key::Roster(id, height))?.entry?.sequence);
    (first_height..=room.roster_height).filter_map(sequence_of).take_while(|at| *at < range.end).take(limit).collect()
}

/// Counts the sequences from `from` on that the room's roster events have taken.
fn count_roster_events_from(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), from: u64) -> u64 {
    let is_earlier = |height| {
        let entry = rows::get::<RosterRow>(rows, &Key::Roster(id, height)).and_then(|row| row.entry);
        entry.is_none_or(|entry| entry.sequence < from)
    };
    // Most consumers have passed the newest event.
    if is_earlier(room.roster_height) {
        return 0;
    }
    // Two events that share sequence 0 count once.
    let first_height = u64::from(room.spare_admin_at_creation);
    room.roster_height + 1 - partition_point(first_height..room.roster_height, is_earlier)
}

/// Finds by binary search the first number in `range` for which `is_before` is false, or else the end of the range.
/// `is_before` must be false for all later numbers too.
pub(crate) fn partition_point(mut range: Range<u64>, is_before: impl Fn(u64) -> bool) -> u64 {
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        range = if is_before(middle) { middle + 1..range.end } else { range.start..middle };
    }
    range.start
}

impl Machine {
    /// Returns the sequence of the first job at or after `from`, or `None` if the room has none. Call it only on a
    /// shard.
    pub fn next_job(&self, id: RoomId, from: u64) -> Option<u64> {
        let room = self.room(id)?;
        let from = from.max(room.floor);
        let all = count_jobs_from(self.rows(), (id, &room), from);
        let is_before = |sequence: u64| count_jobs_from(self.rows(), (id, &room), sequence + 1) == all;
        (all > 0).then(|| if is_before(from) { partition_point(from..room.next_sequence, is_before) } else { from })
    }
}
