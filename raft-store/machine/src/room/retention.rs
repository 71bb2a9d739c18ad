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

/// Maximum number of spans and rows of removed rooms that one log entry deletes. The next tick continues with the rest.
const SPANS_DROPPED_MAX: usize = 1_000;
/// Number of spans into which a retention policy's age or size limit is divided. It sets the precision of retention by
/// age.
const SPANS_PER_BOUND: u64 = 16;
/// Size in bytes at which a span is closed even without a retention policy, so that a policy that is set later finds
/// small enough spans.
const SPAN_BYTES_MAX: u64 = 1 << 20;
/// Minimum and maximum of the time after which a span is closed, in milliseconds: the interval of ticks, and one day.
const SPAN_MS_RANGE: (u64, u64) = (1_000, 24 * 3_600 * 1_000);

/// Limits how many spans and rows one log entry may delete, and counts per segment the room entries that it has
/// dropped.
pub(crate) struct DeletionBudget {
    left: usize,
    dropped_by_segment: BTreeMap<u64, u64>,
}

impl Default for DeletionBudget {
    fn default() -> Self {
        Self { left: SPANS_DROPPED_MAX, dropped_by_segment: BTreeMap::new() }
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

    /// Subtracts the dropped entries from their segments, and drops segments that have none left.
    pub(crate) fn finish<R: Rows>(self, step: &mut Step<'_, R>) {
        if !self.dropped_by_segment.is_empty() {
            wipe::note_deletion(step, step.now());
        }
        for (segment, count) in self.dropped_by_segment {
            if segment == step.group.segment {
                step.group.segment_live = step.group.segment_live.saturating_sub(count);
                continue;
            }
            // A segment without a row was completed by a version that did not count entries.
            let Some((last, mut row)) = rewrite::file_with(step.rows, segment) else { continue };
            row.live = row.live.saturating_sub(count);
            put_segment(step, last, &row);
        }
    }
}

/// Writes the row of a complete segment, or drops the segment if it is sealed and has no live entries.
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

/// The first sequence after a span.
pub(crate) fn end(span: &SpanRow) -> u64 {
    span.first_sequence + span.count
}

/// Approximate bytes of a span's entries below `floor`: each counts with the span's mean size.
pub(crate) fn bytes_below(span: &SpanRow, floor: u64) -> u64 {
    let below = floor.clamp(span.first_sequence, end(span)) - span.first_sequence;
    (u128::from(span.bytes) * u128::from(below) / u128::from(span.count.max(1))) as u64
}

/// Returns the room's oldest span, or `None` if the room stores no entries.
pub(crate) fn oldest_span(room: &RoomRow) -> Option<SpanRow> {
    room.oldest.or(room.newest)
}

/// The room's retention policy; the default keeps everything.
pub(crate) fn policy(room: &RoomRow) -> RoomRetention {
    room.policy.and_then(|policy| policy.retention).unwrap_or_default()
}

/// Log time in ms at which a time to live is over; 0 = never.
pub(crate) fn expires_ms(at_ms: u64, ttl_ms: u64) -> u64 {
    if ttl_ms == 0 { 0 } else { at_ms.saturating_add(ttl_ms) }
}

/// Adds a room's new entries to its spans and to the count of the open segment. `ttl_ms` is their time to live: 0 for
/// no limit, and `None` for roster events.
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
        wipe::note_expiry(step, expires_ms);
    }
    if ttl_ms.is_some() && expires_ms > 0 && first.sequence.0 == room.roster_height + 1 {
        // All entries before the first message are roster events.
        expire_all(step.rows, id, room, expires_ms);
    }
    let policy = policy(room);
    // Behind an entry that never expires, more and shorter spans would free nothing.
    let stays = oldest_span(room).is_some_and(|span| span.expires_ms == 0);
    let ttl_ms = if stays { 0 } else { room.ttl_ms };
    let policy = RoomRetention { max_age_ms: min_nonzero(policy.max_age_ms, ttl_ms), ..policy };
    for StoredDelivery { sequence, at_ms, bytes } in deliveries {
        // A span that contains the floor must not grow, because the mean size of its entries must not change.
        let is_full = |span: SpanRow| span.first_sequence < room.floor || is_full(&span, &policy, segment, *at_ms);
        if room.newest.is_some_and(is_full) {
            close_newest(step.rows, id, room);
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

/// Sets the expiry time of all spans of a room to `expires_ms`.
fn expire_all<R: Rows>(rows: &mut R, id: RoomId, room: &mut RoomRow, expires_ms: u64) {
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

fn is_full(span: &SpanRow, policy: &RoomRetention, segment: u64, now_ms: u64) -> bool {
    let part = |bound: u64, least: u64, most: u64| match bound {
        0 => most,
        bound => (bound / SPANS_PER_BOUND).clamp(least, most),
    };
    let bytes_max = part(policy.max_bytes, 1, SPAN_BYTES_MAX);
    let ms_max = part(policy.max_age_ms, SPAN_MS_RANGE.0, SPAN_MS_RANGE.1);
    span.segment != segment || span.bytes >= bytes_max || now_ms.saturating_sub(span.first_ms) >= ms_max
}

fn close_newest<R: Rows>(rows: &mut R, id: RoomId, room: &mut RoomRow) {
    let Some(span) = room.newest.take() else { return };
    match room.oldest {
        None => room.oldest = Some(span),
        Some(_) => rows::put(rows, &Key::Span(id, span.first_sequence), &span),
    }
}

/// Raises a room's floor as far as its retention policy demands, and schedules the next check. The next tick removes
/// the deleted jobs from the room's consumers.
pub(crate) fn enforce<R: Rows>(
    step: &mut Step<'_, R>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    raise_floor(step, (id, room), budget);
    schedule_if_unsettled(step, (id, room));
}

/// Like [`enforce`], but removes the deleted jobs from the room's consumers now instead of in the next tick.
pub(crate) fn enforce_and_settle<R: Rows>(
    step: &mut Step<'_, R>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    raise_floor(step, (id, room), budget);
    consumer::deleted::settle_floor(step, (id, room), budget);
    schedule_if_unsettled(step, (id, room));
}

fn schedule_if_unsettled<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow)) {
    if room.unsettled.is_some() {
        schedule_check(step, (id, room), step.expiry_clock_ms());
    }
}

fn raise_floor<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow), budget: &mut DeletionBudget) {
    let policy = policy(room);
    let keeps_all = policy == RoomRetention::default() && oldest_span(room).is_none_or(|span| span.expires_ms == 0);
    if keeps_all && room.purged_below <= room.floor && !closing::is_closed(room) {
        return;
    }
    while let Some(span) = oldest_span(room) {
        let is_expired = span.expires_ms > 0 && span.expires_ms <= step.expiry_clock_ms();
        let floor = if is_expired { end(&span) } else { required_floor(&span, room, &policy, step.expiry_clock_ms()) };
        if floor <= room.floor {
            break;
        }
        if budget.left == 0 {
            return schedule_check(step, (id, room), step.expiry_clock_ms());
        }
        *budget.dropped_by_segment.entry(span.segment).or_default() += floor - room.floor;
        room.size_bytes = room.size_bytes.saturating_sub(bytes_below(&span, floor) - bytes_below(&span, room.floor));
        room.expired = if is_expired { room.expired + floor - room.floor } else { 0 };
        consumer::deleted::record_floor_rise(step, (id, room), floor, is_expired);
        let pages = backlog::delete_pages_below(step.rows, (id, room), floor);
        room.floor = floor;
        if floor == end(&span) {
            budget.left -= 1;
            forget_oldest(step.rows, id, room);
        }
        budget.left = budget.left.saturating_sub(pages);
    }
    if closing::is_closed(room) {
        return closing::delete_contents(step, (id, room), budget);
    }
    let Some(span) = oldest_span(room) else { return };
    if policy.max_age_ms > 0 {
        schedule_check(step, (id, room), span.last_ms.saturating_add(policy.max_age_ms));
    }
    if span.expires_ms > 0 {
        schedule_check(step, (id, room), span.expires_ms);
    }
}

/// Returns the floor that the retention policy or a purge requires, limited to the end of the oldest span.
fn required_floor(span: &SpanRow, room: &RoomRow, policy: &RoomRetention, now_ms: u64) -> u64 {
    let (mut floor, end) = (room.floor.max(room.purged_below), end(span));
    if policy.max_age_ms > 0 && span.last_ms.saturating_add(policy.max_age_ms) <= now_ms {
        return end;
    }
    if policy.max_messages > 0 {
        floor = floor.max(room.next_sequence.saturating_sub(policy.max_messages));
    }
    if policy.max_bytes > 0 && room.size_bytes > policy.max_bytes {
        let wanted = bytes_below(span, room.floor) + (room.size_bytes - policy.max_bytes);
        let below = (u128::from(wanted) * u128::from(span.count)).div_ceil(u128::from(span.bytes.max(1)));
        let below = below.min(u128::from(span.count)) as u64;
        // The newest entry stays, however large it is.
        floor = floor.max((span.first_sequence + below).min(room.next_sequence - 1));
    }
    floor.min(end)
}

fn forget_oldest<R: Rows>(rows: &mut R, id: RoomId, room: &mut RoomRow) {
    let Some(gone) = room.oldest.take() else {
        room.newest = None;
        return;
    };
    // Spans follow one another without a gap. A scan for the next one would walk over deleted rows.
    let next = Key::Span(id, end(&gone));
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
pub(crate) fn tick<R: Rows>(step: &mut Step<'_, R>) {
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
            let finished = consumer::finished_by_all(step, (id, &mut room)).unwrap_or_default();
            room.purged_below = room.purged_below.max(finished);
        }
        enforce_and_settle(step, (id, &mut room), &mut budget);
        rows::put(step.rows, &Key::Room(id), &room);
    }
    budget.finish(step);
}
