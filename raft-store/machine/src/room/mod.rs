//! Creates and changes rooms in their shard. Each change is a signed roster event, which gets a sequence number like a
//! message. Only the event with which the spare admin joins a new room shares the sequence of the creation.

pub(crate) mod abandoned;
pub(crate) mod access;
pub(crate) mod action;
pub(crate) mod bar;
pub(crate) mod capacity;
pub(crate) mod closing;
pub(crate) mod copy;
pub(crate) mod envelopes;
pub(crate) mod epoch;
pub(crate) mod files;
pub(crate) mod gaps;
pub(crate) mod id_window;
mod preview;
pub(crate) mod purge;
pub(crate) mod retention;
pub(crate) mod rollback;
pub(crate) mod roster;
pub(crate) mod roster_index;
pub(crate) mod spans;
pub(crate) mod timeline;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{reject, require};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::log::{RoomCreate, RoomReply, RosterAppend, RosterReply};
use unibus_proto::position::Sequence;
use unibus_proto::row::{GroupRow, MemberRow, RoomRow, RosterRow};
use unibus_proto::v1::{ActorProof, Reject, RoomRole, RosterEntry, RosterEvent, Signed, delivery};
use unibus_trust::{
    RosterChange, RosterCheck, RosterEffect, devices_ended_by, room_closed_error, verify_create, verify_spare_admin,
};

use crate::consumer::filter;
use crate::e2e::keyring::invitees;
use crate::event::Event;
use crate::key::Key;
use crate::level::{ENVELOPES_LEVEL, GUESTS_LEVEL, ID_WINDOW_LEVEL, KEY_ENDS_LEVEL};
use crate::publish::ids;
use crate::room::roster::verify_roster;
use crate::room::timeline::Appender;
use crate::rows::{self, Rows};
use crate::state;
use crate::step::{CommandReply, Step};

/// Returns whether the room is ephemeral: its messages are delivered but not stored. Its members and settings are still
/// stored.
pub fn is_ephemeral(room: &RoomRow) -> bool {
    room.policy.is_some_and(|policy| !policy.persist)
}

/// Returns the number of sequences that the room's roster events have taken. Until its first message, that is the room's
/// next sequence.
pub(crate) fn roster_sequence_count(room: &RoomRow) -> u64 {
    room.roster_height + 1 - u64::from(room.spare_admin_at_creation)
}

pub(crate) fn create_room(step: &mut Step<'_>, create: RoomCreate) -> Result<CommandReply, Reject> {
    let (event, actor) = (create.event.unwrap_or_default(), create.actor.unwrap_or_default());
    let creation = verify_create(step.cluster, &event, &actor)?;
    let room = creation.room;
    if let Some(row) = rows::get::<RoomRow>(step.rows, &Key::Room(room)) {
        require(first_event_hash(step.rows, room) == Some(creation.hash), || {
            reject(ErrorCode::AlreadyExists, format!("room id {room} belongs to another room; mint a new id"))
        })?;
        require(!closing::is_closed(&row), || room_closed_error(&row))?;
        return Ok(room_reply(room, false));
    }
    roster::check_level(&creation, step.group.feature_level)?;
    // Meta's level decides whether a node proposes this event. The shard's own level may still be behind.
    let spare_admin = match create.spare_admin {
        Some(addition) => Some((verify_spare_admin(step.cluster, &creation, &addition, &actor)?, addition)),
        None => None,
    };

    let mut row = creation.to_room(step.now());
    // An older node that proposed the event does not know this setting, and replicas of its version would ignore it.
    row.until_acked &= create.until_acked;
    row.keyrings &= step.has_keyrings_level();
    row.guests &= step.group.feature_level >= GUESTS_LEVEL;
    row.hides_ids &= step.group.feature_level >= ENVELOPES_LEVEL;
    if step.group.feature_level < ID_WINDOW_LEVEL {
        row.id_window_ms = 0;
    }
    step.group.rooms += 1;
    step.events.push(Event::RoomCreated { room });
    let sequence = append_roster_event(step, room, &mut row, 0, event, actor.clone());
    put_member(step, room, creation.creator, RoomRole::Admin, &creation.fingerprint, sequence, 0);
    filter::create_matching_consumers(step, (room, &mut row), None);
    save_with_retention(step, room, row);

    if let Some((change, addition)) = spare_admin {
        apply_roster_change(step, change, addition, actor, Place::AtCreation);
    }
    Ok(room_reply(room, true))
}

fn first_event_hash(rows: &dyn Rows, room: RoomId) -> Option<[u8; 32]> {
    let entry = rows::get::<RosterRow>(rows, &Key::Roster(room, 0))?.entry?;
    Some(entry.event?.payload_hash())
}

fn room_reply(room: RoomId, created: bool) -> CommandReply {
    CommandReply::Room(RoomReply { room_id: room.to_bytes(), created, shard: 0 })
}

pub(crate) fn append_roster(step: &mut Step<'_>, append: RosterAppend) -> Result<CommandReply, Reject> {
    let (event, actor) = (append.event.unwrap_or_default(), append.actor.unwrap_or_default());
    let sequence = match verify_roster(step.rows, step.cluster, &event, &actor, step.now())? {
        RosterCheck::Known(sequence) => sequence,
        RosterCheck::Next(mut change) => {
            // Replicas of older versions ignore the settings that they do not know.
            if let RosterEffect::Policy { until_acked, keyrings, guests, id_window_ms, .. } = &mut change.effect {
                *until_acked = until_acked.filter(|_| append.until_acked);
                *keyrings = keyrings.filter(|_| step.has_keyrings_level());
                *guests = guests.filter(|_| step.group.feature_level >= GUESTS_LEVEL);
                *id_window_ms = id_window_ms.filter(|_| step.group.feature_level >= ID_WINDOW_LEVEL);
            }
            apply_roster_change(step, change, event, actor, Place::Next)
        }
    };
    Ok(CommandReply::Roster(RosterReply { sequence: sequence.0 }))
}

/// The place of a roster event on its room's timeline.
#[derive(Clone, Copy)]
enum Place {
    /// The event takes the next sequence.
    Next,
    /// The event shares sequence 0 with the creation, and is not delivered.
    AtCreation,
}

fn apply_roster_change(
    step: &mut Step<'_>,
    change: RosterChange,
    event: Signed,
    actor: ActorProof,
    place: Place,
) -> Sequence {
    let room = change.room;
    let mut row: RoomRow = rows::get(step.rows, &Key::Room(room)).expect("a checked event's room exists");
    let was_queue = row.until_acked;
    let earlier_window_ms = id_window::id_window_ms(&row);
    let document: RosterEvent = event.decode_unverified().unwrap_or_default();
    record_ended_devices(step, room, &document);
    let sequence = match place {
        Place::Next => append_roster_event(step, room, &mut row, change.height, event, actor),
        Place::AtCreation => {
            let entry = RosterEntry { event: Some(event), actor: Some(actor), sequence: 0 };
            rows::put(step.rows, &Key::Roster(room, change.height), &RosterRow { entry: Some(entry), watch_floor: 0 });
            row.spare_admin_at_creation = true;
            Sequence(0)
        }
    };
    change.apply_to(&mut row);

    let may_give_access = matches!(change.effect, RosterEffect::Add { .. } | RosterEffect::Role { .. });
    match change.effect {
        RosterEffect::Add { user, role, fingerprint } => {
            let watch_floor = state::joins::watch_floor_at_join(step, (room, &row), &user, &fingerprint);
            put_member(step, room, user.clone(), role, &fingerprint, sequence, watch_floor);
            invitees::settle_joined_invitee(step, (room, &row), &user, None);
            filter::create_matching_consumers(step, (room, &mut row), Some(&user));
            filter::create_work_queue_consumers(step, (room, &mut row), Some(&user));
        }
        RosterEffect::End { user, .. } => {
            if !document.returning_key.is_empty() {
                state::joins::keep_watch_floor(step, (room, &row), &user);
            }
            rows::delete(step.rows, &Key::Member(room, user.as_str()));
            step.events.push(Event::MemberChanged { room, user, role: None });
        }
        RosterEffect::Role { user, role, .. } => {
            let held = bar::read_effective_member(step.rows, room, user.as_str()).map(|member| member.role());
            bar::clear_after_role_event(step, (room, &mut row), &user, &document);
            put_member_role(step, room, user.clone(), role);
            if held.is_none() {
                filter::create_matching_consumers(step, (room, &mut row), Some(&user));
            }
            if held <= Some(RoomRole::Reader) {
                filter::create_work_queue_consumers(step, (room, &mut row), Some(&user));
            }
        }
        RosterEffect::Policy { .. } => {
            id_window::record_change(&mut row, earlier_window_ms, step.now());
            ids::check_soon(step, room);
            if !was_queue {
                // Jobs that were finished meanwhile were not recorded.
                row.swept_to = 0;
                row.unswept.clear();
                files::protect_untracked_parts(step, (room, &mut row), sequence.0);
                filter::create_work_queue_consumers(step, (room, &mut row), None);
            }
        }
        RosterEffect::Close => closing::mark_room_removed(step, room, &mut row),
    }
    // The event may have ended a member whose consumer was behind the others.
    retention::schedule_queue_check(step, (room, &mut row));
    save_with_retention(step, room, row);
    if may_give_access {
        state::suspension::resume_schedules_in_room(step, room);
    }
    sequence
}

/// Records the devices that a verified event names as revoked.
fn record_ended_devices(step: &mut Step<'_>, room: RoomId, event: &RosterEvent) {
    if rows::get::<GroupRow>(step.rows, &Key::Group).is_some_and(|group| group.feature_level >= KEY_ENDS_LEVEL) {
        devices_ended_by(event).for_each(|device| rows::put(step.rows, &Key::EndedDevice(room, device), &()));
    }
}

/// Appends a signed change of members or settings (a roster event) to a room. The event takes the next sequence and is
/// delivered like a message. It is also stored in the room's list of such events, at the index `height`.
fn append_roster_event(
    step: &mut Step<'_>,
    room: RoomId,
    row: &mut RoomRow,
    height: u64,
    event: Signed,
    actor: ActorProof,
) -> Sequence {
    let entry = RosterEntry { event: Some(event), actor: Some(actor), sequence: row.next_sequence };
    rows::put(step.rows, &Key::Roster(room, height), &RosterRow { entry: Some(entry.clone()), watch_floor: 0 });
    let mut appender = Appender::default();
    let sequence = appender.push(row, step.now(), delivery::Entry::Roster(entry));
    appender.finish(step, room, row);
    sequence
}

/// Applies retention to the room and writes its row.
pub(crate) fn save_with_retention(step: &mut Step<'_>, room: RoomId, mut row: RoomRow) {
    let mut budget = retention::DeletionBudget::default();
    retention::enforce_and_update_consumers(step, (room, &mut row), &mut budget);
    rows::put(step.rows, &Key::Room(room), &row);
    budget.finish(step);
}

fn put_member(
    step: &mut Step<'_>,
    room: RoomId,
    user: Handle,
    role: RoomRole,
    fingerprint: &[u8; 32],
    since: Sequence,
    watch_floor: u64,
) {
    let row = MemberRow {
        role: role.into(),
        key_fingerprint: fingerprint.to_vec().into(),
        since_sequence: since.0,
        watch_floor,
        ..MemberRow::default()
    };
    rows::put(step.rows, &Key::Member(room, user.as_str()), &row);
    step.events.push(Event::MemberChanged { room, user, role: Some(role) });
}

fn put_member_role(step: &mut Step<'_>, room: RoomId, user: Handle, role: RoomRole) {
    let key = Key::Member(room, user.as_str());
    let row: MemberRow = rows::get(step.rows, &key).expect("a checked event's member exists");
    let row = MemberRow { role: role.into(), ..row };
    rows::put(step.rows, &key, &row);
    step.events.push(Event::MemberChanged { room, user, role: bar::effective_role(&row) });
}
