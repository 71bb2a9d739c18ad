//! Handles jobs that a worker cannot decrypt because they were published outside its user's membership. If none of the
//! consumer's users was a member at that time, the consumer skips the whole period at once: it *sets the jobs aside*.
//! This counts as a skip by a user who may not purge, so a work queue keeps the jobs for somebody who can read them.
//!
//! If another user of a shared consumer was a member at that time, the job is only *declined*. It is delayed, but a
//! worker whose user has been a member for long enough gets it at once.

use std::collections::BTreeSet;
use std::ops::Range;

use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::row::{ConsumerRow, MemberRow, RoomRow, RosterRow};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{Reject, RoomPolicy, RosterEvent, RosterOp, SequenceRange, Settlement};

use super::cursor::Cursor;
use super::{ConsumerId, settled_range, waiting, work_queue};
use crate::apply::Machine;
use crate::backlog;
use crate::key::Key;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum length of each of a consumer's two lists of sequence ranges that workers could not decrypt: skipped (set
/// aside) ranges, and ranges that wait for another user's worker (declined). When the oldest range is dropped, its jobs
/// are no longer reported as set aside, or have to wait for their full delay.
const REMEMBERED_RANGES_MAX: usize = 32;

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
    if start >= end.min(cursor.row.next_sequence) {
        return;
    }
    cursor.unacked.take_if(start..end, |run| !run.dead);
    // If more entries wait, the rest are delivered and reported again.
    waiting::remove_overflow_entries(step.rows, id, cursor, Some(start..end), step.limits.tick_rows);
    cursor.row.next_sequence = cursor.row.next_sequence.max(end);
    work_queue::record_skipped_entries(step.rows, (id.room, room), &mut cursor.row, start..end);
    insert_merged_range(&mut cursor.row.set_aside, start..end);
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

/// Removes all sequences at or after `end` from `ranges`.
pub(super) fn truncate_ranges(ranges: &mut Vec<SequenceRange>, end: u64) {
    ranges.retain(|range| range.start < end);
    ranges.iter_mut().for_each(|range| range.end = range.end.min(end));
}

/// Counts the stored jobs that the consumer has set aside: it skipped them because its workers cannot decrypt them.
pub(super) fn count_set_aside_jobs(rows: &dyn Rows, room: (RoomId, &RoomRow), row: &ConsumerRow) -> u64 {
    row.set_aside.iter().map(|range| backlog::count_jobs_in(rows, room, range.start..range.end)).sum()
}

/// Returns the ranges of sequences during which none of `users` was entitled to the room's encryption keys, in
/// ascending order. Returns `None` if the roster cannot be read.
fn unreadable_ranges(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    users: &BTreeSet<String>,
) -> Option<Vec<SequenceRange>> {
    let mut members = BTreeSet::new();
    let mut policy = RoomPolicy::default();
    let mut changes = Vec::new();
    for height in 0..=room.roster_height {
        let entry = rows::get::<RosterRow>(rows, &Key::Roster(id, height))?.entry?;
        let event: RosterEvent = entry.event?.decode_unverified().ok()?;
        let op = event.op();
        if matches!(op, RosterOp::Create | RosterOp::Policy) {
            policy = event.policy?;
        }
        if matches!(op, RosterOp::Remove | RosterOp::Leave) && event.returning_key.is_empty() {
            members.remove(&event.subject_user);
        } else if matches!(op, RosterOp::Create | RosterOp::Add) && users.contains(&event.subject_user) {
            members.insert(event.subject_user);
        }
        changes.push((entry.sequence, !members.is_empty(), policy));
    }

    let mut times: Vec<SequenceRange> = Vec::new();
    let mut end = room.next_sequence;
    let mut gets_history = false;
    for (start, is_member, policy) in changes.into_iter().rev() {
        gets_history |= is_member && policy.share_history;
        let may_read = is_member || !policy.encrypt || policy.share_history && gets_history;
        match times.last_mut() {
            _ if may_read => {}
            Some(later) if later.start == end => later.start = start,
            _ => times.push(SequenceRange { start, end }),
        }
        end = start;
    }
    times.reverse();
    Some(times)
}

impl Machine {
    /// Returns the ranges of sequences that a consumer should skip because `worker` cannot decrypt the entries in
    /// `unreadable`. Each range is a whole period around such an entry in which none of the consumer's users was a
    /// member. Returns `None` if `worker` is not a member, or joined before all the entries. Call it only on a shard.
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
        let mut times = unreadable_ranges(self.rows(), (room, &self.room(room)?), &users)?;
        times.retain(|time| {
            unreadable.iter().map(settled_range).any(|range| range.start < time.end && time.start < range.end)
        });
        Some(times)
    }
}
