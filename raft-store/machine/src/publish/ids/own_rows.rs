//! Keeps message ids in rows of their own, keyed by their hashes. Pages list the hashes in their order of arrival, and
//! ticks delete the oldest page.
//!
//! Below [`ID_LOG_LEVEL`], every id is stored in this way, and a room with many ids forgets them early. From that level
//! on, only an id that finds its position in the log crowded gets such a row, and all last for the room's id window.

use unibus_proto::id::RoomId;
use unibus_proto::row::{IdPageRow, MessageIdRow, RoomIdsRow};

use super::{IdHash, lifetime_ms};
use crate::invariants::{check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal, range_of_kind};
use crate::level::ID_LOG_LEVEL;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Number of message ids per stored page of a room's list of recent ids. A page is small enough to rewrite for each
/// message.
const IDS_PER_PAGE: usize = 64;
/// Maximum number of pages of message ids that one tick deletes, so that a tick cannot stall the Raft group.
const PAGES_PER_TICK_MAX: usize = 32;

/// Below [`ID_LOG_LEVEL`], the number of ids beyond which a room's oldest ones are *surplus*.
const ROOM_IDS_KEPT: u64 = 250_000;
/// Replaces [`ROOM_IDS_KEPT`] while the shard has more than [`SHARD_IDS_KEPT`] ids.
const ROOM_IDS_KEPT_IN_FULL_SHARD: u64 = 10_000;
const SHARD_IDS_KEPT: u64 = 500_000;
const SURPLUS_LIFETIME_MS: u64 = 120_000;

/// Returns the number of the room's ids that have rows of their own.
pub(super) fn count(rows: &dyn Rows, room: RoomId) -> u64 {
    rows::get::<RoomIdsRow>(rows, &Key::RoomIds(room)).map_or(0, |ids| ids.count)
}

/// Returns the log time of the newest id that the room has forgotten, or 0.
pub(super) fn forgotten_ms(rows: &dyn Rows, room: RoomId) -> u64 {
    rows::get::<RoomIdsRow>(rows, &Key::RoomIds(room)).map_or(0, |ids| ids.forgotten_ms)
}

/// Returns the log time from which the lifetime of the oldest ids counts.
pub(super) fn oldest_ms(rows: &dyn Rows, room: RoomId) -> Option<u64> {
    Some(oldest_page(rows, room, &rows::get(rows, &Key::RoomIds(room))?)?.last_ms)
}

/// Stores `row` under a new hash, and schedules its expiry. Its lifetime counts from `stored_ms`.
pub(super) fn insert(step: &mut Step<'_>, room: RoomId, hash: IdHash, row: &MessageIdRow, stored_ms: u64) {
    rows::put(step.rows, &Key::MessageId(room, hash), row);

    let mut ids: RoomIdsRow = rows::get(step.rows, &Key::RoomIds(room)).unwrap_or_default();
    let key = Key::IdPage(room, ids.first_page + ids.count / IDS_PER_PAGE as u64);
    let page: IdPageRow = rows::get(step.rows, &key).unwrap_or_default();
    let hashes = [&page.hashes[..], &hash].concat().into();
    rows::put(step.rows, &key, &IdPageRow { hashes, last_ms: stored_ms.max(page.last_ms) });
    ids.count += 1;
    step.group.message_ids += 1;
    save_id_summary(step, room, ids);
}

/// Returns the log time at which a room's oldest page of message ids expires.
fn oldest_page_expiry_ms(step: &Step<'_>, room: RoomId, ids: &RoomIdsRow, oldest: &IdPageRow) -> u64 {
    let kept = if step.group.message_ids > SHARD_IDS_KEPT { ROOM_IDS_KEPT_IN_FULL_SHARD } else { ROOM_IDS_KEPT };
    let is_surplus = step.group.feature_level < ID_LOG_LEVEL && ids.count >= kept + IDS_PER_PAGE as u64;
    oldest.last_ms.saturating_add(if is_surplus { SURPLUS_LIFETIME_MS } else { lifetime_ms(step, room) })
}

fn oldest_page(rows: &dyn Rows, room: RoomId, ids: &RoomIdsRow) -> Option<IdPageRow> {
    rows::get(rows, &Key::IdPage(room, ids.first_page))
}

/// Stores the count of a room's message ids and the time of their next expiry check, or deletes that row if no id is
/// left.
fn save_id_summary(step: &mut Step<'_>, room: RoomId, ids: RoomIdsRow) {
    let Some(oldest) = oldest_page(step.rows, room, &ids) else { return rows::delete(step.rows, &Key::RoomIds(room)) };
    let due_ms = oldest_page_expiry_ms(step, room, &ids, &oldest);
    save_with_check(step, room, ids, due_ms);
}

/// Stores `ids` with a check at `due_ms` or before. A scheduled check is only ever moved earlier, because an early check
/// is harmless.
fn save_with_check(step: &mut Step<'_>, room: RoomId, mut ids: RoomIdsRow, due_ms: u64) {
    if ids.due_ms == 0 || due_ms < ids.due_ms {
        if ids.due_ms != 0 {
            rows::delete(step.rows, &Key::IdsDue(ids.due_ms, room));
        }
        step.rows.put(Key::IdsDue(due_ms, room).encode(), Default::default());
        ids.due_ms = due_ms;
    }
    rows::put(step.rows, &Key::RoomIds(room), &ids);
}

/// Makes the next tick check the room for expired ids.
pub(super) fn check_soon(step: &mut Step<'_>, room: RoomId) {
    if let Some(ids) = rows::get(step.rows, &Key::RoomIds(room)) {
        save_with_check(step, room, ids, step.expiry_clock_ms().max(1));
    }
}

/// Deletes the pages of message ids that have expired.
pub(super) fn delete_expired(step: &mut Step<'_>) {
    let (from, _) = range_of_kind(ordinal::IDS_DUE);
    let to = Key::IdsDue(step.expiry_clock_ms().saturating_add(1), RoomId([0; 16])).encode();
    let mut pages_left = PAGES_PER_TICK_MAX;
    for (key, _) in step.rows.scan(&from, &to, PAGES_PER_TICK_MAX) {
        let Some(Key::IdsDue(_, room)) = Key::parse(&key) else { unreachable!("{key:?} among the deadlines of ids") };
        step.rows.delete(&key);
        let ids = rows::get(step.rows, &Key::RoomIds(room)).expect("a deadline has its ids");
        let mut ids = RoomIdsRow { due_ms: 0, ..ids };
        while pages_left > 0
            && let Some(oldest) = oldest_page(step.rows, room, &ids)
            && oldest_page_expiry_ms(step, room, &ids, &oldest) <= step.expiry_clock_ms()
        {
            delete_oldest_page(step, room, &mut ids, &oldest);
            pages_left -= 1;
        }
        save_id_summary(step, room, ids);
    }
}

fn delete_oldest_page(step: &mut Step<'_>, room: RoomId, ids: &mut RoomIdsRow, page: &IdPageRow) {
    let (hashes, _) = page.hashes.as_chunks();
    hashes.iter().for_each(|hash| rows::delete(step.rows, &Key::MessageId(room, *hash)));
    rows::delete(step.rows, &Key::IdPage(room, ids.first_page));
    ids.first_page += 1;
    ids.count -= hashes.len() as u64;
    ids.forgotten_ms = page.last_ms;
    step.group.message_ids -= hashes.len() as u64;
}

/// Returns each of the room's ids with its record and the time from which its lifetime counts, oldest first.
pub(super) fn read_all(rows: &dyn Rows, room: RoomId) -> impl Iterator<Item = (IdHash, MessageIdRow, u64)> {
    let ids: RoomIdsRow = rows::get(rows, &Key::RoomIds(room)).unwrap_or_default();
    let pages = (ids.first_page..).map_while(move |page| rows::get::<IdPageRow>(rows, &Key::IdPage(room, page)));
    pages.flat_map(move |page| {
        let read = |hash: &IdHash| Some((*hash, rows::get(rows, &Key::MessageId(room, *hash))?, page.last_ms));
        page.hashes.as_chunks().0.iter().filter_map(read).collect::<Vec<_>>()
    })
}

/// Checks that each room's stored list of message ids matches the ids' own rows, and that each room with ids has
/// exactly one scheduled expiry check. Returns the number of ids.
pub(super) fn check_invariants(rows: &dyn Rows) -> Result<u64, String> {
    let mut listed = 0;
    let mut pages = 0;
    let mut rooms = 0;
    check_each_row::<RoomIdsRow>(rows, &[ordinal::ROOM_IDS], |key, ids| {
        let Key::RoomIds(room) = key else { return Ok(()) };
        ensure(rows::exists(rows, &Key::IdsDue(ids.due_ms, room)), || "it has no deadline".into())?;
        let page_count = ids.count.div_ceil(IDS_PER_PAGE as u64);
        let mut found = 0;
        for page in ids.first_page..ids.first_page + page_count {
            let page: IdPageRow = rows::get(rows, &Key::IdPage(room, page)).ok_or("a page is missing")?;
            for hash in page.hashes.as_chunks().0 {
                ensure(rows::exists(rows, &Key::MessageId(room, *hash)), || "a listed id is missing".into())?;
                found += 1;
            }
        }
        listed += found;
        pages += page_count;
        rooms += 1;
        ensure(found == ids.count && found > 0, || format!("{found} ids, counted {}", ids.count))
    })?;
    let found = [ordinal::MESSAGE_ID, ordinal::ID_PAGE, ordinal::IDS_DUE].map(|kind| count_rows(rows, &[kind]));
    ensure(found == [listed, pages, rooms], || format!("ids, pages, deadlines: {found:?}, listed {listed}"))?;
    Ok(listed)
}
