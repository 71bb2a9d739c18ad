//! Records which occurrences a repeating schedule has fired. If clocks that were ahead are corrected, the schedule
//! moves back to the present, and later skips the recorded occurrences. Readers would refuse a second firing of an
//! occurrence as a replay.

use unibus_proto::id::RoomId;
use unibus_proto::limits::SCHEDULE_REWIND_MIN;
use unibus_proto::row::{FiredRow, FiredRun};
use unibus_proto::v1::{StateEntry, Timetable};

use super::due;
use crate::key::Key;
use crate::level::REWINDS_LEVEL;
use crate::rows::{self, Rows};
use crate::step::Step;

pub(super) const REWIND_MIN_MS: u64 = SCHEDULE_REWIND_MIN.as_millis() as u64;
/// Maximum number of time ranges in which a schedule records its past firings. Only a long outage or a jump of the
/// clocks starts a new range.
const FIRED_RANGES_MAX: usize = 8;

/// The times at which one repeating schedule has already fired, loaded so that a command can update them. They keep the
/// schedule from firing twice for the same time after the clocks were set back.
pub(super) struct FiredOccurrences {
    timetable: Timetable,
    row: FiredRow,
}

impl FiredOccurrences {
    /// Creates the empty record of occurrences for a schedule that has never fired.
    pub(super) fn empty(entry: &StateEntry) -> Self {
        Self { timetable: entry.timetable().cloned().unwrap_or_default(), row: FiredRow::default() }
    }

    /// Reads which occurrences a schedule has fired. If it has no record, all occurrences before its due time count as
    /// fired.
    pub(super) fn load(rows: &dyn Rows, room: RoomId, entry: &StateEntry) -> Self {
        let row = rows::get(rows, &Key::Fired(room, &entry.name)).unwrap_or_else(|| FiredRow {
            runs: vec![FiredRun { first_ms: 0, last_ms: entry.due_ms.saturating_sub(1) }],
            planned_ms: 0,
        });
        Self { row, ..Self::empty(entry) }
    }

    /// Stores the times at which a repeating schedule has fired. `planned_ms` is the time at which the schedule chose
    /// its next due time.
    pub(super) fn save(self, step: &mut Step<'_>, room: RoomId, name: &str, planned_ms: u64) {
        delete_fired_record(step.rows, room, name);
        if self.timetable.repeats() && step.group.feature_level >= REWINDS_LEVEL {
            rows::put(step.rows, &due::planning_time_key(room, name, planned_ms), &());
            rows::put(step.rows, &Key::Fired(room, name), &FiredRow { planned_ms, ..self.row });
        }
    }

    /// Returns the time at which the schedule last chose its next due time.
    pub(super) fn planned_ms(&self) -> u64 {
        self.row.planned_ms
    }

    /// Returns the first occurrence after `time_ms` that has not fired yet.
    pub(super) fn next_after(&self, time_ms: u64) -> Option<u64> {
        self.row.runs.iter().try_fold(self.timetable.next_after(time_ms)?, |next_ms, run| {
            let has_fired = (run.first_ms..=run.last_ms).contains(&next_ms);
            if has_fired { self.timetable.next_after(run.last_ms) } else { Some(next_ms) }
        })
    }

    /// Marks the schedule's latest firing time up to `now_ms` as fired. Returns that time, and the number of missed
    /// firings that it replaces. Returns `None` if the schedule has already fired for that time.
    pub(super) fn catch_up(&mut self, due_ms: u64, now_ms: u64) -> Option<(u64, u64)> {
        let begun = self.row.runs.partition_point(|run| run.first_ms <= now_ms);
        let open_ms = match self.row.runs[..begun].last().filter(|run| run.last_ms >= due_ms) {
            Some(run) => self.timetable.next_after(run.last_ms).filter(|next_ms| *next_ms <= now_ms)?,
            None => due_ms,
        };
        let (last_ms, missed) = self.timetable.catch_up(open_ms, now_ms);

        // A long gap is not recorded as fired, because the clocks may have jumped over it.
        let first_ms = if last_ms - open_ms > REWIND_MIN_MS { last_ms } else { open_ms };
        self.row.runs.insert(begun, FiredRun { first_ms, last_ms });
        self.merge_fired_ranges();
        Some((last_ms, missed))
    }

    /// Merges the recorded ranges of past firing times if the schedule has no firing time between them. If there are
    /// still too many ranges, merges the two oldest.
    fn merge_fired_ranges(&mut self) {
        let runs = &mut self.row.runs;
        runs.dedup_by(|later, earlier| {
            let is_adjacent = self.timetable.next_after(earlier.last_ms).is_none_or(|next| next >= later.first_ms);
            if is_adjacent {
                earlier.last_ms = later.last_ms;
            }
            is_adjacent
        });
        if runs.len() > FIRED_RANGES_MAX {
            let oldest = runs.remove(0);
            runs[0].first_ms = oldest.first_ms;
        }
    }
}

/// Deletes the record of a schedule's fired occurrences, if it has one.
pub(super) fn delete_fired_record(rows: &mut dyn Rows, room: RoomId, name: &str) {
    if let Some(row) = rows::get::<FiredRow>(rows, &Key::Fired(room, name)) {
        rows::delete(rows, &due::planning_time_key(room, name, row.planned_ms));
        rows::delete(rows, &Key::Fired(room, name));
    }
}
