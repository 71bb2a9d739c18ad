//! Deletes a room's entries before a sequence, on command.
//!
//! A purge raises the room's floor. A file whose message stays keeps its parts, however, so the floor stops at the first
//! such part. The other entries from there on become gaps.

use std::collections::BTreeSet;
use std::ops::Range;

use unibus_proto::fields::{invalid, require, room_not_found};
use unibus_proto::id::RoomId;
use unibus_proto::log::{RoomPurge, RoomReclaim};
use unibus_proto::row::{DirectoryRow, RoomRow};
use unibus_proto::v1::{Reject, SequenceRange};
use unibus_trust::{mutants, room_closed_error};

use super::closing::{is_closed, require_manageable};
use super::retention::DeletionBudget;
use super::{files, gaps, spans};
use crate::key::Key;
use crate::meta::{audit, user};
use crate::step::{CommandReply, Step, done};
use crate::{backlog, consumer, rows};

/// Deletes the oldest entries of a room, at once or in the next ticks if there are many.
pub(crate) fn purge_room(step: &mut Step<'_>, purge: &RoomPurge) -> Result<CommandReply, Reject> {
    let id = RoomId::from_bytes(&purge.room_id).map_err(invalid)?;
    let row = require_manageable(step.rows, id, &purge.user)?;
    Ok(purge_before(step, id, row, purge.before_sequence))
}

/// Deletes a room's oldest entries on behalf of a cluster admin. The cluster's metadata group applies the command
/// first, to check the admin and write the audit entry. Only then is it proposed to the room's shard, so no such purge
/// goes unaudited.
pub(crate) fn purge_as_cluster_admin(step: &mut Step<'_>, reclaim: &RoomReclaim) -> Result<CommandReply, Reject> {
    let id = RoomId::from_bytes(&reclaim.room_id).map_err(invalid)?;
    if step.group_id.is_meta() {
        user::require_admin_actor(step.rows, &reclaim.actor)?;
        let entry: DirectoryRow = rows::get(step.rows, &Key::Directory(id)).ok_or_else(|| room_not_found(id))?;
        audit::append_entry(step, audit::describe_purge(reclaim, &entry.subject), &done());
        return Ok(done());
    }
    let row: RoomRow = rows::get(step.rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    require(!is_closed(&row), || room_closed_error(&row))?;
    Ok(purge_before(step, id, row, reclaim.before_sequence))
}

fn purge_before(step: &mut Step<'_>, id: RoomId, mut row: RoomRow, sequence: u64) -> CommandReply {
    let end = sequence.min(row.next_sequence).max(row.unpurged.map_or(0, |range| range.end));
    if end > row.purged_below.max(row.floor) && !mutants::is(mutants::PURGE_IGNORED) {
        let start = files::first_part_of_files_from(step.rows, (id, &row), end).max(row.purged_below);
        row.purged_below = start;
        row.unpurged = (start < end).then_some(SequenceRange { start, end });
        super::save_with_retention(step, id, row);
    }
    done()
}

/// Deletes the purged entries that the floor cannot pass, as far as `budget` allows. `room.unpurged` has the rest.
pub(crate) fn delete_purged_entries(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    while let Some(SequenceRange { start, end }) = room.unpurged {
        let start = spans::first_stored_from(step.rows, (id, room), start);
        if start >= end {
            room.unpurged = None;
        } else if budget.left() == 0 {
            return;
        } else {
            let start = delete_next_entries(step, (id, room), start..end, budget);
            room.unpurged = Some(SequenceRange { start, end });
        }
    }
}

/// Deletes entries at the start of the purged `range`, and returns the sequence up to which it has looked.
fn delete_next_entries(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    range: Range<u64>,
    budget: &mut DeletionBudget,
) -> u64 {
    let examined = gaps::affordable_start(range.clone(), budget);
    let roster_event = backlog::roster_sequences_in(step.rows, (id, room), examined.clone(), 1).pop();
    if roster_event == Some(range.start) {
        budget.spend(1);
        return range.start + 1;
    }
    let examined = range.start..roster_event.unwrap_or(examined.end);

    let skipped = backlog::skipped_ranges_in(step.rows, id, examined.clone());
    let deletion = gaps::delete_entries(step, (id, room), std::slice::from_ref(&examined), 0, budget);
    let passed = range.start..examined.end.min(deletion.reached);
    let deleted = deletion.ranges();
    consumer::deleted::remove_missed_jobs(step, (id, room), &without(&deleted, &skipped), true);

    let parts = spans::read_spans(step.rows, (id, room), passed.clone(), usize::MAX);
    let uploads: BTreeSet<u64> = parts.iter().map(|span| span.upload).filter(|upload| *upload != 0).collect();
    let named = files::drop_files_named_in(step, id, &deleted);
    for upload in uploads.into_iter().chain(named) {
        files::delete_unless_named_from(step, (id, room), upload, range.end, budget);
    }
    passed.end
}

/// Returns the sequences in `ranges` that are not in `others`. All three lists are ascending.
fn without(ranges: &[Range<u64>], others: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut rest = Vec::new();
    for &Range { mut start, end } in ranges {
        let later = &others[others.partition_point(|other| other.end <= start)..];
        for other in later.iter().take_while(|other| other.start < end) {
            rest.extend((start < other.start).then_some(start..other.start));
            start = other.end;
        }
        rest.extend((start < end).then_some(start..end));
    }
    rest
}
