//! Orphaned locks: those that were held when their room was removed. Their holders may run until the time to live is
//! over, so no room with the same subject grants them before that.
//!
//! The next room may lie in any shard. All shards are therefore told before the directory frees the subject.

use std::collections::BTreeMap;

use unibus_proto::feature::ORPHANED_LOCKS_LEVEL;
use unibus_proto::id::RoomId;
use unibus_proto::limits::{CLOCK_SKEW_MAX, LOCK_TTL_MAX};
use unibus_proto::log::{LocksOrphaned, OrphanedLock};
use unibus_proto::row::{LockPause, LockPausesRow};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Reject, StateEntry, StateKind};

use super::{due, is_over, place};
use crate::apply::Machine;
use crate::fields::parse;
use crate::key::{Key, range_of};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum number of locks that are paused by name, which keeps a row near 20 kB. More pause all locks of the subject.
const NAMES_MAX: usize = 1_000;
/// The hash that stands for every name.
const ALL_NAMES: u64 = 0;
/// Holders allow for a jump of log time in their own shard. This margin allows for one in the next room's shard.
const MARGIN_MS: u64 = 2 * CLOCK_SKEW_MAX.as_millis() as u64;

/// Hashes the name of a lock, which must not outlast its room on the disks. A collision only causes a needless wait.
fn hash_of(name: &str) -> u64 {
    u64::from_be_bytes(*sha256(name.as_bytes()).first_chunk().expect("a hash has 32 bytes"))
}

/// The locks that are held in a room that is being removed; `None` if there are none.
pub(crate) fn of_room<R: Rows>(step: &Step<'_, R>, room: RoomId, subject: &str) -> Option<LocksOrphaned> {
    if step.group.feature_level < ORPHANED_LOCKS_LEVEL {
        return None;
    }
    let (from, to) = range_of(&place(room, StateKind::Lock, "").encode());
    let found = step.rows.scan(&from, &to, NAMES_MAX + 1);
    let locks = if found.len() > NAMES_MAX {
        vec![OrphanedLock { name_hash: ALL_NAMES, remaining_ms: LOCK_TTL_MAX.as_millis() as u64 }]
    } else {
        found
            .into_iter()
            .map(|(key, row)| rows::decode::<StateEntry>(&key, row))
            .filter(|lock| !is_over(lock, &step.group))
            .map(|lock| OrphanedLock { name_hash: hash_of(&lock.name), remaining_ms: lock.due_ms - step.now() })
            .collect()
    };
    (!locks.is_empty()).then(|| LocksOrphaned { subject: subject.into(), locks })
}

/// Pauses the orphaned locks of a subject in this shard, in addition to those of its earlier rooms.
pub(crate) fn pause<R: Rows>(step: &mut Step<'_, R>, orphaned: &LocksOrphaned) -> Result<CommandReply, Reject> {
    let subject: Subject = parse(&orphaned.subject)?;
    let subject = subject.as_str();
    let old: LockPausesRow = rows::get(step.rows, &Key::LockPauses(subject)).unwrap_or_default();

    let running = old.pauses.iter().filter(|pause| pause.until_ms > step.now());
    let mut ends: BTreeMap<_, _> = running.map(|pause| (pause.name_hash, pause.until_ms)).collect();
    for lock in &orphaned.locks {
        let until_ms = step.now().saturating_add(lock.remaining_ms).saturating_add(MARGIN_MS);
        let end = ends.entry(lock.name_hash).or_default();
        *end = until_ms.max(*end);
    }
    let pauses = ends.into_iter().map(|(name_hash, until_ms)| LockPause { name_hash, until_ms }).collect();
    let mut new = LockPausesRow { pauses };
    if new.pauses.len() > NAMES_MAX {
        new.pauses = vec![LockPause { name_hash: ALL_NAMES, until_ms: end_of(&new) }];
    }

    rows::delete(step.rows, &due::of_pauses(subject, end_of(&old)));
    rows::put(step.rows, &due::of_pauses(subject, end_of(&new)), &());
    rows::put(step.rows, &Key::LockPauses(subject), &new);
    Ok(done())
}

/// The log time at which the last pause of a subject ends.
pub(super) fn end_of(row: &LockPausesRow) -> u64 {
    row.pauses.iter().map(|pause| pause.until_ms).max().unwrap_or(0)
}

/// Milliseconds for which the holder of a lock in an earlier room with this subject may still be running.
pub(super) fn paused_ms<R: Rows>(step: &Step<'_, R>, subject: &str, name: &str) -> u64 {
    let Some(mut row) = rows::get::<LockPausesRow>(step.rows, &Key::LockPauses(subject)) else { return 0 };
    let hashes = [ALL_NAMES, hash_of(name)];
    row.pauses.retain(|pause| hashes.contains(&pause.name_hash));
    end_of(&row).saturating_sub(step.now())
}

impl<R: Rows> Machine<R> {
    /// The command that all shards must apply before the subject of a removed room is freed, if any (shard).
    pub fn orphaned_locks(&self, room: RoomId) -> Option<LocksOrphaned> {
        rows::get::<LocksOrphaned>(&self.rows, &Key::PendingRemoval(room)).filter(|orphaned| !orphaned.locks.is_empty())
    }
}
