//! Suspending schedules, and resuming those whose author has regained the right to publish.
//!
//! Each change that may grant access starts a *review*, which goes through the rooms that have suspended schedules. If
//! one log entry cannot finish the review, it stores its position as a deadline, and the next tick continues.

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::limits::ENTRY_BYTES_TARGET;
use unibus_proto::row::{GroupRow, RoomRow, RoomStateRow, StateSize};
use unibus_proto::v1::{Quotas, RoomPolicy, StateEntry, StateKind};

use super::{RoomState, due, entry_key, keyring_of, schedule};
use crate::apply::Machine;
use crate::key::{self, Key, ordinal};
use crate::level::SUCCESSION_LEVEL;
use crate::room::{access, closing, retention};
use crate::rows::{self, Rows};
use crate::step::Step;

/// A schedule is suspended for lack of space only once its room exceeds twice its quota plus this many bytes. Unlike a
/// publisher, a schedule cannot wait for space, and a work queue with a quota is often full. With a small quota, this
/// margin covers the messages that publishers have in flight.
const QUOTA_MARGIN_BYTES: u64 = 16 << 20;

fn lost_access_reason(user: &str) -> String {
    format!("{user} may no longer publish in the room")
}

/// Returns the reason why a schedule must be suspended, or `None` if it may fire.
pub(super) fn suspension_reason(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    entry: &StateEntry,
    quotas: Option<&Quotas>,
    revoked_devices: &[Bytes],
) -> Option<String> {
    let user = &entry.user;
    let access = access::rights_in_room(rows, id, room, user);
    let is_encrypted = room.policy.is_some_and(|policy| policy.encrypt);
    // The limit at which a queue's publishers wait does not hold back schedules, so it does not replace the quota.
    let level = rows::get::<GroupRow>(rows, &Key::Group).map_or(0, |group| group.feature_level);
    let policy =
        room.policy.map(|policy| RoomPolicy { retention: Some(retention::deleting_limits(room, level)), ..policy });
    let quota = quotas.and_then(|quotas| quotas.limit(&room.subject, policy));
    if closing::is_closed(room) {
        Some("the room was removed".into())
    } else if !access.may_write_state(room) {
        Some(lost_access_reason(user))
    } else if revoked_devices.contains(&entry.device_id) {
        Some(format!("the device of {user} that put it was revoked"))
    } else if is_encrypted && keyring_of(Some(entry)).is_empty() {
        Some("it was put before the room was encrypted".into())
    } else if quota.is_some_and(|quota| room.size_bytes.saturating_sub(QUOTA_MARGIN_BYTES) / 2 > quota) {
        Some("the room had grown to more than twice its quota".into())
    } else {
        None
    }
}

fn has_suspended_schedules(size: Option<StateSize>) -> bool {
    size.is_some_and(|size| size.suspended > 0)
}

/// Starts a review that resumes the shard's suspended schedules where possible. Call it after a user's status, role or
/// grants have changed.
pub(crate) fn resume_schedules_in_shard(step: &mut Step<'_>) {
    resume_schedules_from(step, RoomId([0; 16]), "");
}

/// Starts a review that resumes a room's suspended schedules where possible. Call it after the room's members have
/// changed.
pub(crate) fn resume_schedules_in_room(step: &mut Step<'_>, room: RoomId) {
    if has_suspended_schedules(RoomState::load(step.rows, room).row.size) {
        resume_schedules_from(step, room, "");
    }
}

/// Resumes the suspended schedules whose authors have regained access. Starts after the schedule `after` in the room
/// `first`, and continues with all later rooms, up to the limit for one log entry.
pub(super) fn resume_schedules_from(step: &mut Step<'_>, first: RoomId, after: &str) {
    if step.group.feature_level < SUCCESSION_LEVEL
        || !has_suspended_schedules(step.group.state.and_then(|state| state.size))
    {
        return;
    }
    let rows_max = step.limits.tick_rows;
    let (_, end) = key::range_of_kind(ordinal::ROOM_STATE);
    let mut handled = 0;
    let mut bytes = 0;
    for (key, row) in step.rows.scan(&Key::RoomState(first).encode(), &end, rows_max + 1) {
        let Some(Key::RoomState(room)) = Key::parse(&key) else { continue };
        let is_affected = has_suspended_schedules(rows::decode::<RoomStateRow>(&key, row).size);
        let (_, to) = key::range_of(&entry_key(room, StateKind::Schedule, "").encode());
        let mut last = if room == first { after.to_owned() } else { String::new() };
        loop {
            if handled >= rows_max || bytes >= ENTRY_BYTES_TARGET {
                return rows::put(step.rows, &due::suspension_review_key(room, &last), &());
            }
            handled += 1;
            let from = key::after(&entry_key(room, StateKind::Schedule, &last));
            let Some((key, row)) = is_affected.then(|| step.rows.scan(&from, &to, 1).pop()).flatten() else { break };
            bytes += row.len();
            let entry: StateEntry = rows::decode(&key, row);
            resume_if_authorized(step, room, &entry);
            last = entry.name;
        }
    }
}

/// Resumes a schedule that was suspended for lost access, if its author may publish again. Quotas and revoked devices
/// are unknown to the shard, so the tick checks them before the schedule fires.
fn resume_if_authorized(step: &mut Step<'_>, id: RoomId, entry: &StateEntry) {
    if entry.suspended != lost_access_reason(&entry.user) {
        return;
    }
    let room: RoomRow = rows::get(step.rows, &Key::Room(id)).expect("a schedule has its room");
    if suspension_reason(step.rows, (id, &room), entry, None, &[]).is_none() {
        let mut state = RoomState::load(step.rows, id);
        schedule::resume_schedule(step, &mut state, entry);
        state.save(step);
    }
}

impl Machine {
    /// Returns the reason why a schedule is suspended, or would be if it were due now. Call it only on a shard.
    pub fn suspension(
        &self,
        room: RoomId,
        entry: &StateEntry,
        quotas: &Quotas,
        revoked_devices: &[Bytes],
    ) -> Option<String> {
        if !entry.suspended.is_empty() {
            return Some(entry.suspended.clone());
        }
        suspension_reason(self.rows(), (room, &self.room(room)?), entry, Some(quotas), revoked_devices)
    }
}
