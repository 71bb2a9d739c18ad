//! Message ids: a message whose id the room remembers is not stored again, whichever producer sends it.
//!
//! The messages of a batch share one id, whose row counts how many of them are stored. Only the next missing message is
//! accepted. A repeated batch therefore completes an interrupted one, and two producers that send the same batch at
//! once store each message once.
//!
//! Each id has a row, keyed by the id's hash. Pages list the hashes in their order of arrival, and ticks delete the
//! oldest page: after [`MESSAGE_ID_LIFETIME`], or after [`MESSAGE_ID_LIFETIME_MIN`] while the room has too many ids.
//! `apply` never refuses an id for lack of space, because the refusal would consume the producer's message number.
//! Instead, a node slows the publishers down before it proposes their messages ([`Machine::takes_ids`]).

use prost::Message as _;
use unibus_proto::fields::{invalid, require};
use unibus_proto::id::{Handle, ProducerId, RoomId};
use unibus_proto::limits::{MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN};
use unibus_proto::position::Sequence;
use unibus_proto::row::{BatchProgress, IdPageRow, MessageIdRow, ProducerRow, RoomIdsRow, RoomRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{ContentMatch, FoundId, MessageId, PartRun, Reject, SavedId};
use unibus_trust::mutants;

use super::answers::{self, Answers, PriorAnswer};
use crate::apply::Machine;
use crate::invariants::{check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal, range_of_kind};
use crate::rows::{self, Rows};
use crate::step::Step;

const ID_LIFETIME_MS: u64 = MESSAGE_ID_LIFETIME.as_millis() as u64;
const ID_LIFETIME_MIN_MS: u64 = MESSAGE_ID_LIFETIME_MIN.as_millis() as u64;
const ROOM_IDS_MAX: u64 = 250_000;
const SHARD_IDS_MAX: u64 = 500_000;
/// Number of message ids per stored page of a room's list of recent ids. A page is small enough to rewrite for each
/// message.
const IDS_PER_PAGE: usize = 64;
/// Number of message ids that a room keeps for their full lifetime, even if its shard has too many ids.
const ROOM_IDS_MIN: u64 = 10_000;
/// Number of message ids by which a room may exceed its limit before publishers must wait. It equals the number of ids
/// that publishers at full speed add between two ticks, which delete old ids.
const ROOM_IDS_EXCESS_MAX: u64 = 10_000;
/// Maximum number of pages of message ids that one tick deletes, so that a tick cannot stall the Raft group.
const PAGES_PER_TICK_MAX: usize = 32;
/// Maximum number of sequence ranges that are recorded for the messages of a batch with one id. It keeps the id's row
/// below 1 KiB.
const BATCH_SEQUENCE_RANGES_MAX: usize = 64;

/// The hash under which a message id is stored: the first 16 bytes of the SHA-256 of the id and its scope.
type IdHash = [u8; 16];

/// Builds the individual id of the message at `index` of a batch, for clusters below [`BATCH_IDS_LEVEL`], which have no
/// ids for whole batches.
fn line_id(batch: &str, index: u32) -> String {
    format!("{batch} line {}", u64::from(index) + 1)
}

/// Whether an id belongs to a message or to a schedule. The two kinds have separate namespaces.
#[derive(Clone, Copy)]
pub(crate) enum IdKind {
    Message = 0,
    Schedule = 1,
}

/// A message id together with its scope: the room, the user who sent it, and its kind.
pub(crate) struct ScopedId<'a> {
    pub(crate) room: RoomId,
    pub(crate) user: &'a str,
    pub(crate) kind: IdKind,
    pub(crate) sent: &'a MessageId,
}

/// The result of checking a message's id against the ids that the room remembers.
pub(super) enum IdVerdict {
    /// The id is new and is now remembered. The message must be stored.
    New,
    /// The message is a duplicate of the one at this sequence, and is not stored again. The sequence is 0 if it is no
    /// longer known.
    Duplicate(Sequence),
    /// The id was already used for a plaintext message with different content.
    Reused,
    /// The message cannot be stored, because an earlier message of its batch is missing.
    Gap,
}

impl ScopedId<'_> {
    fn hash(&self, text: &str) -> IdHash {
        // No handle is empty or contains a control character.
        let scope = if self.sent.room_wide { "" } else { self.user };
        let hash = sha256(&[scope.as_bytes(), &[self.kind as u8], text.as_bytes()].concat());
        *hash.first_chunk().expect("a hash is longer")
    }

    /// Returns the hashes under which the message id and its alias, if it has one, are stored.
    fn hashes(&self) -> impl Iterator<Item = IdHash> {
        let MessageId { text, alias, batch_size, .. } = self.sent;
        let alias = Some(alias).filter(|alias| !alias.is_empty() && *alias != text && *batch_size == 0);
        std::iter::once(text).chain(alias).map(|text| self.hash(text))
    }

    /// Reads the row of this message id, or returns `None` if the room does not remember the id.
    pub(crate) fn find(&self, rows: &dyn Rows) -> Option<MessageIdRow> {
        self.hashes().find_map(|hash| rows::get(rows, &Key::MessageId(self.room, hash)))
    }

    /// Returns whether the room has stored the message with this id.
    pub(super) fn is_stored(&self, rows: &dyn Rows) -> bool {
        self.find(rows).is_some_and(|row| row.batch.is_none_or(|batch| self.sent.batch_index < batch.stored))
    }

    /// Compares the content that is sent now with the content for which the id was first used. `crc` is the checksum of
    /// the message if it is plaintext.
    pub(crate) fn compare_content(&self, first: &MessageIdRow, crc: Option<u32>) -> ContentMatch {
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

    /// Checks the id of a message that would be stored at `next`, and records the id if it is new. `crc` is `None` for
    /// an encrypted message, whose bytes differ on every attempt.
    pub(super) fn claim(&self, step: &mut Step<'_>, crc: Option<u32>, next: Sequence) -> IdVerdict {
        let index = self.sent.batch_index;
        let row = self.find(step.rows);
        let stored = row.as_ref().map_or(0, |row| row.batch.as_ref().map_or(1, |batch| batch.stored));
        if let Some(row) = &row {
            let differs = self.compare_content(row, crc) == ContentMatch::Different;
            if differs && crc.is_some() {
                return IdVerdict::Reused;
            }
            if differs || index < stored {
                return IdVerdict::Duplicate(sequence_at(row, index));
            }
        }
        if index > stored {
            return IdVerdict::Gap;
        }

        let is_batch = self.sent.batch_size > 0;
        let earlier = if is_batch {
            self.find_legacy_batch_answer(step.rows, crc)
        } else {
            self.find_legacy_producer_answer(step.rows, crc)
        };
        let (claim, sequence, content) = match earlier {
            None => (IdVerdict::New, next, self.sent.digest),
            Some(PriorAnswer::Stored(sequence)) if is_batch => (IdVerdict::Duplicate(sequence), sequence, None),
            Some(PriorAnswer::Stored(sequence)) => return IdVerdict::Duplicate(sequence),
            Some(_) => return IdVerdict::Reused,
        };

        let is_new = row.is_none();
        let mut row =
            row.unwrap_or(MessageIdRow { sequence: sequence.0, digest: crc, content, ..MessageIdRow::default() });
        if is_batch {
            let batch = BatchProgress { size: self.sent.batch_size, ..BatchProgress::default() };
            record_batch_message(row.batch.get_or_insert(batch), sequence);
        }
        if is_new {
            self.remember(step, &row);
        } else {
            rows::put(step.rows, &Key::MessageId(self.room, self.hash(&self.sent.text)), &row);
        }
        claim
    }

    /// Below [`IDS_LEVEL`], clients deduplicate a message by sending it through a producer that stands in for its id.
    /// Returns that producer, if the room still remembers it.
    fn legacy_producer(&self, rows: &dyn Rows) -> Option<(ProducerId, ProducerRow)> {
        let producer = ProducerId::from_bytes(&self.sent.producer_id).ok()?;
        Some((producer, rows::get(rows, &Key::Producer(self.room, producer))?))
    }

    /// Returns the earlier result for this message if it was stored before the cluster supported message ids. Clients
    /// then sent it as the first message of a producer that stood in for the id.
    fn find_legacy_producer_answer(&self, rows: &dyn Rows, crc: Option<u32>) -> Option<PriorAnswer> {
        let (producer, _) = self.legacy_producer(rows)?;
        let stored =
            answers::read_all_answers(rows, self.room, producer).0.into_iter().find(|run| run.reject.is_empty())?;
        let compared = |crc| Answers::new(self.room, producer).look_up(rows, stored.first_number, crc);
        Some(crc.map_or(PriorAnswer::Stored(Sequence(stored.first_sequence)), compared))
    }

    /// Returns the earlier result for this message of a batch if it was stored before the cluster supported batch ids.
    /// Clients then gave each message an id of its own ([`line_id`]), or sent the batch through a producer that stood
    /// in for the id.
    fn find_legacy_batch_answer(&self, rows: &dyn Rows, crc: Option<u32>) -> Option<PriorAnswer> {
        let line = Key::MessageId(self.room, self.hash(&line_id(&self.sent.text, self.sent.batch_index)));
        if let Some(row) = rows::get::<MessageIdRow>(rows, &line) {
            let differs = row.digest.zip(crc).is_some_and(|(first, sent)| first != sent);
            return Some(if differs { PriorAnswer::Reused } else { PriorAnswer::Stored(Sequence(row.sequence)) });
        }

        let number = u64::from(self.sent.batch_index) + 1;
        let (producer, _) =
            self.legacy_producer(rows).filter(|(_, row)| row.user == self.user && number <= row.last_number)?;
        match Answers::new(self.room, producer).look_up(rows, number, crc?) {
            PriorAnswer::Refused(_) => None,
            PriorAnswer::Forgotten => Some(PriorAnswer::Stored(Sequence(0))),
            known => Some(known),
        }
    }

    /// Remembers a new message id, and its alternative id (alias) if it has one, by storing `row` under both. Also
    /// schedules their expiry.
    pub(crate) fn remember(&self, step: &mut Step<'_>, row: &MessageIdRow) {
        for hash in self.hashes() {
            remember_hash(step, self.room, hash, row, step.now());
        }
    }
}

/// Stores `row` under a new hash, and schedules its expiry. Its lifetime counts from `stored_ms`.
fn remember_hash(step: &mut Step<'_>, room: RoomId, hash: IdHash, row: &MessageIdRow, stored_ms: u64) {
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

/// Makes a room remember the ids of a backup for the rest of their time. Ids that it knows stay as they are.
pub(crate) fn restore_ids(
    step: &mut Step<'_>,
    (id, room): (RoomId, &RoomRow),
    saved: &[SavedId],
) -> Result<(), Reject> {
    let parsed: Vec<_> = saved.iter().map(|saved| parse_saved_id(room, saved)).collect::<Result<_, _>>()?;
    for ((hash, row), saved) in parsed.into_iter().zip(saved) {
        if !rows::exists(step.rows, &Key::MessageId(id, hash)) {
            remember_hash(step, id, hash, &row, saved.stored_ms.min(step.now()));
        }
    }
    Ok(())
}

fn parse_saved_id(room: &RoomRow, saved: &SavedId) -> Result<(IdHash, MessageIdRow), Reject> {
    let malformed = |why: &str| invalid(format!("restore a message id of {}: {why}; use another backup", room.subject));
    let hash = saved.hash[..].try_into().map_err(|_| malformed("its hash does not have 16 bytes"))?;
    let row = MessageIdRow::decode(saved.record.clone()).map_err(|_| malformed("its record cannot be decoded"))?;
    let is_stored = |run: &PartRun| run.first_sequence.saturating_add(run.count.into()) <= room.next_sequence;
    let is_valid_batch = |batch: &BatchProgress| {
        (1..=batch.size).contains(&batch.stored)
            && batch.last_sequence < room.next_sequence
            && batch.runs.len() <= BATCH_SEQUENCE_RANGES_MAX
            && batch.runs.iter().all(|run| run.count <= batch.stored && is_stored(run))
    };
    let is_valid = row.sequence < room.next_sequence && row.batch.as_ref().is_none_or(is_valid_batch);
    require(is_valid, || malformed("it names messages that the room has not stored"))?;
    Ok((hash, row))
}

/// Records in a batch's progress that its next message was stored at `sequence`.
fn record_batch_message(batch: &mut BatchProgress, Sequence(sequence): Sequence) {
    let has_space = batch.runs.len() < BATCH_SEQUENCE_RANGES_MAX;
    match batch.runs.last_mut() {
        Some(run) if run.first_sequence + u64::from(run.count) == sequence => run.count += 1,
        _ if has_space => batch.runs.push(PartRun { first_sequence: sequence, count: 1 }),
        _ => {}
    }
    batch.stored += 1;
    batch.last_sequence = sequence;
}

/// Returns the sequence at which the message with a remembered id was stored, or 0 if that was not recorded. If the id
/// belongs to a batch, `index` selects the message.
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

/// Returns the log time at which a room's oldest page of message ids expires.
fn oldest_page_expiry_ms(step: &Step<'_>, ids: &RoomIdsRow, oldest: &IdPageRow) -> u64 {
    let limit = if step.group.message_ids > SHARD_IDS_MAX { ROOM_IDS_MIN } else { ROOM_IDS_MAX };
    let is_surplus = ids.count >= limit + IDS_PER_PAGE as u64 || mutants::is(mutants::IDS_FORGOTTEN_EARLY);
    let lifetime_min_ms = if mutants::is(mutants::IDS_FORGOTTEN_EARLY) { 0 } else { ID_LIFETIME_MIN_MS };
    oldest.last_ms.saturating_add(if is_surplus { lifetime_min_ms } else { ID_LIFETIME_MS })
}

fn oldest_page(rows: &dyn Rows, room: RoomId, ids: &RoomIdsRow) -> Option<IdPageRow> {
    rows::get(rows, &Key::IdPage(room, ids.first_page))
}

/// Stores the count of a room's message ids and the time of their next expiry check, or deletes that row if no id is
/// left. A scheduled check is only ever moved earlier, because an early check is harmless.
fn save_id_summary(step: &mut Step<'_>, room: RoomId, mut ids: RoomIdsRow) {
    let Some(oldest) = oldest_page(step.rows, room, &ids) else { return rows::delete(step.rows, &Key::RoomIds(room)) };
    let due_ms = oldest_page_expiry_ms(step, &ids, &oldest);
    if ids.due_ms == 0 || due_ms < ids.due_ms {
        if ids.due_ms != 0 {
            rows::delete(step.rows, &Key::IdsDue(ids.due_ms, room));
        }
        step.rows.put(Key::IdsDue(due_ms, room).encode(), Default::default());
        ids.due_ms = due_ms;
    }
    rows::put(step.rows, &Key::RoomIds(room), &ids);
}

/// Deletes the pages of message ids that have expired.
pub(crate) fn delete_expired_ids(step: &mut Step<'_>) {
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
            && oldest_page_expiry_ms(step, &ids, &oldest) <= step.expiry_clock_ms()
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

impl Machine {
    /// Looks up the id of a user's message, batch or file. Call it only on a shard.
    pub fn find_id(&self, room: RoomId, user: &Handle, sent: &MessageId) -> FoundId {
        let id = ScopedId { room, user: user.as_str(), kind: IdKind::Message, sent };
        let Some(row) = id.find(self.rows()) else { return FoundId::default() };
        let content = id.compare_content(&row, None).into();
        let single = PartRun { first_sequence: row.sequence, count: 1 };
        FoundId { runs: row.batch.map_or_else(|| vec![single], |batch| batch.runs), content }
    }

    /// Returns whether a room has space to remember more message ids. A room runs out of space only if its ids are too
    /// young to be deleted, that is, younger than [`MESSAGE_ID_LIFETIME_MIN`]. Call it only on a shard.
    pub fn takes_ids(&self, room: RoomId) -> bool {
        rows::get::<RoomIdsRow>(self.rows(), &Key::RoomIds(room))
            .is_none_or(|ids| ids.count < ROOM_IDS_MAX + ROOM_IDS_EXCESS_MAX)
    }

    /// Returns how far back from `now_ms` the room still remembers every message id, in milliseconds. Call it only on a
    /// shard.
    pub fn ids_reach_ms(&self, room: RoomId, now_ms: u64) -> u64 {
        let ids: RoomIdsRow = rows::get(self.rows(), &Key::RoomIds(room)).unwrap_or_default();
        now_ms.saturating_sub(ids.forgotten_ms).min(ID_LIFETIME_MS)
    }
}

/// Checks that each room's stored list of message ids matches the ids' own rows, and that each room with ids has
/// exactly one scheduled expiry check.
pub(crate) fn check_invariants(machine: &Machine) -> Result<(), String> {
    let rows = machine.rows();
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
    let counted = machine.group_row().message_ids;
    ensure(listed == counted, || format!("{listed} message ids, but the group counts {counted}"))
}
