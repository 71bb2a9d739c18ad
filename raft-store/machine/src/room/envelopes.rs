//! The rules for ids and headers that nodes get only as keyed hashes. The protocol is in `docs/internals/naming.md`.
//!
//! Equal values must have equal hashes, or a duplicate would be stored and ordered jobs would overtake each other. So a room
//! has one naming key at a time, takes nothing readable once it has a hash, and records where the hashes change.

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::envelope::{is_readable, naming_key_tag};
use unibus_proto::fields::{reject, require};
use unibus_proto::id::RoomId;
use unibus_proto::limits::MESSAGE_ID_LIFETIME;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{Header, MessageId, Reject};

use crate::apply::Machine;
use crate::e2e::keyring::entries::move_keyring_reference;
use crate::key::Key;
use crate::level::ENVELOPES_LEVEL;
use crate::publish::ids::IdStore;
use crate::room::id_window::id_window_ms;
use crate::rows;
use crate::step::Step;

/// Maximum number of changes of the hashes that a room records among its stored entries. Each takes a publisher that
/// was never given the key, so a room seldom has more than the one of its upgrade.
const NAMING_CHANGES_MAX: usize = 16;

/// Precision of [`RoomRow::named_ids_ms`]. Within this time, further delayed messages need not write the room's row.
const NAMED_IDS_STEP_MS: u64 = 10_000;

/// The fields that an encrypted message or schedule shows beside its ciphertext.
pub(crate) struct Outside<'a> {
    pub has_envelope: bool,
    pub naming_key: u64,
    pub id: Option<&'a MessageId>,
    pub headers: &'a [Header],
}

/// The verdict on a message or a schedule that the room accepts. [`record`](Self::record) it if it is stored.
#[must_use]
#[derive(Default)]
pub(crate) struct Accepted {
    /// For the room's first envelope: the log time until which the room may remember ids that were stored readable.
    readable_ids_until_ms: Option<u64>,
    /// True if it has an id that was hashed under the room's naming key.
    has_named_id: bool,
}

/// Checks that the id and the headers are comparable with those that the room has. `has_ids` says whether the room
/// remembers any id.
pub(crate) fn check(
    step: &Step<'_>,
    room: &RoomRow,
    outside: &Outside<'_>,
    has_ids: impl FnOnce() -> bool,
) -> Result<Accepted, Reject> {
    if step.group.feature_level < ENVELOPES_LEVEL {
        return Ok(Accepted::default());
    }
    if !outside.has_envelope {
        let shows_nothing = outside.id.is_none() && outside.headers.iter().all(is_readable);
        require(takes_readable(room) || shows_nothing, readable_refused_error)?;
        return Ok(Accepted::default());
    }

    let readable_ids_until_ms = readable_ids_until_ms(room, step.now(), has_ids);
    let has_other_key = outside.naming_key != 0 && outside.naming_key != naming_key_tag(&room.naming_keyring);
    let lacks_hashes = step.now() < readable_ids_until_ms && outside.id.is_some_and(|id| id.readable_hashes.is_empty());
    require(!has_other_key && !lacks_hashes, || {
        let what =
            "the id and the headers were not hashed as the room needs; get its naming key, and encrypt them again";
        reject(ErrorCode::EpochStale, what)
    })?;
    Ok(Accepted {
        readable_ids_until_ms: room.envelopes_from.is_none().then_some(readable_ids_until_ms),
        has_named_id: outside.naming_key != 0 && outside.id.is_some(),
    })
}

impl Accepted {
    /// Updates the room for a message that is about to take its sequence, or for a schedule. Returns whether `room` has
    /// changed.
    pub(crate) fn record(self, room: &mut RoomRow, now_ms: u64) -> bool {
        let is_newer_id = self.has_named_id && room.named_ids_ms < now_ms;
        if is_newer_id {
            room.named_ids_ms = now_ms + NAMED_IDS_STEP_MS;
        }
        let Some(until_ms) = self.readable_ids_until_ms else { return is_newer_id };
        if takes_readable(room) {
            room.readable_ids_until_ms = until_ms;
            record_naming_change(room);
        }
        room.envelopes_from = Some(room.next_sequence);
        true
    }
}

/// Returns whether a room still takes ids and headers that nodes can read. That ends with the naming keyring too, so a
/// publisher that has the key knows for good whether the room has readable ids.
fn takes_readable(room: &RoomRow) -> bool {
    !room.hides_ids && room.envelopes_from.is_none() && room.naming_keyring.is_empty()
}

pub(crate) fn readable_refused_error() -> Reject {
    let what = "the message has an id or a header that nodes could read, and this room takes them only encrypted; upgrade \
                this program's unibus SDK, or unibusctl, to the version of the nodes";
    reject(ErrorCode::VersionSkew, what)
}

fn readable_ids_until_ms(room: &RoomRow, now_ms: u64, has_ids: impl FnOnce() -> bool) -> u64 {
    let has_only_readable_ids = takes_readable(room) && has_ids();
    if has_only_readable_ids { after_id_lifetime(now_ms) } else { room.readable_ids_until_ms }
}

/// Returns the time by which a room has forgotten the ids that it has now, even if its id window is lengthened.
fn after_id_lifetime(now_ms: u64) -> u64 {
    now_ms.saturating_add(MESSAGE_ID_LIFETIME.as_millis() as u64)
}

/// Returns whether the room looks up the unkeyed hashes that come with an id. At other times, they would only let a
/// publisher probe the ids of other users.
pub(crate) fn looks_up_readable_ids(room: &RoomRow, now_ms: u64) -> bool {
    room.policy.is_some_and(|policy| policy.encrypt) && now_ms < readable_ids_until_ms(room, now_ms, || true)
}

/// Records that a copy has got ids from a backup, which may have been stored readable or under its naming key.
pub(crate) fn record_restored_ids(room: &mut RoomRow, now_ms: u64) {
    if !room.naming_keyring.is_empty() {
        room.named_ids_ms = room.named_ids_ms.max(now_ms);
    }
    if !room.hides_ids && room.policy.is_some_and(|policy| policy.encrypt) {
        room.readable_ids_until_ms = after_id_lifetime(now_ms);
    }
}

fn record_naming_change(room: &mut RoomRow) {
    room.naming_changes.retain(|sequence| room.floor < *sequence && *sequence < room.next_sequence);
    if room.naming_changes.len() >= NAMING_CHANGES_MAX {
        room.naming_changes.remove(0);
    }
    room.naming_changes.push(room.next_sequence);
}

/// Checks that the naming keyring `new` may take the place of `replaces`, which is empty if the room is to have none.
pub(crate) fn check_naming_keyring(
    step: &Step<'_>,
    room: &RoomRow,
    new: &[u8; 32],
    replaces: &[u8],
) -> Result<(), Reject> {
    let subject = &room.subject;
    if room.naming_keyring == new[..] {
        return Ok(());
    }
    require(room.naming_keyring == replaces, || {
        reject(ErrorCode::EpochStale, format!("store a keyring: room {subject} has another naming key; get that one"))
    })?;
    let has_named_ids = room.named_ids_ms > 0 && step.now() < room.named_ids_ms.saturating_add(id_window_ms(room));
    require(!has_named_ids, || {
        let message = format!(
            "this device has not been given the key with which room {subject} compares ids and headers; ask a member to \
             run: unibusctl kv share {subject}. If no member has the key, publish again when the room has forgotten its \
             ids, after at most a day"
        );
        reject(ErrorCode::Forbidden, message)
    })
}

/// Makes a stored keyring the room's naming keyring, after [`check_naming_keyring`].
pub(crate) fn set_naming_keyring(step: &mut Step<'_>, (id, mut room): (RoomId, RoomRow), new: &[u8; 32]) {
    if room.naming_keyring == new[..] {
        return;
    }
    move_keyring_reference(step.rows, id, &room.naming_keyring, new);
    room.readable_ids_until_ms = readable_ids_until_ms(&room, step.now(), || !IdStore::open(step.rows, id).is_empty());
    if takes_readable(&room) || !room.naming_keyring.is_empty() {
        record_naming_change(&mut room);
    }
    room.named_ids_ms = 0;
    room.naming_keyring = Bytes::copy_from_slice(new);
    rows::put(step.rows, &Key::Room(id), &room);
}

impl Machine {
    /// Returns for how many more milliseconds a room may remember ids that were stored readable. Call it only on a shard.
    pub fn readable_ids_ms(&self, id: RoomId) -> u64 {
        let now_ms = self.group_row().at_ms;
        let has_ids = || !IdStore::open(self.rows(), id).is_empty();
        self.room(id).map_or(0, |room| readable_ids_until_ms(&room, now_ms, has_ids)).saturating_sub(now_ms)
    }
}
