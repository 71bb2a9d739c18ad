//! Message ids: a message whose id the room remembers is not stored again, whichever producer sends it.
//!
//! Each id is a row under its hash. Pages list the hashes in the order of their arrival, and ticks forget the oldest
//! page: after [`MESSAGE_ID_LIFETIME`], or after [`MESSAGE_ID_LIFETIME_MIN`] while the room has too many ids. `apply`
//! never refuses an id for lack of space, because the refusal would use up its producer's number. Admission slows the
//! publishers down instead ([`Machine::takes_ids`]).

use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::{MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN, ROOM_IDS_MAX, SHARD_IDS_MAX};
use unibus_proto::position::Sequence;
use unibus_proto::row::{IdPageRow, MessageIdRow, RoomIdsRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::MessageId;

use super::answers::{self, Answers, Known};
use crate::apply::Machine;
use crate::invariants::{count, each_row, ensure};
use crate::key::{Key, ordinal, range_of_kind};
use crate::mutants;
use crate::rows::{self, Rows};
use crate::step::Step;

const LIFETIME_MS: u64 = MESSAGE_ID_LIFETIME.as_millis() as u64;
const LIFETIME_MIN_MS: u64 = MESSAGE_ID_LIFETIME_MIN.as_millis() as u64;
/// Ids per page: few enough to rewrite for one message.
const PAGE_IDS: usize = 64;
/// Ids that a room keeps for the whole lifetime, however full its shard is.
const ROOM_IDS_MIN: u64 = 10_000;
/// Ids above a room's limit from which on admission waits: what arrives at full speed between two ticks.
const OVERDRAFT: u64 = 10_000;
/// Pages that one tick forgets, so that it cannot hold up the group.
const TICK_PAGES_MAX: usize = 32;

/// The first half of the SHA-256 of an id and its scope.
type Hash = [u8; 16];

/// The id of a message that is being decided.
pub(super) struct Id {
    room: RoomId,
    hash: Hash,
    /// The digest of the message; `None` if it is sealed, and so has other bytes each time.
    digest: Option<u32>,
    producer: Option<ProducerId>,
}

impl Id {
    pub(super) fn of(room: RoomId, user: &str, id: &MessageId, digest: Option<u32>) -> Self {
        // No handle is empty or contains a zero byte.
        let scope = if id.room_wide { "" } else { user };
        let hash = sha256(&[scope.as_bytes(), &[0], id.text.as_bytes()].concat());
        let hash = *hash.first_chunk().expect("a hash is longer");
        Self { room, hash, digest, producer: ProducerId::from_bytes(&id.producer_id).ok() }
    }

    /// The sequence of the message that has this id, or [`Known::Reused`] if that message has other content.
    pub(super) fn known<R: Rows>(&self, rows: &R) -> Option<Known> {
        let Some(row) = rows::get::<MessageIdRow>(rows, &Key::MessageId(self.room, self.hash)) else {
            return self.known_to_producer(rows);
        };
        let is_same = self.digest.is_none_or(|digest| row.digest.is_none_or(|known| known == digest));
        Some(if is_same { Known::Stored(Sequence(row.sequence)) } else { Known::Reused })
    }

    /// The first message of the producer that stood for this id before nodes knew ids.
    fn known_to_producer<R: Rows>(&self, rows: &R) -> Option<Known> {
        let producer = self.producer.filter(|producer| rows::exists(rows, &Key::Producer(self.room, *producer)))?;
        let stored = answers::all(rows, self.room, producer).0.into_iter().find(|run| run.reject.is_empty())?;
        let compared = |digest| Answers::new(self.room, producer).known(rows, stored.first_number, digest);
        Some(self.digest.map_or(Known::Stored(Sequence(stored.first_sequence)), compared))
    }

    /// Remembers that the message is stored at `sequence`.
    pub(super) fn remember<R: Rows>(&self, step: &mut Step<'_, R>, sequence: Sequence) {
        let row = MessageIdRow { sequence: sequence.0, digest: self.digest };
        rows::put(step.rows, &Key::MessageId(self.room, self.hash), &row);

        let mut ids: RoomIdsRow = rows::get(step.rows, &Key::RoomIds(self.room)).unwrap_or_default();
        let key = Key::IdPage(self.room, ids.first_page + ids.count / PAGE_IDS as u64);
        let page: IdPageRow = rows::get(step.rows, &key).unwrap_or_default();
        let hashes = [&page.hashes[..], &self.hash].concat().into();
        let now = step.now();
        rows::put(step.rows, &key, &IdPageRow { hashes, last_ms: now });
        ids.count += 1;
        step.group.message_ids += 1;
        save(step, self.room, ids);
    }
}

/// The log time at which the oldest page of a room is to be forgotten.
fn due_ms<R: Rows>(step: &Step<'_, R>, ids: &RoomIdsRow, oldest: &IdPageRow) -> u64 {
    let limit = if step.group.message_ids > SHARD_IDS_MAX { ROOM_IDS_MIN } else { ROOM_IDS_MAX };
    let is_surplus = ids.count >= limit + PAGE_IDS as u64 || mutants::is(mutants::IDS_FORGOTTEN_EARLY);
    let lifetime_min_ms = if mutants::is(mutants::IDS_FORGOTTEN_EARLY) { 0 } else { LIFETIME_MIN_MS };
    oldest.last_ms.saturating_add(if is_surplus { lifetime_min_ms } else { LIFETIME_MS })
}

fn oldest_page<R: Rows>(rows: &R, room: RoomId, ids: &RoomIdsRow) -> Option<IdPageRow> {
    rows::get(rows, &Key::IdPage(room, ids.first_page))
}

/// Writes the row of a room's ids with its deadline, or deletes it if no id is left. A deadline is only moved forward
/// here; one that comes too early finds nothing to forget.
fn save<R: Rows>(step: &mut Step<'_, R>, room: RoomId, mut ids: RoomIdsRow) {
    let Some(oldest) = oldest_page(step.rows, room, &ids) else { return rows::delete(step.rows, &Key::RoomIds(room)) };
    let due_ms = due_ms(step, &ids, &oldest);
    if ids.due_ms == 0 || due_ms < ids.due_ms {
        if ids.due_ms != 0 {
            rows::delete(step.rows, &Key::IdsDue(ids.due_ms, room));
        }
        step.rows.put(Key::IdsDue(due_ms, room).encode(), Default::default());
        ids.due_ms = due_ms;
    }
    rows::put(step.rows, &Key::RoomIds(room), &ids);
}

/// Forgets the pages that are due.
pub(crate) fn tick<R: Rows>(step: &mut Step<'_, R>) {
    let (from, _) = range_of_kind(ordinal::IDS_DUE);
    let to = Key::IdsDue(step.aged_ms().saturating_add(1), RoomId([0; 16])).encode();
    let mut pages_left = TICK_PAGES_MAX;
    for (key, _) in step.rows.scan(&from, &to, TICK_PAGES_MAX) {
        let Some(Key::IdsDue(_, room)) = Key::parse(&key) else { unreachable!("{key:?} among the deadlines of ids") };
        step.rows.delete(&key);
        let ids = rows::get(step.rows, &Key::RoomIds(room)).expect("a deadline has its ids");
        let mut ids = RoomIdsRow { due_ms: 0, ..ids };
        while pages_left > 0
            && let Some(oldest) = oldest_page(step.rows, room, &ids)
            && due_ms(step, &ids, &oldest) <= step.aged_ms()
        {
            forget(step, room, &mut ids, &oldest);
            pages_left -= 1;
        }
        save(step, room, ids);
    }
}

fn forget<R: Rows>(step: &mut Step<'_, R>, room: RoomId, ids: &mut RoomIdsRow, page: &IdPageRow) {
    let (hashes, _) = page.hashes.as_chunks();
    hashes.iter().for_each(|hash| rows::delete(step.rows, &Key::MessageId(room, *hash)));
    rows::delete(step.rows, &Key::IdPage(room, ids.first_page));
    ids.first_page += 1;
    ids.count -= hashes.len() as u64;
    ids.forgotten_ms = page.last_ms;
    step.group.message_ids -= hashes.len() as u64;
}

impl<R: Rows> Machine<R> {
    /// Returns whether a room has space for more message ids (shard). It has none while all of its ids are younger than
    /// [`MESSAGE_ID_LIFETIME_MIN`].
    pub fn takes_ids(&self, room: RoomId) -> bool {
        rows::get::<RoomIdsRow>(&self.rows, &Key::RoomIds(room)).is_none_or(|ids| ids.count < ROOM_IDS_MAX + OVERDRAFT)
    }

    /// The time in milliseconds before `now_ms` within which a room remembers every message id (shard).
    pub fn ids_reach_ms(&self, room: RoomId, now_ms: u64) -> u64 {
        let ids: RoomIdsRow = rows::get(&self.rows, &Key::RoomIds(room)).unwrap_or_default();
        now_ms.saturating_sub(ids.forgotten_ms).min(LIFETIME_MS)
    }
}

/// Checks that the pages of each room list exactly its ids, and that each room has one deadline.
pub(crate) fn check<R: Rows>(machine: &Machine<R>) -> Result<(), String> {
    let rows = &machine.rows;
    let mut listed = 0;
    let mut pages = 0;
    let mut rooms = 0;
    each_row::<_, RoomIdsRow>(rows, &[ordinal::ROOM_IDS], |key, ids| {
        let Key::RoomIds(room) = key else { return Ok(()) };
        ensure(rows::exists(rows, &Key::IdsDue(ids.due_ms, room)), || "it has no deadline".into())?;
        let page_count = ids.count.div_ceil(PAGE_IDS as u64);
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
    let found = [ordinal::MESSAGE_ID, ordinal::ID_PAGE, ordinal::IDS_DUE].map(|kind| count(rows, &[kind]));
    ensure(found == [listed, pages, rooms], || format!("ids, pages, deadlines: {found:?}, listed {listed}"))?;
    let counted = machine.group_row().message_ids;
    ensure(listed == counted, || format!("{listed} message ids, but the group counts {counted}"))
}
