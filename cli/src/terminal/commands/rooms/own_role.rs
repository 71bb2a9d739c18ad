//! Finds out whether the caller is a room's only admin, or has lost that role because their key was replaced. This is
//! only advice from the nodes' unverified member lists, so the device remembers (pins) nothing about the rooms.

use futures::{StreamExt, stream};
use unibus_client::{Client, RoomSettings};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Room, RoomPolicy, RoomRole, UserStatus};

use crate::base::output::Output;
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::operations::rooms::{only_admin_advice, role_name};
use crate::operations::state::abbreviated_names;

/// Maximum number of rooms that are looked up concurrently.
const LOOKUP_CONCURRENCY: usize = 16;

/// A warning about a room in which the nodes list the caller as an admin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminWarning {
    /// The caller is the only admin who can still act.
    OnlyAdmin,
    /// The room's member list still has the caller's previous key, so the caller cannot administer the room.
    ReplacedKey,
}

/// Returns the warning, if any, about the caller's admin role in each of `rooms`, in the same order.
pub async fn admin_warnings(client: &Client, rooms: &[Room]) -> Vec<Option<AdminWarning>> {
    stream::iter(0..rooms.len())
        .map(|index| admin_warning(client, &rooms[index]))
        .buffered(LOOKUP_CONCURRENCY)
        .collect()
        .await
}

/// Returns the warning about the caller's admin role in `room`. Returns `None` if there is none, or if the members
/// cannot be listed.
pub async fn admin_warning(client: &Client, room: &Room) -> Option<AdminWarning> {
    if room.own_role() != RoomRole::Admin || is_scratch_room(&room.subject) {
        return None;
    }
    let subject: Subject = room.subject.parse().ok()?;
    let me = client.identity();
    let mut admins = client.members(&subject).await.ok()?;
    admins.retain(|member| member.role() == RoomRole::Admin);
    let own = admins.remove(admins.iter().position(|member| member.user == me.handle.as_str())?);
    if own.key_fingerprint[..] != sha256(me.user_key.as_bytes()) {
        return Some(AdminWarning::ReplacedKey);
    }

    for admin in admins {
        let user = client.user(&admin.user.parse().ok()?).await.ok()?;
        if user.status() == UserStatus::Active && admin.key_fingerprint[..] == sha256(&user.user_key) {
            return None;
        }
    }
    // A room for an agent's answers allows no third member, whatever its settings are.
    RoomSettings::new(RoomPolicy::default()).takes_spare_admin(&subject).then_some(AdminWarning::OnlyAdmin)
}

/// Formats the caller's role in `room` for a table. The remark "only admin" is added only on a terminal, so that
/// scripts get just the role's name.
pub fn role_text(room: &Room, mark: Option<AdminWarning>, out: Output) -> String {
    match mark {
        Some(AdminWarning::ReplacedKey) => "replaced key".into(),
        Some(AdminWarning::OnlyAdmin) if out.out_tty => "only admin".into(),
        _ => role_name(room.own_role()).into(),
    }
}

/// Prints a hint that lists the rooms whose only admin is the caller, with the remedy.
pub fn warn_if_only_admin(rooms: &[Room], marks: &[Option<AdminWarning>], out: Output) {
    let marked = rooms.iter().zip(marks).filter(|(_, mark)| **mark == Some(AdminWarning::OnlyAdmin));
    let names = abbreviated_names(marked.map(|(room, _)| &room.subject), "unibusctl room list --json");
    if !names.is_empty() {
        out.hint(only_admin_advice(&names));
    }
}
