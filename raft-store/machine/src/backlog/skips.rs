//! Marks on the entries that consumers skip: one bit for each entry, in pages that exist only where they are needed.
//!
//! The pages form a Fenwick tree, so that marking any entry, and counting the marks from any entry on, each take one row
//! per binary digit of the number of pages. Page `n` sums up as many pages, from itself on, as the lowest set bit of `n`
//! is worth. A count begins with the bits of its first page and adds only the sums of later pages, so the sum of the
//! floor's page is never read, and is not kept up to date.

use std::ops::Range;

use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, SkipPageRow};

use crate::key::Key;
use crate::rows::{self, Rows};

/// Entries per page. More would save rows in a busy room, but each message with a time to live rewrites its page's runs.
pub(super) const PAGE_ENTRIES: u64 = 256;
const WORD_BITS: u64 = u64::BITS as u64;

/// The page of an entry.
pub(crate) fn page_of(sequence: u64) -> u64 {
    sequence / PAGE_ENTRIES
}

/// The first page after those that `page` sums up. Page 0 sums up none.
pub(super) fn end_of_sum(page: u64) -> u64 {
    page + (page & page.wrapping_neg())
}

/// Cuts a range of sequences into the parts that lie in one page each.
pub(crate) fn by_page(sequences: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    let pages = page_of(sequences.start)..sequences.end.div_ceil(PAGE_ENTRIES);
    let part = move |page: u64| sequences.start.max(page * PAGE_ENTRIES)..sequences.end.min((page + 1) * PAGE_ENTRIES);
    pages.map(move |page| (page, part(page))).filter(|(_, part)| !part.is_empty())
}

/// The row of a page; an empty one if it does not exist.
pub(super) fn read<R: Rows>(rows: &R, id: RoomId, page: u64) -> SkipPageRow {
    rows::get(rows, &Key::SkipPage(id, page)).unwrap_or_default()
}

/// The index of an entry's word in its page, and its bit in that word.
fn place(sequence: u64) -> (usize, u64) {
    ((sequence % PAGE_ENTRIES / WORD_BITS) as usize, 1 << (sequence % WORD_BITS))
}

/// Returns whether the row of an entry's page marks the entry.
pub(super) fn has_bit(row: &SkipPageRow, sequence: u64) -> bool {
    let (word, bit) = place(sequence);
    row.bits.get(word).is_some_and(|word| word & bit != 0)
}

/// Returns whether an entry is marked.
pub(crate) fn is_marked<R: Rows>(rows: &R, id: RoomId, sequence: u64) -> bool {
    has_bit(&read(rows, id, page_of(sequence)), sequence)
}

/// The marked entries among `sequences`, ascending.
pub(crate) fn marked_in<R: Rows>(rows: &R, id: RoomId, sequences: Range<u64>) -> Vec<Range<u64>> {
    let mut marked = Vec::new();
    for (page, part) in by_page(sequences) {
        let Some(row) = rows::get::<SkipPageRow>(rows, &Key::SkipPage(id, page)) else { continue };
        part.filter(|sequence| has_bit(&row, *sequence)).for_each(|sequence| push(&mut marked, sequence));
    }
    marked
}

/// Appends an entry to ascending ranges.
pub(super) fn push(ranges: &mut Vec<Range<u64>>, sequence: u64) {
    match ranges.last_mut() {
        Some(last) if last.end == sequence => last.end += 1,
        _ => ranges.push(sequence..sequence + 1),
    }
}

/// Marks those of the entries that the room has and that are not marked yet.
pub(super) fn mark<R: Rows>(rows: &mut R, (id, room): (RoomId, &RoomRow), sequences: Range<u64>) {
    for (page, part) in by_page(sequences.start.max(room.floor)..sequences.end.min(room.next_sequence)) {
        let mut row = read(rows, id, page);
        row.bits.resize((PAGE_ENTRIES / WORD_BITS) as usize, 0);
        let mut added = 0;
        for (word, bit) in part.map(place) {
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
            let mut row = read(rows, id, above);
            row.sum += added;
            rows::put(rows, &Key::SkipPage(id, above), &row);
            above &= above - 1;
        }
    }
}

/// The number of marks from a sequence on, which must not be below the room's floor.
pub(super) fn count_from<R: Rows>(rows: &R, (id, room): (RoomId, &RoomRow), from: u64) -> u64 {
    let first = read(rows, id, page_of(from));
    let mut page = page_of(from) + 1;
    let mut count = (from..page * PAGE_ENTRIES).filter(|sequence| has_bit(&first, *sequence)).count() as u64;
    while page * PAGE_ENTRIES < room.next_sequence {
        count += read(rows, id, page).sum;
        page = end_of_sum(page);
    }
    count
}

/// Deletes the pages that have no entries left when the room's floor rises to `floor`, and returns their number.
pub(crate) fn forget<R: Rows>(rows: &mut R, (id, room): (RoomId, &RoomRow), floor: u64) -> usize {
    let first = page_of(room.floor);
    let end = page_of(floor) + u64::from(floor == room.next_sequence);
    if first == end {
        return 0;
    }
    let found = rows.scan(&Key::SkipPage(id, first).encode(), &Key::SkipPage(id, end).encode(), usize::MAX);
    let count = found.len();
    for (key, value) in found {
        let Some(Key::SkipPage(_, page)) = Key::parse(&key) else { unreachable!("{key:?} among the pages of skips") };
        let SkipPageRow { due_ms, .. } = rows::decode(&key, value);
        if due_ms != 0 {
            rows::delete(rows, &Key::Expiring(due_ms, id, page));
        }
        rows.delete(&key);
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
                mark(&mut rows, (id, &room), first..first + count);
                model.extend(first..room.next_sequence.min(first + count));
                forget(&mut rows, (id, &room), room.floor + dropped);
                room.floor += dropped;

                for from in (room.floor..room.next_sequence).step_by(1_111) {
                    prop_assert_eq!(count_from(&rows, (id, &room), from), model.range(from..).count() as u64);
                }
            }
            forget(&mut rows, (id, &room), room.next_sequence);
            prop_assert!(rows.is_empty());
        }
    }
}
