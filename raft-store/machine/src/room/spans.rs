//! Finds, splits and replaces the spans of a room. The oldest and the newest span are in the room's row, and those in
//! between have rows of their own. Together they cover the timeline from the floor on.

use std::ops::Range;

use prost::encoding::decode_varint;
use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, SpanRow};

use crate::key::Key;
use crate::rows::{self, Rows};

/// Returns the sequence that follows the last entry in `span`.
pub(crate) fn end_sequence(span: &SpanRow) -> u64 {
    span.first_sequence + span.count
}

/// Returns the room's oldest span, or `None` if the room stores no entries.
pub(crate) fn oldest_span(room: &RoomRow) -> Option<&SpanRow> {
    room.oldest.as_ref().or(room.newest.as_ref())
}

/// Iterates over the sizes of a span's entries in bytes. Yields nothing if the span does not record them.
pub(crate) fn entry_sizes(span: &SpanRow) -> impl Iterator<Item = u64> {
    let mut sizes = &span.sizes[..];
    std::iter::from_fn(move || (!sizes.is_empty()).then(|| decode_varint(&mut sizes).expect("sizes are varints")))
}

/// Returns the bytes of the entries of `span` before `sequence`. Unless the span records their sizes, each entry counts
/// with the mean size.
pub(crate) fn bytes_below(span: &SpanRow, sequence: u64) -> u64 {
    let below = sequence.clamp(span.first_sequence, end_sequence(span)) - span.first_sequence;
    if !span.sizes.is_empty() {
        return entry_sizes(span).take(below as usize).sum();
    }
    (u128::from(span.bytes) * u128::from(below) / u128::from(span.count.max(1))) as u64
}

/// Returns the lowest sequence before which the entries of `span` have at least `bytes`, or else the end of the span.
pub(crate) fn sequence_after_bytes(span: &SpanRow, bytes: u64) -> u64 {
    let count = if span.sizes.is_empty() {
        (u128::from(bytes) * u128::from(span.count)).div_ceil(u128::from(span.bytes.max(1)))
    } else {
        let totals = entry_sizes(span).scan(0, |total, size| Some(std::mem::replace(total, *total + size)));
        totals.take_while(|before| *before < bytes).count() as u128
    };
    span.first_sequence + count.min(span.count.into()) as u64
}

/// Returns the entries of `span` within `range` as a span of their own, or `None` if there are none.
pub(crate) fn clip(span: &SpanRow, range: Range<u64>) -> Option<SpanRow> {
    let start = range.start.max(span.first_sequence);
    let end = range.end.min(end_sequence(span));
    let offset_of = |sequence: u64| -> usize {
        entry_sizes(span).take((sequence - span.first_sequence) as usize).map(prost::encoding::encoded_len_varint).sum()
    };
    (start < end).then(|| SpanRow {
        first_sequence: start,
        count: end - start,
        bytes: bytes_below(span, end) - bytes_below(span, start),
        sizes: span.sizes.slice(offset_of(start)..offset_of(end)),
        ..*span
    })
}

/// Reads the first `limit` spans that have entries within `range`, in ascending order.
pub(crate) fn read_spans(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    range: Range<u64>,
    limit: usize,
) -> Vec<SpanRow> {
    let range = range.start.max(room.floor)..range.end.min(room.next_sequence);
    if range.is_empty() {
        return Vec::new();
    }
    let overlaps = |span: &&SpanRow| span.first_sequence < range.end && range.start < end_sequence(span);
    let mut found: Vec<_> = room.oldest.iter().filter(overlaps).cloned().collect();

    let rows_start = room.oldest.as_ref().map_or(u64::MAX, end_sequence);
    let rows_end = room.newest.as_ref().map_or(room.next_sequence, |span| span.first_sequence).min(range.end);
    if rows_start.max(range.start) < rows_end {
        let first = first_sequence_of_span_at(rows, id, rows_start, range.start.max(rows_start));
        let page = rows.scan(&Key::Span(id, first).encode(), &Key::Span(id, rows_end).encode(), limit);
        found.extend(page.into_iter().map(|(key, value)| rows::decode::<SpanRow>(&key, value)));
    }
    found.extend(room.newest.iter().filter(overlaps).cloned());
    found.truncate(limit);
    found
}

/// Finds the row of the span that contains `sequence`, and returns its first sequence. A span begins at `lowest`. Rows
/// can only be scanned forwards, so the search looks back over ranges that double, and then halves the last one.
fn first_sequence_of_span_at(rows: &dyn Rows, id: RoomId, lowest: u64, sequence: u64) -> u64 {
    let mut candidates = lowest..sequence + 1;
    let mut width = 16u64;
    while candidates.start + 1 < candidates.end {
        let Range { start, end } = candidates;
        let probe = end.saturating_sub(width).max(start.midpoint(end));
        let next = rows.scan(&Key::Span(id, probe).encode(), &Key::Span(id, end).encode(), 1).pop();
        match next.as_ref().and_then(|(key, _)| Key::parse(key)) {
            Some(Key::Span(_, first)) => candidates.start = first,
            _ => candidates.end = probe,
        }
        width = width.saturating_mul(2);
    }
    candidates.start
}

/// Replaces the consecutive spans `old` with `new`, which cover the same stored entries. A newest span that changes
/// takes no further entries.
pub(crate) fn replace_spans(rows: &mut dyn Rows, (id, room): (RoomId, &mut RoomRow), old: &[SpanRow], new: &[SpanRow]) {
    let has = |spans: &[SpanRow], span: &SpanRow| {
        spans
            .binary_search_by_key(&span.first_sequence, |other| other.first_sequence)
            .is_ok_and(|at| spans[at] == *span)
    };
    for span in old.iter().filter(|span| !has(new, span)) {
        let is_it = |other: &mut SpanRow| other.first_sequence == span.first_sequence;
        if room.oldest.take_if(is_it).is_none() && room.newest.take_if(is_it).is_none() {
            rows::delete(rows, &Key::Span(id, span.first_sequence));
        }
    }
    for span in new.iter().filter(|span| !has(old, span)) {
        store_closed_span(rows, (id, room), span.clone());
    }
}

/// Stores a span that takes no further entries. All earlier spans must be stored already.
pub(crate) fn store_closed_span(rows: &mut dyn Rows, (id, room): (RoomId, &mut RoomRow), span: SpanRow) {
    match room.oldest {
        None => room.oldest = Some(span),
        Some(_) => rows::put(rows, &Key::Span(id, span.first_sequence), &span),
    }
}

pub(crate) fn drop_oldest_span(rows: &mut dyn Rows, (id, room): (RoomId, &mut RoomRow)) {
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

/// Returns the deleted span that contains `sequence`, or `None` if the entry is stored or lies below the floor.
pub(crate) fn deleted_span_at(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), sequence: u64) -> Option<SpanRow> {
    let only = sequence..sequence.saturating_add(1).min(room.deleted_below);
    read_spans(rows, (id, room), only, 1).pop().filter(|span| span.is_deleted)
}

/// Returns the first sequence at or after `from` that is not deleted. That may be the room's next sequence.
pub(crate) fn first_stored_from(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), from: u64) -> u64 {
    let from = from.max(room.floor);
    deleted_span_at(rows, (id, room), from).map_or(from, |span| end_sequence(&span))
}
