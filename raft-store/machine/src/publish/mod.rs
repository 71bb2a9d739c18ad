//! Applies publish batches. Each message passes these checks, in this order: a retried message number gets its first
//! answer again; the sender must still have access; the number must be the producer's next one; the sizes must be
//! within the limits; a message id that the room remembers gets the sequence of its first message. Then the message is
//! stored under the next sequence.
//!
//! A producer belongs to the device that opened it. Any other device, even of the same user, never gets the producer's
//! answers: it gets `ROOM_NOT_FOUND` without access, and `ID_REUSED` with access. If `apply` rejects a producer's next
//! number (no access, bad size), the number is consumed, and a retry gets the same rejection. A rejection that no
//! producer can remember (no such room, an ephemeral room, an unknown producer, a quota) has no effect at all, and
//! neither has a rejection in a removed room.

pub(crate) mod answers;
pub(crate) mod ids;
pub(crate) mod producer;
mod runs;
pub(crate) mod signature;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, require_at_most, room_not_found};
use unibus_proto::id::{DeviceId, Handle, ProducerId, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, BODY_BYTES_MAX, KEYRING_BYTES_MAX, SEAL_BYTES_MAX};
use unibus_proto::log::{GroupOutcome, PublishBatch, PublishGroup, PublishReply};
use unibus_proto::position::Sequence;
use unibus_proto::reason::Reason;
use unibus_proto::row::{GroupRow, ProducerRow, RoomRow};
use unibus_proto::run::continues_run;
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_proto::v1::{Header, Original, OutgoingMessage, PublishOutcome, Reject, SealedBody, Stored, Upload};
use unibus_proto::validate::find_size_violation;
use unibus_trust::{mutants, room_closed_error};

use crate::apply::Machine;
use crate::backlog::PendingSkips;
use crate::consumer;
use crate::e2e::keyring::{KeyringUseCache, takes_guests};
use crate::key::Key;
use crate::level::{ENVELOPES_LEVEL, KEYRINGS_LEVEL, LETTER_ROSTERS_LEVEL, REPLIES_LEVEL};
use crate::meta::recovery;
use crate::publish::answers::PriorAnswer;
use crate::publish::ids::{IdKind, IdStore, IdVerdict, ScopedId};
use crate::publish::producer::Producer;
use crate::publish::runs::CheckedRun;
use crate::room::access;
use crate::room::bar;
use crate::room::closing;
use crate::room::copy;
use crate::room::envelopes::{self, Accepted, Outside};
use crate::room::files::{self, Amount};
use crate::room::is_ephemeral;
use crate::room::retention;
use crate::room::timeline::{Appender, Labels, Sender};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step};

/// Maximum number of bytes that encryption may add to a body below [`ENVELOPES_LEVEL`].
const BARE_SEAL_BYTES_MAX: usize = 4 << 10;

pub(crate) fn apply_publish_batch(step: &mut Step<'_>, batch: PublishBatch) -> Result<CommandReply, Reject> {
    let mut groups = vec![GroupOutcome::default(); batch.groups.len()];
    let mut cache = BatchCache::default();
    for (at, group) in ordered_groups(batch.groups) {
        groups[at] = GroupOutcome { outcomes: apply_publish_group(step, &mut cache, group) };
    }
    cache.flush(step);
    Ok(CommandReply::Publish(PublishReply { groups }))
}

/// A cache of the rows that a publish batch uses. Each row is read once and written once, even if several producers in
/// the batch use it.
#[derive(Default)]
struct BatchCache {
    rooms: BTreeMap<RoomId, CachedRoom>,
    denied: BTreeMap<(RoomId, Handle), Option<Reject>>,
    producers: BTreeMap<(RoomId, ProducerId), Producer>,
    keys: KeyringUseCache,
}

struct CachedRoom {
    row: RoomRow,
    is_changed: bool,
    pending_skips: PendingSkips,
    /// Opened by the first message that has an id.
    message_ids: Option<IdStore>,
}

impl BatchCache {
    fn flush(mut self, step: &mut Step<'_>) {
        self.rooms.values_mut().filter_map(|room| room.message_ids.take()).for_each(|store| store.save(step.rows));
        let mut budget = retention::DeletionBudget::default();
        for (id, mut room) in self.rooms.into_iter().filter(|(_, room)| room.is_changed) {
            room.pending_skips.flush(step, (id, &room.row));
            retention::enforce_retention(step, (id, &mut room.row), &mut budget);
            consumer::wake_idle_consumers(step, id, &mut room.row);
            rows::put(step.rows, &Key::Room(id), &room.row);
        }
        budget.finish(step);
        self.keys.flush(step);
        for producer in self.producers.into_values() {
            producer.flush(step);
        }
    }
}

/// Returns a batch's publish groups (each holds one producer's messages to one room) in the order in which they are
/// stored. Each comes with its index in the batch.
fn ordered_groups(groups: Vec<PublishGroup>) -> Vec<(usize, PublishGroup)> {
    let mut groups: Vec<_> = groups.into_iter().enumerate().collect();
    if mutants::is(mutants::HASH_ORDER_IN_APPLY) {
        use std::hash::{BuildHasher, RandomState};
        let state = RandomState::new();
        groups.sort_by_key(|(at, _)| state.hash_one(at));
    }
    groups
}

fn apply_publish_group(step: &mut Step<'_>, cache: &mut BatchCache, mut group: PublishGroup) -> Vec<PublishOutcome> {
    if step.group.feature_level < ENVELOPES_LEVEL {
        // Older nodes do not know these fields, and all replicas must give the same answers.
        for message in &mut group.messages {
            message.run_position = None;
            message.original_id.clear();
            message.id.iter_mut().for_each(|id| id.readable_hashes.clear());
        }
    }
    let (first_number, count) = (group.first_number, group.messages.len() as u32);
    match GroupPublisher::open(step, cache, &group) {
        Ok(publishing) => publishing.publish_messages(step, first_number, &group.messages),
        Err(reject) => vec![PublishOutcome { first_number, count, outcome: Some(Outcome::Reject(reject)) }],
    }
}

/// The state for processing one publish group: consecutive messages from one producer to one room.
struct GroupPublisher<'a> {
    ids: PublisherIds,
    room: &'a mut CachedRoom,
    /// The rejection that every new message gets if the sender may not publish; `None` if the sender may.
    denied: Option<Reject>,
    producer: &'a mut Producer,
    keys: &'a mut KeyringUseCache,
    sender: Sender,
    /// Time to live of the messages in ms; 0 = no limit.
    ttl_ms: u64,
    appender: Appender,
    /// The room's next sequence before the first of these messages.
    first_sequence: u64,
    /// The messages of the current run that have got sequences, with their positions.
    accepted_of_run: Vec<(usize, Labels)>,
    outcomes: Vec<PublishOutcome>,
}

struct PublisherIds {
    room: RoomId,
    user: Handle,
    device: DeviceId,
    producer: ProducerId,
}

impl PublisherIds {
    fn from_publish_group(group: &PublishGroup) -> Result<Self, Reject> {
        let count = group.messages.len();
        require((1..=BATCH_MESSAGES_MAX).contains(&count), || {
            invalid(format!("messages: found {count}, expected 1 to {BATCH_MESSAGES_MAX}"))
        })?;
        let in_range = group.first_number > 0 && group.first_number.checked_add(count as u64).is_some();
        require(in_range, || invalid(format!("first number: found {}, expected 1 or more", group.first_number)))?;
        Ok(Self {
            room: RoomId::from_bytes(&group.room_id).map_err(invalid)?,
            user: parse(&group.user)?,
            device: DeviceId::from_bytes(&group.device_id).map_err(invalid)?,
            producer: ProducerId::from_bytes(&group.producer_id).map_err(invalid)?,
        })
    }
}

impl<'a> GroupPublisher<'a> {
    fn open(step: &mut Step<'_>, cache: &'a mut BatchCache, group: &PublishGroup) -> Result<Self, Reject> {
        let ids = PublisherIds::from_publish_group(group)?;
        let room = match cache.rooms.entry(ids.room) {
            Entry::Occupied(room) => room.into_mut(),
            Entry::Vacant(place) => {
                let row = rows::get(step.rows, &Key::Room(ids.room)).ok_or_else(|| room_not_found(ids.room))?;
                place.insert(CachedRoom {
                    row,
                    is_changed: false,
                    pending_skips: PendingSkips::default(),
                    message_ids: None,
                })
            }
        };
        let denied = cache.denied.entry((ids.room, ids.user.clone()));
        let denied = denied.or_insert_with(|| check_publish_access(step.rows, &ids, &room.row).err()).clone();
        require(!is_ephemeral(&room.row), || denied.clone().unwrap_or_else(|| ephemeral_room_error(&ids)))?;
        let producer = match cache.producers.entry((ids.room, ids.producer)) {
            Entry::Occupied(producer) => producer.into_mut(),
            Entry::Vacant(place) => {
                let denied = (denied.as_ref(), closing::is_closed(&room.row));
                place.insert(load_or_open_producer(step, &ids, group, denied)?)
            }
        };
        check_producer_owner(producer, &ids, denied.as_ref())?;
        producer.set_lifetime(group.kept_ms);
        let sender = Sender::new(ids.user.as_str(), &group.device_id, &group.producer_id);
        let appender = Appender::for_messages(&sender, &group.messages, group.ttl_ms);
        Ok(Self {
            ids,
            first_sequence: room.row.next_sequence,
            accepted_of_run: Vec::new(),
            room,
            denied,
            producer,
            keys: &mut cache.keys,
            sender,
            ttl_ms: group.ttl_ms,
            appender,
            outcomes: Vec::new(),
        })
    }

    fn publish_messages(
        mut self,
        step: &mut Step<'_>,
        first_number: u64,
        messages: &[OutgoingMessage],
    ) -> Vec<PublishOutcome> {
        let mut number = first_number;
        for together in messages.chunk_by(continues_run) {
            let run = together[0].run_position.map(|_| self.check_run(step, together));
            for message in together {
                let outcome = self.process_message(step, number, message, run.as_ref());
                push_outcome(&mut self.outcomes, number, outcome);
                number += 1;
            }
            if let Some(run) = run {
                self.store_run(step, run);
            }
        }
        if !self.appender.is_empty() {
            self.room.is_changed = true;
            self.appender.finish(step, self.ids.room, &mut self.room.row);
        }
        self.outcomes
    }

    /// Answers one message, and stores it if it is new. `run` is the record to which it belongs.
    fn process_message(
        &mut self,
        step: &mut Step<'_>,
        number: u64,
        message: &OutgoingMessage,
        run: Option<&CheckedRun>,
    ) -> Outcome {
        let content = match run {
            Some(run) => run.checksum_of(message),
            None => producer::content_checksum(signature::comparable_headers(&self.room.row, message), message),
        };
        let digest = producer::extend_checksum_with_id(content, message.id.as_deref());
        if let Some(known) = self.producer.look_up(step.rows, number, digest) {
            if mutants::is(mutants::STORED_AGAIN) && matches!(known, PriorAnswer::Stored(_)) {
                return Outcome::Stored(Stored { first_sequence: self.store_message(step, number, message, None).0 });
            }
            let body_max = body_bytes_max(&step.group, &self.room.row, message);
            return self.repeat_prior_answer(number, known, message, body_max);
        }
        let next = self.producer.next_number();
        if number != next {
            return Outcome::Reject(self.denied.clone().unwrap_or_else(|| out_of_order_error(number, next)));
        }
        if closing::is_closed(&self.room.row)
            && let Some(reject) = &self.denied
        {
            return Outcome::Reject(reject.clone());
        }

        let headers = run.map_or(&message.headers[..], |run| run.headers_of(message));
        let (sealed, accepted) = match self.validate_message(step, message, headers, run) {
            Ok(valid) => valid,
            Err(reject) => return self.reject_message(step, reject, digest),
        };
        let sender = (self.ids.user.as_str(), self.ids.producer);
        let original = match copy::check_original(step.group.feature_level, &self.room.row, sender, message) {
            Ok(original) => original,
            Err(reject) => return self.reject_message(step, reject, digest),
        };
        let upload = message.upload.filter(|upload| upload.id != 0 && step.has_uploads_level());
        if let Err(reject) = upload.map_or(Ok(()), |upload| self.check_upload(step, upload, message)) {
            self.abandon_upload(step, upload);
            return self.reject_message(step, reject, digest);
        }
        if let Some(sent) = &message.id {
            let looks_up_readable = envelopes::looks_up_readable_ids(&self.room.row, step.now());
            let user = self.ids.user.as_str();
            let id = ScopedId { room: self.ids.room, user, kind: IdKind::Message, sent, looks_up_readable };
            let store = self.room.message_ids.get_or_insert_with(|| IdStore::open(step.rows, id.room));
            let verdict = id.claim(step, store, &self.room.row, sealed.is_none().then_some(content));
            if !matches!(verdict, IdVerdict::New) {
                self.abandon_upload(step, upload);
            }
            match verdict {
                IdVerdict::New => {}
                IdVerdict::Duplicate(sequence) => {
                    return self.answer_duplicate(step, sequence, digest, sealed.as_deref());
                }
                IdVerdict::Reused => return self.reject_message(step, id_reused_error(), digest),
                IdVerdict::Gap => return self.reject_message(step, batch_gap_error(), digest),
                IdVerdict::Refused(reject) => return self.reject_message(step, reject, digest),
            }
        }

        accepted.record(&mut self.room.row, step.now());
        let next_sequence = self.room.row.next_sequence;
        self.room.pending_skips.record_message(next_sequence, message.part, headers, step.now(), self.ttl_ms);
        let sequence = self.store_message(step, number, message, original);
        copy::record_copied(&mut self.room.row, original);
        let room = (self.ids.room, &mut self.room.row);
        match upload {
            Some(upload) if message.part => {
                let bytes = self.appender.assign_last_to_upload(upload.id);
                files::add_part(step, room, (self.ids.user.as_str(), upload), sequence.0, bytes);
            }
            Some(Upload { id, .. }) => files::complete_file(step, room, id, sequence.0),
            None => {}
        }
        if let Some(sealed) = sealed.as_deref().filter(|_| step.has_keyrings_level()) {
            self.keys.record_stored(self.ids.room, sealed, sequence);
        }
        let saved = sealed.filter(|sealed| !(sealed.in_memory && step.has_keyrings_level()));
        self.producer.record_stored(step.rows, sequence, digest, saved.map(Cow::into_owned));
        Outcome::Stored(Stored { first_sequence: sequence.0 })
    }

    /// Gives a message the room's next sequence. If it belongs to a run, [`store_run`](Self::store_run) encodes it.
    fn store_message(
        &mut self,
        step: &Step<'_>,
        number: u64,
        message: &OutgoingMessage,
        original: Option<Original>,
    ) -> Sequence {
        let room = &mut self.room.row;
        let id = match &message.id {
            _ if step.group.feature_level < ENVELOPES_LEVEL || message.part || !ids::shows_ids(room) => String::new(),
            _ if original.is_some() => message.original_id.clone(),
            id => id.as_ref().map(|id| id.shown()).unwrap_or_default(),
        };
        let labels = Labels { number, original, id };
        let Some(position) = message.run_position else {
            return self.appender.push_message(room, step.now(), &self.sender, message, labels);
        };
        self.accepted_of_run.push((position as usize, labels));
        room.next_sequence += 1;
        Sequence(room.next_sequence - 1)
    }

    fn check_upload(&self, step: &Step<'_>, upload: Upload, message: &OutgoingMessage) -> Result<(), Reject> {
        // Earlier parts in the appender are in the file's row already.
        let added = match message.part {
            true => Amount { entries: 1, bytes: message.body.len() as u64 },
            false => self.appender.amount_with(&self.sender, message, step.group.feature_level),
        };
        let room = (self.ids.room, &self.room.row);
        files::check_upload(step, room, (self.ids.user.as_str(), upload), message.part, added)
    }

    fn abandon_upload(&self, step: &mut Step<'_>, upload: Option<Upload>) {
        if let Some(upload) = upload {
            files::abandon_upload(step, self.ids.room, (self.ids.user.as_str(), upload.id));
        }
    }

    /// Rejects the producer's next message. The rejection still consumes its message number.
    fn reject_message(&mut self, step: &Step<'_>, reject: Reject, digest: u32) -> Outcome {
        // A file can exceed either of two quotas, and a retry must name the same one.
        let name = if reject.reason() == Some(Reason::TooManyIds) { Reason::TooManyIds.name() } else { &reject.code };
        self.producer.record_rejection(step.rows, name, digest);
        Outcome::Reject(reject)
    }

    /// Answers a message whose id the room already knows with the `sequence` of the original, without storing it again.
    fn answer_duplicate(
        &mut self,
        step: &Step<'_>,
        sequence: Sequence,
        digest: u32,
        sealed: Option<&SealedBody>,
    ) -> Outcome {
        // The next messages of its session rely on the ticket.
        if let Some(sealed) = sealed.filter(|sealed| sealed.keeps_ticket && step.has_keyrings_level()) {
            self.keys.record_stored(self.ids.room, sealed, Sequence(self.room.row.next_sequence - 1));
        }
        self.producer.record_duplicate(step.rows, sequence, digest);
        Outcome::Duplicate(Stored { first_sequence: sequence.0 })
    }

    /// Checks whether a message with these `headers` may be stored. In an encrypted room, also returns its decoded body,
    /// or the head of its run.
    fn validate_message<'r>(
        &mut self,
        step: &Step<'_>,
        message: &OutgoingMessage,
        headers: &[Header],
        run: Option<&'r CheckedRun>,
    ) -> Result<(Option<Cow<'r, SealedBody>>, Accepted), Reject> {
        if let Some(reject) = &self.denied {
            return Err(reject.clone());
        }
        let room = &self.room.row;
        if let Some(question) = message.reply_to.as_ref().filter(|_| step.group.feature_level >= REPLIES_LEVEL) {
            let is_kept = recovery::is_position_valid(step, (self.ids.room, room), self.first_sequence, question);
            require(is_kept && question.room_id[..] == self.ids.room.0, || reply_target_lost_error(message))?;
        }
        let sealed = match run {
            Some(run) => Some(Cow::Borrowed(run.head()?)),
            None => check_message(step.rows, &step.group, (self.ids.room, room), self.ids.device, self.keys, message)?
                .map(Cow::Owned),
        };
        let Some(sealed) = sealed else { return Ok((None, Accepted::default())) };

        // Guests cannot send letters, so nobody could read a message of theirs that names no keyring.
        let needs_letters = takes_guests(room) && sealed.keyring_id.is_empty();
        let is_member = || bar::read_effective_member(step.rows, self.ids.room, self.ids.user.as_str()).is_some();
        require(!needs_letters || is_member(), || guest_without_keyring_error(room))?;

        let SealedBody { has_envelope, naming_key, .. } = *sealed;
        let outside = Outside { has_envelope, naming_key, id: message.id.as_deref(), headers };
        let message_ids = &mut self.room.message_ids;
        let has_ids = || !message_ids.get_or_insert_with(|| IdStore::open(step.rows, self.ids.room)).is_empty();
        Ok((Some(sealed), envelopes::check(step, room, &outside, has_ids)?))
    }

    fn repeat_prior_answer(
        &self,
        number: u64,
        known: PriorAnswer,
        message: &OutgoingMessage,
        body_max: usize,
    ) -> Outcome {
        match known {
            PriorAnswer::Stored(sequence) if mutants::is(mutants::RETRY_ANSWERED_OTHERWISE) => {
                Outcome::Duplicate(Stored { first_sequence: sequence.0 + 1 })
            }
            PriorAnswer::Stored(sequence) => Outcome::Duplicate(Stored { first_sequence: sequence.0 }),
            PriorAnswer::Forgotten => Outcome::Duplicate(Stored { first_sequence: 0 }),
            PriorAnswer::Refused(code) => {
                Outcome::Reject(rebuild_reject(&code, &self.ids, &self.room.row, message, body_max))
            }
            PriorAnswer::Reused => Outcome::Reject(reject(
                ErrorCode::IdReused,
                format!(
                    "the message was not stored: number {number} of producer {} was already used for a different \
                     message; give each new message the next unused number",
                    self.ids.producer
                ),
            )),
        }
    }
}

impl Machine {
    /// Returns for each message of `group` whether it is a duplicate, because its number was already answered or its id
    /// is known. Duplicates would not be stored. Call it only on a shard.
    pub fn repeats(&self, group: &PublishGroup) -> Vec<bool> {
        let Ok(ids) = PublisherIds::from_publish_group(group) else { return vec![false; group.messages.len()] };
        let producer: Option<ProducerRow> = rows::get(self.rows(), &Key::Producer(ids.room, ids.producer));
        let last_number = producer.map_or(0, |producer| producer.last_number);
        let looks_up_readable = self.looks_up_readable_ids(ids.room);
        let is_repeat = |(message, number): (&OutgoingMessage, u64)| {
            let id = message.id.as_deref().map(|sent| ScopedId {
                room: ids.room,
                user: &group.user,
                kind: IdKind::Message,
                sent,
                looks_up_readable,
            });
            number <= last_number || id.is_some_and(|id| id.is_stored(self.rows()))
        };
        group.messages.iter().zip(group.first_number..).map(is_repeat).collect()
    }

    /// Checks the size and the encryption of the messages that a device sends to an ephemeral room. Returns for each
    /// message its rejection, or `None` if it is valid. Call it only on a shard.
    pub fn refusals(&self, room: RoomId, device: DeviceId, messages: &[OutgoingMessage]) -> Vec<Option<Reject>> {
        let Some(row) = self.room(room) else { return vec![Some(room_not_found(room)); messages.len()] };
        let group = self.group_row();
        let mut keys = KeyringUseCache::default();
        messages
            .iter()
            .map(|message| check_message(self.rows(), &group, (room, &row), device, &mut keys, message).err())
            .collect()
    }
}

/// Checks a message's size, that it has a signature if the room requires one, and that it is encrypted with current
/// keys. In an encrypted room, returns its decoded body.
fn check_message(
    rows: &dyn Rows,
    group: &GroupRow,
    (id, room): (RoomId, &RoomRow),
    device: DeviceId,
    keys: &mut KeyringUseCache,
    message: &OutgoingMessage,
) -> Result<Option<SealedBody>, Reject> {
    if let Some(reject) = find_size_violation(message, body_bytes_max(group, room, message)) {
        return Err(reject);
    }
    signature::require_signature(room, message)?;
    let sealed = sealed_with(room, message)?;
    if let Some(sealed) = sealed.as_ref().filter(|_| group.feature_level >= KEYRINGS_LEVEL) {
        check_keys(rows, group, (id, room), device, keys, sealed)?;
    }
    Ok(sealed)
}

/// Checks that every current reader can get the key of an encrypted message.
fn check_keys(
    rows: &dyn Rows,
    group: &GroupRow,
    (id, room): (RoomId, &RoomRow),
    device: DeviceId,
    keys: &mut KeyringUseCache,
    sealed: &SealedBody,
) -> Result<(), Reject> {
    // Older nodes call such a message stale, and all replicas must give the same answer.
    if group.feature_level >= ENVELOPES_LEVEL {
        require_at_most(sealed.ticket.len(), KEYRING_BYTES_MAX, "bytes of a ticket")?;
    }
    require(!recovery::was_restored_since(group, sealed.history), stale_epoch_error)?;
    require(keys.has_keys_for(rows, group, (id, room), device, sealed), stale_epoch_error)?;
    let height = sealed.roster_height.filter(|_| group.feature_level >= LETTER_ROSTERS_LEVEL);
    require(height.is_none_or(|height| height == room.roster_height), stale_epoch_error)
}

/// Builds the rejection for a message that was proposed for an ephemeral room. Nodes deliver such messages directly, so
/// the proposing node must be too old to know ephemeral rooms.
fn ephemeral_room_error(ids: &PublisherIds) -> Reject {
    let message = format!(
        "the messages were not published: room {} is ephemeral and stores no messages, but the node that received \
         them is too old to know ephemeral rooms and tried to store them; upgrade that node",
        ids.room
    );
    reject(ErrorCode::VersionSkew, message)
}

/// Checks that the sender may publish at this point in the log.
fn check_publish_access(rows: &dyn Rows, ids: &PublisherIds, room: &RoomRow) -> Result<(), Reject> {
    let access = access::rights_in_room(rows, ids.room, room, ids.user.as_str());
    require(!access.any() || !closing::is_closed(room), || room_closed_error(room))?;
    match access.publish {
        true => Ok(()),
        false if access.any() => Err(reader_may_not_publish_error(ids)),
        false => Err(room_not_found(ids.room)),
    }
}

fn check_producer_owner(producer: &Producer, ids: &PublisherIds, denied: Option<&Reject>) -> Result<(), Reject> {
    require(producer.belongs_to(ids.user.as_str(), ids.device), || {
        denied.cloned().unwrap_or_else(|| {
            let message = format!("producer {} belongs to another device; open a producer of your own", ids.producer);
            reject(ErrorCode::IdReused, message)
        })
    })
}

/// Loads the producer of a publish group. If it is unknown, opens a new one, which requires message number 1 and a room
/// that is not removed.
fn load_or_open_producer(
    step: &mut Step<'_>,
    ids: &PublisherIds,
    group: &PublishGroup,
    (denied, is_closed): (Option<&Reject>, bool),
) -> Result<Producer, Reject> {
    if let Some(row) = rows::get(step.rows, &Key::Producer(ids.room, ids.producer)) {
        return Ok(Producer::new(ids.room, ids.producer, row));
    }
    if let Some(reject) = denied.filter(|_| is_closed) {
        return Err(reject.clone());
    }
    let of = (ids.room, ids.user.as_str(), ids.producer);
    producer::check_may_open_producer(step, of, group).map_err(|reject| denied.cloned().unwrap_or(reject))?;
    Ok(producer::open_producer(step, (ids.room, ids.producer), (ids.user.as_str(), ids.device), group))
}

/// Rebuilds the rejection of a retried message from its stored error code. The text does not depend on anything that
/// may have changed since.
fn rebuild_reject(
    code: &str,
    ids: &PublisherIds,
    room: &RoomRow,
    message: &OutgoingMessage,
    body_max: usize,
) -> Reject {
    let before = || Reject { code: code.into(), message: "refused before".into(), ..Reject::default() };
    match code.parse() {
        Ok(ErrorCode::RoomNotFound) => room_not_found(ids.room),
        Ok(ErrorCode::Forbidden) => reader_may_not_publish_error(ids),
        Ok(ErrorCode::NotEncrypted) => not_encrypted_error(),
        Ok(ErrorCode::EpochStale) => stale_epoch_error(),
        Ok(ErrorCode::OutOfRange) if message.upload.is_some() && message.reply_to.is_none() => {
            files::parts_lost_error()
        }
        Err(_) if code == Reason::TooManyIds.name() => ids::too_many_ids_error(room, 0),
        Ok(ErrorCode::QuotaExceeded) => files::file_too_large_error(),
        Ok(ErrorCode::OutOfRange) => reply_target_lost_error(message),
        Ok(ErrorCode::IdReused) => id_reused_error(),
        Ok(ErrorCode::VersionSkew) => envelopes::readable_refused_error(),
        Ok(ErrorCode::Invalid) => find_size_violation(message, body_max).unwrap_or_else(before),
        _ => before(),
    }
}

fn batch_gap_error() -> Reject {
    invalid(
        "the message was not stored, because an earlier message of its batch is missing; send the whole batch again",
    )
}

pub(crate) fn id_reused_error() -> Reject {
    let what = "the message was not stored: its id was already used for a different message; give each message an id of \
                its own";
    reject(ErrorCode::IdReused, what)
}

fn reply_target_lost_error(reply: &OutgoingMessage) -> Reject {
    let sequence = reply.reply_to.as_ref().map_or(0, |question| question.sequence);
    let message = format!(
        "reply to message {sequence}: its position is of another room, or was lost in a restore of the cluster"
    );
    reject(ErrorCode::OutOfRange, message)
}

fn reader_may_not_publish_error(ids: &PublisherIds) -> Reject {
    let PublisherIds { room, user, .. } = ids;
    let message = format!("{user} is a reader of room {room} and may not publish; ask an admin of the room");
    reject(ErrorCode::Forbidden, message)
}

fn out_of_order_error(number: u64, next: u64) -> Reject {
    let message = format!(
        "message number {number} was not stored, because the next number expected from this producer is {next}; \
         resend from number {next}"
    );
    Reject { expected: next, ..reject(ErrorCode::OutOfOrder, message) }
}

/// Returns the maximum size of this message's body in this room, including the overhead of encryption.
fn body_bytes_max(group: &GroupRow, room: &RoomRow, message: &OutgoingMessage) -> usize {
    let is_sealed = !message.part && room.policy.is_some_and(|policy| policy.encrypt);
    match group.feature_level {
        ENVELOPES_LEVEL.. if is_sealed => BODY_BYTES_MAX + SEAL_BYTES_MAX,
        KEYRINGS_LEVEL.. if is_sealed => BODY_BYTES_MAX + BARE_SEAL_BYTES_MAX,
        _ => BODY_BYTES_MAX,
    }
}

/// Decodes the body of an encrypted message. Returns `None` in a plaintext room, and for parts of uploaded files.
/// Fails if the message is not encrypted, or if its keys are not of the room's current generation (epoch).
pub fn sealed_with(room: &RoomRow, message: &OutgoingMessage) -> Result<Option<SealedBody>, Reject> {
    // Parts of blobs are sealed with keys of their own, which a node cannot check.
    if message.part || !room.policy.is_some_and(|policy| policy.encrypt) {
        return Ok(None);
    }
    let sealed = SealedBody::decode(message.body.clone()).map_err(|_| not_encrypted_error())?;
    check_epoch(room, &sealed)?;
    Ok(Some(sealed))
}

fn check_epoch(room: &RoomRow, sealed: &SealedBody) -> Result<(), Reject> {
    require(sealed.session_id.len() == 32 && !sealed.ciphertext.is_empty(), not_encrypted_error)?;
    require(sealed.epoch == room.epoch, stale_epoch_error)
}

fn not_encrypted_error() -> Reject {
    let what = "the room is encrypted, but the message is not; use a client that encrypts";
    reject(ErrorCode::NotEncrypted, what)
}

fn guest_without_keyring_error(room: &RoomRow) -> Reject {
    let message = format!(
        "a guest's message to room {} must be encrypted under a keyring, and this one names none; use a client of \
         version 0.2 or later, or ask an admin of the room to add you as a member",
        room.subject
    );
    reject(ErrorCode::Forbidden, message)
}

fn stale_epoch_error() -> Reject {
    let what = "the room's members or policy have changed since the message was encrypted; read the roster, and \
                encrypt the message again";
    reject(ErrorCode::EpochStale, what)
}

/// Appends the outcome of one published message to the reply. Consecutive messages with matching outcomes are merged
/// into one item.
fn push_outcome(outcomes: &mut Vec<PublishOutcome>, number: u64, outcome: Outcome) {
    if let Some(last) = outcomes.last_mut() {
        let follows = |first: &Stored, this: &Stored| match first.first_sequence {
            0 => this.first_sequence == 0,
            first => first + u64::from(last.count) == this.first_sequence,
        };
        let joins = match (&last.outcome, &outcome) {
            (Some(Outcome::Stored(first)), Outcome::Stored(this)) => follows(first, this),
            (Some(Outcome::Duplicate(first)), Outcome::Duplicate(this)) => follows(first, this),
            (Some(Outcome::Reject(first)), Outcome::Reject(this)) => is_same_reject(first, this),
            _ => false,
        };
        if joins {
            last.count += 1;
            return;
        }
    }
    outcomes.push(PublishOutcome { first_number: number, count: 1, outcome: Some(outcome) });
}

/// Returns whether two rejections can be reported as one. Out-of-order rejections match even if their texts name
/// different message numbers.
fn is_same_reject(first: &Reject, this: &Reject) -> bool {
    let is_next = first.expected == 0;
    first.code == this.code && first.expected == this.expected && !(is_next && first.message != this.message)
}
