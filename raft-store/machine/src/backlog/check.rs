//! Checks the invariants of the rows from which backlogs are counted.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::RoomId;
use unibus_proto::row::{ExpiringRow, RoomRow, RosterRow, SkipPageRow};

use super::expiring::end_sequence;
use super::skips::{self, ENTRIES_PER_PAGE, fenwick_range_end, page_of};
use crate::invariants::{Result, check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal};
use crate::room::spans;
use crate::rows::{self, Rows};

pub(crate) fn check_invariants(rows: &dyn Rows) -> Result {
    let mut rooms = BTreeMap::<RoomId, BTreeMap<u64, SkipPageRow>>::new();
    let mut due = 0;
    check_each_row::<SkipPageRow>(rows, &[ordinal::SKIP_PAGE], |key, row| {
        let Key::SkipPage(id, page) = key else { return Ok(()) };
        if row.due_ms != 0 {
            due += 1;
            check_expiring_page(rows, id, page, row.due_ms)?;
        }
        rooms.entry(id).or_default().insert(page, row);
        Ok(())
    })?;
    let found = count_rows(rows, &[ordinal::EXPIRING]);
    ensure(found == due, || format!("{found} rows of expiring messages, but {due} pages have one"))?;

    for (id, pages) in rooms {
        check_skip_mark_sums(rows, id, &pages).map_err(|why| format!("skipped entries of room {id}: {why}"))?;
    }
    Ok(())
}

fn check_expiring_page(rows: &dyn Rows, id: RoomId, page: u64, due_ms: u64) -> Result {
    let runs = rows::get::<ExpiringRow>(rows, &Key::Expiring(due_ms, id, page)).unwrap_or_default().runs;
    let first_ms = runs.iter().map(|run| run.expires_ms).min();
    ensure(first_ms == Some(due_ms), || format!("due at {due_ms}, but its first message expires at {first_ms:?}"))?;
    let is_inside =
        runs.iter().all(|run| page_of(run.first_sequence) == page && page_of(end_sequence(run) - 1) == page);
    ensure(is_inside, || "it has expiring messages of another page".into())
}

fn check_skip_mark_sums(rows: &dyn Rows, id: RoomId, pages: &BTreeMap<u64, SkipPageRow>) -> Result {
    let room: RoomRow = rows::get(rows, &Key::Room(id)).ok_or("the room is not there")?;
    let mut marks = BTreeSet::new();
    for (page, row) in pages {
        let entries = page * ENTRIES_PER_PAGE..(page + 1) * ENTRIES_PER_PAGE;
        let is_kept = entries.start.max(room.floor) < entries.end.min(room.next_sequence);
        ensure(is_kept, || format!("the room has no entry of page {page}"))?;
        marks.extend(entries.filter(|sequence| skips::is_marked_in_page(row, *sequence)));
    }
    for gap in spans::read_spans(rows, (id, &room), 0..room.deleted_below, usize::MAX).iter().filter(|it| it.is_deleted)
    {
        for (page, part) in skips::split_by_page(gap.first_sequence..spans::end_sequence(gap)) {
            let row = skips::read_page_with_gaps(rows, (id, &room), page);
            ensure(part.clone().all(|at| skips::is_marked_in_page(&row, at)), || {
                format!("{part:?} is deleted, not marked")
            })?;
            marks.extend(part);
        }
    }
    ensure(marks.last() < Some(&room.next_sequence), || "an entry above the head is marked".into())?;

    for page in page_of(room.floor) + 1..=page_of(room.next_sequence) {
        let found = marks.range(page * ENTRIES_PER_PAGE..fenwick_range_end(page) * ENTRIES_PER_PAGE).count() as u64;
        let sum = skips::read_page_with_gaps(rows, (id, &room), page).sum;
        ensure(found == sum, || format!("page {page} sums up {found} marks as {sum}"))?;
    }
    check_each_row::<RosterRow>(rows, &[&[ordinal::ROSTER], &id.0[..]].concat(), |_, row| {
        let is_marked = row.entry.is_some_and(|entry| marks.contains(&entry.sequence));
        ensure(!is_marked, || "a roster event is marked, and so is left out twice".into())
    })
}
