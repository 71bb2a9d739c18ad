//! Quotas. The room directory enforces the limit on the number of rooms per user. The limit on a room's size is
//! enforced before a publish is proposed, because by the time `apply` could refuse a message, it already takes space in
//! the Raft log.

use std::collections::BTreeMap;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, require_at_most};
use unibus_proto::limits::ROOM_QUOTAS_MAX;
use unibus_proto::log::QuotaSet;
use unibus_proto::reason::phrase::TOO_MANY_ROOMS;
use unibus_proto::row::{DirectoryRow, RoomCountRow};
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::quota_change::Quota;
use unibus_proto::v1::{Quotas, Reject};

use crate::apply::Machine;
use crate::invariants::{self, check_each_row, ensure};
use crate::key::{Key, ordinal};
use crate::meta::user;
use crate::request::run_audited_once;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

impl Machine {
    /// Returns the cluster's limits on the size of rooms and on the number of rooms per user. Call it only on the
    /// cluster's metadata group.
    pub fn quotas(&self) -> Quotas {
        load_quotas(self.rows())
    }
}

fn load_quotas(rows: &dyn Rows) -> Quotas {
    rows::get(rows, &Key::Quotas).unwrap_or_default()
}

pub(crate) fn set_quota(step: &mut Step<'_>, set: &QuotaSet) -> Result<CommandReply, Reject> {
    run_audited_once(step, set, |step| {
        user::require_admin_actor(step.rows, &set.actor)?;
        let change = set.change.as_ref().filter(|change| change.quota.is_some());
        let change = change.ok_or_else(|| invalid("quota: not set, expected `room` or `rooms_per_user`"))?;
        if let Some(Quota::Room(quota)) = &change.quota {
            parse::<SubjectFilter>(&quota.filter)?;
        }

        let mut quotas = load_quotas(step.rows);
        quotas.change(change);
        require_at_most(quotas.rooms.len(), ROOM_QUOTAS_MAX, "filters with a quota")?;
        rows::put(step.rows, &Key::Quotas, &quotas);
        Ok(done())
    })
}

fn count_rooms_created_by(rows: &dyn Rows, creator: &str) -> u64 {
    rows::get::<RoomCountRow>(rows, &Key::RoomCount(creator)).map_or(0, |row| row.count)
}

/// Counts a new room against the quota of its creator, or refuses it.
pub(crate) fn charge_room_quota(rows: &mut dyn Rows, creator: &str) -> Result<(), Reject> {
    let count = count_rooms_created_by(rows, creator);
    let limit = load_quotas(rows).rooms_per_user;
    let is_admin = user::find_user(rows, creator).is_some_and(|user| user::is_active_admin(&user));
    require(limit == 0 || count < limit || is_admin, || {
        let message = format!(
            "{creator} has created {count} of the existing rooms, and {TOO_MANY_ROOMS} {limit}; remove rooms, \
             or ask an admin of the cluster to raise the quota: `unibusctl policy quota --rooms-per-user ROOMS`"
        );
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    rows::put(rows, &Key::RoomCount(creator), &RoomCountRow { count: count + 1 });
    Ok(())
}

/// Decrements the number of rooms that count against the quota of `creator`, after one was removed.
pub(crate) fn release_room_quota(rows: &mut dyn Rows, creator: &str) {
    match count_rooms_created_by(rows, creator) {
        0 => {}
        1 => rows::delete(rows, &Key::RoomCount(creator)),
        count => rows::put(rows, &Key::RoomCount(creator), &RoomCountRow { count: count - 1 }),
    }
}

/// Checks that each user's room count equals the number of rooms in the directory that the user created.
pub(crate) fn check_invariants(rows: &dyn Rows) -> invariants::Result {
    let mut created = BTreeMap::<String, u64>::new();
    check_each_row::<DirectoryRow>(rows, &[ordinal::DIRECTORY], |_, row| {
        *created.entry(row.creator).or_default() += 1;
        Ok(())
    })?;
    created.remove("");
    check_each_row::<RoomCountRow>(rows, &[ordinal::ROOM_COUNT], |key, row| {
        let Key::RoomCount(creator) = key else { return Ok(()) };
        let found = created.remove(creator);
        ensure(found == Some(row.count), || format!("{found:?} rooms, counted {}", row.count))
    })?;
    ensure(created.is_empty(), || format!("rooms that are not counted: {created:?}"))
}
