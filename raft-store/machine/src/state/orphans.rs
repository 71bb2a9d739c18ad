//! Orphaned locks: locks that were held when their room was removed. Their holders may keep running until the time to
//! live ends, so no new room with the same subject grants those locks before then.
//!
//! The new room may be in any shard. All shards therefore learn of the locks before the directory frees the subject.

use std::collections::BTreeMap;

use unibus_proto::fields::parse;
use unibus_proto::id::RoomId;
use unibus_proto::limits::{CLOCK_SKEW_MAX, LOCK_TTL_MAX};
use unibus_proto::log::{LocksOrphaned, OrphanedLock};
use unibus_proto::row::{LockPause, LockPausesRow};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Reject, StateEntry, StateKind};

use super::{due, entry_key, is_expired};
use crate::apply::Machine;
use crate::key::{Key, range_of};
use crate::level::ORPHANED_LOCKS_LEVEL;
use crate::rows;
use crate::step::{CommandReply, Step, done};

/// Maximum number of locks that are blocked by name in a new room, because they were held when an earlier room with the
/// same subject was removed. If there are more, all locks of the subject are blocked. The limit keeps the row near 20
/// kB.
const PAUSED_LOCK_NAMES_MAX: usize = 1_000;
/// A special value for the hash of a blocked lock's name, which means that all locks of the subject are blocked.
const ALL_LOCKS_HASH: u64 = 0;
/// Extra time for which a lock that was held in a removed room stays blocked in a new room with the same subject, in
/// milliseconds. It covers a forward jump of log time in the new room's shard; holders already allow for such a jump in
/// their own shard.
const PAUSE_MARGIN_MS: u64 = 2 * CLOCK_SKEW_MAX.as_millis() as u64;

/// Hashes a lock's name, so that the name itself does not stay on disk after its room is removed. A collision only
/// causes an unnecessary wait.
fn hash_lock_name(name: &str) -> u64 {
    u64::from_be_bytes(*sha256(name.as_bytes()).first_chunk().expect("a hash has 32 bytes"))
}

/// Lists the locks that are held in a room that is being removed. Returns `None` if there are none.
pub(crate) fn find_held_locks(step: &Step<'_>, room: RoomId, subject: &str) -> Option<LocksOrphaned> {
    if step.group.feature_level < ORPHANED_LOCKS_LEVEL {
        return None;
    }
    let (from, to) = range_of(&entry_key(room, StateKind::Lock, "").encode());
    let found = step.rows.scan(&from, &to, PAUSED_LOCK_NAMES_MAX + 1);
    let locks = if found.len() > PAUSED_LOCK_NAMES_MAX {
        vec![OrphanedLock { name_hash: ALL_LOCKS_HASH, remaining_ms: LOCK_TTL_MAX.as_millis() as u64 }]
    } else {
        found
            .into_iter()
            .map(|(key, row)| rows::decode::<StateEntry>(&key, row))
            .filter(|lock| !is_expired(lock, &step.group))
            .map(|lock| OrphanedLock { name_hash: hash_lock_name(&lock.name), remaining_ms: lock.due_ms - step.now() })
            .collect()
    };
    (!locks.is_empty()).then(|| LocksOrphaned { subject: subject.into(), locks })
}

/// Blocks the locks that were held when a room was removed, so that a new room with the same subject cannot grant them
/// before their time to live ends. Locks that earlier removals have blocked stay blocked.
pub(crate) fn pause_orphaned_locks(step: &mut Step<'_>, orphaned: &LocksOrphaned) -> Result<CommandReply, Reject> {
    let subject: Subject = parse(&orphaned.subject)?;
    let subject = subject.as_str();
    let old: LockPausesRow = rows::get(step.rows, &Key::LockPauses(subject)).unwrap_or_default();

    let running = old.pauses.iter().filter(|pause| pause.until_ms > step.now());
    let mut ends: BTreeMap<_, _> = running.map(|pause| (pause.name_hash, pause.until_ms)).collect();
    for lock in &orphaned.locks {
        let until_ms = step.now().saturating_add(lock.remaining_ms).saturating_add(PAUSE_MARGIN_MS);
        let end = ends.entry(lock.name_hash).or_default();
        *end = until_ms.max(*end);
    }
    let pauses = ends.into_iter().map(|(name_hash, until_ms)| LockPause { name_hash, until_ms }).collect();
    let mut new = LockPausesRow { pauses };
    if new.pauses.len() > PAUSED_LOCK_NAMES_MAX {
        new.pauses = vec![LockPause { name_hash: ALL_LOCKS_HASH, until_ms: last_pause_end_ms(&new) }];
    }

    rows::delete(step.rows, &due::lock_pause_expiry_key(subject, last_pause_end_ms(&old)));
    rows::put(step.rows, &due::lock_pause_expiry_key(subject, last_pause_end_ms(&new)), &());
    rows::put(step.rows, &Key::LockPauses(subject), &new);
    Ok(done())
}

/// Returns the log time from which all locks that were held in a subject's removed rooms can be acquired again.
pub(super) fn last_pause_end_ms(row: &LockPausesRow) -> u64 {
    row.pauses.iter().map(|pause| pause.until_ms).max().unwrap_or(0)
}

/// Returns for how many more milliseconds a lock cannot be acquired, because its holder in a removed room with the same
/// subject may still be running.
pub(super) fn remaining_pause_ms(step: &Step<'_>, subject: &str, name: &str) -> u64 {
    let Some(mut row) = rows::get::<LockPausesRow>(step.rows, &Key::LockPauses(subject)) else { return 0 };
    let hashes = [ALL_LOCKS_HASH, hash_lock_name(name)];
    row.pauses.retain(|pause| hashes.contains(&pause.name_hash));
    last_pause_end_ms(&row).saturating_sub(step.now())
}

impl Machine {
    /// Returns the locks that were held when a room was removed, as a command that all shards must apply before the
    /// room's subject is freed. Returns `None` if there were none. Call it only on a shard.
    pub fn orphaned_locks(&self, room: RoomId) -> Option<LocksOrphaned> {
        rows::get::<LocksOrphaned>(self.rows(), &Key::PendingRemoval(room))
            .filter(|orphaned| !orphaned.locks.is_empty())
    }
}
