//! The deadlines of keys, locks and schedules, which the leader's `StateTick` command handles.
//!
//! Deadlines use one of two clocks. Durations use log time, which continues even while it is in doubt. Times of day use
//! the time on which most clocks agree, which each tick states. A third list records when each repeating schedule chose
//! its next due time, so that a tick can find the schedules that are ahead after the clocks were set back.

use std::collections::BTreeSet;

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::limits::ENTRY_BYTES_TARGET;
use unibus_proto::log::StateTick;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{Reject, StateEntry, StateKind};

use super::fired::REWIND_MIN_MS;
use super::{RoomState, entry_size_bytes, history, schedule, suspension, writers};
use crate::apply::Machine;
use crate::key::{Key, ordinal, range_of};
use crate::level::SUCCESSION_LEVEL;
use crate::meta::opening;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

const LOG_CLOCK: u8 = 0;
const AGREED_CLOCK: u8 = 1;
const PLANNING_TIME_LIST: u8 = 2;
/// The byte in a deadline's row key that marks it as the time to delete a room's old state changes. This and the
/// following markers start at 128, so that they differ from all values of `StateKind`.
const HISTORY_TRIM_KIND: u8 = 128;
const WRITER_IDLE_CHECK_KIND: u8 = 129;
const LOCK_PAUSE_EXPIRY_KIND: u8 = 130;
const SUSPENSION_REVIEW_KIND: u8 = 131;
const SCHEDULE_KIND: u8 = StateKind::Schedule as u8;

/// Returns the row key of the deadline at which a key or lock expires, or a schedule fires. Returns `None` if the entry
/// has no deadline.
pub(super) fn entry_deadline_key(room: RoomId, entry: &StateEntry) -> Option<Key<'_>> {
    let is_duration = entry.timetable().is_none_or(|timetable| matches!(timetable.times, Some(Times::AfterMs(_))));
    let clock = if is_duration { LOG_CLOCK } else { AGREED_CLOCK };
    (entry.due_ms > 0).then_some(Key::StateDue(clock, entry.due_ms, room, entry.kind as u8, &entry.name))
}

/// Returns the row key of the deadline at which a room's oldest state changes are trimmed.
pub(super) fn history_trim_key(room: RoomId, due_ms: u64) -> Key<'static> {
    Key::StateDue(LOG_CLOCK, due_ms, room, HISTORY_TRIM_KIND, "")
}

/// Returns the row key of the deadline at which a writer (a client's series of state writes) is checked for being idle.
pub(super) fn writer_idle_check_key(room: RoomId, writer: &str, due_ms: u64) -> Key<'_> {
    Key::StateDue(LOG_CLOCK, due_ms, room, WRITER_IDLE_CHECK_KIND, writer)
}

/// Returns the row key of the deadline for deleting a subject's list of blocked locks. These locks are blocked because
/// they were held when a room with that subject was removed. The deadline belongs to no room, so its room id is zero.
pub(super) fn lock_pause_expiry_key(subject: &str, due_ms: u64) -> Key<'_> {
    Key::StateDue(LOG_CLOCK, due_ms, RoomId([0; 16]), LOCK_PAUSE_EXPIRY_KIND, subject)
}

/// Key prefix of the rows that make the next tick continue to check whether suspended schedules can resume. They are
/// stored as deadlines with the time 0, which no other deadline has.
pub(super) const REVIEW_KEY_PREFIX: [u8; 10] = [ordinal::STATE_DUE, LOG_CLOCK, 0, 0, 0, 0, 0, 0, 0, 0];

/// Returns the row key that makes the next tick continue to check whether suspended schedules can resume. The check
/// continues after the schedule named `after` in `room`.
pub(super) fn suspension_review_key(room: RoomId, after: &str) -> Key<'_> {
    Key::StateDue(LOG_CLOCK, 0, room, SUSPENSION_REVIEW_KIND, after)
}

/// Returns the row key that records that a repeating schedule chose its next due time at `planned_ms`.
pub(super) fn planning_time_key(room: RoomId, name: &str, planned_ms: u64) -> Key<'_> {
    Key::StateDue(PLANNING_TIME_LIST, planned_ms, room, SCHEDULE_KIND, name)
}

/// Finds the repeating schedules that are ahead because the clocks were set back, and returns up to `rows_max` of their
/// index keys. Such a schedule chose its due time more than [`REWIND_MIN_MS`] after `ceiling_ms`, which is an upper
/// bound on the current time.
fn find_schedules_planned_ahead(rows: &dyn Rows, ceiling_ms: u64, rows_max: usize) -> Vec<Bytes> {
    let (list, to) = range_of(&[ordinal::STATE_DUE, PLANNING_TIME_LIST]);
    let from = [&list[..], &ceiling_ms.saturating_add(REWIND_MIN_MS + 1).to_be_bytes()].concat();
    rows.scan(&from, &to, rows_max).into_iter().map(|(key, _)| key).collect()
}

/// After the clocks were set back, moves the next firing of repeating schedules back too, up to the limit for one tick.
/// `ceiling_ms` is an upper bound on the current time.
fn rewind_schedules(step: &mut Step<'_>, ceiling_ms: u64) {
    let mut bytes = 0;
    for key in find_schedules_planned_ahead(step.rows, ceiling_ms, step.limits.tick_rows) {
        if bytes >= ENTRY_BYTES_TARGET as u64 {
            break;
        }
        let Some(Key::StateDue(_, _, room, kind, name)) = Key::parse(&key) else { continue };
        let entry: StateEntry = rows::get(step.rows, &Key::Entry(room, kind, name)).expect("a note has its schedule");
        bytes += entry_size_bytes(&entry);

        let mut state = RoomState::load(step.rows, room);
        schedule::rewind_schedule(step, &mut state, &entry, ceiling_ms);
        state.save(step);
    }
}

/// Returns the row keys of up to `rows_max` deadlines on `clock` that are due at `now_ms`.
fn find_due_deadlines(rows: &dyn Rows, clock: u8, now_ms: u64, rows_max: usize) -> Vec<Bytes> {
    let from = [ordinal::STATE_DUE, clock];
    let to = [&from[..], &now_ms.saturating_add(1).to_be_bytes()].concat();
    rows.scan(&from, &to, rows_max).into_iter().map(|(key, _)| key).collect()
}

pub(crate) fn apply_state_tick(step: &mut Step<'_>, tick: &StateTick) -> Result<CommandReply, Reject> {
    // The author of a due schedule may have lost access in the lost period.
    if opening::is_closed(&step.group) {
        return Ok(done());
    }
    if tick.ceiling_ms > 0 {
        rewind_schedules(step, tick.ceiling_ms);
    }

    let rows_max = step.limits.tick_rows;
    for (clock, now_ms) in [(LOG_CLOCK, tick.log_ms.min(step.now())), (AGREED_CLOCK, tick.agreed_ms)] {
        let mut handled = 0;
        let mut bytes = 0;
        for key in find_due_deadlines(step.rows, clock, now_ms, rows_max) {
            if handled >= rows_max || bytes >= ENTRY_BYTES_TARGET as u64 {
                break;
            }
            let Some(Key::StateDue(_, _, room, kind, name)) = Key::parse(&key) else { continue };
            step.rows.delete(&key);

            let mut state = RoomState::load(step.rows, room);
            match kind {
                HISTORY_TRIM_KIND => handled += history::trim_expired_changes(step, &mut state, rows_max - handled),
                WRITER_IDLE_CHECK_KIND => writers::forget_writer_if_idle(step, &mut state, name),
                SUSPENSION_REVIEW_KIND => {
                    suspension::resume_schedules_from(step, room, name);
                    handled += rows_max;
                }
                LOCK_PAUSE_EXPIRY_KIND => rows::delete(step.rows, &Key::LockPauses(name)),
                _ => {
                    let entry: StateEntry =
                        rows::get(step.rows, &Key::Entry(room, kind, name)).expect("a deadline has its entry");
                    bytes += entry_size_bytes(&entry);
                    match kind {
                        SCHEDULE_KIND if is_device_unchecked(step, tick, &entry) => {
                            step.rows.put(key.to_vec(), Bytes::new())
                        }
                        SCHEDULE_KIND => schedule::fire_schedule(step, &mut state, &entry, now_ms, tick),
                        _ => state.expire_entry(step, &entry),
                    }
                }
            }
            state.save(step);
            handled += 1;
        }
    }
    Ok(done())
}

/// Returns whether a due schedule must wait for the next tick, because this tick lists its author's device neither as
/// valid nor as revoked. The proposing node leaves a device out if the schedule resumed after the proposal, or if its
/// message could expire early.
fn is_device_unchecked(step: &Step<'_>, tick: &StateTick, entry: &StateEntry) -> bool {
    let is_listed = tick.valid_devices.contains(&entry.device_id) || tick.revoked_devices.contains(&entry.device_id);
    step.group.feature_level >= SUCCESSION_LEVEL && tick.lists_all_devices && !is_listed
}

/// The earliest times at which a key or lock of a shard expires, a schedule fires, or other upkeep of them is due, in
/// milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateDeadlines {
    /// The earliest deadline that is measured in log time.
    pub log_ms: Option<u64>,
    /// The earliest deadline that is measured in the time on which most clocks agree.
    pub agreed_ms: Option<u64>,
}

impl Machine {
    /// Returns the earliest times at which a `StateTick` has work to do. A closed shard has none. Call it only on a shard.
    pub fn state_deadlines(&self) -> StateDeadlines {
        if self.is_closed() {
            return StateDeadlines::default();
        }
        let first = |clock| {
            let (from, to) = range_of(&[ordinal::STATE_DUE, clock]);
            let (key, _) = self.rows.scan(&from, &to, 1).pop()?;
            match Key::parse(&key)? {
                Key::StateDue(_, due_ms, ..) => Some(due_ms),
                _ => None,
            }
        };
        StateDeadlines { log_ms: first(LOG_CLOCK), agreed_ms: first(AGREED_CLOCK) }
    }

    /// Returns whether the next firing of any repeating schedule must move back, because the clocks were set back.
    /// `ceiling_ms` is an upper bound on the current time. Call it only on a shard.
    pub fn has_schedules_ahead(&self, ceiling_ms: u64) -> bool {
        !find_schedules_planned_ahead(self.rows(), ceiling_ms, 1).is_empty() && !self.is_closed()
    }

    /// Returns the user and device id of the author of each schedule that is due by the log time `log_ms`, or by
    /// `agreed_ms`, the time on which most clocks agree. Call it only on a shard.
    pub fn due_authors(&self, log_ms: u64, agreed_ms: u64) -> BTreeSet<(String, Bytes)> {
        self.due_schedules(log_ms, agreed_ms).map(|(_, entry)| (entry.user, entry.device_id)).collect()
    }

    /// For each schedule that is due, returns its author's device id and the maximum age of messages in its room, in
    /// milliseconds. `log_ms` is the log time, and `agreed_ms` the time on which most clocks agree. Call it only on a
    /// shard.
    pub fn due_lifetimes(&self, log_ms: u64, agreed_ms: u64) -> BTreeSet<(Bytes, u64)> {
        self.due_schedules(log_ms, agreed_ms)
            .filter_map(|(room, entry)| Some((entry.device_id, self.room(room)?.policy?.retention?.max_age_ms)))
            .collect()
    }

    fn due_schedules(&self, log_ms: u64, agreed_ms: u64) -> impl Iterator<Item = (RoomId, StateEntry)> {
        let schedule = |key: Bytes| match Key::parse(&key)? {
            Key::StateDue(_, _, room, SCHEDULE_KIND, name) => {
                Some((room, rows::get(self.rows(), &Key::Entry(room, SCHEDULE_KIND, name))?))
            }
            _ => None,
        };
        let due = |clock, now_ms| find_due_deadlines(self.rows(), clock, now_ms, self.limits.tick_rows);
        let keys = due(LOG_CLOCK, log_ms).into_iter().chain(due(AGREED_CLOCK, agreed_ms));
        keys.filter_map(schedule)
    }
}
