//! The *overflow*: rows for the waiting entries that do not fit into a consumer's main row. The entries are grouped
//! into pages by sequence, so that a thousand jobs of one failing ordering key need only a few rows. Two indexes point
//! to the pages: one by each ordering key in a page, and one by the page's earliest due time. `waiting.rs` decides
//! which entries move here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use unibus_proto::row::{OverflowPageRow, OverflowRow, UnackedRun};

use super::ConsumerId;
use super::unacked::{Unacked, end_sequence, sequences, waits_for_ordering_key};
use crate::backlog::{page_of, split_by_page};
use crate::invariants::ensure;
use crate::key::Key;
use crate::rows::{self, Rows};

/// One of the three tables for the waiting entries that do not fit into a consumer's main row: the pages of entries,
/// their index by ordering key, and their index by due time. The discriminants are stored in the row keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OverflowTable {
    Pages = 0,
    ByKey = 1,
    ByDue = 2,
}

/// The key of a row in one of a consumer's overflow tables: an ordering key or a due time, followed by a page number.
/// In the table that holds the pages themselves, the first number is 0.
type TableKey = (u64, u64);

impl OverflowTable {
    fn key(self, id: &ConsumerId, (value, page): TableKey) -> Key<'_> {
        Key::Overflow(id.room, id.user.as_str(), id.name.as_str(), self as u8, value, page)
    }

    /// Returns the first key within `range` that has a row in this table of the consumer's overflow.
    fn first(self, rows: &dyn Rows, id: &ConsumerId, range: Range<TableKey>) -> Option<TableKey> {
        let (key, _) = rows.scan(&self.key(id, range.start).encode(), &self.key(id, range.end).encode(), 1).pop()?;
        let Some(Key::Overflow(.., value, page)) = Key::parse(&key) else {
            unreachable!("{key:?} among the waiting entries")
        };
        Some((value, page))
    }
}

fn read_page(rows: &dyn Rows, id: &ConsumerId, page: u64) -> Unacked {
    Unacked::new(rows::get::<OverflowPageRow>(rows, &OverflowTable::Pages.key(id, (0, page))).unwrap_or_default().runs)
}

/// Returns the index rows that must point to a page of waiting entries: one for each ordering key in the page, and one
/// for the page's earliest due time.
fn index_rows_for_page(page: &Unacked) -> BTreeSet<(OverflowTable, u64)> {
    let keys = page.runs().iter().filter(|run| run.key != 0).map(|run| (OverflowTable::ByKey, run.key));
    keys.chain(earliest_due_ms(page).map(|due_ms| (OverflowTable::ByDue, due_ms))).collect()
}

fn earliest_due_ms(page: &Unacked) -> Option<u64> {
    page.runs().iter().filter(|run| !waits_for_ordering_key(run)).map(|run| run.due_ms.max(1)).min()
}

fn ordering_key_bit(key: u64) -> u64 {
    1 << (key % u64::from(u64::BITS))
}

/// A cache of a consumer's overflow, which holds the waiting entries that do not fit into its main row. The stored
/// indexes change only in [`write`](Self::write), but an entry that was removed from the cache is never returned again.
pub(super) struct Overflow<'a> {
    id: &'a ConsumerId,
    summary: OverflowRow,
    /// The pages that were read, by page number. Each pair holds the stored version and the modified version.
    pages: BTreeMap<u64, (Unacked, Unacked)>,
}

impl<'a> Overflow<'a> {
    pub(super) fn new(id: &'a ConsumerId, summary: Option<OverflowRow>) -> Self {
        Self { id, summary: summary.unwrap_or_default(), pages: BTreeMap::new() }
    }

    fn page(&mut self, rows: &dyn Rows, number: u64) -> &mut Unacked {
        let load = || {
            let stored = read_page(rows, self.id, number);
            (stored.clone(), stored)
        };
        &mut self.pages.entry(number).or_insert_with(load).1
    }

    /// Returns the range of waiting entries that contains `sequence`, or `None` if that entry is not in the consumer's
    /// overflow rows.
    pub(super) fn find(&mut self, rows: &dyn Rows, sequence: u64) -> Option<UnackedRun> {
        self.page(rows, page_of(sequence)).find(sequence).copied()
    }

    fn first_page_with_key(&self, rows: &dyn Rows, key: u64) -> Option<u64> {
        // The overflow usually has few keys, so the bit mask saves most keys an index lookup.
        if key == 0 || self.summary.key_bits & ordering_key_bit(key) == 0 {
            return None;
        }
        let pages = (key, page_of(self.summary.first_sequence))..(key, u64::MAX);
        OverflowTable::ByKey.first(rows, self.id, pages).map(|(_, page)| page)
    }

    pub(super) fn has_key(&self, rows: &dyn Rows, key: u64) -> bool {
        self.first_page_with_key(rows, key).is_some()
    }

    /// Returns the waiting entries with this ordering key from the first overflow page that has any.
    pub(super) fn first_runs_with_key(&mut self, rows: &dyn Rows, key: u64) -> Vec<UnackedRun> {
        let Some(page) = self.first_page_with_key(rows, key) else { return Vec::new() };
        self.page(rows, page).runs().iter().filter(|run| run.key == key).copied().collect()
    }

    /// Removes and returns the waiting entries within `range`, one page at a time. Reads no further page once it has
    /// collected `runs_max` ranges of entries.
    pub(super) fn take(&mut self, rows: &dyn Rows, range: Range<u64>, runs_max: usize) -> Vec<UnackedRun> {
        let range = range.start.max(self.summary.first_sequence)..range.end.min(self.summary.end_sequence);
        let mut taken = Vec::new();
        let mut next = (!range.is_empty()).then(|| page_of(range.start));
        while let Some(number) = next.take().filter(|_| taken.len() < runs_max) {
            taken.extend(self.page(rows, number).take(range.start, range.end));
            let last = page_of(range.end - 1);
            if number < last {
                next = OverflowTable::Pages.first(rows, self.id, (0, number + 1)..(0, last + 1)).map(|(_, page)| page);
            }
        }
        taken
    }

    /// Removes and returns up to `count_max` entries that are due.
    pub(super) fn take_due(&mut self, rows: &dyn Rows, now: u64, count_max: u64) -> Vec<UnackedRun> {
        let mut taken = Vec::new();
        let mut left = count_max;
        let mut from = (self.summary.due_ms, 0);
        while left > 0
            && let Some((due_ms, number)) = OverflowTable::ByDue.first(rows, self.id, from..(now, u64::MAX))
        {
            let page = self.page(rows, number);
            for run in page.runs().to_vec() {
                if left > 0 && !waits_for_ordering_key(&run) && run.due_ms <= now {
                    let count = left.min(run.count.into());
                    taken.extend(page.take(run.first_sequence, run.first_sequence + count));
                    left -= count;
                }
            }
            from = (due_ms, number + 1);
        }
        taken
    }

    /// Adds a range of waiting entries to the consumer's overflow rows. The consumer must not track these entries
    /// elsewhere.
    pub(super) fn put(&mut self, rows: &dyn Rows, run: UnackedRun) {
        for (number, part) in split_by_page(sequences(&run)) {
            let count = (part.end - part.start) as u32;
            self.page(rows, number).put(UnackedRun { first_sequence: part.start, count, ..run });
        }
    }

    /// Writes the changed pages of waiting entries, and updates their indexes. Returns the summary to store in the
    /// consumer's main row, or `None` if no entries are left.
    pub(super) fn write(self, rows: &mut dyn Rows) -> Option<OverflowRow> {
        let Self { id, mut summary, mut pages } = self;
        pages.retain(|_, (stored, page)| stored != page);
        let Some(&first_changed) = pages.keys().next() else { return (summary.count > 0).then_some(summary) };
        let has_other_first = summary.count == 0 || first_changed <= page_of(summary.first_sequence);
        // Start the scan as late as possible, because a scan also walks over deleted rows.
        let mut earliest_ms = if summary.due_ms == 0 { u64::MAX } else { summary.due_ms };
        for (number, (stored, page)) in pages {
            let before = index_rows_for_page(&stored);
            let after = index_rows_for_page(&page);
            for (table, value) in before.difference(&after) {
                rows::delete(rows, &table.key(id, (*value, number)));
            }
            for (table, value) in after.difference(&before) {
                rows.put(table.key(id, (*value, number)).encode(), Default::default());
            }

            summary.count = summary.count + page.waiting_count() - stored.waiting_count();
            summary.end_sequence = summary.end_sequence.max(page.runs().last().map_or(0, end_sequence));
            summary.key_bits = page.runs().iter().fold(summary.key_bits, |bits, run| bits | ordering_key_bit(run.key));
            earliest_ms = earliest_ms.min(earliest_due_ms(&page).unwrap_or(u64::MAX));
            let key = OverflowTable::Pages.key(id, (0, number));
            if page.runs().is_empty() {
                rows::delete(rows, &key);
            } else {
                rows::put(rows, &key, &OverflowPageRow { runs: page.into_runs() });
            }
        }

        if has_other_first {
            let (_, first) = OverflowTable::Pages.first(rows, id, (0, first_changed)..(0, u64::MAX))?;
            summary.first_sequence = read_page(rows, id, first).runs()[0].first_sequence;
        }
        summary.due_ms =
            OverflowTable::ByDue.first(rows, id, (earliest_ms, 0)..(u64::MAX, 1)).map_or(0, |(due_ms, _)| due_ms);
        Some(summary)
    }
}

/// Checks that the indexes and the summary of a consumer's overflow rows agree with the entries in those rows. Returns
/// all these entries, and the number of rows.
pub(super) fn check_overflow_indexes(
    rows: &dyn Rows,
    id: &ConsumerId,
    summary: Option<OverflowRow>,
) -> Result<(Unacked, u64), String> {
    let mut runs = Vec::new();
    let mut row_count = 0;
    let mut from = 0;
    while let Some((_, number)) = OverflowTable::Pages.first(rows, id, (0, from)..(0, u64::MAX)) {
        let page = read_page(rows, id, number);
        let index = index_rows_for_page(&page);
        let is_indexed = index.iter().all(|(table, value)| rows::exists(rows, &table.key(id, (*value, number))));
        ensure(is_indexed, || format!("page {number} of its waiting entries is missing from an index"))?;
        row_count += 1 + index.len() as u64;
        runs.extend(page.into_runs());
        from = number + 1;
    }

    let all = Unacked::new(runs);
    let summary = summary.unwrap_or_default();
    let is_covered = |run: &UnackedRun| {
        run.waits && end_sequence(run) <= summary.end_sequence && summary.key_bits & ordering_key_bit(run.key) != 0
    };
    let agrees = summary.count == all.waiting_count()
        && summary.first_sequence == all.runs().first().map_or(0, |run| run.first_sequence)
        && summary.due_ms == earliest_due_ms(&all).unwrap_or(0)
        && all.runs().iter().all(is_covered);
    ensure(agrees, || "its row does not sum up its pages of waiting entries".into())?;
    Ok((all, row_count))
}
