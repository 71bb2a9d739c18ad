//! Starts new epochs (key generations) without a roster event. When a user or one of their devices is revoked, the
//! user's rooms start a new epoch, and refuse messages that are encrypted with the old keys. Stored rooms and rooms
//! with keyrings also do so after every change of a member's devices or status, so that writers miss no new reader.
//!
//! The user's shard numbers each revocation, and keeps a `Revocation` row until all the user's rooms have a new epoch.
//! The node that handles a revocation writes `EpochBumps` into each shard's log, and then `RevocationSettled` into the
//! log of the user's shard. If that node is interrupted, the leader of meta finishes the work. A room may therefore
//! learn of a revocation twice, or late.

use unibus_proto::fields::{invalid, parse, require_at_most};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::EPOCH_BUMPS_MAX;
use unibus_proto::log::{EpochBumps, RevocationSettled};
use unibus_proto::row::{MemberRow, RevocationRow, RoomRow};
use unibus_proto::v1::{EpochBump, Reject};

use crate::key::Key;
use crate::room::closing;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Records that a user of this shard, or one of their devices, was revoked, so that their rooms start a new epoch (a
/// new generation of encryption keys).
pub(crate) fn record_revocation(step: &mut Step<'_>, user: &str) {
    record_pending_epoch_change(step, user, false);
}

/// Records that a user's devices or status changed without a revocation. The user's rooms that store messages or use
/// keyrings must then start a new generation of encryption keys (an epoch).
pub(crate) fn record_reader_change(step: &mut Step<'_>, user: &str) {
    if step.has_keyrings_level() {
        let pending: Option<RevocationRow> = rows::get(step.rows, &Key::Revocation(user));
        record_pending_epoch_change(step, user, pending.is_none_or(|pending| pending.only_keyrings));
    }
}

fn record_pending_epoch_change(step: &mut Step<'_>, user: &str, only_keyrings: bool) {
    step.group.revocations += 1;
    rows::put(step.rows, &Key::Revocation(user), &RevocationRow { number: step.group.revocations, only_keyrings });
}

pub(crate) fn apply_epoch_bumps(step: &mut Step<'_>, bumps: &EpochBumps) -> Result<CommandReply, Reject> {
    let user: Handle = parse(&bumps.user)?;
    require_at_most(bumps.room_ids.len(), EPOCH_BUMPS_MAX, "rooms of a revocation")?;
    let rooms = bumps.room_ids.iter().map(|id| RoomId::from_bytes(id).map_err(invalid));
    for room in rooms.collect::<Result<Vec<_>, _>>()? {
        apply_revocation(step.rows, room, &user, bumps.revocation);
    }
    Ok(done())
}

/// Makes one room start a new generation of encryption keys after `user` or one of their devices was revoked. Does
/// nothing if the room has already handled this revocation, or if the user has left, which has changed the keys too.
fn apply_revocation(rows: &mut dyn Rows, id: RoomId, user: &Handle, revocation: u64) {
    let place = Key::Member(id, user.as_str());
    let Some(member) = rows::get::<MemberRow>(rows, &place).filter(|member| member.revocation < revocation) else {
        return;
    };
    let room: RoomRow = rows::get(rows, &Key::Room(id)).expect("a member's room exists");
    if closing::is_closed(&room) {
        return;
    }
    start_epoch(rows, id, room, user);
    rows::put(rows, &place, &MemberRow { revocation, ..member });
}

/// Starts a new epoch (a new generation of encryption keys) in a room, because the keys with which a user reads have
/// changed. Returns the room's new row.
pub(crate) fn start_epoch(rows: &mut dyn Rows, id: RoomId, mut room: RoomRow, user: &Handle) -> RoomRow {
    room.epoch += 1;
    let bump = EpochBump { epoch: room.epoch, from_sequence: room.next_sequence, user: user.to_string() };
    rows::put(rows, &Key::EpochBump(id, room.epoch), &bump);
    rows::put(rows, &Key::Room(id), &room);
    room
}

/// Deletes a user's pending revocation after all the user's rooms have switched to new encryption keys. Does nothing if
/// a later revocation is pending.
pub(crate) fn clear_pending_revocation(
    step: &mut Step<'_>,
    settled: &RevocationSettled,
) -> Result<CommandReply, Reject> {
    let place = Key::Revocation(&settled.user);
    if rows::get::<RevocationRow>(step.rows, &place).is_some_and(|row| row.number == settled.revocation) {
        rows::delete(step.rows, &place);
    }
    Ok(done())
}
