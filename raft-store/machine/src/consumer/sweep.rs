//! Deletes the finished jobs that lie behind an unfinished one, from feature level 14 on.
//!
//! A work queue may have a million unfinished jobs, so a tick must not look at all of them. The room remembers how far it
//! has *swept* its timeline, and in which earlier ranges jobs were finished since.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::{ConsumerRow, RoomRow};
use unibus_proto::v1::{SequenceRange, UnfinishedJobs};

use super::dead::DeadLetterShelf;
use super::overflow::Overflow;
use super::unacked::sequences;
use super::{ConsumerId, read_room_consumers};
use crate::backlog;
use crate::room::retention::{self, DeletionBudget};
use crate::room::{files, gaps, spans};
use crate::rows::Rows;
use crate::step::Step;

/// The ranges to sweep again begin and end at multiples of this number, so that most acknowledgements leave the room's row
/// as it is.
const UNSWEPT_ALIGNMENT: u64 = 256;
/// Maximum number of ranges to sweep again, which keeps the room's row small. Beyond it, the closest two are joined.
const UNSWEPT_RANGES_MAX: usize = 32;

/// Makes the next tick look at `range` of a work queue, because a consumer no longer needs some of its entries.
pub(super) fn reconsider(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow), range: Range<u64>) {
    if !room.until_acked || !step.has_gaps_level() {
        return;
    }
    retention::schedule_queue_check(step, (id, room));
    if range.start >= range.end.min(room.swept_to) {
        return;
    }
    let mut start = range.start - range.start % UNSWEPT_ALIGNMENT;
    let mut end = range.end.min(room.swept_to).next_multiple_of(UNSWEPT_ALIGNMENT);

    let ranges = &mut room.unswept;
    for other in ranges.extract_if(.., |other| other.start <= end && start <= other.end).collect::<Vec<_>>() {
        start = start.min(other.start);
        end = end.max(other.end);
    }
    ranges.insert(ranges.partition_point(|other| other.start < start), SequenceRange { start, end });
    if ranges.len() > UNSWEPT_RANGES_MAX {
        let closest =
            (1..ranges.len()).min_by_key(|at| ranges[*at].start - ranges[at - 1].end).expect("several ranges");
        ranges[closest - 1].end = ranges.remove(closest).end;
    }
}

/// Deletes the jobs that all `consumers` have finished, as far as `budget` allows, and schedules a tick for the rest.
pub(super) fn sweep_finished_jobs(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    consumers: &[(ConsumerId, ConsumerRow)],
    budget: &mut DeletionBudget,
) {
    let vacated = room.vacancies.iter().map(|vacancy| vacancy.sequence);
    let passed_by_all = consumers.iter().map(|(_, row)| row.next_sequence).chain(vacated).min().unwrap_or(0);
    // A new or reset consumer has yet to finish what the others have, so the sweep goes back with it.
    let swept_to = room.swept_to.min(passed_by_all);
    let mut todo = std::mem::take(&mut room.unswept);
    todo.iter_mut().for_each(|range| range.end = range.end.min(swept_to));
    todo.push(SequenceRange { start: swept_to, end: passed_by_all });

    // The newest jobs go first, so that a long sweep of old ones cannot let the queue run full.
    for range in todo.iter_mut().rev() {
        range.start = range.start.max(room.floor).max(room.purged_below).min(range.end);
        while range.start < range.end && budget.left() > 0 {
            range.start = sweep_range(step, (id, room), consumers, range.start..range.end, budget);
        }
    }

    room.swept_to = todo.pop().expect("pushed above").start;
    todo.retain(|range| range.start < range.end);
    if room.swept_to < passed_by_all || !todo.is_empty() {
        retention::schedule_queue_check(step, (id, room));
    }
    room.unswept = todo;
}

/// Deletes the finished jobs at the start of `range`, and returns the sequence up to which it has looked.
fn sweep_range(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    consumers: &[(ConsumerId, ConsumerRow)],
    range: Range<u64>,
    budget: &mut DeletionBudget,
) -> u64 {
    let start = spans::first_stored_from(step.rows, (id, room), range.start);
    if start >= range.end {
        return range.end;
    }
    let range = gaps::affordable_start(start..range.end, budget);

    let mut kept = KeptEntries { window: range.clone(), limit: budget.left(), ranges: Vec::new() };
    kept.add_sequences(backlog::roster_sequences_in(step.rows, (id, room), range, kept.limit));
    // Any entry that is no job may be an untracked part.
    let untracked = kept.window.start..kept.window.end.min(room.untracked_below);
    if !untracked.is_empty() {
        kept.ranges.extend(backlog::skipped_ranges_in(step.rows, id, untracked));
    }
    kept.add_needed_jobs(step.rows, room, consumers);

    let end = kept.window.end;
    let deletion = gaps::delete_entries(step, (id, room), &kept.complement(), 0, budget);
    // The kept entries are charged last, because a long list of them would leave nothing for deleting.
    budget.spend(kept.ranges.len().max(1));
    if room.files > 0 {
        files::drop_files_named_in(step, id, &deletion.ranges());
    }
    deletion.reached.min(end)
}

/// Lists the ranges from `from` on whose jobs all consumers of a room have finished, so that a work queue deletes them.
pub(crate) fn jobs_finished_by_all(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), from: u64) -> Vec<Range<u64>> {
    let consumers = read_room_consumers(rows, id, usize::MAX);
    let passed_by_all = consumers.iter().map(|(_, row)| row.next_sequence).min().unwrap_or(0);
    let mut kept = KeptEntries::unlimited(from..passed_by_all.max(from));
    kept.add_needed_jobs(rows, room, &consumers);
    kept.complement()
}

/// Counts for each consumer of a room its unfinished jobs within `ranges`. Consumers without any are left out.
pub(crate) fn count_unfinished_jobs(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    ranges: &[Range<u64>],
) -> Vec<UnfinishedJobs> {
    let count_jobs = |range: Range<u64>| backlog::count_jobs_in(rows, (id, room), range);
    let count_in = |consumer: &ConsumerId, row: &ConsumerRow, range: &Range<u64>| {
        let mut kept = KeptEntries::unlimited(range.start..row.next_sequence.clamp(range.start, range.end));
        kept.add_unfinished_jobs(rows, consumer, row);
        kept.ranges.extend(row.set_aside.iter().map(|range| range.start..range.end));
        count_jobs(range.clone()) - kept.complement().into_iter().map(count_jobs).sum::<u64>()
    };
    let count_for = |(consumer, row): (ConsumerId, ConsumerRow)| {
        let count = ranges.iter().map(|range| count_in(&consumer, &row, range)).sum();
        UnfinishedJobs { user: consumer.user.to_string(), consumer: consumer.name.to_string(), count }
    };
    read_room_consumers(rows, id, usize::MAX).into_iter().map(count_for).filter(|jobs| jobs.count > 0).collect()
}

/// The entries within a window that a work queue must keep. The window ends early where a list has reached its `limit`.
struct KeptEntries {
    window: Range<u64>,
    limit: usize,
    ranges: Vec<Range<u64>>,
}

impl KeptEntries {
    fn unlimited(window: Range<u64>) -> Self {
        Self { window, limit: usize::MAX, ranges: Vec::new() }
    }

    fn add_needed_jobs(&mut self, rows: &dyn Rows, room: &RoomRow, consumers: &[(ConsumerId, ConsumerRow)]) {
        for (consumer, row) in consumers {
            self.add_unfinished_jobs(rows, consumer, row);
        }
        // Skipping is not finishing. A removed consumer, however, has finished all that the sweep may pass.
        if room.vacancies.is_empty() {
            let skipped = consumers.iter().map(|(_, row)| row.skipped_from..row.skipped_to);
            self.ranges.extend(skipped.reduce(|one, other| one.start.max(other.start)..one.end.min(other.end)));
        }
    }

    fn add_unfinished_jobs(&mut self, rows: &dyn Rows, id: &ConsumerId, row: &ConsumerRow) {
        self.ranges.extend(row.unacked.iter().map(sequences));
        self.ranges.extend(row.reopened.iter().map(|range| range.start..range.end));
        for (shelf, summary) in [(DeadLetterShelf::Dead, row.dead), (DeadLetterShelf::Revived, row.revived)] {
            let letters = shelf.find(rows, (id, summary), self.window.clone(), self.limit);
            self.add_sequences(letters.into_iter().map(|(sequence, _)| sequence));
        }
        // The changed copy of the overflow is never written.
        let waiting = Overflow::new(id, row.overflow).take(rows, self.window.clone(), self.limit);
        self.add_list(waiting.iter().map(sequences).collect());
    }

    fn add_sequences(&mut self, sequences: impl IntoIterator<Item = u64>) {
        self.add_list(sequences.into_iter().map(|sequence| sequence..sequence + 1).collect());
    }

    fn add_list(&mut self, ascending: Vec<Range<u64>>) {
        if let Some(last) = ascending.last().filter(|_| ascending.len() >= self.limit) {
            self.window.end = self.window.end.min(last.end);
        }
        self.ranges.extend(ascending);
    }

    /// Drops the ranges outside the window, and returns the window's other entries in ascending order.
    fn complement(&mut self) -> Vec<Range<u64>> {
        let Range { mut start, end } = self.window;
        self.ranges.retain(|kept| kept.start.max(start) < kept.end.min(end));
        self.ranges.sort_by_key(|kept| kept.start);

        let mut others = Vec::new();
        for kept in &self.ranges {
            others.extend((start < kept.start).then_some(start..kept.start));
            start = start.max(kept.end);
        }
        others.extend((start < end).then_some(start..end));
        others
    }
}
