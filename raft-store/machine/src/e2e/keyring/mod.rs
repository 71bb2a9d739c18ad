//! Keyrings: the secrets under which devices seal their session keys. A shard keeps each keyring of a room, wrapped for
//! every reader, for as long as a retained message needs it. The protocol is in `docs/internals/keyrings.md`.
//!
//! This file stores keyrings and wraps. `uses.rs` makes sure that a stored message has its keys, and `entries.rs`
//! does the same for state. `collect.rs` deletes keys that nothing needs, `views.rs` reads them, and `check.rs` has the
//! invariants.

mod check;
mod collect;
pub(crate) mod entries;
pub(crate) mod invitees;
mod uses;
mod views;

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse_hash, reject, require, require_at_most, room_not_found};
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::limits::{KEYRINGS_PER_DAY_MAX, WRAP_BYTES_MAX, WRAPS_PER_REQUEST_MAX};
use unibus_proto::log::WrapsAdd;
use unibus_proto::row::{GroupRow, KeyringRow, MemberRow, NewestKeyring, RoomRow, WrapRow, WriterRow};
use unibus_proto::signed::sha256;
use unibus_proto::state::SCHEDULE_KEYRING_MARK;
use unibus_proto::v1::{ActorProof, Keyring, KeyringTerms, PutKeyringRequest, Reject, Wrap};
use unibus_trust::room_closed_error;
use unibus_trust::{VerifiedKeyring, mutants, shares_waiting_jobs, uses_keyrings, uses_naming_key, verify_keyring};

pub(crate) use check::check_invariants;
pub(crate) use collect::{delete_keyring_if_unused, delete_ticket_if_unused};
pub(crate) use uses::KeyringUseCache;

use crate::consumer;
use crate::e2e::keys;
use crate::key::Key;
use crate::level::{ENVELOPES_LEVEL, KEYRING_QUOTAS_LEVEL, REOPENED_JOBS_LEVEL, STATE_LEVEL};
use crate::room::access::{self, RoomAccess};
use crate::room::bar;
use crate::room::{closing, envelopes};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// Returns whether users with a publish grant may write to this encrypted room as guests. That requires keyrings,
/// because writing under a keyring needs only the members' public keys.
pub fn takes_guests(room: &RoomRow) -> bool {
    room.guests && uses_keyrings(room)
}

/// Decodes a stored keyring's terms: the signed conditions under which it is valid, such as the room's roster and
/// epoch.
fn decode_keyring_terms(row: &KeyringRow) -> KeyringTerms {
    let keyring = row.keyring.as_ref().and_then(|signed| signed.decode_unverified::<Keyring>().ok());
    keyring.and_then(|keyring| keyring.terms).unwrap_or_default()
}

/// Returns whether a keyring was made for the room's current members and key generation (epoch), and since the last
/// recovery or restore. `terms` are the keyring's signed conditions.
fn is_for_current_readers(terms: &KeyringTerms, group: &GroupRow, room: &RoomRow) -> bool {
    let has_roster = terms.roster_hash == room.roster_hash || mutants::is(mutants::OLD_KEYRING_ACCEPTED);
    let takes_keyring = if holds_naming_key(group, terms) { uses_naming_key(room) } else { uses_keyrings(room) };
    takes_keyring && has_roster && terms.epoch == room.epoch && terms.recovered_ms == group.recovered_ms
}

/// Returns whether a keyring is meant for encrypting keys, locks and schedules. Always false below [`STATE_LEVEL`],
/// where replicas ignore the keyring's flag `is_for_state`.
fn encrypts_room_state(group: &GroupRow, terms: &KeyringTerms) -> bool {
    terms.is_for_state && group.feature_level >= STATE_LEVEL
}

/// Returns whether a keyring is a naming keyring. Replicas ignore that flag below [`ENVELOPES_LEVEL`].
fn holds_naming_key(group: &GroupRow, terms: &KeyringTerms) -> bool {
    terms.is_for_state && terms.is_for_names && group.feature_level >= ENVELOPES_LEVEL
}

pub(crate) fn put_keyring(step: &mut Step<'_>, put: PutKeyringRequest) -> Result<CommandReply, Reject> {
    let signed = put.keyring.unwrap_or_default();
    let actor = put.actor.unwrap_or_default();
    let keyring = verify_keyring(step.cluster, &signed, &actor)?;
    let room = authorize_keyring_writer(step, &keyring, &actor)?;
    let is_naming = holds_naming_key(&step.group, &keyring.terms);
    if is_naming {
        envelopes::check_naming_keyring(step, &room, &keyring.id, &put.replaces)?;
    }
    let wraps = parse_wraps(put.wraps)?;
    require(wraps.iter().all(|wrap| wrap.keyring == keyring.id), || invalid("wraps: one is of another keyring"))?;

    let place = Key::Keyring(keyring.room, keyring.id);
    let writer_place = Key::Writer(keyring.room, keyring.user.as_str());
    let mut writer: WriterRow = rows::get(step.rows, &writer_place).unwrap_or_default();
    let mut row = match rows::get(step.rows, &place) {
        Some(row) => row,
        None => {
            charge_new_keyring(step, &mut writer, &keyring)?;
            collect::schedule_keyring_check(step, keyring.room, keyring.id);
            KeyringRow { keyring: Some(signed), actor: Some(actor), ..KeyringRow::default() }
        }
    };

    row.is_idle = false;
    row.is_complete |= !put.has_more;
    // Writers of state learn that their keyring is missing when a write is refused.
    if !put.has_more && !encrypts_room_state(&step.group, &keyring.terms) {
        let device_id = keyring.device.id.to_bytes();
        writer.newest.retain(|newest| newest.device_id != device_id);
        writer.newest.push(NewestKeyring { device_id, keyring_id: Bytes::copy_from_slice(&keyring.id) });
    }
    rows::put(step.rows, &place, &row);
    rows::put(step.rows, &writer_place, &writer);
    store_wraps(step, keyring.room, keyring.device.id, wraps);
    if is_naming && !put.has_more {
        envelopes::set_naming_keyring(step, (keyring.room, room), &keyring.id);
    }
    Ok(done())
}

/// Checks that the writer may publish with this user key, and that the keyring is made for the current readers.
/// Returns the keyring's room.
fn authorize_keyring_writer(step: &Step<'_>, keyring: &VerifiedKeyring, actor: &ActorProof) -> Result<RoomRow, Reject> {
    let VerifiedKeyring { user, terms, .. } = keyring;
    let (room, access) = authorize_room(step.rows, keyring.room, user, !holds_naming_key(&step.group, terms))?;
    let subject = &room.subject;
    require(access.publish, || {
        let message = format!("{user} is a reader of room {subject} and may not publish; ask an admin of the room");
        reject(ErrorCode::Forbidden, message)
    })?;
    // The room has no key of a guest. Readers compare the key in the proof with the one that they know.
    let has_key = |member: MemberRow| member.key_fingerprint == sha256(&actor.user_key)[..];
    let admits_guest = takes_guests(&room) && !holds_naming_key(&step.group, terms);
    require(access.member.map_or(admits_guest, has_key), || {
        let message = format!(
            "store a keyring: room {subject} has recorded another user key for {user}; ask an admin of the room to \
             remove {user} and add {user} again"
        );
        reject(ErrorCode::Forbidden, message)
    })?;
    require(is_for_current_readers(terms, &step.group, &room), || {
        let message = format!(
            "store a keyring: the members, devices or settings of room {subject} have changed since the keyring was \
             made; read the audience again, and make a new keyring"
        );
        reject(ErrorCode::EpochStale, message)
    })?;
    Ok(room)
}

/// Reads a room and the user's rights in it. Fails if the room was removed, or if the user may not read it. With
/// `admits_guests`, a guest who may only publish is accepted too.
fn authorize_room(
    rows: &dyn Rows,
    id: RoomId,
    user: &Handle,
    admits_guests: bool,
) -> Result<(RoomRow, RoomAccess), Reject> {
    let room: RoomRow = rows::get(rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    let access = access::rights_in_room(rows, id, &room, user.as_str());
    require(access.subscribe || (admits_guests && access.publish && takes_guests(&room)), || room_not_found(id))?;
    require(!closing::is_closed(&room), || room_closed_error(&room))?;
    Ok((room, access))
}

/// Counts a new keyring against its user's quota. Each use has its own, so that delayed messages, which need many
/// keyrings, cannot stop other writes.
fn charge_new_keyring(step: &Step<'_>, writer: &mut WriterRow, keyring: &VerifiedKeyring) -> Result<(), Reject> {
    let day = step.now() / DAY_MS;
    if writer.day != day {
        *writer = WriterRow { day, newest: std::mem::take(&mut writer.newest), ..WriterRow::default() };
    }
    let count = match step.group.feature_level >= KEYRING_QUOTAS_LEVEL && keyring.terms.is_for_state {
        true if keyring.terms.audience_hash.starts_with(SCHEDULE_KEYRING_MARK) => &mut writer.schedule_keyrings,
        true => &mut writer.state_keyrings,
        false => &mut writer.keyrings,
    };
    *count += 1;
    require(*count <= KEYRINGS_PER_DAY_MAX, || {
        let message = format!(
            "store a keyring: {} has reached the limit of {KEYRINGS_PER_DAY_MAX} new keyrings a day in room {}; publish \
             as another user, or wait until midnight UTC",
            keyring.user, keyring.room
        );
        reject(ErrorCode::QuotaExceeded, message)
    })
}

pub(crate) fn add_wraps(step: &mut Step<'_>, add: WrapsAdd) -> Result<CommandReply, Reject> {
    let room = RoomId::from_bytes(&add.room_id).map_err(invalid)?;
    let (user, giver) = keys::parse_device(add.giver.as_ref())?;
    let (row, access) = authorize_room(step.rows, room, &user, false)?;
    let mut wraps = parse_wraps(add.wraps)?;
    wraps.retain(|wrap| rows::exists(step.rows, &Key::Keyring(room, wrap.keyring)));
    store_wraps(step, room, giver, wraps);
    invitees::settle_joined_invitee(step, (room, &row), &user, Some(giver));
    if step.group.feature_level >= REOPENED_JOBS_LEVEL && (access.manage || shares_waiting_jobs(&row)) {
        record_all_history(step, (room, &row), &add.all_history_for);
    }
    Ok(done())
}

/// Records that `user` was given all keyrings of a room, and reopens the jobs that the user's consumers have set aside.
/// Does nothing if `user` is no member.
fn record_all_history(step: &mut Step<'_>, (id, room): (RoomId, &RoomRow), user: &str) {
    let Ok(user) = user.parse::<Handle>() else { return };
    let place = Key::Member(id, user.as_str());
    let Some(member) = rows::get::<MemberRow>(step.rows, &place) else { return };
    let all_history_ms = step.now().max(1);
    rows::put(step.rows, &place, &MemberRow { all_history_ms, ..member });
    consumer::reopen_jobs(step, (id, room), user.as_str());
}

/// A wrap (a keyring's secret, encrypted for one device) whose fields have been validated.
struct ParsedWrap {
    keyring: [u8; 32],
    user: Handle,
    reader: DeviceId,
    ciphertext: Bytes,
}

fn parse_wraps(wraps: Vec<Wrap>) -> Result<Vec<ParsedWrap>, Reject> {
    require_at_most(wraps.len(), WRAPS_PER_REQUEST_MAX, "wraps of a request")?;
    let parse_wrap = |wrap: Wrap| {
        require_at_most(wrap.ciphertext.len(), WRAP_BYTES_MAX, "bytes of a wrap")?;
        let (user, reader) = keys::parse_device(wrap.to.as_ref())?;
        Ok(ParsedWrap {
            keyring: parse_hash(&wrap.keyring_id, "keyring of a wrap")?,
            user,
            reader,
            ciphertext: wrap.ciphertext,
        })
    };
    wraps.into_iter().map(parse_wrap).collect()
}

/// Stores the wraps (copies of a keyring's secret, each encrypted for one device) that are addressed to members or open
/// invitations, and ignores the others. Each sending device (`giver`) has its own row, so that nobody can overwrite a
/// valid wrap with garbage.
fn store_wraps(step: &mut Step<'_>, room: RoomId, giver: DeviceId, wraps: Vec<ParsedWrap>) {
    for ParsedWrap { keyring, user, reader, ciphertext } in wraps {
        let is_member = bar::read_effective_member(step.rows, room, user.as_str()).is_some();
        if is_member || invitees::placeholder_device(step, room, &user) == Some(reader) {
            rows::put(step.rows, &Key::Wrap(room, keyring, reader, giver), &WrapRow { ciphertext });
        }
    }
}
