//! Removes rooms whose admins are all revoked or have lost their keys. Nobody can sign a change of such a room, so a
//! cluster admin may remove it.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, room_not_found};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::log::RoomFree;
use unibus_proto::row::{DirectoryRow, MemberRow, RoomRow};
use unibus_proto::v1::{Reject, RoomRole, UserStatus};

use super::{access, bar, closing};
use crate::apply::Machine;
use crate::key::{Key, ordinal, range_of_room};
use crate::meta::{audit, user};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

fn working_admins(rows: &dyn Rows, room: RoomId) -> Vec<Handle> {
    let (from, to) = range_of_room(ordinal::MEMBER, room);
    let working = rows.scan(&from, &to, usize::MAX).into_iter().filter_map(|(key, row)| {
        let Key::Member(_, user) = Key::parse(&key)? else { return None };
        let admin = Some(rows::decode::<MemberRow>(&key, row))
            .filter(|member| bar::effective_role(member) == Some(RoomRole::Admin))?;
        let told = access::read_access_row(rows, false, user);
        // A shard has no fingerprint of a user whose access has never changed.
        let has_key = told.key_fingerprint.is_empty() || told.key_fingerprint == admin.key_fingerprint;
        user.parse::<Handle>().ok().filter(|_| has_key && told.status() != UserStatus::Revoked)
    });
    working.collect()
}

fn check_abandoned(rows: &dyn Rows, room: RoomId, subject: &str) -> Result<(), Reject> {
    let Some(admin) = working_admins(rows, room).into_iter().next() else { return Ok(()) };
    let message =
        format!("room {subject} still has a working admin; ask {admin} to run: unibusctl room remove {subject}");
    Err(reject(ErrorCode::Forbidden, message))
}

/// Removes a room in which no admin can sign changes any more. The cluster's metadata group applies the command first,
/// to check the cluster admin and write the audit entry. Only then is it proposed to the room's shard, so no such
/// removal goes unaudited.
pub(crate) fn remove_room(step: &mut Step<'_>, free: &RoomFree) -> Result<CommandReply, Reject> {
    let id = RoomId::from_bytes(&free.room_id).map_err(invalid)?;
    if step.group_id.is_meta() {
        user::require_admin_actor(step.rows, &free.actor)?;
        if let Some(entry) = rows::get::<DirectoryRow>(step.rows, &Key::Directory(id)) {
            audit::append_entry(
                step,
                audit::describe_room_removal("room.free", entry.subject, &free.actor, &free.origin),
                &done(),
            );
        }
        return Ok(done());
    }

    let mut room: RoomRow = rows::get(step.rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    if !closing::is_closed(&room) {
        check_abandoned(step.rows, id, &room.subject)?;
        closing::mark_room_removed(step, id, &mut room);
        super::save_with_retention(step, id, room);
    }
    Ok(done())
}

impl Machine {
    /// The admins of a room who are neither revoked nor barred, and still have the key that its roster names, ascending. Call it only
    /// on a shard.
    pub fn working_admins(&self, room: RoomId) -> Vec<Handle> {
        working_admins(self.rows(), room)
    }

    /// Fails if the room still has an admin who can sign changes, and so is not abandoned. Call it only on a shard.
    pub fn check_abandoned(&self, room: RoomId, subject: &str) -> Result<(), Reject> {
        check_abandoned(self.rows(), room, subject)
    }
}
