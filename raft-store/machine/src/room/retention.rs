//! Retention: the entries of a timeline that are kept (by age, bytes and count), and the segments that are no
//! longer needed.
//!
//! Entries are counted in spans: consecutive entries of a room in one segment. A span is closed when the
//! segment is cut or when it reaches a sixteenth of what the room's policy keeps, so a room has a bounded
//! number of spans beside those at segment boundaries, and there is never a row per message. The floor rises
//! by count to the exact entry; by bytes also to an entry, each of which counts with the mean size of the
//! oldest span; by age a span at a time, once its newest entry is too old. Log time decides, so all replicas
//! drop the same entries; while log time is in doubt, the time that ticks report from most clocks decides
//! ([`Step::aged_ms`]).
//!
//! A span also goes once the time to live of all its messages is over. Roster events stay as long as the messages around
//! them.
//!
//! In a room that keeps entries until they are acknowledged, the next tick after an acknowledgement looks at all
//! consumers and purges the entries that they have finished.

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

/// Spans, and rows of removed rooms, that one log entry deletes at most; the rest is due at once, in the next tick.
const SPANS_DROPPED_MAX: usize = 1_000;
/// Spans per bound of a policy, which sets the precision of retention by age.
const SPANS_PER_BOUND: u64 = 16;
/// Size at which a span is closed under any policy, so that a later policy finds spans that are fine enough.
const SPAN_BYTES_MAX: u64 = 1 << 20;
/// Range of a span's duration in ms: at least the interval of ticks, at most a day.
const SPAN_MS: (u64, u64) = (1_000, 24 * 3_600 * 1_000);

/// The work of one log entry: the number of spans and rows that it may still delete, and the entries that it dropped, by
/// segment.
pub(crate) struct Work {
    left: usize,
    released: BTreeMap<u64, u64>,
}

impl Default for Work {
    fn default() -> Self {
        Self { left: SPANS_DROPPED_MAX, released: BTreeMap::new() }
    }
}

impl Work {
    /// The number of rows that this entry may still delete.
    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// Counts rows that the caller has deleted.
    pub(crate) fn spend(&mut self, rows: usize) {
        self.left = self.left.saturating_sub(rows);
    }

    /// Deletes the rows of a range as far as this entry may, and returns true if none is left.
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
        if !self.released.is_empty() {
            wipe::note_deletion(step, step.now());
        }
        for (segment, count) in self.released {
            if segment == step.group.segment {
                step.group.segment_live = step.group.segment_live.saturating_sub(count);
                continue;
            }
            // Without a row, the segment was complete before entries were counted.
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

/// True if the log knows the file's hash.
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

/// The oldest span with entries.
pub(crate) fn oldest(room: &RoomRow) -> Option<SpanRow> {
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

/// Counts new entries of a room in their spans and their segment. Their time to live in ms is 0 if it has no limit, and
/// `None` for roster events.
pub(crate) fn count<R: Rows>(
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
    // Behind an entry that stays, more and shorter spans would free nothing.
    let stays = oldest(room).is_some_and(|span| span.expires_ms == 0);
    let ttl_ms = if stays { 0 } else { room.ttl_ms };
    let policy = RoomRetention { max_age_ms: shorter(policy.max_age_ms, ttl_ms), ..policy };
    for StoredDelivery { sequence, at_ms, bytes } in deliveries {
        // A span that the floor cuts does not grow, since the mean size of its entries must not change.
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

/// Sets the time at which all entries of a room are over.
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

/// The shorter of two times, where 0 is no limit.
pub(crate) fn shorter(one_ms: u64, other_ms: u64) -> u64 {
    if one_ms == 0 || other_ms == 0 { one_ms.max(other_ms) } else { one_ms.min(other_ms) }
}

fn is_full(span: &SpanRow, policy: &RoomRetention, segment: u64, now_ms: u64) -> bool {
    let part = |bound: u64, least: u64, most: u64| match bound {
        0 => most,
        bound => (bound / SPANS_PER_BOUND).clamp(least, most),
    };
    let bytes_max = part(policy.max_bytes, 1, SPAN_BYTES_MAX);
    let ms_max = part(policy.max_age_ms, SPAN_MS.0, SPAN_MS.1);
    span.segment != segment || span.bytes >= bytes_max || now_ms.saturating_sub(span.first_ms) >= ms_max
}

fn close_newest<R: Rows>(rows: &mut R, id: RoomId, room: &mut RoomRow) {
    let Some(span) = room.newest.take() else { return };
    match room.oldest {
        None => room.oldest = Some(span),
        Some(_) => rows::put(rows, &Key::Span(id, span.first_sequence), &span),
    }
}

/// Raises a room's floor as far as its policy demands, and schedules the next check.
pub(crate) fn enforce<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow), work: &mut Work) {
    raise_floor(step, (id, room), work);
    remind_if_unsettled(step, (id, room));
}

/// Like [`enforce`], but does not leave the room's consumers to the next tick.
pub(crate) fn enforce_and_settle<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow), work: &mut Work) {
    raise_floor(step, (id, room), work);
    consumer::deleted::settle_floor(step, (id, room), work);
    remind_if_unsettled(step, (id, room));
}

fn remind_if_unsettled<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow)) {
    if room.unsettled.is_some() {
        remind(step, (id, room), step.aged_ms());
    }
}

fn raise_floor<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow), work: &mut Work) {
    let policy = policy(room);
    let keeps_all = policy == RoomRetention::default() && oldest(room).is_none_or(|span| span.expires_ms == 0);
    if keeps_all && room.purged_below <= room.floor && !closing::is_closed(room) {
        return;
    }
    while let Some(span) = oldest(room) {
        let is_expired = span.expires_ms > 0 && span.expires_ms <= step.aged_ms();
        let floor = if is_expired { end(&span) } else { floor_in(&span, room, &policy, step.aged_ms()) };
        if floor <= room.floor {
            break;
        }
        if work.left == 0 {
            return remind(step, (id, room), step.aged_ms());
        }
        *work.released.entry(span.segment).or_default() += floor - room.floor;
        room.size_bytes = room.size_bytes.saturating_sub(bytes_below(&span, floor) - bytes_below(&span, room.floor));
        room.expired = if is_expired { room.expired + floor - room.floor } else { 0 };
        consumer::deleted::note_floor(step, (id, room), floor, is_expired);
        let pages = backlog::forget(step.rows, (id, room), floor);
        room.floor = floor;
        if floor == end(&span) {
            work.left -= 1;
            forget_oldest(step.rows, id, room);
        }
        work.left = work.left.saturating_sub(pages);
    }
    if closing::is_closed(room) {
        return closing::tidy(step, (id, room), work);
    }
    let Some(span) = oldest(room) else { return };
    if policy.max_age_ms > 0 {
        remind(step, (id, room), span.last_ms.saturating_add(policy.max_age_ms));
    }
    if span.expires_ms > 0 {
        remind(step, (id, room), span.expires_ms);
    }
}

/// The floor that the policy, or a purge, demands within the oldest span.
fn floor_in(span: &SpanRow, room: &RoomRow, policy: &RoomRetention, now_ms: u64) -> u64 {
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

/// Schedules the next check of the room at `due_ms`, unless an earlier one is set.
pub(crate) fn remind<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow), due_ms: u64) {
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

/// Schedules a look at the consumers of a room that keeps its entries until they are acknowledged.
pub(crate) fn remind_of_work<R: Rows>(step: &mut Step<'_, R>, (id, room): (RoomId, &mut RoomRow)) {
    if room.until_acked {
        remind(step, (id, room), step.aged_ms());
    }
}

/// Checks the rooms that are due.
pub(crate) fn tick<R: Rows>(step: &mut Step<'_, R>) {
    let mut work = Work { left: step.limits.tick_rows, ..Work::default() };
    let (from, _) = range_of_kind(ordinal::RETENTION_DUE);
    let to = [&[ordinal::RETENTION_DUE], &step.aged_ms().saturating_add(1).to_be_bytes()[..]].concat();
    for (key, _) in step.rows.scan(&from, &to, step.limits.tick_rows) {
        if work.left == 0 {
            break;
        }
        let Some(Key::RetentionDue(_, id)) = Key::parse(&key) else { continue };
        step.rows.delete(&key);
        let mut room: RoomRow = rows::get(step.rows, &Key::Room(id)).expect("a deadline has its room");
        room.retention_due_ms = 0;
        if closing::is_over(&room, step.aged_ms()) {
            if !closing::forget(step, (id, &mut room), &mut work) {
                rows::put(step.rows, &Key::Room(id), &room);
            }
            continue;
        }
        if room.until_acked {
            let finished = consumer::finished_by_all(step, (id, &mut room)).unwrap_or_default();
            room.purged_below = room.purged_below.max(finished);
        }
        enforce_and_settle(step, (id, &mut room), &mut work);
        rows::put(step.rows, &Key::Room(id), &room);
    }
    work.finish(step);
}
