//! Records where a member's watches may begin. A new member is given the keyrings of a room's current values, and those
//! also open the values that they have replaced. A room that hides its history must therefore not serve earlier changes.

use unibus_proto::id::{Handle, RoomId};
use unibus_proto::row::{MemberRow, RoomRow, RosterRow};
use unibus_proto::v1::{RosterEvent, RosterOp};

use super::current_revision;
use crate::key::Key;
use crate::level::WATCH_FLOORS_LEVEL;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of roster events that an addition searches for the removal of the user's replaced key. The removal is
/// normally the previous event. If it is not found, the user's watches only get one more snapshot.
const RETURN_EVENTS_MAX: u64 = 16;

/// Returns the lowest position from which `user` may watch the room's state. The newest roster event of `room` adds the
/// user with the key `fingerprint`.
pub(crate) fn watch_floor_at_join(
    step: &Step<'_>,
    (id, room): (RoomId, &RoomRow),
    user: &Handle,
    fingerprint: &[u8; 32],
) -> u64 {
    let hides_history = room.policy.is_some_and(|policy| policy.encrypt && !policy.share_history);
    if step.group.feature_level < WATCH_FLOORS_LEVEL || !hides_history || !rows::exists(step.rows, &Key::RoomState(id))
    {
        return 0;
    }
    kept_watch_floor(step.rows, (id, room), user, fingerprint).unwrap_or_else(|| current_revision(&step.group))
}

/// Returns the floor that `user` had before their key was replaced, or `None` if the user does not return with a new key.
fn kept_watch_floor(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    user: &Handle,
    fingerprint: &[u8; 32],
) -> Option<u64> {
    for height in (room.roster_height.saturating_sub(RETURN_EVENTS_MAX)..room.roster_height).rev() {
        let row: RosterRow = rows::get(rows, &Key::Roster(id, height))?;
        let event: RosterEvent = row.entry?.event?.decode_unverified().ok()?;
        if event.subject_user == user.as_str() {
            let is_return = event.op() == RosterOp::Remove && event.returning_key[..] == fingerprint[..];
            return is_return.then_some(row.watch_floor);
        }
    }
    None
}

/// Saves the floor of `user` with the newest roster event of `room`, which removes the user so that they can return with
/// a new key. Call it before the member's row is deleted.
pub(crate) fn keep_watch_floor(step: &mut Step<'_>, (id, room): (RoomId, &RoomRow), user: &Handle) {
    let member = rows::get::<MemberRow>(step.rows, &Key::Member(id, user.as_str()));
    let watch_floor = member.map_or(0, |member| member.watch_floor);
    if watch_floor > 0 {
        let key = Key::Roster(id, room.roster_height);
        let row: RosterRow = rows::get(step.rows, &key).expect("the removal was just stored");
        rows::put(step.rows, &key, &RosterRow { watch_floor, ..row });
    }
}
