//! Lists rooms, and formats their properties. [`settings`] creates and updates rooms, [`member`] changes their members,
//! and [`delete`] removes rooms and messages.

pub mod delete;
pub mod impact;
pub mod member;
pub mod own_rooms;
pub mod settings;
pub mod usage;

use std::sync::atomic::{AtomicUsize, Ordering};

use unibus_client::Client;
use unibus_client::internal::list_up_to;
use unibus_proto::id::RoomId;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{Room, RoomPolicy, RoomRole, RosterEvent, RosterOp};

use self::own_rooms::is_scratch_room;
use crate::base::exit::Result;
use crate::base::output::{bytes, hex, thousands};
use crate::base::time::exact_duration;
use crate::session::During;

/// One page of the list of rooms.
pub struct RoomPage {
    /// The rooms, by subject.
    pub rooms: Vec<Room>,
    /// The token of the next page; empty after the last one.
    pub token: String,
    /// Number of rooms that were left out of the page because they are temporary rooms of `unibusctl check` or `bench`.
    pub left_out: usize,
}

/// Lists up to `limit` rooms, starting at the page `token`. The rooms of `check` and `bench` are omitted unless `all`
/// is true or the filter names them.
pub async fn page(
    client: &Client,
    filter: Option<&SubjectFilter>,
    token: String,
    limit: u32,
    all: bool,
) -> Result<RoomPage> {
    let with_own = all || filter.is_some_and(names_scratch_rooms);
    let left_out = &AtomicUsize::new(0);
    let fetch = |token: String, size| async move {
        let (mut page, next) = client.list_rooms_page(filter, size, &token).await?;
        let found = page.len();
        page.retain(|room| with_own || !is_scratch_room(&room.subject));
        left_out.fetch_add(found - page.len(), Ordering::Relaxed);
        Ok((page, next))
    };
    let (mut rooms, token) = list_up_to(limit as usize, token, fetch).await.during("list rooms")?;
    rooms.truncate(limit as usize);
    Ok(RoomPage { rooms, token, left_out: left_out.load(Ordering::Relaxed) })
}

/// Returns whether a filter explicitly selects the temporary rooms that `unibusctl check` or `bench` creates.
fn names_scratch_rooms(filter: &SubjectFilter) -> bool {
    ["check.", "bench."].iter().any(|beginning| filter.as_str().starts_with(beginning))
}

/// Describes a room's retention limits for the user. `until_acked` is true for a work queue.
pub fn describe_retention(policy: &RoomPolicy, until_acked: bool) -> String {
    if !policy.persist {
        return "nothing but the roster: messages go to the current subscribers".into();
    }
    let retention = policy.retention.unwrap_or_default();
    let mut words = Vec::new();
    if until_acked {
        words.push("until acknowledged".into());
    }
    if retention.max_age_ms > 0 {
        words.push(exact_duration(retention.max_age_ms));
    }
    if retention.max_bytes > 0 {
        words.push(bytes(retention.max_bytes));
    }
    if retention.max_messages > 0 {
        words.push(format!("{} entries", thousands(retention.max_messages)));
    }
    if words.is_empty() { "everything".into() } else { words.join(", ") }
}

/// Returns the time for which a room remembers a message id, in milliseconds, or `None` for an ephemeral room.
pub fn id_window_ms(room: &Room) -> Option<u64> {
    room.policy.is_some_and(|policy| policy.persist).then_some(room.id_window_ms)
}

/// Returns `keyrings` or `forward-secret`, depending on how an encrypted room distributes its keys. `None` for a
/// plaintext room.
pub fn kind_of_keys(room: &Room) -> Option<&'static str> {
    let kind = if room.keyrings { "keyrings" } else { "forward-secret" };
    room.policy.is_some_and(|policy| policy.encrypt).then_some(kind)
}

/// The id of a room as text.
pub fn room_id(room: &Room) -> String {
    RoomId::from_bytes(&room.room_id).map_or_else(|_| hex(&room.room_id), |id| id.to_string())
}

/// Returns the display name of a role in a room.
pub fn role_name(role: RoomRole) -> &'static str {
    match role {
        RoomRole::Unspecified => "none",
        RoomRole::Reader => "reader",
        RoomRole::Member => "member",
        RoomRole::Admin => "admin",
    }
}

/// Returns the note that advises the only admin of `rooms` to add a second admin.
pub fn only_admin_advice(rooms: &str) -> String {
    format!(
        "note: you are the only admin of {rooms}; so that a room outlives your key, run: unibusctl room member add \
         SUBJECT USER --role admin"
    )
}

/// Describes a change of a room's members or settings, such as "added bob as member", without naming who made it.
pub fn describe_roster_event(event: &RosterEvent) -> String {
    let user = &event.subject_user;
    let role = role_name(event.role());
    match event.op() {
        RosterOp::Unspecified => "unknown roster event".into(),
        RosterOp::Create => format!("made the room {}", event.subject),
        RosterOp::Add if event.invitation.is_some() => format!("{user} joined as {role}, by invitation"),
        RosterOp::Add => format!("added {user} as {role}"),
        RosterOp::Remove => format!("removed {user}"),
        RosterOp::Leave => format!("{user} left"),
        RosterOp::Role if !event.ended_devices.is_empty() => format!("recorded that a device of {user} is revoked"),
        RosterOp::Role => format!("made {user} {role}"),
        RosterOp::Policy => "changed the policy".into(),
        RosterOp::Close => "removed the room".into(),
    }
}
