//! Message ids: a message whose id the room remembers is not stored again, whichever producer sends it.
//!
//! The messages of a batch share one id, whose row counts those that are stored. Only the next one is stored, so a
//! repeated batch completes an interrupted one, and two producers that send it at once store each message once.
//!
//! Each id is a row under its hash. Pages list the hashes in the order of their arrival, and ticks forget the oldest
//! page: after [`MESSAGE_ID_LIFETIME`], or after [`MESSAGE_ID_LIFETIME_MIN`] while the room has too many ids. `apply`
//! never refuses an id for lack of space, because the refusal would use up its producer's number. Admission slows the
//! publishers down instead ([`Machine::takes_ids`]).

use unibus_proto::feature::{BATCH_IDS_LEVEL, IDS_LEVEL};
use unibus_proto::id::{Handle, ProducerId, RoomId};
use unibus_proto::limits::{
    MESSAGE_ID_BYTES_MAX, MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN, ROOM_IDS_MAX, SHARD_IDS_MAX,
};
use unibus_proto::position::Sequence;
use unibus_proto::row::{BatchProgress, IdPageRow, MessageIdRow, ProducerRow, RoomIdsRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{ContentMatch, FoundId, MessageId, PartRun, Reject};

use super::answers::{self, Answers, Known};
use crate::apply::Machine;
use crate::fields::{at_most, invalid, require};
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
/// Runs of sequences that the row of a batch lists, which keeps the row below 1 KiB.
const BATCH_RUNS_MAX: usize = 64;

/// The first half of the SHA-256 of an id and its scope.
type Hash = [u8; 16];

/// Checks the fields of an id.
pub fn check_id(id: &MessageId) -> Result<(), Reject> {
    require((1..=MESSAGE_ID_BYTES_MAX).contains(&id.text.len()) && id.producer_id.len() <= 8, || {
        invalid(format!(
            "message id: found {} bytes of text and {} of producer_id, expected 1 to {MESSAGE_ID_BYTES_MAX}, and none or 8",
            id.text.len(),
            id.producer_id.len()
        ))
    })?;
    require(id.batch_index < id.batch_size.max(1), || {
        invalid(format!(
            "message id: found batch_index {}, expected less than {}",
            id.batch_index,
            id.batch_size.max(1)
        ))
    })?;
    require(id.batch_size == 0 || id.alias.is_empty(), || invalid("message id: a batch takes no alias; leave it out"))?;
    at_most(id.alias.len(), MESSAGE_ID_BYTES_MAX, "bytes of an id's alias")
}

/// The feature level from which all nodes know every field that an id uses.
pub fn id_level(id: &MessageId) -> u32 {
    if id.batch_size > 0 || id.digest.is_some() || !id.alias.is_empty() { BATCH_IDS_LEVEL } else { IDS_LEVEL }
}

/// The id of the message at `index` of a batch in a cluster below [`BATCH_IDS_LEVEL`].
pub fn line_id(batch: &str, index: u32) -> String {
    format!("{batch} line {}", u64::from(index) + 1)
}

/// The things that have ids. Each kind has ids of its own.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Message = 0,
    Schedule = 1,
}

/// An id that a user has sent to a room.
pub(crate) struct Id<'a> {
    pub(crate) room: RoomId,
    pub(crate) user: &'a str,
    pub(crate) kind: Kind,
    pub(crate) sent: &'a MessageId,
}

/// The decision about a message with an id.
pub(super) enum Claim {
    /// The message is to be stored, and its id is remembered.
    New,
    /// The message is not stored again. The sequence is 0 if it is not kept.
    Duplicate(Sequence),
    /// The id stands for other plaintext.
    Reused,
    /// An earlier message of its batch is not stored.
    Gap,
}

impl Id<'_> {
    fn hash(&self, text: &str) -> Hash {
        // No handle is empty or contains a control character.
        let scope = if self.sent.room_wide { "" } else { self.user };
        let hash = sha256(&[scope.as_bytes(), &[self.kind as u8], text.as_bytes()].concat());
        *hash.first_chunk().expect("a hash is longer")
    }

    /// The hashes of the id and of its alias.
    fn hashes(&self) -> impl Iterator<Item = Hash> {
        let MessageId { text, alias, batch_size, .. } = self.sent;
        let alias = Some(alias).filter(|alias| !alias.is_empty() && *alias != text && *batch_size == 0);
        std::iter::once(text).chain(alias).map(|text| self.hash(text))
    }

    /// The row of the id, if the room remembers it.
    pub(crate) fn find<R: Rows>(&self, rows: &R) -> Option<MessageIdRow> {
        self.hashes().find_map(|hash| rows::get(rows, &Key::MessageId(self.room, hash)))
    }

    /// Returns whether the room has stored the message with this id.
    pub(super) fn is_stored<R: Rows>(&self, rows: &R) -> bool {
        self.find(rows).is_some_and(|row| row.batch.is_none_or(|batch| self.sent.batch_index < batch.stored))
    }

    /// Compares the content with that of the id's first use. `crc` is that of a plaintext message.
    pub(crate) fn compare(&self, first: &MessageIdRow, crc: Option<u32>) -> ContentMatch {
        if first.batch.as_ref().map_or(0, |batch| batch.size) != self.sent.batch_size {
            return ContentMatch::Different;
        }
        let digests = first.content.zip(self.sent.digest).filter(|(first, sent)| first.key_tag == sent.key_tag);
        let crcs = first.digest.zip(crc).filter(|_| self.sent.batch_index == 0);
        match digests.map(|(first, sent)| first == sent).or(crcs.map(|(first, sent)| first == sent)) {
            Some(true) => ContentMatch::Same,
            Some(false) => ContentMatch::Different,
            None => ContentMatch::Unspecified,
        }
    }

    /// Decides a message that would be stored at `next`. `crc` is `None` if the message is sealed, and so has other
    /// bytes each time.
    pub(super) fn claim<R: Rows>(&self, step: &mut Step<'_, R>, crc: Option<u32>, next: Sequence) -> Claim {
        let index = self.sent.batch_index;
        let row = self.find(step.rows);
        let stored = row.as_ref().map_or(0, |row| row.batch.as_ref().map_or(1, |batch| batch.stored));
        if let Some(row) = &row {
            let differs = self.compare(row, crc) == ContentMatch::Different;
            if differs && crc.is_some() {
                return Claim::Reused;
            }
            if differs || index < stored {
                return Claim::Duplicate(sequence_at(row, index));
            }
        }
        if index > stored {
            return Claim::Gap;
        }

        let is_batch = self.sent.batch_size > 0;
        let earlier =
            if is_batch { self.known_as_line(step.rows, crc) } else { self.known_to_producer(step.rows, crc) };
        let (claim, sequence, content) = match earlier {
            None => (Claim::New, next, self.sent.digest),
            Some(Known::Stored(sequence)) if is_batch => (Claim::Duplicate(sequence), sequence, None),
            Some(Known::Stored(sequence)) => return Claim::Duplicate(sequence),
            Some(_) => return Claim::Reused,
        };

        let is_new = row.is_none();
        let mut row =
            row.unwrap_or(MessageIdRow { sequence: sequence.0, digest: crc, content, ..MessageIdRow::default() });
        if is_batch {
            let batch = BatchProgress { size: self.sent.batch_size, ..BatchProgress::default() };
            advance(row.batch.get_or_insert(batch), sequence);
        }
        if is_new {
            self.remember(step, &row);
        } else {
            rows::put(step.rows, &Key::MessageId(self.room, self.hash(&self.sent.text)), &row);
        }
        claim
    }

    /// The producer that stood for this id at a lower feature level, if the room remembers it.
    fn producer<R: Rows>(&self, rows: &R) -> Option<(ProducerId, ProducerRow)> {
        let producer = ProducerId::from_bytes(&self.sent.producer_id).ok()?;
        Some((producer, rows::get(rows, &Key::Producer(self.room, producer))?))
    }

    /// The first message of the producer that stood for this id before nodes knew ids.
    fn known_to_producer<R: Rows>(&self, rows: &R, crc: Option<u32>) -> Option<Known> {
        let (producer, _) = self.producer(rows)?;
        let stored = answers::all(rows, self.room, producer).0.into_iter().find(|run| run.reject.is_empty())?;
        let compared = |crc| Answers::new(self.room, producer).known(rows, stored.first_number, crc);
        Some(crc.map_or(Known::Stored(Sequence(stored.first_sequence)), compared))
    }

    /// This message of a batch, if it was stored before nodes knew batches: under a [`line_id`], or by a producer.
    fn known_as_line<R: Rows>(&self, rows: &R, crc: Option<u32>) -> Option<Known> {
        let line = Key::MessageId(self.room, self.hash(&line_id(&self.sent.text, self.sent.batch_index)));
        if let Some(row) = rows::get::<MessageIdRow>(rows, &line) {
            let differs = row.digest.zip(crc).is_some_and(|(first, sent)| first != sent);
            return Some(if differs { Known::Reused } else { Known::Stored(Sequence(row.sequence)) });
        }

        let number = u64::from(self.sent.batch_index) + 1;
        let (producer, _) =
            self.producer(rows).filter(|(_, row)| row.user == self.user && number <= row.last_number)?;
        match Answers::new(self.room, producer).known(rows, number, crc?) {
            Known::Refused(_) => None,
            Known::Forgotten => Some(Known::Stored(Sequence(0))),
            known => Some(known),
        }
    }

    /// Remembers an id that the room does not know.
    pub(crate) fn remember<R: Rows>(&self, step: &mut Step<'_, R>, row: &MessageIdRow) {
        for hash in self.hashes() {
            rows::put(step.rows, &Key::MessageId(self.room, hash), row);

            let mut ids: RoomIdsRow = rows::get(step.rows, &Key::RoomIds(self.room)).unwrap_or_default();
            let key = Key::IdPage(self.room, ids.first_page + ids.count / PAGE_IDS as u64);
            let page: IdPageRow = rows::get(step.rows, &key).unwrap_or_default();
            let hashes = [&page.hashes[..], &hash].concat().into();
            let now = step.now();
            rows::put(step.rows, &key, &IdPageRow { hashes, last_ms: now });
            ids.count += 1;
            step.group.message_ids += 1;
            save(step, self.room, ids);
        }
    }
}

/// Records the sequence of a batch's next message.
fn advance(batch: &mut BatchProgress, Sequence(sequence): Sequence) {
    let has_space = batch.runs.len() < BATCH_RUNS_MAX;
    match batch.runs.last_mut() {
        Some(run) if run.first_sequence + u64::from(run.count) == sequence => run.count += 1,
        _ if has_space => batch.runs.push(PartRun { first_sequence: sequence, count: 1 }),
        _ => {}
    }
    batch.stored += 1;
    batch.last_sequence = sequence;
}

/// The sequence of the message at `index` under an id; 0 if it is not kept.
fn sequence_at(row: &MessageIdRow, mut index: u32) -> Sequence {
    let Some(batch) = &row.batch else { return Sequence(row.sequence) };
    if index >= batch.stored - 1 {
        return Sequence(batch.last_sequence);
    }
    for run in &batch.runs {
        if index < run.count {
            return Sequence(run.first_sequence + u64::from(index));
        }
        index -= run.count;
    }
    Sequence(0)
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
    /// Looks up the id of a user's message, batch or file (shard).
    pub fn find_id(&self, room: RoomId, user: &Handle, sent: &MessageId) -> FoundId {
        let id = Id { room, user: user.as_str(), kind: Kind::Message, sent };
        let Some(row) = id.find(&self.rows) else { return FoundId::default() };
        let content = id.compare(&row, None).into();
        let single = PartRun { first_sequence: row.sequence, count: 1 };
        FoundId { runs: row.batch.map_or_else(|| vec![single], |batch| batch.runs), content }
    }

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
