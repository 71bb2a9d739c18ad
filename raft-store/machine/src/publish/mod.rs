//! Publishing. Each message of a batch is answered after these checks, in this order: a number that was
//! decided gets its first answer; the sender must still have access; the number must be the next one; the
//! sizes must be within the limits; an id that the room remembers gets the sequence of its first message. Then the
//! message takes a sequence.
//!
//! A producer belongs to the device that opened it. Any other device, even of the same user, never gets its
//! answers: without access it gets `ROOM_NOT_FOUND`, with access `ID_REUSED`. Refusals that `apply` decides
//! for the next number of a producer (no access, bad size) use the number up and are given again. Refusals
//! with no producer to remember them in (no such room, an ephemeral one, unknown producer, quota) have no
//! effect at all, nor have those of a removed room.

pub(crate) mod answers;
pub(crate) mod ids;
pub(crate) mod producer;
pub(crate) mod signature;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{KEYRINGS_LEVEL, LETTER_ROSTERS_LEVEL, REPLIES_LEVEL};
use unibus_proto::id::{DeviceId, Handle, ProducerId, RoomId};
use unibus_proto::limits::{
    BATCH_MESSAGES_MAX, BODY_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
    SEAL_BYTES_MAX,
};
use unibus_proto::log::{GroupOutcome, PublishBatch, PublishGroup, PublishReply};
use unibus_proto::position::Sequence;
use unibus_proto::row::{GroupRow, ProducerRow, RoomRow};
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_proto::v1::{Header, OutgoingMessage, PublishOutcome, Reject, SealedBody, Stored};

use crate::apply::Machine;
use crate::backlog::Arrivals;
use crate::consumer;
use crate::e2e::keyring::{KeyUses, takes_guests};
use crate::fields::{invalid, parse, reject, require, room_not_found};
use crate::key::Key;
use crate::meta::recovery;
use crate::mutants;
use crate::publish::answers::Known;
use crate::publish::ids::{Claim, Id, Kind};
use crate::publish::producer::Producer;
use crate::room::access;
use crate::room::closing;
use crate::room::is_ephemeral;
use crate::room::retention;
use crate::room::timeline::{Appender, Sender};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step};

pub(crate) fn batch<R: Rows>(step: &mut Step<'_, R>, batch: PublishBatch) -> Result<CommandReply, Reject> {
    let mut groups = vec![GroupOutcome::default(); batch.groups.len()];
    let mut loaded = Loaded::default();
    for (at, group) in in_order(batch.groups) {
        groups[at] = GroupOutcome { outcomes: publish(step, &mut loaded, group) };
    }
    loaded.flush(step);
    Ok(CommandReply::Publish(PublishReply { groups }))
}

/// The rows of a batch, read once and written once, however many groups share them.
#[derive(Default)]
struct Loaded {
    rooms: BTreeMap<RoomId, Room>,
    denied: BTreeMap<(RoomId, Handle), Option<Reject>>,
    producers: BTreeMap<(RoomId, ProducerId), Producer>,
    keys: KeyUses,
}

struct Room {
    row: RoomRow,
    is_changed: bool,
    arrivals: Arrivals,
}

impl Loaded {
    fn flush<R: Rows>(self, step: &mut Step<'_, R>) {
        let mut work = retention::Work::default();
        for (id, mut room) in self.rooms.into_iter().filter(|(_, room)| room.is_changed) {
            room.arrivals.flush(step, (id, &room.row));
            retention::enforce(step, (id, &mut room.row), &mut work);
            consumer::wake(step, id, &mut room.row);
            rows::put(step.rows, &Key::Room(id), &room.row);
        }
        work.finish(step);
        self.keys.flush(step);
        for producer in self.producers.into_values() {
            producer.flush(step);
        }
    }
}

/// The groups with their indexes, in the order in which they take sequences.
fn in_order(groups: Vec<PublishGroup>) -> Vec<(usize, PublishGroup)> {
    let mut groups: Vec<_> = groups.into_iter().enumerate().collect();
    if mutants::is(mutants::HASH_ORDER_IN_APPLY) {
        use std::hash::{BuildHasher, RandomState};
        let state = RandomState::new();
        groups.sort_by_key(|(at, _)| state.hash_one(at));
    }
    groups
}

fn publish<R: Rows>(step: &mut Step<'_, R>, loaded: &mut Loaded, group: PublishGroup) -> Vec<PublishOutcome> {
    let (first_number, count) = (group.first_number, group.messages.len() as u32);
    match Publishing::open(step, loaded, &group) {
        Ok(publishing) => publishing.run(step, first_number, group.messages),
        Err(reject) => vec![PublishOutcome { first_number, count, outcome: Some(Outcome::Reject(reject)) }],
    }
}

/// One group of messages while it is decided.
struct Publishing<'a> {
    ids: Ids,
    room: &'a mut Room,
    /// The refusal for a sender who may not publish.
    denied: Option<Reject>,
    producer: &'a mut Producer,
    keys: &'a mut KeyUses,
    sender: Sender,
    /// Time to live of the messages in ms; 0 = no limit.
    ttl_ms: u64,
    appender: Appender,
    outcomes: Vec<PublishOutcome>,
}

struct Ids {
    room: RoomId,
    user: Handle,
    device: DeviceId,
    producer: ProducerId,
}

impl Ids {
    fn of(group: &PublishGroup) -> Result<Self, Reject> {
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

impl<'a> Publishing<'a> {
    fn open<R: Rows>(step: &mut Step<'_, R>, loaded: &'a mut Loaded, group: &PublishGroup) -> Result<Self, Reject> {
        let ids = Ids::of(group)?;
        let room = match loaded.rooms.entry(ids.room) {
            Entry::Occupied(room) => room.into_mut(),
            Entry::Vacant(place) => {
                let row = rows::get(step.rows, &Key::Room(ids.room)).ok_or_else(|| room_not_found(ids.room))?;
                place.insert(Room { row, is_changed: false, arrivals: Arrivals::default() })
            }
        };
        let denied = loaded.denied.entry((ids.room, ids.user.clone()));
        let denied = denied.or_insert_with(|| check_access(step.rows, &ids, &room.row).err()).clone();
        require(!is_ephemeral(&room.row), || denied.clone().unwrap_or_else(|| not_stored(&ids)))?;
        let producer = match loaded.producers.entry((ids.room, ids.producer)) {
            Entry::Occupied(producer) => producer.into_mut(),
            Entry::Vacant(place) => {
                let denied = (denied.as_ref(), closing::is_closed(&room.row));
                place.insert(load_or_open(step, &ids, group, denied)?)
            }
        };
        check_owner(producer, &ids, denied.as_ref())?;
        producer.keep(group.kept_ms);
        let sender = Sender::new(ids.user.as_str(), &group.device_id, &group.producer_id);
        let appender = Appender::for_messages(&sender, &group.messages, group.ttl_ms);
        Ok(Self {
            ids,
            room,
            denied,
            producer,
            keys: &mut loaded.keys,
            sender,
            ttl_ms: group.ttl_ms,
            appender,
            outcomes: Vec::new(),
        })
    }

    fn run<R: Rows>(
        mut self,
        step: &mut Step<'_, R>,
        first_number: u64,
        messages: Vec<OutgoingMessage>,
    ) -> Vec<PublishOutcome> {
        for (number, message) in (first_number..).zip(messages) {
            let outcome = self.decide(step, number, message);
            push(&mut self.outcomes, number, outcome);
        }
        if !self.appender.is_empty() {
            self.room.is_changed = true;
            self.appender.finish(step, self.ids.room, &mut self.room.row);
        }
        self.outcomes
    }

    fn decide<R: Rows>(&mut self, step: &mut Step<'_, R>, number: u64, message: OutgoingMessage) -> Outcome {
        let content = producer::digest(signature::comparable_headers(&self.room.row, &message), &message);
        let digest = producer::numbered_digest(content, message.id.as_deref());
        if let Some(known) = self.producer.known(step.rows, number, digest) {
            if mutants::is(mutants::STORED_AGAIN) && matches!(known, Known::Stored(_)) {
                let again = self.appender.push_message(&mut self.room.row, step.now(), &self.sender, number, message);
                return Outcome::Stored(Stored { first_sequence: again.0 });
            }
            return self.first_answer(number, known, &message, body_bytes_max(&step.group, &self.room.row, &message));
        }
        let next = self.producer.next();
        if number != next {
            return Outcome::Reject(self.denied.clone().unwrap_or_else(|| out_of_order(number, next)));
        }
        if closing::is_closed(&self.room.row)
            && let Some(reject) = &self.denied
        {
            return Outcome::Reject(reject.clone());
        }
        let sealed = match self.check(step, &message) {
            Ok(sealed) => sealed,
            Err(reject) => return self.refuse(step, reject, digest),
        };
        if let Some(sent) = &message.id {
            let id = Id { room: self.ids.room, user: self.ids.user.as_str(), kind: Kind::Message, sent };
            match id.claim(step, sealed.is_none().then_some(content), Sequence(self.room.row.next_sequence)) {
                Claim::New => {}
                Claim::Duplicate(sequence) => return self.repeat(step, sequence, digest, sealed.as_ref()),
                Claim::Reused => return self.refuse(step, id_reused(), digest),
                Claim::Gap => return self.refuse(step, batch_gap(), digest),
            }
        }

        self.room.arrivals.note(self.room.row.next_sequence, &message, step.now(), self.ttl_ms);
        let sequence = self.appender.push_message(&mut self.room.row, step.now(), &self.sender, number, message);
        if let Some(sealed) = sealed.as_ref().filter(|_| step.knows_keyrings()) {
            self.keys.stored(self.ids.room, sealed, sequence);
        }
        let saved = sealed.filter(|sealed| !(sealed.in_memory && step.knows_keyrings()));
        self.producer.stored(step.rows, sequence, digest, saved);
        Outcome::Stored(Stored { first_sequence: sequence.0 })
    }

    /// Refuses the producer's next message, which uses up its number.
    fn refuse<R: Rows>(&mut self, step: &Step<'_, R>, reject: Reject, digest: u32) -> Outcome {
        self.producer.refused(step.rows, &reject.code, digest);
        Outcome::Reject(reject)
    }

    /// Answers a message whose id is known.
    fn repeat<R: Rows>(
        &mut self,
        step: &Step<'_, R>,
        sequence: Sequence,
        digest: u32,
        sealed: Option<&SealedBody>,
    ) -> Outcome {
        // The next messages of its session rely on the ticket.
        if let Some(sealed) = sealed.filter(|sealed| sealed.keeps_ticket && step.knows_keyrings()) {
            self.keys.stored(self.ids.room, sealed, Sequence(self.room.row.next_sequence - 1));
        }
        self.producer.repeated(step.rows, sequence, digest);
        Outcome::Duplicate(Stored { first_sequence: sequence.0 })
    }

    /// Checks whether the message may be stored, and returns its seal in an encrypted room.
    fn check<R: Rows>(&mut self, step: &Step<'_, R>, message: &OutgoingMessage) -> Result<Option<SealedBody>, Reject> {
        if let Some(reject) = &self.denied {
            return Err(reject.clone());
        }
        let room = &self.room.row;
        if let Some(question) = message.reply_to.as_ref().filter(|_| step.group.feature_level >= REPLIES_LEVEL) {
            let is_kept = recovery::is_kept(&step.group, room, self.appender.first_sequence(room), question);
            require(is_kept && question.room_id[..] == self.ids.room.0, || question_lost(message))?;
        }
        let sealed = admit(step.rows, &step.group, (self.ids.room, room), self.ids.device, self.keys, message)?;

        // Guests cannot send letters, so nobody could read a message of theirs that names no keyring.
        let needs_letters = takes_guests(room) && sealed.as_ref().is_some_and(|sealed| sealed.keyring_id.is_empty());
        let is_member = || rows::exists(step.rows, &Key::Member(self.ids.room, self.ids.user.as_str()));
        require(!needs_letters || is_member(), || guest_without_keyring(room))?;
        Ok(sealed)
    }

    fn first_answer(&self, number: u64, known: Known, message: &OutgoingMessage, body_max: usize) -> Outcome {
        match known {
            Known::Stored(sequence) if mutants::is(mutants::RETRY_ANSWERED_OTHERWISE) => {
                Outcome::Duplicate(Stored { first_sequence: sequence.0 + 1 })
            }
            Known::Stored(sequence) => Outcome::Duplicate(Stored { first_sequence: sequence.0 }),
            Known::Forgotten => Outcome::Duplicate(Stored { first_sequence: 0 }),
            Known::Refused(code) => Outcome::Reject(refused(&code, &self.ids, message, body_max)),
            Known::Reused => Outcome::Reject(reject(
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

impl<R: Rows> Machine<R> {
    /// Tells for each message of a group whether it repeats a decided number or a known id, and so would not be stored
    /// (shard).
    pub fn repeats(&self, group: &PublishGroup) -> Vec<bool> {
        let Ok(ids) = Ids::of(group) else { return vec![false; group.messages.len()] };
        let producer: Option<ProducerRow> = rows::get(&self.rows, &Key::Producer(ids.room, ids.producer));
        let last_number = producer.map_or(0, |producer| producer.last_number);
        let is_repeat = |(message, number): (&OutgoingMessage, u64)| {
            let id =
                message.id.as_deref().map(|sent| Id { room: ids.room, user: &group.user, kind: Kind::Message, sent });
            number <= last_number || id.is_some_and(|id| id.is_stored(&self.rows))
        };
        group.messages.iter().zip(group.first_number..).map(is_repeat).collect()
    }

    /// The refusal of each message that a device sends to an ephemeral room, if its size or its seal is wrong (shard).
    pub fn refusals(&self, room: RoomId, device: DeviceId, messages: &[OutgoingMessage]) -> Vec<Option<Reject>> {
        let Some(row) = self.room(room) else { return vec![Some(room_not_found(room)); messages.len()] };
        let group = self.group_row();
        let mut keys = KeyUses::default();
        messages
            .iter()
            .map(|message| admit(&self.rows, &group, (room, &row), device, &mut keys, message).err())
            .collect()
    }
}

/// Checks the size and the seal of a message, and returns the seal in an encrypted room.
fn admit<R: Rows>(
    rows: &R,
    group: &GroupRow,
    (id, room): (RoomId, &RoomRow),
    device: DeviceId,
    keys: &mut KeyUses,
    message: &OutgoingMessage,
) -> Result<Option<SealedBody>, Reject> {
    if let Some(reject) = too_large(message, body_bytes_max(group, room, message)) {
        return Err(reject);
    }
    signature::check_present(room, message)?;
    let sealed = sealed_with(room, message)?;
    if let Some(sealed) = sealed.as_ref().filter(|_| group.feature_level >= KEYRINGS_LEVEL) {
        require(!recovery::is_other_history(group, sealed.history), epoch_stale)?;
        require(keys.are_stored(rows, group, (id, room), device, sealed), epoch_stale)?;
        let height = sealed.roster_height.filter(|_| group.feature_level >= LETTER_ROSTERS_LEVEL);
        require(height.is_none_or(|height| height == room.roster_height), epoch_stale)?;
    }
    Ok(sealed)
}

/// The reject for a message to an ephemeral room. Nodes deliver those directly; a node that proposes one is
/// too old to know such rooms.
fn not_stored(ids: &Ids) -> Reject {
    let message = format!(
        "the messages were not published: room {} is ephemeral and stores no messages, but the node that received \
         them is too old to know ephemeral rooms and tried to store them; upgrade that node",
        ids.room
    );
    reject(ErrorCode::VersionSkew, message)
}

/// Checks that the sender may publish at this place in the log.
fn check_access<R: Rows>(rows: &R, ids: &Ids, room: &RoomRow) -> Result<(), Reject> {
    let access = access::in_room(rows, ids.room, room, ids.user.as_str());
    require(!access.any() || !closing::is_closed(room), || closing::room_closed(room))?;
    match access.publish {
        true => Ok(()),
        false if access.any() => Err(readers_only_read(ids)),
        false => Err(room_not_found(ids.room)),
    }
}

fn check_owner(producer: &Producer, ids: &Ids, denied: Option<&Reject>) -> Result<(), Reject> {
    require(producer.belongs_to(ids.user.as_str(), ids.device), || {
        denied.cloned().unwrap_or_else(|| {
            let message = format!("producer {} belongs to another device; open a producer of your own", ids.producer);
            reject(ErrorCode::IdReused, message)
        })
    })
}

/// Loads the producer, or opens a new one with number 1 unless the room is closed.
fn load_or_open<R: Rows>(
    step: &mut Step<'_, R>,
    ids: &Ids,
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
    producer::check_open(step, of, group).map_err(|reject| denied.cloned().unwrap_or(reject))?;
    Ok(producer::open(step, (ids.room, ids.producer), (ids.user.as_str(), ids.device), group))
}

/// Rebuilds an earlier refusal from its code. Its text depends on nothing that may have changed since.
fn refused(code: &str, ids: &Ids, message: &OutgoingMessage, body_max: usize) -> Reject {
    let before = || Reject { code: code.into(), message: "refused before".into(), ..Reject::default() };
    match code.parse() {
        Ok(ErrorCode::RoomNotFound) => room_not_found(ids.room),
        Ok(ErrorCode::Forbidden) => readers_only_read(ids),
        Ok(ErrorCode::NotEncrypted) => not_encrypted(),
        Ok(ErrorCode::EpochStale) => epoch_stale(),
        Ok(ErrorCode::OutOfRange) => question_lost(message),
        Ok(ErrorCode::IdReused) => id_reused(),
        Ok(ErrorCode::Invalid) => too_large(message, body_max).unwrap_or_else(before),
        _ => before(),
    }
}

fn batch_gap() -> Reject {
    invalid(
        "the message was not stored, because an earlier message of its batch is missing; send the whole batch again",
    )
}

pub(crate) fn id_reused() -> Reject {
    let what = "the message was not stored: its id was already used for a different message; give each message an id of \
                its own";
    reject(ErrorCode::IdReused, what)
}

fn question_lost(reply: &OutgoingMessage) -> Reject {
    let sequence = reply.reply_to.as_ref().map_or(0, |question| question.sequence);
    let message = format!(
        "reply to message {sequence}: its position is of another room, or was lost in a restore of the cluster"
    );
    reject(ErrorCode::OutOfRange, message)
}

fn readers_only_read(ids: &Ids) -> Reject {
    let Ids { room, user, .. } = ids;
    let message = format!("{user} is a reader of room {room} and may not publish; ask an admin of the room");
    reject(ErrorCode::Forbidden, message)
}

fn out_of_order(number: u64, next: u64) -> Reject {
    let message = format!(
        "message number {number} was not stored, because the next number expected from this producer is {next}; \
         resend from number {next}"
    );
    Reject { expected: next, ..reject(ErrorCode::OutOfOrder, message) }
}

/// Checks the sizes of a message against the limits. Depends on the message alone, so that a retry gets the
/// same answer.
pub fn bad_size(message: &OutgoingMessage) -> Option<Reject> {
    too_large(message, BODY_BYTES_MAX)
}

/// The largest body of a message in this room, its seal included.
fn body_bytes_max(group: &GroupRow, room: &RoomRow, message: &OutgoingMessage) -> usize {
    let is_sealed = !message.part && room.policy.is_some_and(|policy| policy.encrypt);
    if is_sealed && group.feature_level >= KEYRINGS_LEVEL { BODY_BYTES_MAX + SEAL_BYTES_MAX } else { BODY_BYTES_MAX }
}

fn too_large(message: &OutgoingMessage, body_max: usize) -> Option<Reject> {
    let headers = &message.headers;
    let bytes = headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    let too_many = |what: &str, found: usize, most: usize| {
        (found > most)
            .then(|| invalid(format!("message: found {found} {what}, at most {most} are allowed; make it smaller")))
    };
    too_many("bytes of body", message.body.len(), body_max)
        .or_else(|| too_many("headers", headers.len(), HEADERS_MAX))
        .or_else(|| headers.iter().enumerate().find_map(|(at, header)| bad_header(at, header)))
        .or_else(|| too_many("bytes of headers", bytes, HEADERS_BYTES_MAX))
}

/// The seal of a message to an encrypted room; `None` in other rooms. Refuses a message that is not sealed,
/// or that was sealed before the members last changed.
pub fn sealed_with(room: &RoomRow, message: &OutgoingMessage) -> Result<Option<SealedBody>, Reject> {
    // Parts of blobs are sealed with keys of their own, which a node cannot check.
    if message.part || !room.policy.is_some_and(|policy| policy.encrypt) {
        return Ok(None);
    }
    let sealed = SealedBody::decode(message.body.clone()).map_err(|_| not_encrypted())?;
    require(sealed.session_id.len() == 32 && !sealed.ciphertext.is_empty(), not_encrypted)?;
    require(sealed.epoch == room.epoch, epoch_stale)?;
    Ok(Some(sealed))
}

fn not_encrypted() -> Reject {
    let what = "the room is encrypted, and the message is not sealed by a device; use a client that seals";
    reject(ErrorCode::NotEncrypted, what)
}

fn guest_without_keyring(room: &RoomRow) -> Reject {
    let message = format!(
        "a guest's message to room {} must be encrypted under a keyring, and this one names none; use a client of \
         version 0.2 or later, or ask an admin of the room to add you as a member",
        room.subject
    );
    reject(ErrorCode::Forbidden, message)
}

fn epoch_stale() -> Reject {
    let what =
        "the room's members or policy have changed since the message was sealed; read the roster and seal it anew";
    reject(ErrorCode::EpochStale, what)
}

fn bad_header(at: usize, header: &Header) -> Option<Reject> {
    let (name, value) = (header.name.len(), header.value.len());
    let number = at + 1;
    let message = if name == 0 {
        format!("message: header {number}: its name is empty, expected 1 byte or more")
    } else if name > HEADER_NAME_BYTES_MAX {
        format!(
            "message: header {number}: found {name} bytes of name, but a header's name can have at most \
             {HEADER_NAME_BYTES_MAX} bytes; use a shorter name"
        )
    } else if value > HEADER_VALUE_BYTES_MAX {
        format!(
            "message: header {number}: found {value} bytes of value, but a header's value can have at most \
             {HEADER_VALUE_BYTES_MAX} bytes; put larger data in the message body"
        )
    } else if header.name.chars().any(char::is_control) {
        format!("message: header {number}: its name has control characters, expected none")
    } else {
        return None;
    };
    Some(invalid(message))
}

/// Adds the outcome of a message, joined with the previous one if they are equal.
fn push(outcomes: &mut Vec<PublishOutcome>, number: u64, outcome: Outcome) {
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

/// Compares two rejects. The text for numbers that are out of order may name only the first of them.
fn is_same_reject(first: &Reject, this: &Reject) -> bool {
    let is_next = first.expected == 0;
    first.code == this.code && first.expected == this.expected && !(is_next && first.message != this.message)
}
