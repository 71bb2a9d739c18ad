//! The invariants of retention. Each entry at or above a room's floor is in exactly one span, and each segment counts
//! its readable entries correctly. Entries that a policy no longer keeps are either deleted or scheduled for deletion.

use std::collections::BTreeMap;

use unibus_proto::id::RoomId;
use unibus_proto::row::{ErasingRow, GroupRow, RoomRow, SegmentRow, SpanRow, Wipes};

use crate::apply::Machine;
use crate::invariants::{Result, check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal};
use crate::room::closing;
use crate::room::retention::{counted_bytes, counted_entries, counted_messages, deleting_limits, is_sealed};
use crate::room::spans::{bytes_below, end_sequence, entry_sizes};
use crate::rows::{self, Rows};

pub(crate) fn check_invariants(machine: &Machine) -> Result {
    let rows = machine.rows();
    let group: GroupRow = rows::get(rows, &Key::Group).unwrap_or_default();
    let (mut live, mut spans, mut due) = (BTreeMap::new(), 0, 0);
    let mut files = 0;
    check_each_row::<RoomRow>(rows, &[ordinal::ROOM], |key, room| {
        let Key::Room(id) = key else { return Ok(()) };
        let all = read_room_spans(rows, id, &room)?;
        spans += all.len() - usize::from(room.oldest.is_some()) - usize::from(room.newest.is_some());
        due += u64::from(room.retention_due_ms > 0);
        check_spans_cover_timeline(&room, &all)?;
        check_gaps(&room, &all)?;
        files += super::files::check_room_files(rows, (id, &room), &all, group.feature_level)?;
        for span in all.iter().filter(|span| !span.is_deleted) {
            *live.entry(span.segment).or_insert(0) += end_sequence(span) - span.first_sequence.max(room.floor);
        }
        check_retention_is_met_or_due(&room, &all, &group)?;
        let is_noted = room.retention_due_ms == 0 || rows::exists(rows, &Key::RetentionDue(room.retention_due_ms, id));
        ensure(is_noted, || format!("due at {}, but no row says so", room.retention_due_ms))
    })?;
    let (found, noted) = (count_rows(rows, &[ordinal::SPAN]), count_rows(rows, &[ordinal::RETENTION_DUE]));
    ensure(found == spans as u64, || format!("{found} spans, {spans} of them belong to a room"))?;
    ensure(noted == due, || format!("{noted} deadlines of retention, {due} rooms are due"))?;
    let found = count_rows(rows, &[ordinal::FILE])
        + count_rows(rows, &[ordinal::FILE_MESSAGE])
        + count_rows(rows, &[ordinal::FILE_DUE]);
    ensure(found == files, || format!("{found} rows of files, {files} of them belong to a room"))?;
    check_erased_messages_await_wipe(rows, &group)?;
    check_live_entry_counts(rows, &group, live)
}

fn check_erased_messages_await_wipe(rows: &dyn Rows, group: &GroupRow) -> Result {
    let Wipes { asked, done, erasing, .. } = group.wipes.unwrap_or_default();
    ensure(done <= asked, || format!("wipe {done} is done, but only {asked} have begun"))?;
    check_each_row::<ErasingRow>(rows, &[ordinal::ERASING], |_, ErasingRow { wipe }| {
        ensure(done < wipe && wipe <= asked, || format!("waits for wipe {wipe}; {done} of {asked} are done"))
    })?;
    let found = count_rows(rows, &[ordinal::ERASING]);
    ensure(found == u64::from(erasing), || format!("{found} erased messages, but the group counts {erasing}"))
}

/// Reads all spans of a room in ascending order. A span is a range of consecutive entries in one segment file.
fn read_room_spans(rows: &dyn Rows, id: RoomId, room: &RoomRow) -> std::result::Result<Vec<SpanRow>, String> {
    let mut spans: Vec<SpanRow> = room.oldest.iter().cloned().collect();
    check_each_row::<SpanRow>(rows, &[&[ordinal::SPAN], &id.0[..]].concat(), |key, span| {
        let is_its_own = matches!(key, Key::Span(_, first) if first == span.first_sequence);
        ensure(is_its_own && room.oldest.is_some(), || "a span in another place, or before the oldest".into())?;
        spans.push(span);
        Ok(())
    })?;
    spans.extend(room.newest.clone());
    Ok(spans)
}

fn check_spans_cover_timeline(room: &RoomRow, spans: &[SpanRow]) -> Result {
    ensure(room.floor <= room.next_sequence, || format!("floor {} above the head", room.floor))?;
    let first = spans.first().map_or(room.next_sequence, |span| span.first_sequence);
    let last = spans.last().map_or(room.next_sequence, end_sequence);
    ensure(first <= room.floor && last == room.next_sequence, || {
        format!("spans reach from {first} to {last}, floor {}, next {}", room.floor, room.next_sequence)
    })?;
    ensure(spans.first().is_none_or(|span| room.floor < end_sequence(span)), || "a span below the floor".into())?;
    ensure(spans.iter().all(|span| span.count > 0), || "a span without entries".into())?;
    let follows = |pair: &[SpanRow]| {
        end_sequence(&pair[0]) == pair[1].first_sequence
            && pair[0].segment <= pair[1].segment
            && pair[0].first_ms <= pair[1].first_ms
            && pair[0].last_ms <= pair[1].last_ms
    };
    ensure(spans.windows(2).all(follows), || format!("spans do not follow each other: {spans:?}"))?;
    let bytes: u64 = spans.iter().map(|span| span.bytes).sum();
    let below = spans.first().map_or(0, |span| bytes_below(span, room.floor));
    ensure(room.size_bytes == bytes - below, || {
        format!("{} bytes, its spans have {bytes}, {below} of them below the floor", room.size_bytes)
    })
}

/// Checks that recorded sizes add up, that adjacent gaps are joined, and that the room's row sums up its gaps.
fn check_gaps(room: &RoomRow, spans: &[SpanRow]) -> Result {
    for span in spans.iter().filter(|span| !span.sizes.is_empty()) {
        let found = (entry_sizes(span).count() as u64, entry_sizes(span).sum::<u64>());
        ensure(found == (span.count, span.bytes), || format!("the sizes of {span:?} do not add up"))?;
    }
    ensure(spans.windows(2).all(|pair| !pair[0].is_deleted || !pair[1].is_deleted), || "two gaps touch".into())?;
    let gaps = spans.iter().filter(|span| span.is_deleted);
    let found = (gaps.clone().map(|gap| gap.count).sum::<u64>(), gaps.map(end_sequence).max().unwrap_or(0));
    let counted = (room.deleted_entries, room.deleted_below);
    ensure(found == counted, || format!("its gaps have the entries and the end {found:?}, counted {counted:?}"))
}

/// Checks that a room keeps more than its retention policy allows only if the next tick will trim it.
fn check_retention_is_met_or_due(room: &RoomRow, spans: &[SpanRow], group: &GroupRow) -> Result {
    let policy = deleting_limits(room, group.feature_level);
    let due_ms = room.retention_due_ms;
    let is_due = due_ms > 0 && due_ms <= group.at_ms;
    let kept = counted_entries(room);
    let kept_bytes = counted_bytes(room);
    ensure(is_due || room.floor >= room.purged_below, || {
        format!("floor {}, but entries below {} were to be deleted", room.floor, room.purged_below)
    })?;
    ensure(is_due || room.unpurged.is_none(), || format!("{:?} was to be purged", room.unpurged))?;
    ensure(!closing::is_closed(room) || (spans.is_empty() && due_ms > 0) || is_due, || {
        format!("removed, but {kept} entries are kept, due at {due_ms}")
    })?;
    ensure(is_due || policy.max_messages == 0 || counted_messages(room) <= policy.max_messages, || {
        format!("{} messages, at most {} are kept", counted_messages(room), policy.max_messages)
    })?;
    ensure(is_due || policy.max_bytes == 0 || kept_bytes <= policy.max_bytes || kept <= 1, || {
        format!("{kept_bytes} bytes in {kept} entries, at most {} are kept", policy.max_bytes)
    })?;
    let Some(oldest) = spans.first() else { return Ok(()) };
    ensure(oldest.expires_ms == 0 || (due_ms > 0 && due_ms <= oldest.expires_ms), || {
        format!("due at {due_ms}, but the time to live is over at {}", oldest.expires_ms)
    })?;
    if policy.max_age_ms == 0 {
        return Ok(());
    }
    let expires_ms = oldest.last_ms.saturating_add(policy.max_age_ms);
    ensure(due_ms > 0 && due_ms <= expires_ms, || format!("due at {due_ms}, but entries expire at {expires_ms}"))
}

fn check_live_entry_counts(rows: &dyn Rows, group: &GroupRow, mut live: BTreeMap<u64, u64>) -> Result {
    let in_open = live.remove(&group.segment).unwrap_or(0);
    ensure(in_open == group.segment_live, || {
        format!("{in_open} entries live in the open segment, counted {}", group.segment_live)
    })?;
    let mut next = 0;
    check_each_row::<SegmentRow>(rows, &[ordinal::SEGMENT], |key, row| {
        let Key::Segment(segment) = key else { return Ok(()) };
        ensure(segment < group.segment, || format!("complete, but {} is the open one", group.segment))?;
        ensure(row.hash.is_empty() || row.hash.len() == 32, || format!("a hash of {} bytes", row.hash.len()))?;
        let first = if row.rewrite > 0 { row.first } else { segment };
        ensure((next..=segment).contains(&first), || format!("begins with segment {first}, expected {next} or later"))?;
        ensure(row.rewrite <= group.rewrites, || format!("of rewrite {}, which is to come", row.rewrite))?;
        next = segment + 1;
        let found: u64 = live.extract_if(first..=segment, |_, _| true).map(|(_, count)| count).sum();
        ensure(found == row.live, || format!("{found} entries live, counted {}", row.live))?;
        ensure(row.live > 0 || !is_sealed(&row), || "sealed and nobody reads it, but not dropped".into())
    })?;
    ensure(live.is_empty(), || format!("entries live in segments that are dropped or to come: {live:?}"))
}
