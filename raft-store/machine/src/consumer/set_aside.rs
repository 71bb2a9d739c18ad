//! Jobs from outside the membership. When a worker lacks the key of a job that was published while none of the
//! consumer's users was a member, the consumer passes that whole time at once. It does so like a user who may not purge,
//! so a work queue keeps the jobs for somebody who can read them.

use std::collections::BTreeSet;

use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::row::{ConsumerRow, MemberRow, RoomRow, RosterRow};
use unibus_proto::v1::{RoomPolicy, RosterEvent, RosterOp, SequenceRange, Settlement};

use super::cursor::Cursor;
use super::{ConsumerId, settled, waiting, work_queue};
use crate::apply::Machine;
use crate::backlog;
use crate::key::Key;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Ranges that a consumer remembers in order to explain them. Each is a time between two memberships.
const RANGES_MAX: usize = 32;

/// Passes the unfinished entries of a range. Dead letters stay.
pub(super) fn apply<R: Rows>(
    step: &mut Step<'_, R>,
    id: &ConsumerId,
    cursor: &mut Cursor,
    room: &RoomRow,
    range: &SequenceRange,
) {
    let start = range.start.max(cursor.acked_to());
    let end = range.end.min(room.next_sequence);
    if start >= end.min(cursor.row.next_sequence) {
        return;
    }
    cursor.unacked.take_if(start..end, |run| !run.dead);
    // If more entries wait, the rest are delivered and reported again.
    waiting::remove(step.rows, id, cursor, Some(start..end), step.limits.tick_rows);
    cursor.row.next_sequence = cursor.row.next_sequence.max(end);
    work_queue::note_skipped(step.rows, (id.room, room), &mut cursor.row, start..end);

    let ranges = &mut cursor.row.set_aside;
    let overlapping = ranges.extract_if(.., |other| other.start <= end && start <= other.end);
    let joined = overlapping.fold(SequenceRange { start, end }, |one, other| SequenceRange {
        start: one.start.min(other.start),
        end: one.end.max(other.end),
    });
    ranges.insert(ranges.partition_point(|other| other.start < start), joined);
    ranges.drain(..ranges.len().saturating_sub(RANGES_MAX));
}

/// Forgets the entries from `next_sequence` on, which a consumer that has moved back delivers again.
pub(super) fn take_back(row: &mut ConsumerRow, next_sequence: u64) {
    row.set_aside.retain(|range| range.start < next_sequence);
    row.set_aside.iter_mut().for_each(|range| range.end = range.end.min(next_sequence));
}

/// The number of jobs that are set aside and still stored.
pub(super) fn count<R: Rows>(rows: &R, room: (RoomId, &RoomRow), row: &ConsumerRow) -> u64 {
    row.set_aside.iter().map(|range| backlog::jobs_in(rows, room, range.start..range.end)).sum()
}

/// The times for which none of the users has a right to the keys, ascending.
fn times_outside<R: Rows>(
    rows: &R,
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
        if matches!(op, RosterOp::Remove | RosterOp::Leave) {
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

impl<R: Rows> Machine<R> {
    /// The times to set aside because `worker` lacks the keys of these entries (shard).
    pub fn times_to_set_aside(
        &self,
        room: RoomId,
        (user, name): (&Handle, &ConsumerName),
        worker: &Handle,
        unreadable: &[Settlement],
    ) -> Option<Vec<SequenceRange>> {
        let member: MemberRow = rows::get(&self.rows, &Key::Member(room, worker.as_str()))?;
        if unreadable.iter().all(|settlement| settlement.first_sequence >= member.since_sequence) {
            return None;
        }
        let mut users = BTreeSet::from([user.to_string(), worker.to_string()]);
        users.extend(self.consumer_shared_with(room, user, name)?);
        let mut times = times_outside(&self.rows, (room, &self.room(room)?), &users)?;
        times.retain(|time| {
            unreadable.iter().map(settled).any(|range| range.start < time.end && time.start < range.end)
        });
        Some(times)
    }
}
