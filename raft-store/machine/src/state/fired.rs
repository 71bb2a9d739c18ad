//! The occurrences that a repeating schedule has fired. When clocks that were ahead are corrected, the schedule goes back
//! to the present and later passes over these, because readers refuse a second firing of an occurrence as a replay.

use unibus_proto::feature::REWINDS_LEVEL;
use unibus_proto::id::RoomId;
use unibus_proto::limits::SCHEDULE_REWIND_MIN;
use unibus_proto::row::{FiredRow, FiredRun};
use unibus_proto::v1::{StateEntry, Timetable};

use super::due;
use crate::key::Key;
use crate::rows::{self, Rows};
use crate::step::Step;

pub(super) const REWIND_MIN_MS: u64 = SCHEDULE_REWIND_MIN.as_millis() as u64;
/// Maximum number of runs per schedule. Only a long outage or a jump of the clocks begins a new one.
const RUNS_MAX: usize = 8;

/// The record of one schedule while a command changes it.
pub(super) struct Fired {
    timetable: Timetable,
    row: FiredRow,
}

impl Fired {
    /// The record of a schedule that has never fired.
    pub(super) fn empty(entry: &StateEntry) -> Self {
        Self { timetable: entry.timetable().cloned().unwrap_or_default(), row: FiredRow::default() }
    }

    /// Reads the record of a schedule. Without one, all times before the due time count as fired.
    pub(super) fn load<R: Rows>(rows: &R, room: RoomId, entry: &StateEntry) -> Self {
        let row = rows::get(rows, &Key::Fired(room, &entry.name)).unwrap_or_else(|| FiredRow {
            runs: vec![FiredRun { first_ms: 0, last_ms: entry.due_ms.saturating_sub(1) }],
            planned_ms: 0,
        });
        Self { row, ..Self::empty(entry) }
    }

    /// Stores the record of a repeating schedule whose due time was chosen at `planned_ms`.
    pub(super) fn save<R: Rows>(self, step: &mut Step<'_, R>, room: RoomId, name: &str, planned_ms: u64) {
        forget(step.rows, room, name);
        if self.timetable.repeats() && step.group.feature_level >= REWINDS_LEVEL {
            rows::put(step.rows, &due::of_rewind(room, name, planned_ms), &());
            rows::put(step.rows, &Key::Fired(room, name), &FiredRow { planned_ms, ..self.row });
        }
    }

    /// The time at which the due time was chosen.
    pub(super) fn planned_ms(&self) -> u64 {
        self.row.planned_ms
    }

    /// The first occurrence after a time that has not fired.
    pub(super) fn next_after(&self, time_ms: u64) -> Option<u64> {
        self.row.runs.iter().try_fold(self.timetable.next_after(time_ms)?, |next_ms, run| {
            let has_fired = (run.first_ms..=run.last_ms).contains(&next_ms);
            if has_fired { self.timetable.next_after(run.last_ms) } else { Some(next_ms) }
        })
    }

    /// Records and returns the occurrence that fires at `now_ms`, with the number of missed ones that it stands for.
    /// Returns `None` if the latest occurrence has already fired.
    pub(super) fn catch_up(&mut self, due_ms: u64, now_ms: u64) -> Option<(u64, u64)> {
        let begun = self.row.runs.partition_point(|run| run.first_ms <= now_ms);
        let open_ms = match self.row.runs[..begun].last().filter(|run| run.last_ms >= due_ms) {
            Some(run) => self.timetable.next_after(run.last_ms).filter(|next_ms| *next_ms <= now_ms)?,
            None => due_ms,
        };
        let (last_ms, missed) = self.timetable.catch_up(open_ms, now_ms);

        // A long gap stays open, since the clocks may have jumped over it.
        let first_ms = if last_ms - open_ms > REWIND_MIN_MS { last_ms } else { open_ms };
        self.row.runs.insert(begun, FiredRun { first_ms, last_ms });
        self.join_runs();
        Some((last_ms, missed))
    }

    /// Joins the runs that have no occurrence between them, and the two oldest if there are too many.
    fn join_runs(&mut self) {
        let runs = &mut self.row.runs;
        runs.dedup_by(|later, earlier| {
            let is_adjacent = self.timetable.next_after(earlier.last_ms).is_none_or(|next| next >= later.first_ms);
            if is_adjacent {
                earlier.last_ms = later.last_ms;
            }
            is_adjacent
        });
        if runs.len() > RUNS_MAX {
            let oldest = runs.remove(0);
            runs[0].first_ms = oldest.first_ms;
        }
    }
}

/// Deletes the record of a schedule, if it has one.
pub(super) fn forget<R: Rows>(rows: &mut R, room: RoomId, name: &str) {
    if let Some(row) = rows::get::<FiredRow>(rows, &Key::Fired(room, name)) {
        rows::delete(rows, &due::of_rewind(room, name, row.planned_ms));
        rows::delete(rows, &Key::Fired(room, name));
    }
}
