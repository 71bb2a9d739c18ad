//! Wipes. A wipe removes the bytes of everything that was deleted in a shard before it began.
//!
//! A wipe starts by completing the open segment. The leader then rewrites every earlier file that has deleted entries,
//! and records that the wipe is done. Each node does the rest on its own: it removes the replaced files and the files
//! of its log, and rewrites the files of its tables.

use std::time::Duration;

use unibus_proto::fields::{invalid, require};
use unibus_proto::id::RoomId;
use unibus_proto::limits::WIPE_DELAY_MAX;
use unibus_proto::log::WipeDone;
use unibus_proto::row::{GroupRow, Wipes};
use unibus_proto::v1::Reject;

use super::{erase, require_wipes_level, rewrite};
use crate::apply::Machine;
use crate::key::{ordinal, range_of_room};
use crate::level::VALUE_WIPES_LEVEL;
use crate::room::retention::min_nonzero;
use crate::room::timeline;
use crate::step::{CommandReply, Step, done};

/// Minimum time between a deletion and the automatic wipe that removes the deleted bytes from disk. The delay lets one
/// wipe cover many deletions.
const AUTO_WIPE_DELAY_MIN: Duration = Duration::from_secs(10 * 60);
/// Automatic wipes, which remove deleted bytes from disk, start at multiples of this many milliseconds. All shards thus
/// wipe together, and a node replaces its log files only once.
const AUTO_WIPE_INTERVAL_MS: u64 = WIPE_DELAY_MAX.saturating_sub(AUTO_WIPE_DELAY_MIN).as_millis() as u64;

/// Records that data is deleted at the log time `at_ms`, so that a wipe will later remove its bytes from disk. The time
/// may be in the future.
pub(crate) fn schedule_wipe_for_deletion(step: &mut Step<'_>, at_ms: u64) {
    if step.has_wipes_level() {
        let at_ms = at_ms.max(step.now()).max(1);
        let wipes = step.group.wipes.get_or_insert_default();
        wipes.deleted_ms = min_nonzero(wipes.deleted_ms, at_ms);
    }
}

/// Schedules the removal from disk of new messages that expire at the log time `expires_ms`. Does nothing for 0, which
/// means that they never expire.
pub(crate) fn schedule_wipe_for_expiry(step: &mut Step<'_>, expires_ms: u64) {
    if expires_ms > 0 && step.has_wipes_level() {
        step.group.segment_expires_ms = min_nonzero(step.group.segment_expires_ms, expires_ms);
        schedule_wipe_for_deletion(step, expires_ms);
    }
}

/// Schedules the removal from disk of secrets that were just deleted from rows: an invitation's wraps, or the digest of an
/// erased message.
pub(crate) fn schedule_wipe_for_rows(step: &mut Step<'_>) {
    step.group.wipes.get_or_insert_default().has_deleted_wraps = true;
    schedule_wipe_for_deletion(step, step.now());
}

/// Schedules a wipe if the shard is about to reach [`VALUE_WIPES_LEVEL`], because earlier wipes may have left deleted
/// values of keys, locks and schedules on disk.
pub(crate) fn schedule_wipe_for_upgrade(step: &mut Step<'_>, level: u32) {
    if step.group.feature_level < VALUE_WIPES_LEVEL && level >= VALUE_WIPES_LEVEL && has_had_room_state(&step.group) {
        schedule_wipe_for_deletion(step, step.now());
    }
}

fn has_had_room_state(group: &GroupRow) -> bool {
    group.state.is_some_and(|state| state.revision > 0)
}

/// Begins a wipe, which removes the bytes of deleted data from disk. Does nothing if no data was deleted since the last
/// wipe began.
pub(crate) fn begin_wipe_if_needed(step: &mut Step<'_>) -> Result<CommandReply, Reject> {
    require_wipes_level(step)?;
    if step.group.wipes.is_some_and(|wipes| has_unwiped_deletion(&wipes, step.now())) {
        begin_next_wipe(step);
    }
    Ok(done())
}

fn has_unwiped_deletion(wipes: &Wipes, now_ms: u64) -> bool {
    (1..=now_ms).contains(&wipes.deleted_ms)
}

/// Begins the next wipe, which removes the bytes of deleted data from disk, and returns its number.
pub(super) fn begin_next_wipe(step: &mut Step<'_>) -> u64 {
    if step.group.segment_bytes > 0 {
        timeline::complete_open_segment(step);
    }
    let before = step.group.wipes.unwrap_or_default();
    let asked = before.asked + 1;
    let expired_ms = before.expired_ms.max(step.ttl_clock_ms());
    step.group.wipes = Some(Wipes { asked, below_segment: step.group.segment, expired_ms, deleted_ms: 0, ..before });

    // A file in which something has expired reports its next expiry when it is rewritten.
    let files = rewrite::read_segment_files(step.rows, 0, usize::MAX);
    if let Some(next_ms) = files.iter().map(|(_, row)| row.expires_ms).filter(|at_ms| *at_ms > expired_ms).min() {
        schedule_wipe_for_deletion(step, next_ms);
    }
    asked
}

/// Records that the wipe with this number has removed the deleted bytes from all segment files. Also deletes the rows
/// that hid the erased messages until then.
pub(crate) fn finish_wipe(step: &mut Step<'_>, WipeDone { number }: WipeDone) -> Result<CommandReply, Reject> {
    require_wipes_level(step)?;
    let wipes = step.group.wipes.unwrap_or_default();
    require(number <= wipes.asked, || invalid(format!("wipe {number} has not begun; the newest is {}", wipes.asked)))?;
    if number > wipes.done {
        let erasing = wipes.erasing - erase::delete_wiped_rows(step.rows, number);
        step.group.wipes = Some(Wipes { done: number, erasing, ..wipes });
    }
    Ok(done())
}

impl Machine {
    /// Returns the progress of the shard's wipes, which remove the bytes of deleted data from disk. Call it only on a
    /// shard.
    pub fn wipes(&self) -> Wipes {
        self.group_row().wipes.unwrap_or_default()
    }

    /// True if any room has ever had keys, locks or schedules, or other secrets were deleted from rows. A wipe must
    /// then cover the rows. Call it only on a shard.
    pub fn has_had_values(&self) -> bool {
        has_had_room_state(&self.group_row()) || self.wipes().has_deleted_wraps
    }

    /// True if a room has keys, locks or schedules, or their history. A removed room loses them over several ticks.
    /// Call it only on a shard.
    pub fn has_values(&self, room: RoomId) -> bool {
        let ranges = [ordinal::ENTRY, ordinal::CHANGE].map(|kind| range_of_room(kind, room));
        ranges.iter().any(|(from, to)| !self.rows.scan(from, to, 1).is_empty())
    }

    /// Returns whether a new wipe is needed to remove deleted bytes from disk, because data was deleted between the
    /// start of the last wipe and the log time `now_ms`. Call it only on a shard.
    pub fn needs_wipe(&self, now_ms: u64) -> bool {
        has_unwiped_deletion(&self.wipes(), now_ms)
    }

    /// Returns the log time at which the next automatic wipe starts, or `None` if nothing needs a wipe. Call it only on
    /// a shard.
    pub fn wipe_due_ms(&self) -> Option<u64> {
        let deleted_ms = Some(self.wipes().deleted_ms).filter(|at_ms| *at_ms > 0)?;
        deleted_ms.checked_add(AUTO_WIPE_DELAY_MIN.as_millis() as u64)?.checked_next_multiple_of(AUTO_WIPE_INTERVAL_MS)
    }
}
