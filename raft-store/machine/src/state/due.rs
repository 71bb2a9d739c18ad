//! The deadlines of state, which the leader's `StateTick` handles.
//!
//! There are two clocks. Durations run on log time, which goes on while it is in doubt. Times of day run on the time that
//! most clocks agree on, which each tick states. A third list has the times at which repeating schedules were planned, so
//! that a tick finds those that are ahead of corrected clocks.

use std::collections::BTreeSet;

use bytes::Bytes;
use unibus_proto::feature::SUCCESSION_LEVEL;
use unibus_proto::id::RoomId;
use unibus_proto::limits::ENTRY_BYTES_TARGET;
use unibus_proto::log::StateTick;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{Reject, StateEntry, StateKind};

use super::fired::REWIND_MIN_MS;
use super::{RoomState, bytes_of, history, schedule, suspension, writers};
use crate::apply::Machine;
use crate::key::{Key, ordinal, range_of};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

const LOG_CLOCK: u8 = 0;
const AGREED_CLOCK: u8 = 1;
const PLANNED: u8 = 2;
/// Kinds of deadlines beside the kinds of entries.
const HISTORY: u8 = 128;
const WRITER: u8 = 129;
const PAUSES: u8 = 130;
const REVIEW: u8 = 131;
const SCHEDULE: u8 = StateKind::Schedule as u8;

/// The deadline of an entry.
pub(super) fn of_entry(room: RoomId, entry: &StateEntry) -> Option<Key<'_>> {
    let is_duration = entry.timetable().is_none_or(|timetable| matches!(timetable.times, Some(Times::AfterMs(_))));
    let clock = if is_duration { LOG_CLOCK } else { AGREED_CLOCK };
    (entry.due_ms > 0).then_some(Key::StateDue(clock, entry.due_ms, room, entry.kind as u8, &entry.name))
}

/// The deadline of a room's oldest changes.
pub(super) fn of_history(room: RoomId, due_ms: u64) -> Key<'static> {
    Key::StateDue(LOG_CLOCK, due_ms, room, HISTORY, "")
}

/// The deadline of a writer.
pub(super) fn of_writer(room: RoomId, writer: &str, due_ms: u64) -> Key<'_> {
    Key::StateDue(LOG_CLOCK, due_ms, room, WRITER, writer)
}

/// The deadline of a subject's paused locks, which belong to no room.
pub(super) fn of_pauses(subject: &str, due_ms: u64) -> Key<'_> {
    Key::StateDue(LOG_CLOCK, due_ms, RoomId([0; 16]), PAUSES, subject)
}

/// The beginning of the keys of all reviews, which are the only deadlines with the time 0.
pub(super) const REVIEWS: [u8; 10] = [ordinal::STATE_DUE, LOG_CLOCK, 0, 0, 0, 0, 0, 0, 0, 0];

/// The place after which the next tick continues a review of suspended schedules.
pub(super) fn of_review(room: RoomId, after: &str) -> Key<'_> {
    Key::StateDue(LOG_CLOCK, 0, room, REVIEW, after)
}

/// The note that the due time of a repeating schedule was chosen at `planned_ms`.
pub(super) fn of_rewind(room: RoomId, name: &str, planned_ms: u64) -> Key<'_> {
    Key::StateDue(PLANNED, planned_ms, room, SCHEDULE, name)
}

/// The notes of the schedules that were planned well after a time that most clocks have not passed.
fn ahead<R: Rows>(rows: &R, ceiling_ms: u64, rows_max: usize) -> Vec<Bytes> {
    let (list, to) = range_of(&[ordinal::STATE_DUE, PLANNED]);
    let from = [&list[..], &ceiling_ms.saturating_add(REWIND_MIN_MS + 1).to_be_bytes()].concat();
    rows.scan(&from, &to, rows_max).into_iter().map(|(key, _)| key).collect()
}

/// Rewinds the schedules that are ahead of the clocks, as many as one tick handles.
fn rewind<R: Rows>(step: &mut Step<'_, R>, ceiling_ms: u64) {
    let mut bytes = 0;
    for key in ahead(step.rows, ceiling_ms, step.limits.tick_rows) {
        if bytes >= ENTRY_BYTES_TARGET as u64 {
            break;
        }
        let Some(Key::StateDue(_, _, room, kind, name)) = Key::parse(&key) else { continue };
        let entry: StateEntry = rows::get(step.rows, &Key::Entry(room, kind, name)).expect("a note has its schedule");
        bytes += bytes_of(&entry);

        let mut state = RoomState::load(step.rows, room);
        schedule::rewind(step, &mut state, &entry, ceiling_ms);
        state.save(step);
    }
}

/// The keys of the deadlines that have come on a clock, as many as one tick handles.
fn due<R: Rows>(rows: &R, clock: u8, now_ms: u64, rows_max: usize) -> Vec<Bytes> {
    let from = [ordinal::STATE_DUE, clock];
    let to = [&from[..], &now_ms.saturating_add(1).to_be_bytes()].concat();
    rows.scan(&from, &to, rows_max).into_iter().map(|(key, _)| key).collect()
}

pub(crate) fn tick<R: Rows>(step: &mut Step<'_, R>, tick: &StateTick) -> Result<CommandReply, Reject> {
    if tick.ceiling_ms > 0 {
        rewind(step, tick.ceiling_ms);
    }

    let rows_max = step.limits.tick_rows;
    for (clock, now_ms) in [(LOG_CLOCK, tick.log_ms.min(step.now())), (AGREED_CLOCK, tick.agreed_ms)] {
        let mut handled = 0;
        let mut bytes = 0;
        for key in due(step.rows, clock, now_ms, rows_max) {
            if handled >= rows_max || bytes >= ENTRY_BYTES_TARGET as u64 {
                break;
            }
            let Some(Key::StateDue(_, _, room, kind, name)) = Key::parse(&key) else { continue };
            step.rows.delete(&key);

            let mut state = RoomState::load(step.rows, room);
            match kind {
                HISTORY => handled += history::trim(step, &mut state, rows_max - handled),
                WRITER => writers::review(step, &mut state, name),
                REVIEW => {
                    suspension::review(step, room, name);
                    handled += rows_max;
                }
                PAUSES => rows::delete(step.rows, &Key::LockPauses(name)),
                _ => {
                    let entry: StateEntry =
                        rows::get(step.rows, &Key::Entry(room, kind, name)).expect("a deadline has its entry");
                    bytes += bytes_of(&entry);
                    match kind {
                        SCHEDULE if is_unchecked(step, tick, &entry) => step.rows.put(key.to_vec(), Bytes::new()),
                        SCHEDULE => schedule::fire(step, &mut state, &entry, now_ms, tick),
                        _ => state.expire(step, &entry),
                    }
                }
            }
            state.save(step);
            handled += 1;
        }
    }
    Ok(done())
}

/// True if the proposer of a tick has not cleared the device of a schedule. The schedule may have resumed since, or its
/// message could expire early.
fn is_unchecked<R: Rows>(step: &Step<'_, R>, tick: &StateTick, entry: &StateEntry) -> bool {
    let is_listed = tick.valid_devices.contains(&entry.device_id) || tick.revoked_devices.contains(&entry.device_id);
    step.group.feature_level >= SUCCESSION_LEVEL && tick.lists_all_devices && !is_listed
}

/// The earliest deadlines of a shard's state, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateDeadlines {
    /// In log time.
    pub log_ms: Option<u64>,
    /// In the time that most clocks agree on.
    pub agreed_ms: Option<u64>,
}

impl<R: Rows> Machine<R> {
    /// The times from which on a `StateTick` has something to do (shard).
    pub fn state_deadlines(&self) -> StateDeadlines {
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

    /// True if a `StateTick` with this `ceiling_ms` has schedules to rewind (shard).
    pub fn has_schedules_ahead(&self, ceiling_ms: u64) -> bool {
        !ahead(&self.rows, ceiling_ms, 1).is_empty()
    }

    /// The users and devices whose schedules a tick with these times would fire (shard).
    pub fn due_authors(&self, log_ms: u64, agreed_ms: u64) -> BTreeSet<(String, Bytes)> {
        self.due_schedules(log_ms, agreed_ms).map(|(_, entry)| (entry.user, entry.device_id)).collect()
    }

    /// The devices whose schedules a tick with these times would fire, each with the age limits of their rooms in
    /// milliseconds (shard).
    pub fn due_lifetimes(&self, log_ms: u64, agreed_ms: u64) -> BTreeSet<(Bytes, u64)> {
        self.due_schedules(log_ms, agreed_ms)
            .filter_map(|(room, entry)| Some((entry.device_id, self.room(room)?.policy?.retention?.max_age_ms)))
            .collect()
    }

    fn due_schedules(&self, log_ms: u64, agreed_ms: u64) -> impl Iterator<Item = (RoomId, StateEntry)> {
        let schedule = |key: Bytes| match Key::parse(&key)? {
            Key::StateDue(_, _, room, SCHEDULE, name) => {
                Some((room, rows::get(&self.rows, &Key::Entry(room, SCHEDULE, name))?))
            }
            _ => None,
        };
        let due = |clock, now_ms| due(&self.rows, clock, now_ms, self.limits.tick_rows);
        let keys = due(LOG_CLOCK, log_ms).into_iter().chain(due(AGREED_CLOCK, agreed_ms));
        keys.filter_map(schedule)
    }
}
