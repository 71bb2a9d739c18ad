//! Applies a write of a key, lock or schedule. The checks come in this order: a retried request gets its first answer;
//! the user must have access; a known id gets its first answer; the fence and the condition must hold; the content must
//! be encrypted or signed as the room requires; the room must have space.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, room_not_found};
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::limits::{
    LOCK_TTL_MAX, ROOM_STATE_BYTES_MAX, ROOM_STATE_ENTRIES_MAX, SHARD_STATE_BYTES_MAX, SHARD_STATE_ENTRIES_MAX,
};
use unibus_proto::log::{LockRenew, StateWrite};
use unibus_proto::row::{MessageIdRow, RoomRow, StateSize};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    ContentMatch, Fence, Reject, RenewLockResponse, StateEntry, StateKind, WriteOutcome, WriteStateRequest,
    WriteStateResponse,
};
use unibus_proto::validate::check_write;
use unibus_trust::{mutants, room_closed_error};

use super::writers::{WriteResult, Writer};
use super::{
    RoomState, current_revision, entry_size_bytes, keyring_of, orphans, revision_at_last_outage,
    revision_at_last_restore, schedule,
};
use crate::e2e::keyring;
use crate::key::Key;
use crate::level::{KEPT_EXPIRIES_LEVEL, STATE_LEVEL};
use crate::publish::id_reused_error;
use crate::publish::ids::{self, IdKind, IdStore, ScopedId};
use crate::room::access::{self, RoomAccess};
use crate::room::envelopes::{self, Accepted, Outside};
use crate::room::{closing, is_ephemeral};
use crate::rows;
use crate::step::{CommandReply, Step};

/// A write request whose user has been authorized to change the room's state.
struct AuthorizedWrite {
    request: WriteStateRequest,
    room: RoomRow,
    access: RoomAccess,
    user: Handle,
    device: DeviceId,
    agreed_ms: u64,
    /// The log time at which the entry's time to live or delay begins.
    start_ms: u64,
}

pub(crate) fn apply_state_write(step: &mut Step<'_>, command: StateWrite) -> Result<CommandReply, Reject> {
    let request = command.request.unwrap_or_default();
    let id = RoomId::from_bytes(&request.room_id).map_err(invalid)?;
    let user: Handle = parse(&command.user)?;
    let device = DeviceId::from_bytes(&command.device_id).map_err(invalid)?;
    check_write(&request)?;
    require(!request.keep_expiry || step.group.feature_level >= KEPT_EXPIRIES_LEVEL, || {
        reject(ErrorCode::VersionSkew, "puts that keep an expiry are not enabled yet; upgrade all nodes")
    })?;

    let mut state = RoomState::load(step.rows, id);
    let writer = Writer::load_for_request(step.rows, &state, user.as_str(), &request);
    if let Some(answer) = writer.as_ref().and_then(Writer::prior_answer) {
        return answer.map(CommandReply::State);
    }
    let (room, access) = authorize_room(step, id, &user)?;
    writer.as_ref().map_or(Ok(()), |writer| writer.check_capacity(&state))?;

    let start_ms = step.now().saturating_add(if step.has_durations_level() { command.lag_ms } else { 0 });
    let answer = AuthorizedWrite { request, room, access, user, device, agreed_ms: command.agreed_ms, start_ms }
        .apply_unless_duplicate(step, &mut state);
    if let Some(writer) = writer {
        writer.remember(step, &mut state, answer.clone());
    }
    state.save(step);
    answer.map(CommandReply::State)
}

/// Reads a room and the user's rights in it. Fails unless the user may change the room's keys, locks and schedules.
fn authorize_room(step: &Step<'_>, id: RoomId, user: &Handle) -> Result<(RoomRow, RoomAccess), Reject> {
    require(step.group.feature_level >= STATE_LEVEL, || {
        reject(ErrorCode::VersionSkew, "keys, locks and schedules are not enabled yet; upgrade all nodes")
    })?;
    let room: RoomRow = rows::get(step.rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    let access = access::rights_in_room(step.rows, id, &room, user.as_str());
    require(access.any(), || room_not_found(id))?;
    require(!closing::is_closed(&room), || room_closed_error(&room))?;

    let subject = &room.subject;
    require(access.may_write_state(&room), || {
        let message = format!(
            "{user} may not change the keys, locks and schedules of room {subject}; ask an admin of the room for the role \
             `member`"
        );
        reject(ErrorCode::Forbidden, message)
    })?;
    access::check_key_matches_roster(step.rows, &room, &access, user.as_str())?;
    require(!is_ephemeral(&room), || {
        invalid(format!("room {subject} is ephemeral, and stores no keys, locks or schedules; use a stored room"))
    })?;
    Ok((room, access))
}

/// Returns the lock on which a write depends (`fence`), if that lock is still held under the same fencing token.
fn find_fenced_lock(step: &mut Step<'_>, state: &mut RoomState, fence: &Fence) -> Option<StateEntry> {
    state.read_live_entry(step, StateKind::Lock, &fence.lock).filter(|lock| lock.revision == fence.token)
}

impl AuthorizedWrite {
    /// Applies the write. If the room already knows the write's id, returns the first answer instead.
    fn apply_unless_duplicate(self, step: &mut Step<'_>, state: &mut RoomState) -> WriteResult {
        let Some(sent) = self.request.id.clone() else { return self.apply_write(step, state) };
        let user = self.user.clone();
        let looks_up_readable = envelopes::looks_up_readable_ids(&self.room, step.now());
        let id =
            ScopedId { room: state.id, user: user.as_str(), kind: IdKind::Schedule, sent: &sent, looks_up_readable };
        let mut store = IdStore::open(step.rows, state.id);
        if let Some(first) = id.find(step, &mut store) {
            let content = id.compare_content(&first, None);
            let is_encrypted = self.room.policy.is_some_and(|policy| policy.encrypt);
            require(is_encrypted || content != ContentMatch::Different, id_reused_error)?;
            return Ok(WriteStateResponse {
                outcome: WriteOutcome::Done.into(),
                revision: first.revision,
                due_ms: first.due_ms,
                position: current_revision(&step.group),
                duplicate: Some(content.into()),
                ..WriteStateResponse::default()
            });
        }

        ids::require_space(step, &store, &self.room)?;
        let answer = self.apply_write(step, state)?;
        if answer.outcome() == WriteOutcome::Done {
            let WriteStateResponse { revision, due_ms, .. } = answer;
            let record = MessageIdRow { content: sent.digest, revision, due_ms, ..MessageIdRow::default() };
            id.remember(step, &mut store, &record);
            store.save(step.rows);
        }
        Ok(answer)
    }

    fn apply_write(mut self, step: &mut Step<'_>, state: &mut RoomState) -> WriteResult {
        let kind = self.request.kind();
        let old = state.read_live_entry(step, kind, &self.request.name);
        let revision = old.as_ref().map_or(0, |old| old.revision);
        let reports_ttl = kind == StateKind::Key && step.group.feature_level >= KEPT_EXPIRIES_LEVEL;
        let previous_ttl_ms = old.as_ref().filter(|_| reports_ttl).map_or(0, ttl_ms_of);
        let answer = |step: &Step<'_>, outcome: WriteOutcome| WriteStateResponse {
            outcome: outcome.into(),
            revision,
            previous_ttl_ms,
            position: current_revision(&step.group),
            ..WriteStateResponse::default()
        };

        let is_lost = self.request.fence.as_ref().is_some_and(|fence| find_fenced_lock(step, state, fence).is_none());
        if is_lost && !mutants::is(mutants::FENCE_UNCHECKED) {
            return Ok(answer(step, WriteOutcome::LockLost));
        }
        let acquires = kind == StateKind::Lock && self.request.content.is_some();
        if self.request.if_revision.is_some_and(|wanted| wanted != revision) || (acquires && old.is_some()) {
            return Ok(answer(step, WriteOutcome::ConditionFailed));
        }
        if self.request.keep_expiry && old.is_none() {
            // The key may just have expired, and must not come back as a permanent one.
            return Ok(answer(step, WriteOutcome::ConditionFailed));
        }
        if acquires {
            let paused_ms = lock_pause_after_restore_ms(step).max(orphans::remaining_pause_ms(
                step,
                &self.room.subject,
                &self.request.name,
            ));
            if paused_ms > 0 {
                return Ok(WriteStateResponse { paused_ms, ..answer(step, WriteOutcome::LocksPaused) });
            }
        }

        let mut new = StateEntry {
            kind: kind.into(),
            name: std::mem::take(&mut self.request.name),
            user: self.user.to_string(),
            device_id: self.device.to_bytes(),
            content: self.request.content.take(),
            ..StateEntry::default()
        };
        if new.content.is_none() {
            let Some(old) = &old else { return Ok(answer(step, WriteOutcome::Done)) };
            self.check_removal(old)?;
        } else {
            self.check_encrypted_and_signed(step, state, &new)?;
            let accepted = self.check_envelope(step, state, &new)?;
            if self.request.keep_expiry {
                set_ttl_unless_signed(&mut new, previous_ttl_ms);
            }
            let has_stale_ttl = self.request.keep_expiry && ttl_ms_of(&new) != previous_ttl_ms;
            if has_stale_ttl || is_based_on_stale_revision(step, state, old.as_ref(), &new) {
                let position = highest_basis(step);
                return Ok(WriteStateResponse { position, ..answer(step, WriteOutcome::BasisStale) });
            }
            self.check_space(step, state, old.as_ref(), &new)?;
            new.due_ms = match ttl_ms_of(&new) {
                _ if self.request.keep_expiry => old.as_ref().map_or(0, |old| old.due_ms),
                _ if kind == StateKind::Schedule => {
                    schedule::first_due_ms(old.as_ref(), &new, self.start_ms, self.agreed_ms)?
                }
                0 => 0,
                ttl_ms => self.start_ms.saturating_add(ttl_ms),
            };
            if accepted.record(&mut self.room, step.now()) {
                rows::put(step.rows, &Key::Room(state.id), &self.room);
            }
            if kind == StateKind::Schedule {
                schedule::start_fired_record(step, state.id, old.as_ref(), &new, self.agreed_ms);
            }
        }
        let due_ms = new.due_ms;
        let revision = state.record_change(step, old.as_ref(), new);
        Ok(WriteStateResponse { revision, due_ms, ..answer(step, WriteOutcome::Done) })
    }

    /// Checks that a lock is released by its holder, or broken by an admin.
    fn check_removal(&self, old: &StateEntry) -> Result<(), Reject> {
        let is_release = old.user == self.user.as_str() && self.request.if_revision.is_some();
        require(old.kind() != StateKind::Lock || is_release || self.access.manage, || {
            let message = format!(
                "lock {:?} is held by {}, and only an admin of room {} can break it; ask one, or wait until it is released",
                old.name, old.user, self.room.subject
            );
            reject(ErrorCode::Forbidden, message)
        })
    }

    /// Checks that the content is sealed and signed as the room requires. Only readers verify the signature.
    fn check_encrypted_and_signed(&self, step: &Step<'_>, state: &RoomState, new: &StateEntry) -> Result<(), Reject> {
        let subject = &self.room.subject;
        let policy = self.room.policy.unwrap_or_default();
        let keyring_id = keyring_of(Some(new));
        let Some(content) = &new.content else { return Ok(()) };
        let is_bare_lock = new.kind() == StateKind::Lock && content.body.is_empty();
        if is_bare_lock || !(policy.encrypt || policy.sign) {
            return require(content.signature.is_empty() && keyring_id.is_empty(), || {
                invalid(format!(
                    "{} {:?} in room {subject} takes no signature; send it as it is",
                    new.kind().noun(),
                    new.name
                ))
            });
        }

        let is_signed = content.signature.len() == 64;
        let is_current = if policy.encrypt {
            require(is_signed && !keyring_id.is_empty(), || {
                // The writer's row stores this text, so replicas of every release must word it the same.
                let message =
                    format!("room {subject} is encrypted, and the content is not sealed; use a client that seals");
                reject(ErrorCode::NotEncrypted, message)
            })?;
            keyring::entries::may_encrypt_state_with(step, (state.id, &self.room), self.device, keyring_id)
        } else {
            require(is_signed && content.actor.is_some() && keyring_id.is_empty(), || {
                invalid(format!("room {subject} is signed, and the content has no signature; use a client that signs"))
            })?;
            self.check_user_key(content.actor.as_ref().map_or(&[], |actor| &actor.user_key))?;
            new.terms().is_some_and(|terms| terms.roster_hash == self.room.roster_hash)
        };
        require(is_current, || {
            let message = format!(
                "the content was not made for the current members of room {subject}; read the roster, store a keyring if \
                 the room is encrypted, and write again"
            );
            reject(ErrorCode::EpochStale, message)
        })
    }

    /// Checks the id and the headers of an encrypted schedule like those of a message.
    fn check_envelope(&self, step: &Step<'_>, state: &RoomState, new: &StateEntry) -> Result<Accepted, Reject> {
        let is_sealed_schedule = new.kind() == StateKind::Schedule && !keyring_of(Some(new)).is_empty();
        let Some(terms) = new.terms().filter(|_| is_sealed_schedule) else { return Ok(Accepted::default()) };
        let outside = Outside {
            has_envelope: terms.has_envelope,
            naming_key: terms.naming_key,
            id: self.request.id.as_deref(),
            headers: &terms.headers,
        };
        envelopes::check(step, &self.room, &outside, || !IdStore::open(step.rows, state.id).is_empty())
    }

    /// Checks that content is signed with the user key in the room's roster, because readers would refuse any other.
    /// This works even before the shard learns that the user's key was replaced.
    fn check_user_key(&self, user_key: &[u8]) -> Result<(), Reject> {
        let is_pinned =
            self.access.member.as_ref().is_some_and(|member| member.key_fingerprint == sha256(user_key)[..]);
        require(is_pinned, || access::other_key(&self.room, self.user.as_str()))
    }

    /// Refuses a write that makes the state of the room or the shard grow beyond its limits.
    fn check_space(
        &self,
        step: &Step<'_>,
        state: &RoomState,
        old: Option<&StateEntry>,
        new: &StateEntry,
    ) -> Result<(), Reject> {
        let growth = entry_size_bytes(new).saturating_sub(old.map_or(0, entry_size_bytes));
        let check = |size: Option<StateSize>, entries_max: u64, bytes_max: u64, whose: &str| {
            let size = size.unwrap_or_default();
            let limit = if old.is_none() && size.keys + size.locks + size.schedules >= entries_max {
                format!("{entries_max} keys, locks and schedules")
            } else if growth > 0 && size.bytes + growth > bytes_max {
                format!("{} MiB of keys, locks and schedules", bytes_max >> 20)
            } else {
                return Ok(());
            };
            let message = format!(
                "{} {:?} was not stored: {whose} {} has reached its limit of {limit}; delete some, or use another room",
                new.kind().noun(),
                new.name,
                self.room.subject
            );
            Err(reject(ErrorCode::QuotaExceeded, message))
        };
        check(state.row.size, ROOM_STATE_ENTRIES_MAX, ROOM_STATE_BYTES_MAX, "room")?;
        let in_shard = step.group.state.and_then(|shard| shard.size);
        check(in_shard, SHARD_STATE_ENTRIES_MAX, SHARD_STATE_BYTES_MAX, "the shard of room")
    }
}

fn ttl_ms_of(entry: &StateEntry) -> u64 {
    entry.terms().map_or(0, |terms| terms.ttl_ms)
}

/// Sets the time to live in an entry's terms, from which readers learn that it expires. Signed terms stay as they are,
/// because only their writer can change them.
fn set_ttl_unless_signed(entry: &mut StateEntry, ttl_ms: u64) {
    if let Some(content) = entry.content.as_mut().filter(|content| content.signature.is_empty()) {
        content.terms.get_or_insert_default().ttl_ms = ttl_ms;
    }
}

/// Returns whether the signed write of a key is based on an outdated or impossible revision. The write states the last
/// revision that its writer saw, which must lie between the key's last change and the shard's current revision. The
/// stated revisions of a key therefore increase, which lets a reader recognise an old value.
fn is_based_on_stale_revision(step: &Step<'_>, state: &RoomState, old: Option<&StateEntry>, new: &StateEntry) -> bool {
    let is_signed = new.content.as_ref().is_some_and(|content| !content.signature.is_empty());
    // Readers may remember a value that a restore or a rollback has lost.
    let lost = revision_at_last_restore(&step.group).max(revision_at_last_outage(&step.group));
    let least = old.map_or(state.row.removed_revision, |old| old.revision).max(lost);
    let basis = new.terms().map_or(0, |terms| terms.basis);
    is_signed && new.kind() == StateKind::Key && !(least..=highest_basis(step)).contains(&basis)
}

/// Returns the highest revision that a signed write may state as the last that its writer saw.
fn highest_basis(step: &Step<'_>) -> u64 {
    current_revision(&step.group).max(revision_at_last_outage(&step.group))
}

/// Returns the remaining milliseconds of the period after a restore in which no lock is granted. The restore may have
/// lost a lock whose holder is still running.
fn lock_pause_after_restore_ms(step: &Step<'_>) -> u64 {
    let Some(restore) = step.group.restores.last() else { return 0 };
    let started_ms = step.group.state.map_or(0, |state| state.started_ms).max(restore.at_ms);
    started_ms.saturating_add(LOCK_TTL_MAX.as_millis() as u64).saturating_sub(step.now())
}

pub(crate) fn renew_lock(step: &mut Step<'_>, command: LockRenew) -> Result<CommandReply, Reject> {
    let request = command.request.unwrap_or_default();
    let id = RoomId::from_bytes(&request.room_id).map_err(invalid)?;
    let user: Handle = parse(&command.user)?;
    let fence = request.fence.unwrap_or_default();
    StateKind::Lock.check_name(&fence.lock).map_err(invalid)?;
    authorize_room(step, id, &user)?;

    let mut state = RoomState::load(step.rows, id);
    let lock = find_fenced_lock(step, &mut state, &fence).filter(|lock| lock.user == user.as_str());
    if let Some(lock) = &lock {
        let due_ms = step.now().saturating_add(ttl_ms_of(lock));
        state.replace_entry_row(step, Some(lock), Some(&StateEntry { due_ms, ..lock.clone() }));
    }
    state.save(step);
    Ok(CommandReply::Lock(RenewLockResponse { is_held: lock.is_some() }))
}
