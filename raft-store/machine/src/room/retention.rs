//! Retention: decides which entries of a room are kept, by age, size and count, and which segments are no longer
//! needed.
//!
//! Entries are counted in *spans*: consecutive entries of a room in one segment. A span is closed when its segment is
//! complete, or when it reaches a sixteenth of what the room's policy keeps. A room therefore has a bounded number of
//! spans, apart from those at segment boundaries and outages, and there is never a row per message. The spans of a work queue are
//! short and record the size of each entry, and the parts of a file have spans of their own, so that both can be deleted
//! exactly (see `gaps.rs`).
//!
//! A limit on the count raises the floor to the exact entry. A limit on the size also raises it to an entry, but counts
//! each entry with the mean size of the oldest span. A limit on the age deletes a whole span once its newest entry is
//! too old. Ages are measured in log time, so all replicas drop the same entries. While log time is in doubt, they are
//! measured in the time on which most clocks agree, which ticks report ([`Step::expiry_clock_ms`]).
//!
//! A span is also deleted once all its messages have expired. Roster events stay as long as the messages around them.
//!
//! In a work queue, the next tick after an acknowledgement examines all consumers, and deletes the entries that they
//! have finished. Its limits on size and count delete nothing (see `capacity.rs`).

use std::collections::BTreeMap;

use prost::encoding::encode_varint;
use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, SegmentRow, SpanRow};
use unibus_proto::v1::RoomRetention;
use unibus_trust::mutants;

use crate::backlog;
use crate::consumer;
use crate::deletion::{rewrite, wipe};
use crate::event::{Event, StoredDelivery};
use crate::key::{Key, ordinal, range_of_kind, range_of_spans};
use crate::room::spans::{self, bytes_below, end_sequence, oldest_span};
use crate::room::{capacity, closing, files, purge};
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
/// Maximum number of entries in a span that records their sizes. It keeps the room's row small.
const SIZED_SPAN_ENTRIES_MAX: u64 = 128;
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
    /// Creates the budget for one kind of work in a tick.
    pub(crate) fn of_tick(step: &Step<'_>) -> Self {
        Self { left: step.limits.tick_rows, ..Self::default() }
    }

    /// Records that `count` entries in a segment were deleted from their room.
    pub(crate) fn record_deleted_entries(&mut self, segment: u64, count: u64) {
        *self.dropped_by_segment.entry(segment).or_default() += count;
    }

    /// Returns the number of rows that the current log entry may still delete.
    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// Subtracts rows that the caller has deleted from the budget.
    pub(crate) fn spend(&mut self, rows: usize) {
        self.left = self.left.saturating_sub(rows);
    }

    /// Deletes the rows in a key range, as far as the budget allows. Returns whether the range is now empty.
    pub(crate) fn delete(&mut self, rows: &mut dyn Rows, (from, to): (Vec<u8>, Vec<u8>)) -> bool {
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
    pub(crate) fn finish(self, step: &mut Step<'_>) {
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
pub(crate) fn put_segment(step: &mut Step<'_>, segment: u64, row: &SegmentRow) {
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

/// Returns the number of stored entries that retention counts, which excludes the parts of incomplete files.
pub(crate) fn counted_entries(room: &RoomRow) -> u64 {
    let uploading = if mutants::is(mutants::PARTS_COUNTED_EARLY) { 0 } else { room.uploading_entries };
    room.next_sequence - room.floor - room.deleted_entries - uploading
}

/// Returns the number that the limit on messages applies to: [`counted_entries`], with one entry for each file.
pub(crate) fn counted_messages(room: &RoomRow) -> u64 {
    counted_entries(room) - room.uncounted_parts
}

/// Returns the bytes of the stored entries that retention counts, which excludes the parts of incomplete files.
pub(crate) fn counted_bytes(room: &RoomRow) -> u64 {
    let uploading = if mutants::is(mutants::PARTS_COUNTED_EARLY) { 0 } else { room.uploading_bytes };
    room.size_bytes.saturating_sub(uploading)
}

/// Returns the room's retention policy. The default policy keeps everything.
pub(crate) fn retention_policy(room: &RoomRow) -> RoomRetention {
    room.policy.and_then(|policy| policy.retention).unwrap_or_default()
}

/// Returns the limits for which a room deletes entries at the feature `level`.
pub(crate) fn deleting_limits(room: &RoomRow, level: u32) -> RoomRetention {
    let policy = retention_policy(room);
    if capacity::makes_publishers_wait(room, level) {
        return RoomRetention { max_age_ms: policy.max_age_ms, ..RoomRetention::default() };
    }
    policy
}

/// Returns the log time in milliseconds at which a time to live that starts at `at_ms` ends. 0 means never.
pub(crate) fn expires_ms(at_ms: u64, ttl_ms: u64) -> u64 {
    if ttl_ms == 0 { 0 } else { at_ms.saturating_add(ttl_ms) }
}

/// Adds a room's new entries to its spans (the ranges of entries that retention counts), and to the count of the open
/// segment. `ttl_ms` is their time to live: 0 for no limit, and `None` for roster events. `uploads` has the upload's id
/// for each sequence that is a part of a file.
pub(crate) fn add_to_spans(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    segment: u64,
    deliveries: &[StoredDelivery],
    ttl_ms: Option<u64>,
    uploads: &BTreeMap<u64, u64>,
) {
    let Some(first) = deliveries.first() else { return };
    room.ttl_ms = ttl_ms.unwrap_or(room.ttl_ms);
    let expires_ms = expires_ms(first.at_ms, room.ttl_ms);
    if ttl_ms.is_some() {
        wipe::schedule_wipe_for_expiry(step, expires_ms);
    }
    if ttl_ms.is_some() && expires_ms > 0 && first.sequence.0 == super::roster_sequence_count(room) {
        // All entries before the first message are roster events.
        set_expiry_of_all_spans(step.rows, id, room, expires_ms);
    }
    let policy = retention_policy(room);
    // Behind an entry that never expires, more and shorter spans would free nothing.
    let stays = oldest_span(room).is_some_and(|span| span.expires_ms == 0);
    let ttl_ms = if stays { 0 } else { room.ttl_ms };
    let policy = RoomRetention { max_age_ms: min_nonzero(policy.max_age_ms, ttl_ms), ..policy };
    let is_sized_room = room.until_acked && step.has_gaps_level();
    // The sizes of the newest span, which go back into it before it is closed and at the end.
    let mut sizes = room.newest.as_ref().map(|span| span.sizes.to_vec()).unwrap_or_default();
    let at_ms = first.at_ms;
    for (sequence, bytes) in deliveries.iter().flat_map(sizes_by_sequence) {
        let upload = uploads.get(&sequence).copied().unwrap_or(0);
        let is_sized = is_sized_room || upload != 0;
        let is_closed = |span: &mut SpanRow| {
            let is_other_kind = span.upload != upload || sizes.is_empty() == is_sized;
            // A span that contains the floor must not grow, because the mean size of its entries must not change.
            // One that reached across an outage would hide a rollback of all disks (see `rollback.rs`).
            is_other_kind
                || span.last_ms < step.group.outage_ended_ms && !mutants::is(mutants::SPAN_CROSSES_OUTAGE)
                || span.first_sequence < room.floor
                || is_sized && span.count >= SIZED_SPAN_ENTRIES_MAX
                || is_span_full(span, &policy, segment, at_ms)
        };
        if let Some(span) = room.newest.take_if(is_closed) {
            let span = SpanRow { sizes: std::mem::take(&mut sizes).into(), ..span };
            spans::store_closed_span(step.rows, (id, room), span);
        }
        if is_sized {
            encode_varint(bytes, &mut sizes);
        }

        let first_ms = at_ms;
        let fresh =
            || SpanRow { first_sequence: sequence, segment, first_ms, expires_ms, upload, ..SpanRow::default() };
        let span = room.newest.get_or_insert_with(fresh);
        span.count += 1;
        span.bytes += bytes;
        span.last_ms = at_ms;
        span.expires_ms = if span.expires_ms == 0 || expires_ms == 0 { 0 } else { span.expires_ms.max(expires_ms) };
        room.size_bytes += bytes;
        step.group.segment_live += 1;
    }
    if let Some(span) = &mut room.newest {
        span.sizes = sizes.into();
    }
}

/// Lists the sequences of an entry, each with its size in bytes. The messages of a run share their record's size equally.
fn sizes_by_sequence(entry: &StoredDelivery) -> impl Iterator<Item = (u64, u64)> {
    let sequences = entry.sequences();
    let count = sequences.end - sequences.start;
    let bytes = entry.bytes.len() as u64;
    sequences.zip((0..).map(move |position| bytes / count + u64::from(position < bytes % count)))
}

/// Sets the time at which all of a room's stored entries expire, by updating each span (a range of entries that
/// retention counts together).
fn set_expiry_of_all_spans(rows: &mut dyn Rows, id: RoomId, room: &mut RoomRow, expires_ms: u64) {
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

/// Deletes a room's oldest entries as far as its retention policy demands, and schedules the next check. The next tick
/// removes the deleted jobs from the room's consumers.
pub(crate) fn enforce_retention(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow), budget: &mut DeletionBudget) {
    raise_floor(step, (id, room), budget);
    purge::delete_purged_entries(step, (id, room), budget);
    schedule_pending_work(step, (id, room));
}

/// Like [`enforce_retention`], but removes the deleted jobs from the room's consumers now instead of in the next tick.
pub(crate) fn enforce_and_update_consumers(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    budget: &mut DeletionBudget,
) {
    raise_floor(step, (id, room), budget);
    purge::delete_purged_entries(step, (id, room), budget);
    consumer::deleted::apply_floor_to_consumers(step, (id, room), budget);
    schedule_pending_work(step, (id, room));
}

fn schedule_pending_work(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow)) {
    if room.unsettled.is_some() || room.unpurged.is_some() {
        schedule_check(step, (id, room), step.expiry_clock_ms());
    }
}

fn raise_floor(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow), budget: &mut DeletionBudget) {
    let policy = deleting_limits(room, step.group.feature_level);
    let keeps_all = policy == RoomRetention::default()
        && oldest_span(room).is_none_or(|span| span.expires_ms == 0 && !span.is_deleted);
    if keeps_all && room.purged_below <= room.floor && !closing::is_closed(room) {
        return;
    }
    while let Some(span) = oldest_span(room).cloned() {
        // No reader or consumer misses the entries of a gap, just as those that have expired.
        let is_expired = span.is_deleted || span.expires_ms > 0 && span.expires_ms <= step.expiry_clock_ms();
        let floor =
            if is_expired { end_sequence(&span) } else { required_floor(&span, room, &policy, step.expiry_clock_ms()) };
        if floor <= room.floor {
            break;
        }
        if budget.left == 0 {
            return schedule_check(step, (id, room), step.expiry_clock_ms());
        }
        let passed = spans::clip(&span, room.floor..floor).expect("the floor lies in the oldest span");
        let cuts_file = passed.upload != 0 && !is_expired;
        let cut_message = cuts_file.then(|| files::message_of_whole_file(step.rows, id, passed.upload)).flatten();
        subtract_passed_entries(step, (id, room), &passed, budget);
        room.expired = if is_expired { room.expired + floor - room.floor } else { 0 };
        consumer::deleted::record_floor_rise(step, (id, room), floor, is_expired);
        let pages = backlog::delete_pages_below(step.rows, (id, room), floor);
        room.floor = floor;
        if floor == end_sequence(&span) {
            budget.left -= 1;
            spans::drop_oldest_span(step.rows, (id, room));
        }
        budget.left = budget.left.saturating_sub(pages);
        if let Some(sequence) = cut_message {
            let is_purge = passed.first_sequence < room.purged_below;
            files::delete_message_of_cut_file(step, (id, room), sequence, is_purge, budget);
        }
    }
    if closing::is_closed(room) {
        return closing::delete_room_contents(step, (id, room), budget);
    }
    let Some(&SpanRow { last_ms, expires_ms, .. }) = oldest_span(room) else { return };
    if policy.max_age_ms > 0 {
        schedule_check(step, (id, room), last_ms.saturating_add(policy.max_age_ms));
    }
    if expires_ms > 0 {
        schedule_check(step, (id, room), expires_ms);
    }
}

/// Subtracts the entries that the floor is about to pass from the counts of their room, segment and file.
fn subtract_passed_entries(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    passed: &SpanRow,
    budget: &mut DeletionBudget,
) {
    if passed.is_deleted {
        room.deleted_entries -= passed.count;
        if room.deleted_entries == 0 {
            room.deleted_below = 0;
        }
        return;
    }
    budget.record_deleted_entries(passed.segment, passed.count);
    room.size_bytes = room.size_bytes.saturating_sub(passed.bytes);
    if passed.upload != 0 {
        files::subtract_parts(step, (id, room), passed);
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
        // An excess of one is enough to cut a file, which then goes as a whole.
        floor = floor.max(room.floor + counted_messages(room).saturating_sub(policy.max_messages));
    }
    if policy.max_bytes > 0 && counted_bytes(room) > policy.max_bytes {
        let excess_end =
            spans::sequence_after_bytes(span, bytes_below(span, room.floor) + counted_bytes(room) - policy.max_bytes);
        // The newest entry stays, however large it is.
        floor = floor.max(excess_end.min(room.floor + counted_entries(room).saturating_sub(1)));
    }
    floor.min(end)
}

/// Schedules the room's next retention check for `due_ms`, unless an earlier check is scheduled.
pub(crate) fn schedule_check(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow), due_ms: u64) {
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
pub(crate) fn schedule_queue_check(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow)) {
    if room.until_acked {
        schedule_check(step, (id, room), step.expiry_clock_ms());
    }
}

/// Schedules a retention check of every work queue, when a shard reaches the feature level at which they delete more. A
/// queue that is full might otherwise get no further command that schedules one.
pub(crate) fn schedule_all_queue_checks(step: &mut Step<'_>) {
    let (from, to) = range_of_kind(ordinal::ROOM);
    for (key, value) in step.rows.scan(&from, &to, usize::MAX) {
        let Some(Key::Room(id)) = Key::parse(&key) else { continue };
        let mut room: RoomRow = rows::decode(&key, value);
        if room.until_acked {
            let end = room.next_sequence;
            files::protect_untracked_parts(step, (id, &mut room), end);
            schedule_queue_check(step, (id, &mut room));
            rows::put(step.rows, &Key::Room(id), &room);
        }
    }
}

/// Applies retention to the rooms whose check is due, and deletes the remaining rows of removed rooms.
pub(crate) fn enforce_in_due_rooms(step: &mut Step<'_>) {
    let mut budget = DeletionBudget::of_tick(step);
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
        // The deadlines of files refer to their room, so its entries must go first.
        let is_emptied = room.floor >= room.purged_below || !step.has_gaps_level();
        if is_emptied && closing::is_ready_to_forget(&room, step.expiry_clock_ms()) {
            if !closing::delete_last_rows(step, (id, &mut room), &mut budget) {
                rows::put(step.rows, &Key::Room(id), &room);
            }
            continue;
        }
        if room.until_acked {
            consumer::delete_finished_jobs(step, (id, &mut room), &mut budget);
        }
        enforce_and_update_consumers(step, (id, &mut room), &mut budget);
        rows::put(step.rows, &Key::Room(id), &room);
    }
    budget.finish(step);
}
