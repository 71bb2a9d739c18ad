//! Deletes entries above the floor of their room: finished jobs, the parts of dropped files, and purged entries
//! behind a file that stays.
//!
//! Consecutive deleted entries become one deleted span, a *gap*, however many they are. A gap has no size, holds no
//! segment, and consumers pass it in one step. Readers get a placeholder for each of its sequences, because a timeline is
//! consecutive. Roster events never lie in a gap, so subscribers see every change of the members.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, SpanRow};

use super::retention::{self, DeletionBudget};
use super::spans::{self, clip, end_sequence};
use crate::apply::Machine;
use crate::backlog;
use crate::step::Step;

/// Number of entries that one step may look at for each row of its budget. Spans that do not record sizes can hold many
/// thousands of entries each, so their number is no bound.
const ENTRIES_PER_BUDGET_ROW: u64 = 128;

/// The result of one call of [`delete_entries`].
pub(crate) struct Deletion {
    /// The entries that the call has deleted, in ascending order.
    pub(crate) spans: Vec<SpanRow>,
    /// The sequence up to which the budget has sufficed, or `u64::MAX` if it has for all ranges.
    pub(crate) reached: u64,
}

impl Deletion {
    /// Lists the sequences of the deleted entries, in ascending order.
    pub(crate) fn ranges(&self) -> Vec<Range<u64>> {
        self.spans.iter().map(|span| span.first_sequence..end_sequence(span)).collect()
    }
}

/// Returns as much of the start of `range` as one step may look at within `budget`.
pub(crate) fn affordable_start(range: Range<u64>, budget: &DeletionBudget) -> Range<u64> {
    range.start..range.end.min(range.start + ENTRIES_PER_BUDGET_ROW * budget.left() as u64)
}

/// Deletes the entries within the ascending `ranges` that belong to `upload`, or to no upload if that is 0. The ranges
/// must not contain roster events that this selects.
pub(crate) fn delete_entries(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    ranges: &[Range<u64>],
    upload: u64,
    budget: &mut DeletionBudget,
) -> Deletion {
    let mut deletion = Deletion { spans: Vec::new(), reached: u64::MAX };
    let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return deletion };

    // The spans on both sides are read too, so that adjacent gaps can be joined. They do not count for the budget.
    let limit = budget.left().max(1) + 2;
    let old = spans::read_spans(step.rows, (id, room), first.start.saturating_sub(1)..last.end + 1, limit);
    budget.spend(old.len());
    if let Some(neighbour) = old.get(limit - 1).filter(|span| span.first_sequence < last.end) {
        deletion.reached = neighbour.first_sequence;
    }

    let mut new = Vec::new();
    for span in &old {
        let is_selected = !span.is_deleted && span.upload == upload && span.first_sequence < deletion.reached;
        let mut kept_from = span.first_sequence;
        let later = &ranges[ranges.partition_point(|range| range.end <= span.first_sequence)..];
        for range in later.iter().take_while(|range| is_selected && range.start < end_sequence(span)) {
            let Some(deleted) = clip(span, range.start.max(room.floor)..range.end) else { continue };
            new.extend(clip(span, kept_from.max(room.floor)..deleted.first_sequence));
            kept_from = end_sequence(&deleted);
            push_joining_gaps(&mut new, gap_in_place_of(&deleted));
            deletion.spans.push(deleted);
        }
        if let Some(rest) = clip(span, kept_from..u64::MAX) {
            push_joining_gaps(&mut new, rest);
        }
    }

    // The marks come first, because a gap implies those of its pages.
    for span in &deletion.spans {
        backlog::mark_skipped(step.rows, (id, room), span.first_sequence..end_sequence(span));
        budget.spend((span.count / backlog::ENTRIES_PER_PAGE) as usize);
    }
    spans::replace_spans(step.rows, (id, room), &old, &new);
    for span in &deletion.spans {
        room.size_bytes -= span.bytes;
        room.deleted_entries += span.count;
        room.deleted_below = room.deleted_below.max(end_sequence(span));
        budget.record_deleted_entries(span.segment, span.count);
    }
    for gap in new.iter().filter(|span| span.is_deleted && !old.contains(span)) {
        backlog::delete_pages_within(step.rows, id, gap.first_sequence..end_sequence(gap));
    }
    if spans::oldest_span(room).is_some_and(|span| span.is_deleted) {
        retention::schedule_check(step, (id, room), step.expiry_clock_ms());
    }
    deletion
}

fn gap_in_place_of(span: &SpanRow) -> SpanRow {
    let SpanRow { first_sequence, count, segment, first_ms, last_ms, .. } = *span;
    SpanRow { first_sequence, count, segment, first_ms, last_ms, is_deleted: true, ..SpanRow::default() }
}

fn push_joining_gaps(spans: &mut Vec<SpanRow>, span: SpanRow) {
    match spans.last_mut() {
        Some(last) if last.is_deleted && span.is_deleted => {
            last.count += span.count;
            last.last_ms = span.last_ms;
        }
        _ => spans.push(span),
    }
}

impl Machine {
    /// Lists the deleted ranges above a room's floor that reach into `range`, in ascending order. Each comes with a log
    /// time by which all its entries were stored. Call it only on a shard.
    pub fn gaps(&self, id: RoomId, range: Range<u64>) -> Vec<(Range<u64>, u64)> {
        let Some(room) = self.room(id) else { return Vec::new() };
        let found =
            spans::read_spans(self.rows(), (id, &room), range.start..range.end.min(room.deleted_below), usize::MAX);
        let gaps = found.iter().filter(|span| span.is_deleted);
        gaps.map(|gap| (gap.first_sequence..end_sequence(gap), gap.last_ms)).collect()
    }
}
