//! Marks the entries that consumers skip, with one bit per entry. The bits are stored in pages, and a page has a row
//! only if it is needed.
//!
//! The pages form a Fenwick tree. Marking an entry, and counting the marks from an entry on, each touch one row per
//! binary digit of the number of pages. Page `n` stores the sum of the marks in the `k` pages that start at `n`, where
//! `k` is the value of the lowest set bit of `n`. A count reads the bits of its first page and only the sums of later
//! pages, so the sum in the floor's page is never read, and is not kept up to date.
//!
//! A page has no row either if all the entries that it sums up lie in one gap. The rows therefore do not grow with the
//! number of jobs that a queue deletes behind a dead letter.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, SkipPageRow};

use crate::key::Key;
use crate::room::spans;
use crate::rows::{self, Rows};

/// Number of a room's entries that one page of the bitmap of skipped entries covers. Larger pages would save rows in a
/// busy room, but each message with a time to live rewrites the expiry times of its whole page.
pub(crate) const ENTRIES_PER_PAGE: u64 = 256;
const WORD_BITS: u64 = u64::BITS as u64;

/// Returns the number of the page that covers `sequence`, in the bitmap of the entries that consumers skip.
pub(crate) fn page_of(sequence: u64) -> u64 {
    sequence / ENTRIES_PER_PAGE
}

/// Returns the exclusive end of the range of pages for which `page` stores the total of skipped entries. These totals
/// form a Fenwick tree, in which each range starts at its own page. The range of page 0 is empty.
pub(super) fn fenwick_range_end(page: u64) -> u64 {
    page + (page & page.wrapping_neg())
}

/// Splits a range of sequences at page boundaries. Yields each page number with its part of the range.
pub(crate) fn split_by_page(sequences: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    let pages = page_of(sequences.start)..sequences.end.div_ceil(ENTRIES_PER_PAGE);
    let part =
        move |page: u64| sequences.start.max(page * ENTRIES_PER_PAGE)..sequences.end.min((page + 1) * ENTRIES_PER_PAGE);
    pages.map(move |page| (page, part(page))).filter(|(_, part)| !part.is_empty())
}

/// Reads one page of the bitmap that marks a room's skipped entries. Returns an empty page if none is stored.
pub(super) fn read_page(rows: &dyn Rows, id: RoomId, page: u64) -> SkipPageRow {
    rows::get(rows, &Key::SkipPage(id, page)).unwrap_or_default()
}

/// Like [`read_page`], but includes the marks that a gap implies.
pub(super) fn read_page_with_gaps(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), page: u64) -> SkipPageRow {
    let implied = || {
        let summed = summed_entries(page);
        let gap =
            (summed.end <= room.deleted_below).then(|| spans::deleted_span_at(rows, (id, room), summed.start))??;
        let bits = vec![u64::MAX; (ENTRIES_PER_PAGE / WORD_BITS) as usize];
        (page > 0 && summed.end <= spans::end_sequence(&gap)).then(|| SkipPageRow {
            bits,
            sum: summed.end - summed.start,
            due_ms: 0,
        })
    };
    rows::get(rows, &Key::SkipPage(id, page)).or_else(implied).unwrap_or_default()
}

/// Returns the sequences whose marks `page` sums up.
fn summed_entries(page: u64) -> Range<u64> {
    page * ENTRIES_PER_PAGE..fenwick_range_end(page) * ENTRIES_PER_PAGE
}

/// Returns the position of an entry's bit in its page of the bitmap of skipped entries: the index of the 64-bit word,
/// and the mask within that word.
fn bit_position(sequence: u64) -> (usize, u64) {
    ((sequence % ENTRIES_PER_PAGE / WORD_BITS) as usize, 1 << (sequence % WORD_BITS))
}

/// Returns whether `row` marks the entry as skipped. `row` must be the page that contains `sequence`.
pub(super) fn is_marked_in_page(row: &SkipPageRow, sequence: u64) -> bool {
    let (word, bit) = bit_position(sequence);
    row.bits.get(word).is_some_and(|word| word & bit != 0)
}

/// Returns whether consumers skip the room's entry at `sequence`, according to the bitmap of skipped entries.
pub(crate) fn is_marked(rows: &dyn Rows, id: RoomId, sequence: u64) -> bool {
    is_marked_in_page(&read_page(rows, id, page_of(sequence)), sequence)
}

/// Returns the entries within `sequences` that are marked as skipped, as ascending ranges.
pub(crate) fn skipped_ranges_in(rows: &dyn Rows, id: RoomId, sequences: Range<u64>) -> Vec<Range<u64>> {
    let mut marked = Vec::new();
    for (page, part) in split_by_page(sequences) {
        let Some(row) = rows::get::<SkipPageRow>(rows, &Key::SkipPage(id, page)) else { continue };
        part.filter(|sequence| is_marked_in_page(&row, *sequence))
            .for_each(|sequence| push_sequence(&mut marked, sequence));
    }
    marked
}

/// Appends `sequence` to a list of ascending ranges, and extends the last range if it is adjacent.
pub(super) fn push_sequence(ranges: &mut Vec<Range<u64>>, sequence: u64) {
    match ranges.last_mut() {
        Some(last) if last.end == sequence => last.end += 1,
        _ => ranges.push(sequence..sequence + 1),
    }
}

/// Marks entries as skipped. Ignores sequences that the room does not store, or that are already marked.
pub(crate) fn mark_skipped(rows: &mut dyn Rows, (id, room): (RoomId, &RoomRow), sequences: Range<u64>) {
    for (page, part) in split_by_page(sequences.start.max(room.floor)..sequences.end.min(room.next_sequence)) {
        let mut row = read_page_with_gaps(rows, (id, room), page);
        row.bits.resize((ENTRIES_PER_PAGE / WORD_BITS) as usize, 0);
        let mut added = 0;
        for (word, bit) in part.map(bit_position) {
            added += u64::from(row.bits[word] & bit == 0);
            row.bits[word] |= bit;
        }
        if added == 0 {
            continue;
        }
        row.sum += added;
        rows::put(rows, &Key::SkipPage(id, page), &row);

        // Clearing the lowest set bit of a page's number gives the next page that sums it up.
        let mut above = page & page.saturating_sub(1);
        while above > page_of(room.floor) {
            let mut row = read_page(rows, id, above);
            row.sum += added;
            rows::put(rows, &Key::SkipPage(id, above), &row);
            above &= above - 1;
        }
    }
}

/// Counts the entries at or after `from` that are marked as skipped. `from` must not be below the room's floor (its
/// lowest stored sequence).
pub(super) fn count_skipped_from(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), from: u64) -> u64 {
    let first = read_page_with_gaps(rows, (id, room), page_of(from));
    let mut page = page_of(from) + 1;
    let mut count =
        (from..page * ENTRIES_PER_PAGE).filter(|sequence| is_marked_in_page(&first, *sequence)).count() as u64;
    while page * ENTRIES_PER_PAGE < room.next_sequence {
        count += read_page_with_gaps(rows, (id, room), page).sum;
        page = fenwick_range_end(page);
    }
    count
}

/// Deletes the pages of the bitmap of skipped entries that become unnecessary when the room deletes its entries below
/// `floor`. Returns the number of deleted pages.
pub(crate) fn delete_pages_below(rows: &mut dyn Rows, (id, room): (RoomId, &RoomRow), floor: u64) -> usize {
    let first = page_of(room.floor);
    let end = page_of(floor) + u64::from(floor == room.next_sequence);
    delete_pages(rows, id, first..end, |_| true)
}

/// Deletes the pages whose marks the deleted range `gap` implies.
pub(crate) fn delete_pages_within(rows: &mut dyn Rows, id: RoomId, gap: Range<u64>) {
    let pages = gap.start.div_ceil(ENTRIES_PER_PAGE).max(1)..page_of(gap.end);
    delete_pages(rows, id, pages, |page| summed_entries(page).end <= gap.end);
}

/// Deletes the selected pages among `pages`, with the expiry times of their messages. Returns their number.
fn delete_pages(rows: &mut dyn Rows, id: RoomId, pages: Range<u64>, is_selected: impl Fn(u64) -> bool) -> usize {
    if pages.is_empty() {
        return 0;
    }
    let mut count = 0;
    for (key, value) in
        rows.scan(&Key::SkipPage(id, pages.start).encode(), &Key::SkipPage(id, pages.end).encode(), usize::MAX)
    {
        let Some(Key::SkipPage(_, page)) = Key::parse(&key) else { unreachable!("{key:?} among the pages of skips") };
        if !is_selected(page) {
            continue;
        }
        let SkipPageRow { due_ms, .. } = rows::decode(&key, value);
        if due_ms != 0 {
            rows::delete(rows, &Key::Expiring(due_ms, id, page));
        }
        rows.delete(&key);
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::MemoryRows;

    proptest! {
        /// Ranges overlap, repeat, and reach beyond both ends of the room.
        #[test]
        fn each_entry_counts_once_however_often_it_is_marked(
            steps in prop::collection::vec((0..10_000u64, 0..700u64, 0..200u64), 1..30),
        ) {
            let id = RoomId([1; 16]);
            let mut rows = MemoryRows::default();
            let mut room = RoomRow { next_sequence: 9_000, ..RoomRow::default() };
            let mut model = BTreeSet::new();
            for (first, count, dropped) in steps {
                mark_skipped(&mut rows, (id, &room), first..first + count);
                model.extend(first..room.next_sequence.min(first + count));
                delete_pages_below(&mut rows, (id, &room), room.floor + dropped);
                room.floor += dropped;

                for from in (room.floor..room.next_sequence).step_by(1_111) {
                    prop_assert_eq!(count_skipped_from(&rows, (id, &room), from), model.range(from..).count() as u64);
                }
            }
            delete_pages_below(&mut rows, (id, &room), room.next_sequence);
            prop_assert!(rows.is_empty());
        }
    }
}
