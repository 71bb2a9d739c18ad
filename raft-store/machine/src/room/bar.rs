//! Bars, with which the opening of a restored cluster enforces a removal or demotion that the restore has lost.
//!
//! The signed event cannot be replayed, because it does not continue the restored roster. The member therefore stays in
//! the roster with their role, and the shard treats them as if they had the lower one.

use unibus_proto::fields::{invalid, parse};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::log::MemberBar;
use unibus_proto::row::{MemberRow, RoomRow};
use unibus_proto::v1::{Reject, RoomRole, RosterEvent};
use unibus_trust::mutants;

use crate::event::Event;
use crate::key::Key;
use crate::room::{self, closing, epoch, retention};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Returns the role that a member can exercise, or `None` if the member is barred from the room.
pub fn effective_role(member: &MemberRow) -> Option<RoomRole> {
    if member.barred_to.is_none() || mutants::is(mutants::BAR_IGNORED) {
        return Some(member.role());
    }
    Some(member.role().min(member.barred_to())).filter(|role| *role != RoomRole::Unspecified)
}

/// Reads a membership with its effective role. Returns `None` if the user is no member, or is barred from the room.
pub(crate) fn read_effective_member(rows: &dyn Rows, room: RoomId, user: &str) -> Option<MemberRow> {
    let member: MemberRow = rows::get(rows, &Key::Member(room, user))?;
    Some(MemberRow { role: effective_role(&member)?.into(), ..member })
}

/// Lowers a member's effective role. Does nothing if the room or the membership is gone, or the role is that low already.
pub(crate) fn bar_member(step: &mut Step<'_>, bar: &MemberBar) -> Result<CommandReply, Reject> {
    let id = RoomId::from_bytes(&bar.room_id).map_err(invalid)?;
    let user: Handle = parse(&bar.user)?;
    let role = RoomRole::try_from(bar.role).map_err(|_| invalid(format!("room role {}: unknown", bar.role)))?;
    let place = Key::Member(id, user.as_str());
    let is_lowered = |member: &MemberRow| {
        member.since_sequence == bar.since_sequence && effective_role(member).is_some_and(|held| role < held)
    };
    let Some(member) = rows::get::<MemberRow>(step.rows, &place).filter(is_lowered) else { return Ok(done()) };
    let mut row: RoomRow = rows::get(step.rows, &Key::Room(id)).expect("a member's room exists");
    if closing::is_closed(&row) {
        return Ok(done());
    }

    let member = MemberRow { barred_to: Some(role.into()), ..member };
    rows::put(step.rows, &place, &member);
    step.events.push(Event::MemberChanged { room: id, user: user.clone(), role: effective_role(&member) });
    start_epoch(step, (id, &mut row), &user);
    // The member's consumer may have been behind the others.
    retention::schedule_queue_check(step, (id, &mut row));
    room::save_with_retention(step, id, row);
    Ok(done())
}

/// Clears the bar of the member whose role a verified event sets. An event that only ends devices repeats the role in
/// the roster, and leaves the bar. The caller saves `room`.
pub(crate) fn clear_after_role_event(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    user: &Handle,
    event: &RosterEvent,
) {
    let place = Key::Member(id, user.as_str());
    let Some(member) = rows::get::<MemberRow>(step.rows, &place).filter(|it| it.barred_to.is_some()) else { return };
    if !event.ended_devices.is_empty() || event.actor_user == user.as_str() {
        return;
    }
    if effective_role(&member).is_none() {
        // Writers have left the member out of their current keys.
        start_epoch(step, (id, room), user);
    }
    rows::put(step.rows, &place, &MemberRow { barred_to: None, ..member });
}

fn start_epoch(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow), user: &Handle) {
    if room.policy.is_some_and(|policy| policy.encrypt) {
        *room = epoch::start_epoch(step.rows, id, room.clone(), user);
    }
}
