//! Handles jobs that a worker cannot decrypt because they were published outside its user's membership. If none of the
//! consumer's users was a member at that time, the consumer skips the whole period at once: it *sets the jobs aside*.
//! This counts as a skip by a user who may not purge, so a work queue keeps the jobs for somebody who can read them.
//!
//! If another user of a shared consumer was a member at that time, the job is only *declined*. It is delayed, but a
//! worker whose user has been a member for long enough gets it at once.
//!
//! When one of the consumer's users is given all keys of the room, the jobs that were set aside are *reopened*: the
//! consumer delivers them like new entries, and before those. Its position stays, so no finished job is repeated.

use std::collections::BTreeSet;
use std::ops::Range;

use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::row::{ConsumerRow, MemberRow, RoomRow};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{Reject, SequenceRange, Settlement};

use super::cursor::Cursor;
use super::dead::DeadLetterShelf;
use super::overflow::Overflow;
use super::unacked::sequences;
use super::{ConsumerId, read_room_consumers, save_consumer, settled_range, update_room, waiting, work_queue};
use crate::apply::Machine;
use crate::backlog;
use crate::key::Key;
use crate::level::REOPENED_JOBS_LEVEL;
use crate::room::roster_index::RosterIndex;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of ranges that wait for another user's worker (declined). When the oldest range is dropped, its jobs
/// have to wait for their full delay. Below feature level 15, the same limit applies to the ranges that are set aside.
pub(super) const REMEMBERED_RANGES_MAX: usize = 32;
/// Maximum number of ranges that are set aside, which keeps the consumer's row small. Beyond it, the closest ones are
/// joined, so the finished jobs between them may run again, but no job is forgotten.
const SET_ASIDE_RANGES_MAX: usize = 1_024;
/// For this long after a user was given all keys, no job is set aside. A worker may have failed to read the job just
/// before, and nothing would reopen it. The job is deferred instead, by about as long.
const NEW_KEYS_GRACE_MS: u64 = 30_000;

/// Sets aside the unfinished entries in `range`, so that the consumer skips them. Dead letters are kept.
pub(super) fn set_range_aside(
    step: &mut Step<'_>,
    id: &ConsumerId,
    cursor: &mut Cursor,
    room: &RoomRow,
    range: &SequenceRange,
) {
    let start = range.start.max(cursor.first_unacked_sequence());
    let end = range.end.min(room.next_sequence);
    let users = std::iter::once(id.user.as_str()).chain(cursor.row.shared_with.iter().map(String::as_str));
    if start >= end.min(cursor.row.next_sequence) || has_new_keys(step.rows, id.room, users, step.now()) {
        return;
    }

    let mut runs = cursor.unacked.take_if(start..end, |run| !run.dead);
    // If more entries wait, the rest are delivered and reported again.
    runs.extend(waiting::remove_overflow_entries(step.rows, id, cursor, Some(start..end), step.limits.tick_rows));
    let mut unfinished: Vec<_> = runs.iter().map(sequences).collect();
    unfinished.extend(take_ranges(&mut cursor.row.reopened, start..end));
    unfinished.push(cursor.row.next_sequence..end);
    cursor.row.next_sequence = cursor.row.next_sequence.max(end);
    work_queue::record_skipped_entries(step.rows, (id.room, room), &mut cursor.row, start..end);

    if step.group.feature_level >= REOPENED_JOBS_LEVEL {
        add_ranges(&mut cursor.row.set_aside, unfinished);
        join_closest_ranges(&mut cursor.row.set_aside);
    } else {
        insert_merged_range(&mut cursor.row.set_aside, start..end);
    }
}

/// Returns whether one of `users` has just been given all keys of the room.
fn has_new_keys<'a>(rows: &dyn Rows, room: RoomId, users: impl Iterator<Item = &'a str>, now_ms: u64) -> bool {
    let mut members = users.filter_map(|user| rows::get::<MemberRow>(rows, &Key::Member(room, user)));
    members.any(|member| member.all_history_ms > 0 && now_ms < member.all_history_ms + NEW_KEYS_GRACE_MS)
}

/// Reopens the jobs that the consumers of `user` have set aside, because that user was given all keys of the room.
pub(crate) fn reopen_jobs(step: &mut Step<'_>, (room_id, room): (RoomId, &RoomRow), user: &str) {
    update_room(step, (room_id, room), |step, room| {
        for (id, mut row) in read_room_consumers(step.rows, room_id, usize::MAX) {
            let is_user = id.user.as_str() == user || row.shared_with.iter().any(|other| other == user);
            if !is_user || (row.set_aside.is_empty() && row.declined.is_empty()) {
                continue;
            }
            let mut ranges = std::mem::take(&mut row.set_aside);
            take_ranges(&mut ranges, 0..room.floor);
            let ranges: Vec<_> = ranges.iter().map(|range| range.start..range.end).collect();
            work_queue::forget_skipped_entries(step.rows, (room_id, room), &mut row, &ranges);
            let untracked: Vec<_> =
                ranges.into_iter().flat_map(|range| untracked_parts(step.rows, &id, &row, range)).collect();
            add_ranges(&mut row.reopened, untracked);

            let mut cursor = Cursor::for_step(row, step);
            make_declined_jobs_due(step.rows, &id, &mut cursor, 0).expect("making jobs due is never refused");
            save_consumer(step, &id, cursor, room, false);
        }
    });
}

/// Returns the parts of `range` in which a consumer has no pending job and no dead letter. A range that was joined with
/// another, or that was set aside below feature level 15, may contain some.
fn untracked_parts(rows: &dyn Rows, id: &ConsumerId, row: &ConsumerRow, range: Range<u64>) -> Vec<Range<u64>> {
    // The changed copy of the overflow is never written.
    let waiting = Overflow::new(id, row.overflow).take(rows, range.clone(), usize::MAX);
    let mut tracked: Vec<_> = row.unacked.iter().chain(&waiting).map(sequences).collect();
    for (shelf, summary) in [(DeadLetterShelf::Dead, row.dead), (DeadLetterShelf::Revived, row.revived)] {
        let letters = shelf.find(rows, (id, summary), range.clone(), usize::MAX);
        tracked.extend(letters.into_iter().map(|(sequence, _)| sequence..sequence + 1));
    }
    tracked.sort_by_key(|entries| entries.start);
    complement(range, &tracked)
}

/// Gives up the entries in `range` that are set aside or reopened. Unless `keeps_skipped` is set, a work queue may then
/// delete them.
pub(super) fn give_up_range(
    step: &Step<'_>,
    room: (RoomId, &RoomRow),
    row: &mut ConsumerRow,
    range: Range<u64>,
    keeps_skipped: bool,
) {
    if step.group.feature_level < REOPENED_JOBS_LEVEL {
        return;
    }
    take_ranges(&mut row.reopened, range.clone());
    let given_up = take_ranges(&mut row.set_aside, range);
    join_closest_ranges(&mut row.set_aside);
    if !keeps_skipped && !given_up.is_empty() {
        work_queue::forget_skipped_entries(step.rows, room, row, &given_up);
    }
}

/// Records the jobs in `settlements` that a worker cannot decrypt because they precede `member_since`, the sequence at
/// which its user joined the room. Another user's worker may be able to decrypt them.
pub(super) fn record_declined_jobs(cursor: &mut Cursor, settlements: &[Settlement], member_since: u64) {
    for range in settlements.iter().map(settled_range).filter(|range| range.start < member_since) {
        insert_merged_range(&mut cursor.row.declined, range.start..range.end.min(member_since));
    }
    let acked_to = cursor.first_unacked_sequence();
    cursor.row.declined.retain(|range| range.end > acked_to);
}

/// Ends the retry delay of the jobs at or after `from` that other workers could not decrypt, so that a worker that can
/// decrypt them gets them at once.
pub(super) fn make_declined_jobs_due(
    rows: &mut dyn Rows,
    id: &ConsumerId,
    cursor: &mut Cursor,
    from: u64,
) -> Result<(), Reject> {
    let mut due = Vec::new();
    for range in cursor.row.declined.clone().into_iter().filter(|range| range.end > from) {
        let first_sequence = range.start.max(from);
        let count = u32::try_from(range.end - first_sequence).unwrap_or(u32::MAX);
        cursor.make_due(first_sequence, range.end);
        due.push(Settlement { first_sequence, count, outcome: Outcome::Due.into(), ..Settlement::default() });
    }
    truncate_ranges(&mut cursor.row.declined, from);
    waiting::settle_overflow_entries(rows, id, cursor, &due)
}

fn insert_merged_range(ranges: &mut Vec<SequenceRange>, Range { start, end }: Range<u64>) {
    let overlapping = ranges.extract_if(.., |other| other.start <= end && start <= other.end);
    let joined = overlapping.fold(SequenceRange { start, end }, |one, other| SequenceRange {
        start: one.start.min(other.start),
        end: one.end.max(other.end),
    });
    ranges.insert(ranges.partition_point(|other| other.start < start), joined);
    ranges.drain(..ranges.len().saturating_sub(REMEMBERED_RANGES_MAX));
}

/// Adds sequences to ascending `ranges`, and merges the ranges that touch.
fn add_ranges(ranges: &mut Vec<SequenceRange>, added: Vec<Range<u64>>) {
    let added = added.into_iter().filter(|range| !range.is_empty());
    ranges.extend(added.map(|Range { start, end }| SequenceRange { start, end }));
    ranges.sort_by_key(|range| range.start);
    join_ranges_within(ranges, 0);
}

/// Joins neighbours among the ascending `ranges` that have at most `gap` sequences between them.
fn join_ranges_within(ranges: &mut Vec<SequenceRange>, gap: u64) {
    ranges.dedup_by(|later, earlier| {
        let joins = later.start <= earlier.end + gap;
        if joins {
            earlier.end = earlier.end.max(later.end);
        }
        joins
    });
}

/// Joins the closest of the ascending `ranges`, until at most [`SET_ASIDE_RANGES_MAX`] are left.
fn join_closest_ranges(ranges: &mut Vec<SequenceRange>) {
    if let Some(excess) = ranges.len().checked_sub(SET_ASIDE_RANGES_MAX + 1) {
        let mut gaps: Vec<_> = ranges.windows(2).map(|pair| pair[1].start - pair[0].end).collect();
        gaps.sort_unstable();
        join_ranges_within(ranges, gaps[excess]);
    }
}

/// Removes the sequences within `taken` from the ascending `ranges`, and returns them.
pub(super) fn take_ranges(ranges: &mut Vec<SequenceRange>, taken: Range<u64>) -> Vec<Range<u64>> {
    let first = ranges.partition_point(|range| range.end <= taken.start);
    let end = ranges.partition_point(|range| range.start < taken.end);
    if first >= end || taken.is_empty() {
        return Vec::new();
    }
    let before = SequenceRange { start: ranges[first].start, end: taken.start };
    let after = SequenceRange { start: taken.end, end: ranges[end - 1].end };
    let removed = ranges.splice(first..end, [before, after].into_iter().filter(|rest| rest.start < rest.end));
    removed.map(|range| range.start.max(taken.start)..range.end.min(taken.end)).collect()
}

/// Returns the parts of `range` that lie outside `others`, which must be sorted by their start.
pub(super) fn complement(Range { mut start, end }: Range<u64>, others: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut parts = Vec::new();
    for other in others {
        parts.push(start..other.start.min(end));
        start = start.max(other.end);
    }
    parts.push(start..end);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Removes all sequences at or after `end` from `ranges`.
pub(super) fn truncate_ranges(ranges: &mut Vec<SequenceRange>, end: u64) {
    ranges.retain(|range| range.start < end);
    ranges.iter_mut().for_each(|range| range.end = range.end.min(end));
}

/// Counts the stored jobs within `ranges`.
pub(super) fn count_jobs(rows: &dyn Rows, room: (RoomId, &RoomRow), ranges: &[SequenceRange]) -> u64 {
    ranges.iter().map(|range| backlog::count_jobs_in(rows, room, range.start..range.end)).sum()
}

impl Machine {
    /// Returns the ranges of sequences that a consumer should skip because `worker` cannot decrypt the entries in
    /// `unreadable`. Each range is a whole period around such an entry in which none of the consumer's users was a
    /// member. Returns `None` if `worker` is not a member, joined before all the entries, or has just been given
    /// keys. Call it only on a shard.
    pub fn times_to_set_aside(
        &self,
        room: RoomId,
        (user, name): (&Handle, &ConsumerName),
        worker: &Handle,
        unreadable: &[Settlement],
    ) -> Option<Vec<SequenceRange>> {
        let member: MemberRow = rows::get(self.rows(), &Key::Member(room, worker.as_str()))?;
        if unreadable.iter().all(|settlement| settlement.first_sequence >= member.since_sequence) {
            return None;
        }
        let mut users = BTreeSet::from([user.to_string(), worker.to_string()]);
        users.extend(self.consumer_shared_with(room, user, name)?);
        if has_new_keys(self.rows(), room, users.iter().map(String::as_str), self.log_time()) {
            return None;
        }
        let row = self.room(room)?;
        let mut index = RosterIndex::default();
        index.update(self.rows(), (room, &row))?;
        let mut times = index.unreadable_ranges(&row, &users);
        times.retain(|time| {
            unreadable.iter().map(settled_range).any(|range| range.start < time.end && time.start < range.end)
        });
        Some(times)
    }
}
