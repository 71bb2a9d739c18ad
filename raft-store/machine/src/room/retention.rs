//! Retention: decides which entries of a room are kept, by age, size and count, and which segments are no longer
//! needed.
//!
//! Entries are counted in *spans*: consecutive entries of a room in one segment. A span is closed when its segment is
//! complete, or when it reaches a sixteenth of what the room's policy keeps. A room therefore has a bounded number of
//! spans, apart from those at segment boundaries, and there is never a row per message.
//!
//! A limit on the count raises the floor to the exact entry. A limit on the size also raises it to an entry, but counts
//! each entry with the mean size of the oldest span. A limit on the age deletes a whole span once its newest entry is
//! too old. Ages are measured in log time, so all replicas drop the same entries. While log time is in doubt, they are
//! measured in the time on which most clocks agree, which ticks report ([`Step::expiry_clock_ms`]).
//!
//! A span is also deleted once all its messages have expired. Roster events stay as long as the messages around them.
//!
//! In a work queue, the next tick after an acknowledgement examines all consumers, and purges the entries that they
//! have finished.

use std::collections::BTreeMap;

use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, SegmentRow, SpanRow};
use unibus_proto::v1::RoomRetention;

use crate::backlog;
use crate::consumer;
use crate::deletion::{rewrite, wipe};
use crate::event::{Event, StoredDelivery};
use crate::key::{Key, ordinal, range_of_kind, range_of_spans};
use crate::room::closing;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of deletions per log entry, where each span (a range of a room's entries that retention counts
/// together) and each row of a removed room counts as one. The next tick continues with the rest.
const DELETIONS_PER_LOG_ENTRY_MAX: usize = 1_000;
/// Retention tracks a room's entries in ranges (spans), each of which covers the policy's age or size limit divided by
/// this number. The number thus sets the precision of retention by age.
const SPANS_PER_RETENTION_LIMIT: u64 = 16;
/// Size in bytes at which a span (a range of entries that retention counts together) ends and a new one starts. The
/// limit also applies without a retention policy, so that a policy that is set later can delete in small steps.
const SPAN_BYTES_MAX: u64 = 1 << 20;
/// Lower and upper bound on the period that one span (a range of entries that retention counts together) may cover, in
/// milliseconds: the interval of ticks, and one day.
const SPAN_DURATION_BOUNDS_MS: (u64, u64) = (1_000, 24 * 3_600 * 1_000);

/// The number of deletions that the current log entry may still perform. It also counts the deleted room entries per
/// segment file, so that files without remaining entries can be dropped.
pub(crate) struct DeletionBudget {
    left: usize,
    dropped_by_segment: BTreeMap<u64, u64>,
}

impl Default for DeletionBudget {
    fn default() -> Self {
        Self { left: DELETIONS_PER_LOG_ENTRY_MAX, dropped_by_segment: BTreeMap::new() }
    }
}

impl DeletionBudget {
    /// Returns the number of rows that the current log entry may still delete.
    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// Subtracts rows that the caller has deleted from the budget.
    pub(crate) fn spend(&mut self, rows: usize) {
        self.left = self.left.saturating_sub(rows);
    }

    /// Deletes the rows in a key range, as far as the budget allows. Returns whether the range is now empty.
    pub(crate) fn delete<R: Rows>(&mut self, rows: &mut R, (from, to): (Vec<u8>, Vec<u8>)) -> bool {
        let found = rows.scan(&from, &to, self.left.saturating_add(1));
        let is_all = found.len() <= self.left;
        for (key, _) in found.into_iter().take(self.left) {
            rows.delete(&key);
            self.left -= 1;
        }
        is_all
    }

    /// Subtracts the deleted room entries from the entry counts of their segment files, and drops the sealed files that
    /// have none left.
    pub(crate) fn finish<R: Rows>(self, step: &mut Step<'_, R>) {
        if !self.dropped_by_segment.is_empty() {
            wipe::schedule_wipe_for_deletion(step, step.now());
        }
        for (segment, count) in self.dropped_by_segment {
            if segment == step.group.segment {
                step.group.segment_live = step.group.segment_live.saturating_sub(count);
                continue;
            }
            // A segment without a row was completed by a version that did not count entries.
            let Some((last, mut row)) = rewrite::find_file_with_segment(step.rows, segment) else { continue };
            row.live = row.live.saturating_sub(count);
            put_segment(step, last, &row);
        }
    }
}

/// Writes the row of a complete segment file. If the file's hash is committed and all its entries are deleted, drops
/// the file instead.
pub(crate) fn put_segment<R: Rows>(step: &mut Step<'_, R>, segment: u64, row: &SegmentRow) {
    if row.live == 0 && is_sealed(row) {
        rows::delete(step.rows, &Key::Segment(segment));
        step.events.push(Event::SegmentDropped { segment });
    } else {
        rows::put(step.rows, &Key::Segment(segment), row);
    }
}

/// Returns whether a segment is sealed, which means that its file's hash has been committed to the log.
pub(crate) fn is_sealed(row: &SegmentRow) -> bool {
    !row.hash.is_empty()
}

/// Returns the sequence that follows the last entry in `span`.
pub(crate) fn end_sequence(span: &SpanRow) -> u64 {
    span.first_sequence + span.count
}

/// Estimates the total size in bytes of the entries in the range `span` whose sequence is below `floor`. Assumes that
/// all entries in the range have the same size.
pub(crate) fn estimate_bytes_below(span: &SpanRow, floor: u64) -> u64 {
    let below = floor.clamp(span.first_sequence, end_sequence(span)) - span.first_sequence;
    (u128::from(span.bytes) * u128::from(below) / u128::from(span.count.max(1))) as u64
}

/// Returns the room's oldest span (a range of entries that retention counts together), or `None` if the room stores no
/// entries.
pub(crate) fn oldest_span(room: &RoomRow) -> Option<SpanRow> {
    room.oldest.or(room.newest)
}

/// Returns the room's retention policy. The default policy keeps everything.
pub(crate) fn retention_policy(room: &RoomRow) -> RoomRetention {
    room.policy.and_then(|policy| policy.retention).unwrap_or_default()
}

/// Returns the log time in milliseconds at which a time to live that starts at `at_ms` ends. 0 means never.
pub(crate) fn expires_ms(at_ms: u64, ttl_ms: u64) -> u64 {
    if ttl_ms == 0 { 0 } else { at_ms.saturating_add(ttl_ms) }
}

/// Adds a room's new entries to its spans (the ranges of entries that retention counts), and to the count of the open
/// segment. `ttl_ms` is their time to live: 0 for no limit, and `None` for roster events.
pub(crate) fn add_to_spans<R: Rows>(
    step: &mut Step<'_, R>,
    (id, room): (RoomId, &mut RoomRow),
    segment: u64,
    deliveries: &[StoredDelivery],
    ttl_ms: Option<u64>,
) {
    let Some(first) = deliveries.first() else { return };
    room.ttl_ms = ttl_ms.unwrap_or(room.ttl_ms);
    let expires_ms = expires_ms(first.at_ms, room.ttl_ms);
    if ttl_ms.is_some() {
        wipe::schedule_wipe_for_expiry(step, expires_ms);
    }
    if ttl_ms.is_some() && expires_ms > 0 && first.sequence.0 == room.roster_height + 1 {
        // All entries before the first message are roster events.
        set_expiry_of_all_spans(step.rows, id, room, expires_ms);
    }
    let policy = retention_policy(room);
    // Behind an entry that never expires, more and shorter spans would free nothing.
    let stays = oldest_span(room).is_some_and(|span| span.expires_ms == 0);
    let ttl_ms = if stays { 0 } else { room.ttl_ms };
    let policy = RoomRetention { max_age_ms: min_nonzero(policy.max_age_ms, ttl_ms), ..policy };
    for StoredDelivery { sequence, at_ms, bytes } in deliveries {
        // A span that contains the floor must not grow, because the mean size of its entries must not change.
        let is_full = |span: SpanRow| span.first_sequence < room.floor || is_span_full(&span, &policy, segment, *at_ms);
        if room.newest.is_some_and(is_full) {
            close_newest_span(step.rows, id, room);
        }
        let fresh = SpanRow { first_sequence: sequence.0, segment, first_ms: *at_ms, expires_ms, ..SpanRow::default() };
        let span = room.newest.get_or_insert(fresh);
        span.count += 1;
        span.bytes += bytes.len() as u64;
        span.last_ms = *at_ms;
        span.expires_ms = if span.expires_ms == 0 || expires_ms == 0 { 0 } else { span.expires_ms.max(expires_ms) };
        room.size_bytes += bytes.len() as u64;
    }
    step.group.segment_live += deliveries.len() as u64;
}

/// Sets the time at which all of a room's stored entries expire, by updating each span (a range of entries that
/// retention counts together).
fn set_expiry_of_all_spans<R: Rows>(rows: &mut R, id: RoomId, room: &mut RoomRow, expires_ms: u64) {
    for span in room.oldest.iter_mut().chain(&mut room.newest) {
        span.expires_ms = expires_ms;
    }
    let (from, to) = range_of_spans(id);
    for (key, row) in rows.scan(&from, &to, usize::MAX) {
        let span = SpanRow { expires_ms, ..rows::decode(&key, row) };
        rows::put(rows, &Key::Span(id, span.first_sequence), &span);
    }
}

/// Returns the smaller of two times, where 0 means no limit.
pub(crate) fn min_nonzero(one_ms: u64, other_ms: u64) -> u64 {
    if one_ms == 0 || other_ms == 0 { one_ms.max(other_ms) } else { one_ms.min(other_ms) }
}

fn is_span_full(span: &SpanRow, policy: &RoomRetention, segment: u64, now_ms: u64) -> bool {
    let part = |bound: u64, least: u64, most: u64| match bound {
        0 => most,
        bound => (bound / SPANS_PER_RETENTION_LIMIT).clamp(least, most),
    };
    let bytes_max = part(policy.max_bytes, 1, SPAN_BYTES_MAX);
    let ms_max = part(policy.max_age_ms, SPAN_DURATION_BOUNDS_MS.0, SPAN_DURATION_BOUNDS_MS.1);
    span.segment != segment || span.bytes >= bytes_max || now_ms.saturating_sub(span.first_ms) >= ms_max
}

fn close_newest_span<R: Rows>(rows: &mut R, id: RoomId, room: &mut RoomRow) {
    let Some(span) = room.newest.take() else { return };
    match room.oldest {
        None => room.oldest = Some(span),
        Some(_) => rows::put(rows, &Key::Span(id, span.first_sequence), &span),
    }
}

/// Deletes a room's oldest entries as far as its retention policy demands, and schedules the next check. The next tick
/// removes the deleted jobs from the room's consumers.
pub(crate) fn enforce_retention<R: Rows>(
    step: &mut Step<'_, R>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    raise_floor(step, (id, room), budget);
    schedule_pending_consumer_update(step, (id, room));
}

/// Like [`enforce_retention`], but removes the deleted jobs from the room's consumers now instead of in the next tick.
pub(crate) fn enforce_and_update_consumers<R: Rows>(
    step: &mut Step<'_, R>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    raise_floor(step, (id, room), budget);
    consumer::deleted::apply_floor_to_consumers(step, (id, room), budget);
    schedule_pending_consumer_update(step, (id, room));
}

fn schedule_pending_consumer_update<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow)) {
    if room.unsettled.is_some() {
        schedule_check(step, (id, room), step.expiry_clock_ms());
    }
}

fn raise_floor<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow), budget: &mut DeletionBudget) {
    let policy = retention_policy(room);
    let keeps_all = policy == RoomRetention::default() && oldest_span(room).is_none_or(|span| span.expires_ms == 0);
    if keeps_all && room.purged_below <= room.floor && !closing::is_closed(room) {
        return;
    }
    while let Some(span) = oldest_span(room) {
        let is_expired = span.expires_ms > 0 && span.expires_ms <= step.expiry_clock_ms();
        let floor =
            if is_expired { end_sequence(&span) } else { required_floor(&span, room, &policy, step.expiry_clock_ms()) };
        if floor <= room.floor {
            break;
        }
        if budget.left == 0 {
            return schedule_check(step, (id, room), step.expiry_clock_ms());
        }
        *budget.dropped_by_segment.entry(span.segment).or_default() += floor - room.floor;
        room.size_bytes = room
            .size_bytes
            .saturating_sub(estimate_bytes_below(&span, floor) - estimate_bytes_below(&span, room.floor));
        room.expired = if is_expired { room.expired + floor - room.floor } else { 0 };
        consumer::deleted::record_floor_rise(step, (id, room), floor, is_expired);
        let pages = backlog::delete_pages_below(step.rows, (id, room), floor);
        room.floor = floor;
        if floor == end_sequence(&span) {
            budget.left -= 1;
            drop_oldest_span(step.rows, id, room);
        }
        budget.left = budget.left.saturating_sub(pages);
    }
    if closing::is_closed(room) {
        return closing::delete_room_contents(step, (id, room), budget);
    }
    let Some(span) = oldest_span(room) else { return };
    if policy.max_age_ms > 0 {
        schedule_check(step, (id, room), span.last_ms.saturating_add(policy.max_age_ms));
    }
    if span.expires_ms > 0 {
        schedule_check(step, (id, room), span.expires_ms);
    }
}

/// Returns the sequence below which the retention policy or a purge requires entries to be deleted. The result is at
/// most the end of `span`, the room's oldest range of entries.
fn required_floor(span: &SpanRow, room: &RoomRow, policy: &RoomRetention, now_ms: u64) -> u64 {
    let (mut floor, end) = (room.floor.max(room.purged_below), end_sequence(span));
    if policy.max_age_ms > 0 && span.last_ms.saturating_add(policy.max_age_ms) <= now_ms {
        return end;
    }
    if policy.max_messages > 0 {
        floor = floor.max(room.next_sequence.saturating_sub(policy.max_messages));
    }
    if policy.max_bytes > 0 && room.size_bytes > policy.max_bytes {
        let wanted = estimate_bytes_below(span, room.floor) + (room.size_bytes - policy.max_bytes);
        let below = (u128::from(wanted) * u128::from(span.count)).div_ceil(u128::from(span.bytes.max(1)));
        let below = below.min(u128::from(span.count)) as u64;
        // The newest entry stays, however large it is.
        floor = floor.max((span.first_sequence + below).min(room.next_sequence - 1));
    }
    floor.min(end)
}

fn drop_oldest_span<R: Rows>(rows: &mut R, id: RoomId, room: &mut RoomRow) {
    let Some(gone) = room.oldest.take() else {
        room.newest = None;
        return;
    };
    // Spans follow one another without a gap. A scan for the next one would walk over deleted rows.
    let next = Key::Span(id, end_sequence(&gone));
    room.oldest = rows::get(rows, &next);
    if room.oldest.is_some() {
        rows::delete(rows, &next);
    }
}

/// Schedules the room's next retention check for `due_ms`, unless an earlier check is scheduled.
pub(crate) fn schedule_check<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow), due_ms: u64) {
    let (due_ms, known) = (due_ms.max(1), room.retention_due_ms);
    if known != 0 && known <= due_ms {
        return;
    }
    if known != 0 {
        rows::delete(step.rows, &Key::RetentionDue(known, id));
    }
    step.rows.put(Key::RetentionDue(due_ms, id).encode(), Default::default());
    room.retention_due_ms = due_ms;
}

/// If the room is a work queue, schedules an immediate retention check, which deletes the jobs that all consumers have
/// finished.
pub(crate) fn schedule_queue_check<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow)) {
    if room.until_acked {
        schedule_check(step, (id, room), step.expiry_clock_ms());
    }
}

/// Applies retention to the rooms whose check is due, and deletes the remaining rows of removed rooms.
pub(crate) fn enforce_in_due_rooms<R: Rows>(step: &mut Step<'_, R>) {
    let mut budget = DeletionBudget { left: step.limits.tick_rows, ..DeletionBudget::default() };
    let (from, _) = range_of_kind(ordinal::RETENTION_DUE);
    let to = [&[ordinal::RETENTION_DUE], &step.expiry_clock_ms().saturating_add(1).to_be_bytes()[..]].concat();
    for (key, _) in step.rows.scan(&from, &to, step.limits.tick_rows) {
        if budget.left == 0 {
            break;
        }
        let Some(Key::RetentionDue(_, id)) = Key::parse(&key) else { continue };
        step.rows.delete(&key);
        let mut room: RoomRow = rows::get(step.rows, &Key::Room(id)).expect("a deadline has its room");
        room.retention_due_ms = 0;
        if closing::is_ready_to_forget(&room, step.expiry_clock_ms()) {
            if !closing::delete_last_rows(step, (id, &mut room), &mut budget) {
                rows::put(step.rows, &Key::Room(id), &room);
            }
            continue;
        }
        if room.until_acked {
            let finished = consumer::first_sequence_to_keep(step, (id, &mut room)).unwrap_or_default();
            room.purged_below = room.purged_below.max(finished);
        }
        enforce_and_update_consumers(step, (id, &mut room), &mut budget);
        rows::put(step.rows, &Key::Room(id), &room);
    }
    budget.finish(step);
}
