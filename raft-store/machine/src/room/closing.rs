//! Removes rooms. A signed event *closes* a room in its shard. From then on nobody can publish or read, and
//! the room's entries and consumers are deleted, in steps if there are many. The shard records that the directory must
//! delete the room (`PendingRemoval`), which frees its subject; the leader of meta completes that step if it was
//! interrupted.
//!
//! The signed roster is kept for a while, so that members who were offline can verify that an admin removed the room,
//! and that no node is hiding it. Producers are kept until they expire, so that a retry of a stored message still gets
//! its first answer. After that, the room's last rows are deleted.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require, room_not_found};
use unibus_proto::id::RoomId;
use unibus_proto::limits::REMOVED_ROOM_LIFETIME;
use unibus_proto::log::RoomForget;
use unibus_proto::row::{ClusterRow, DirectoryRow, RoomRow};
use unibus_proto::v1::{Reject, UserRole};
use unibus_trust::{mutants, room_closed_error};

use crate::consumer;
use crate::event::Event;
use crate::key::{Key, ordinal, range_of_producers, range_of_room};
use crate::level::{AUDIT_MEMBERS_LEVEL, SUCCESSION_LEVEL};
use crate::meta::{audit, directory, user};
use crate::publish::ids;
use crate::room::access;
use crate::room::retention::{self, DeletionBudget};
use crate::rows::{self, Rows};
use crate::state;
use crate::step::{CommandReply, Step, done};

/// Interval between checks whether the last producer of a removed room has expired.
const PRODUCER_CHECK_INTERVAL_MS: u64 = 600 * 1_000;
/// Time for which the rows of a removed plaintext room with a single member are kept. It is long enough for a late
/// retry of the room's creation, but short because programs may create and remove such rooms every minute.
const SINGLE_MEMBER_ROOM_LIFETIME: Duration = Duration::from_secs(600);

/// True if the room was removed.
pub(crate) fn is_closed(room: &RoomRow) -> bool {
    room.closed_ms > 0
}

/// Marks a room as removed. Retention then deletes its entries.
pub(crate) fn mark_room_removed(step: &mut Step<'_>, id: RoomId, room: &mut RoomRow) {
    if mutants::is(mutants::REMOVAL_IGNORED) {
        return;
    }
    room.closed_ms = step.now().max(1);
    room.purged_below = room.next_sequence;
    room.unpurged = None;
    ids::check_soon(step, id);
    let orphaned = state::orphans::find_held_locks(step, id, &room.subject).unwrap_or_default();
    rows::put(step.rows, &Key::PendingRemoval(id), &orphaned);
    step.events.push(Event::RoomClosed { room: id });
}

/// Deletes the consumers and the state of a removed room, and schedules the deletion of its last rows.
pub(crate) fn delete_room_contents(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    let is_tidy =
        consumer::delete_for_removed_room(step.rows, id, budget) && state::delete_for_removed_room(step, id, budget);
    let due_ms = if is_tidy { roster_kept_until_ms(room) } else { step.expiry_clock_ms() };
    retention::schedule_check(step, (id, room), due_ms);
}

/// Returns the log time until which the roster of a removed room is kept.
fn roster_kept_until_ms(room: &RoomRow) -> u64 {
    let needs_proof = room.members > 1 || room.policy.is_some_and(|policy| policy.encrypt);
    let lifetime = if needs_proof { REMOVED_ROOM_LIFETIME } else { SINGLE_MEMBER_ROOM_LIFETIME };
    room.closed_ms.saturating_add(lifetime.as_millis() as u64)
}

/// Returns whether the room was removed long enough ago that its remaining rows can be deleted.
pub(crate) fn is_ready_to_forget(room: &RoomRow, now_ms: u64) -> bool {
    is_closed(room) && roster_kept_until_ms(room) <= now_ms
}

/// Deletes the remaining rows of a removed room, and returns whether all are gone. If not, schedules another attempt.
pub(crate) fn delete_last_rows(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) -> bool {
    let now = step.expiry_clock_ms();
    let (from, to) = range_of_producers(id);
    if rows::exists(step.rows, &Key::PendingRemoval(id)) || !step.rows.scan(&from, &to, 1).is_empty() {
        retention::schedule_check(step, (id, room), now.saturating_add(PRODUCER_CHECK_INTERVAL_MS));
        return false;
    }
    let kinds = [ordinal::MEMBER, ordinal::INVITEE, ordinal::EPOCH_BUMP, ordinal::ENDED_DEVICE, ordinal::ROSTER];
    if step.has_gaps_level() && !consumer::delete_for_removed_room(step.rows, id, budget)
        || !state::delete_for_removed_room(step, id, budget)
        || !kinds.into_iter().all(|kind| budget.delete(step.rows, range_of_room(kind, id)))
    {
        retention::schedule_check(step, (id, room), now);
        return false;
    }
    rows::delete(step.rows, &Key::Room(id));
    step.group.rooms -= 1;
    true
}

/// Completes the removal of a room (`RoomForget`). In the cluster's metadata group, it deletes the room from the
/// directory of rooms. In the room's shard, it deletes the reminder to do so (`PendingRemoval`).
pub(crate) fn forget_in_directory(step: &mut Step<'_>, forget: &RoomForget) -> Result<CommandReply, Reject> {
    let id = RoomId::from_bytes(&forget.room_id).map_err(invalid)?;
    if step.group_id.is_meta() {
        let level = rows::get::<ClusterRow>(step.rows, &Key::Cluster).map_or(0, |cluster| cluster.feature_level);
        let entry: Option<DirectoryRow> = rows::get(step.rows, &Key::Directory(id));
        if let Some(entry) = entry.filter(|_| level >= SUCCESSION_LEVEL && !forget.actor.is_empty()) {
            let line = audit::describe_room_removal("room.remove", entry.subject, &forget.actor, &forget.origin);
            let is_admin = user::find_user(step.rows, &forget.actor).is_some_and(|it| it.role() == UserRole::Admin);
            if is_admin || level < AUDIT_MEMBERS_LEVEL {
                audit::append_entry(step, line, &done());
            } else {
                audit::append_member_entry(step, line);
            }
        }
        directory::delete_room_entry(step, id);
    } else {
        rows::delete(step.rows, &Key::PendingRemoval(id));
    }
    Ok(done())
}

/// Reads a room's row. Fails if the room is missing or removed, or if `user` may not manage it.
pub(crate) fn require_manageable(rows: &dyn Rows, id: RoomId, user: &str) -> Result<RoomRow, Reject> {
    let row: RoomRow = rows::get(rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    let access = access::rights_in_room(rows, id, &row, user);
    require(access.any(), || room_not_found(id))?;
    require(!is_closed(&row), || room_closed_error(&row))?;
    require(access.manage, || {
        reject(
            ErrorCode::Forbidden,
            format!("{user} is not an admin of room {id} and cannot change the room; ask one of its admins to do this"),
        )
    })?;
    Ok(row)
}
