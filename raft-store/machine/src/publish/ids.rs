//! Message ids: a message whose id the room remembers is not stored again, whichever producer sends it.
//!
//! The messages of a batch share one id, whose row counts how many of them are stored. Only the next missing message is
//! accepted. A repeated batch therefore completes an interrupted one, and two producers that send the same batch at
//! once store each message once.
//!
//! A room remembers each id for its id window. It appends the ids to a [`log`] of packed [`chunk`]s, and finds them
//! through an [`index`]. A [`filter`] in memory spares new ids that search. A full room refuses new ids.

mod chunk;
mod filter;
mod index;
mod log;
mod own_rows;
mod saved;
mod store;
#[cfg(test)]
mod tests;

use unibus_proto::code::ErrorCode;
pub(crate) use unibus_proto::envelope::IdKind;
use unibus_proto::fields::{reject, require};
use unibus_proto::id::{Handle, ProducerId, RoomId};
use unibus_proto::limits::{MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN, ROOM_IDS_MAX};
use unibus_proto::position::Sequence;
use unibus_proto::reason::phrase::TOO_MANY_IDS;
use unibus_proto::row::{BatchProgress, MessageIdRow, ProducerRow, RoomRow};
use unibus_proto::v1::{ContentMatch, FoundId, MessageId, PartRun, Reject};
use unibus_trust::mutants;

pub(crate) use self::filter::IdFilter;
pub(crate) use self::log::forget_content;
pub use self::saved::RememberedId;
pub(crate) use self::saved::restore_ids;
pub(crate) use self::store::IdStore;
use super::answers::{self, Answers, PriorAnswer};
use crate::apply::Machine;
use crate::invariants::ensure;
use crate::key::Key;
use crate::level::ID_LOG_LEVEL;
use crate::room::closing::is_closed;
use crate::room::envelopes::looks_up_readable_ids;
use crate::room::id_window::id_window_ms;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of sequence ranges that are recorded for the messages of a batch with one id. It keeps the id's row
/// below 1 KiB.
const BATCH_SEQUENCE_RANGES_MAX: usize = 64;

/// The hash of a message id: the first 16 bytes of the SHA-256 of the id and its scope.
type IdHash = [u8; 16];

/// A message id together with its scope: the room, the user who sent it, and its kind.
pub(crate) struct ScopedId<'a> {
    pub(crate) room: RoomId,
    pub(crate) user: &'a str,
    pub(crate) kind: IdKind,
    pub(crate) sent: &'a MessageId,
    /// Whether the unkeyed hashes that came with the id are looked up too.
    pub(crate) looks_up_readable: bool,
}

/// Returns whether a room stores the ids of messages for its readers. In an encrypted room the envelope has the id, and in a
/// signed room no signature would cover it.
pub(crate) fn shows_ids(room: &RoomRow) -> bool {
    room.policy.is_none_or(|policy| !policy.encrypt && !policy.sign)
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
    /// The id is new, but the room is full.
    Refused(Reject),
}

impl ScopedId<'_> {
    fn hash(&self, text: &str) -> IdHash {
        self.sent.stored_hash(self.user, self.kind, text)
    }

    /// Returns the hashes under which the message id and its alias, if it has one, are stored.
    fn hashes(&self) -> impl Iterator<Item = IdHash> {
        self.sent.texts().map(|text| self.hash(text))
    }

    /// Returns the hashes under which the room may have the id from before its first envelope.
    fn readable_hashes(&self) -> impl Iterator<Item = IdHash> {
        self.sent.readable_hashes.iter().filter(|_| self.looks_up_readable).filter_map(|hash| hash[..].try_into().ok())
    }

    /// Returns the record of this message id, or `None` if the room does not remember the id.
    pub(crate) fn find(&self, step: &mut Step<'_>, store: &mut IdStore) -> Option<MessageIdRow> {
        self.hashes().chain(self.readable_hashes()).find_map(|hash| store.find(step, hash))
    }

    /// Like [`find`](Self::find), outside of `apply`.
    fn read(&self, rows: &dyn Rows) -> Option<MessageIdRow> {
        let store = IdStore::open(rows, self.room);
        self.hashes().chain(self.readable_hashes()).find_map(|hash| store.read(rows, hash))
    }

    /// Returns whether the room has stored the message with this id.
    pub(super) fn is_stored(&self, rows: &dyn Rows) -> bool {
        self.read(rows).is_some_and(|row| row.batch.is_none_or(|batch| self.sent.batch_index < batch.stored))
    }

    /// Compares the content that is sent now with the content for which the id was first used. `crc` is the checksum of
    /// the message if it is plaintext.
    pub(crate) fn compare_content(&self, first: &MessageIdRow, crc: Option<u32>) -> ContentMatch {
        if first.batch.as_ref().map_or(0, |batch| batch.size) != self.sent.batch_size {
            return ContentMatch::Different;
        }
        let sent =
            if first.is_content_short { self.sent.digest.map(chunk::shortened_digest) } else { self.sent.digest };
        let digests = first.content.zip(sent).filter(|(first, sent)| first.key_tag == sent.key_tag);
        let crcs = first.digest.zip(crc).filter(|_| self.sent.batch_index == 0);
        match digests.map(|(first, sent)| first == sent).or(crcs.map(|(first, sent)| first == sent)) {
            Some(true) => ContentMatch::Same,
            Some(false) => ContentMatch::Different,
            None => ContentMatch::Unspecified,
        }
    }

    /// Checks the id of a message that would get the room's next sequence, and records the id if it is new. `crc` is `None` for
    /// an encrypted message, whose bytes differ on every attempt.
    pub(super) fn claim(
        &self,
        step: &mut Step<'_>,
        store: &mut IdStore,
        room: &RoomRow,
        crc: Option<u32>,
    ) -> IdVerdict {
        let index = self.sent.batch_index;
        let own = self.hashes().find_map(|hash| store.find(step, hash));
        // A readable hash may be that of another user's batch, so that batch is continued in a copy of its record.
        let is_new = own.is_none();
        let row = own.or_else(|| self.readable_hashes().find_map(|hash| store.find(step, hash)));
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
            self.find_legacy_batch_answer(step, store, crc)
        } else {
            self.find_legacy_producer_answer(step.rows, crc)
        };
        let (claim, sequence, content) = match earlier {
            None => (IdVerdict::New, Sequence(room.next_sequence), self.sent.digest),
            Some(PriorAnswer::Stored(sequence)) if is_batch => (IdVerdict::Duplicate(sequence), sequence, None),
            Some(PriorAnswer::Stored(sequence)) => return IdVerdict::Duplicate(sequence),
            Some(_) => return IdVerdict::Reused,
        };

        if is_new && let Err(reject) = require_space(step, store, room) {
            return IdVerdict::Refused(reject);
        }
        let mut row =
            row.unwrap_or(MessageIdRow { sequence: sequence.0, digest: crc, content, ..MessageIdRow::default() });
        if is_batch {
            let batch = BatchProgress { size: self.sent.batch_size, ..BatchProgress::default() };
            record_batch_message(row.batch.get_or_insert(batch), sequence);
        }
        if is_new {
            self.remember(step, store, &row);
        } else {
            store.update_batch(step.rows, self.hash(&self.sent.text), row);
        }
        claim
    }

    /// Below feature level 9, clients deduplicate a message by sending it through a producer that stands in for its id.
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
    /// Clients then gave each message an id of its own ([`MessageId::line_id`]), or sent the batch through a producer that stood
    /// in for the id.
    fn find_legacy_batch_answer(
        &self,
        step: &mut Step<'_>,
        store: &mut IdStore,
        crc: Option<u32>,
    ) -> Option<PriorAnswer> {
        if let Some(row) = store.find(step, self.hash(&self.sent.line_id())) {
            let differs = row.digest.zip(crc).is_some_and(|(first, sent)| first != sent);
            return Some(if differs { PriorAnswer::Reused } else { PriorAnswer::Stored(Sequence(row.sequence)) });
        }

        let rows = &*step.rows;
        let number = u64::from(self.sent.batch_index) + 1;
        let (producer, _) =
            self.legacy_producer(rows).filter(|(_, row)| row.user == self.user && number <= row.last_number)?;
        match Answers::new(self.room, producer).look_up(rows, number, crc?) {
            PriorAnswer::Refused(_) => None,
            PriorAnswer::Forgotten => Some(PriorAnswer::Stored(Sequence(0))),
            known => Some(known),
        }
    }

    /// Remembers a new message id, and its alternative id (alias) if it has one, by storing `row` under both. Call it
    /// only after [`find`](Self::find) and [`require_space`].
    pub(crate) fn remember(&self, step: &mut Step<'_>, store: &mut IdStore, row: &MessageIdRow) {
        for hash in self.hashes() {
            store.insert(step, hash, row, step.now());
        }
    }
}

/// Refuses a new id in a full room.
pub(crate) fn require_space(step: &Step<'_>, store: &IdStore, room: &RoomRow) -> Result<(), Reject> {
    require(!store.is_full(step), || too_many_ids_error(room, store.oldest_age_ms(step)))
}

/// Builds the refusal of a new id. It suggests an id window that frees space in a room whose oldest ids have this age.
pub(super) fn too_many_ids_error(room: &RoomRow, oldest_age_ms: u64) -> Reject {
    let subject = &room.subject;
    let minutes = (oldest_age_ms / 2 / 1_000).max(MESSAGE_ID_LIFETIME_MIN.as_secs()) / 60;
    let message = format!(
        "the message was not stored: room {subject} {TOO_MANY_IDS}, {ROOM_IDS_MAX}; shorten its id window with \
         `unibusctl room update {subject} --id-window {minutes}m`, or publish without an id"
    );
    reject(ErrorCode::QuotaExceeded, message)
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

/// Returns the time for which a room remembers an id, in milliseconds. A removed room needs none.
fn lifetime_ms(step: &Step<'_>, room: RoomId) -> u64 {
    if mutants::is(mutants::IDS_FORGOTTEN_EARLY) {
        return 0;
    }
    if step.group.feature_level < ID_LOG_LEVEL {
        return MESSAGE_ID_LIFETIME.as_millis() as u64;
    }
    rows::get(step.rows, &Key::Room(room)).filter(|room| !is_closed(room)).map_or(0, |room| id_window_ms(&room))
}

/// Makes the next tick check a room's ids, because its id window may have changed or the room was removed.
pub(crate) fn check_soon(step: &mut Step<'_>, room: RoomId) {
    if step.group.feature_level >= ID_LOG_LEVEL {
        own_rows::check_soon(step, room);
        log::check_soon(step, room);
    }
}

/// Deletes expired message ids, as many as one tick may.
pub(crate) fn delete_expired_ids(step: &mut Step<'_>) {
    own_rows::delete_expired(step);
    log::delete_expired(step);
}

impl Machine {
    /// Looks up the id of a user's message, batch or file. Call it only on a shard.
    pub fn find_id(&self, room: RoomId, user: &Handle, sent: &MessageId) -> FoundId {
        let looks_up_readable = self.looks_up_readable_ids(room);
        let id = ScopedId { room, user: user.as_str(), kind: IdKind::Message, sent, looks_up_readable };
        let Some(row) = id.read(self.rows()) else { return FoundId::default() };
        let content = id.compare_content(&row, None).into();
        let single = PartRun { first_sequence: row.sequence, count: 1 };
        FoundId { runs: row.batch.map_or_else(|| vec![single], |batch| batch.runs), content }
    }

    pub(super) fn looks_up_readable_ids(&self, room: RoomId) -> bool {
        self.room(room).is_some_and(|row| looks_up_readable_ids(&row, self.group_row().at_ms))
    }

    /// Returns how far back a room remembers every id if it may forget some early, which it does only below
    /// [`ID_LOG_LEVEL`]. Call it only on a shard.
    pub fn id_reach_ms(&self, room: RoomId) -> Option<u64> {
        let group = self.group_row();
        let forgotten_ms = own_rows::forgotten_ms(self.rows(), room);
        (group.feature_level < ID_LOG_LEVEL && forgotten_ms > 0).then(|| group.at_ms.saturating_sub(forgotten_ms))
    }

    /// Returns the log time from which a room has every id that is within its id window, or 0 if it has all of them. Call it
    /// only on a shard.
    pub fn ids_since_ms(&self, room: RoomId) -> u64 {
        // Rooms have forgotten ids early below `ID_LOG_LEVEL`, which matters for a day after the upgrade.
        let forgotten_ms = own_rows::forgotten_ms(self.rows(), room);
        let kept_since_ms = if forgotten_ms == 0 { 0 } else { forgotten_ms + 1 };
        self.room(room).map_or(0, |row| row.ids_since_ms).max(kept_since_ms)
    }

    /// Returns the log time from which the id window of a room's oldest message ids counts, or `None` if it has none. Call
    /// it only on a shard.
    pub fn oldest_id_ms(&self, room: RoomId) -> Option<u64> {
        IdStore::open(self.rows(), room).oldest_ms(self.rows())
    }
}

/// Checks the stored message ids, and the shard's count of them.
pub(crate) fn check_invariants(machine: &Machine) -> Result<(), String> {
    let found = own_rows::check_invariants(machine.rows())? + log::check_invariants(machine)?;
    let counted = machine.group_row().message_ids;
    ensure(found == counted, || format!("{found} message ids, but the group counts {counted}"))
}
