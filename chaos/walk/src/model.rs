//! The cluster as its users expect it to be. A backup is a clone of the model.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use unibus_client::headers::TRACESTATE;
use unibus_client::{Message, Received};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::limits::FILE_PART_BYTES;

use crate::route::{Content, Health, Keeping, Place, Protection, Role, Scope, Terms, User};
use crate::site::now;

/// The shortest time to live of messages.
pub const TTL: Duration = Duration::from_secs(2);
/// The time after its expiry for which a message may still be seen or counted.
pub const EXPIRY_LAG: Duration = Duration::from_secs(3);
/// The header with a message's number. The trace context stays readable in encrypted rooms, so the witness can read it.
pub const NUMBER_HEADER: &str = TRACESTATE;
/// A header that repeats the body, and that nodes get only as a hash in encrypted rooms.
pub const LABEL_HEADER: &str = "label";
/// The start of texts that go only into encrypted rooms, so that no request and no disk may have it.
pub const CANARY: &str = "canary";
pub const KEY_HEADER: &str = "key";
pub const FAILS_HEADER: &str = "fails";

/// The number that tells a message from all others of a walk.
pub type Number = u64;

#[derive(Clone, Default)]
pub struct Model {
    pub rooms: BTreeMap<Place, Room>,
    pub revoked: BTreeSet<User>,
    /// Users with a grant to publish.
    pub granted: BTreeSet<User>,
    pub filters: BTreeMap<User, Terms>,
    pub forbids_plaintext: bool,
    /// The quota of each subject in bytes, which outlives its room.
    pub quotas: BTreeMap<Place, u64>,
}

#[derive(Clone)]
pub struct Room {
    pub id: RoomId,
    pub protection: Protection,
    pub keeping: Keeping,
    /// It is or was a work queue, so it may have deleted jobs above its floor.
    pub has_been_queue: bool,
    pub members: BTreeMap<User, Role>,
    pub floor: u64,
    pub head: u64,
    pub messages: BTreeMap<Number, Sent>,
    pub ids: BTreeMap<(User, Content), Vec<Number>>,
    pub consumers: BTreeMap<(User, Scope), Consumer>,
    pub values: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct Sent {
    pub number: Number,
    pub sender: User,
    pub fate: Fate,
    pub key: u64,
    pub health: Health,
    pub file_bytes: Option<usize>,
    pub is_delayed: bool,
    /// The start of the call that sent it.
    pub began: Duration,
    /// The time from which it may have expired, up to that by which it certainly has, if it has a time to live.
    pub expiry: Option<Range<Duration>>,
    /// Somebody who may delete it has asked for that.
    pub is_given_up: bool,
    /// The users who can decrypt it whenever they may read the room.
    pub promised: BTreeSet<User>,
    /// Those of them who have its key only as successors. It passes neither to their new keys nor to their successors.
    pub heirs: BTreeSet<User>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It has this sequence.
    Stored(u64),
    Deleted,
    /// It may be stored, now or later.
    Unknown,
    /// The cluster publishes it at this time.
    Due(Duration),
}

#[derive(Clone, Copy, Debug)]
pub struct Consumer {
    pub name: Name,
    pub terms: Terms,
    /// The first sequence that it must deliver.
    pub from: u64,
    pub is_paused: bool,
}

/// The name of a consumer. Each user has names of their own, because a name is unique in its room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    /// A room's consumer that this user has created after this many hand-overs, which take a name away with its consumer.
    Room(User, u64),
    Filter(User),
}

impl Name {
    pub fn get(self) -> ConsumerName {
        let name = match self {
            Self::Room(user, hand_overs) => format!("one-{}-{hand_overs}", user.name()),
            Self::Filter(user) => format!("all-{}", user.name()),
        };
        name.parse().expect("a name")
    }
}

impl Model {
    /// The role of a user who may read a room.
    pub fn role(&self, user: User, place: Place) -> Option<Role> {
        self.rooms.get(&place)?.members.get(&user).copied().filter(|_| !self.revoked.contains(&user))
    }

    pub fn may_read(&self, user: User, place: Place) -> bool {
        self.role(user, place).is_some()
    }

    pub fn may_manage(&self, user: User, place: Place) -> bool {
        self.role(user, place) == Some(Role::Admin)
    }

    pub fn may_publish(&self, user: User, place: Place) -> bool {
        let takes_grants = matches!(self.rooms[&place].protection, Protection::Plaintext | Protection::Guests);
        let is_granted = self.granted.contains(&user) && !self.revoked.contains(&user);
        self.role(user, place) >= Some(Role::Member) || takes_grants && is_granted
    }

    pub fn readers(&self, place: Place) -> BTreeSet<User> {
        self.rooms[&place].members.keys().copied().filter(|user| self.may_read(*user, place)).collect()
    }

    pub fn places(&self) -> Vec<Place> {
        self.rooms.keys().copied().collect()
    }

    pub fn room(&mut self, place: Place) -> &mut Room {
        self.rooms.get_mut(&place).expect("the step has a room")
    }
}

impl Room {
    /// The stored messages by sequence.
    pub fn stored(&self) -> BTreeMap<u64, &Sent> {
        self.messages.values().filter_map(|sent| Some((sent.sequence()?, sent))).collect()
    }

    pub fn promises(&self, user: User, sent: &Sent) -> bool {
        !self.protection.encrypts() || sent.promised.contains(&user)
    }

    /// Records that a user no longer has the keys of the messages so far.
    pub fn break_promises(&mut self, user: User) {
        for sent in self.messages.values_mut() {
            sent.promised.remove(&user);
        }
    }

    /// Returns whether a message may appear without a step.
    pub fn has_pending(&self) -> bool {
        self.messages.values().any(Sent::is_pending)
    }

    /// Returns the lowest sequence that the first part of a stored file can have, or `sequence` for another message.
    pub fn first_entry_of(&self, sequence: u64, sent: &Sent) -> u64 {
        let between = self.messages.values().filter(|other| other.is_delayed).count() as u64;
        sequence.saturating_sub(sent.file_bytes.map_or(0, |bytes| file_parts(bytes) + between))
    }

    /// Records a purge, and returns the sequence that the floor must reach. A purge spares the parts of the files that it
    /// keeps.
    pub fn purge(&mut self, before: u64) -> u64 {
        self.give_up_before(before);
        let kept = self.stored().split_off(&before).into_iter();
        kept.map(|(sequence, sent)| self.first_entry_of(sequence, sent)).fold(before, u64::min)
    }

    /// Allows the deletion of the messages before a sequence, and of those whose sequence is not known yet.
    pub fn give_up_before(&mut self, sequence: u64) {
        let earlier = self.messages.values_mut().filter(|sent| sent.sequence() < Some(sequence));
        earlier.for_each(|sent| sent.is_given_up = true);
    }
}

impl Sent {
    pub fn sequence(&self) -> Option<u64> {
        if let Fate::Stored(sequence) = self.fate { Some(sequence) } else { None }
    }

    pub fn is_pending(&self) -> bool {
        matches!(self.fate, Fate::Unknown | Fate::Due(_))
    }

    /// Records the time to live of a message whose call has just ended.
    pub fn with_ttl(self, ttl: Option<Duration>) -> Self {
        Self { expiry: ttl.map(|ttl| self.began + ttl..now() + ttl + EXPIRY_LAG), ..self }
    }

    pub fn may_have_expired(&self) -> bool {
        // Log time has whole milliseconds.
        self.expiry.as_ref().is_some_and(|expiry| now() + Duration::from_millis(1) >= expiry.start)
    }

    pub fn was_gone_at(&self, time: Duration) -> bool {
        self.fate == Fate::Deleted || self.expiry.as_ref().is_some_and(|expiry| expiry.end <= time)
    }

    pub fn message(&self) -> Message {
        let failures = [0, 1, u32::MAX][self.health as usize];
        unkeyed_message(self.number).header(KEY_HEADER, self.key.to_string()).header(FAILS_HEADER, failures.to_string())
    }
}

/// Returns a message without an ordering key, as for a delay, which keeps no order.
pub fn unkeyed_message(number: Number) -> Message {
    Message::new(body_of(number)).header(NUMBER_HEADER, number.to_string()).header(LABEL_HEADER, body_of(number))
}

/// Returns whether a decrypted message has the body and the label of this number.
pub fn has_content_of(message: &Received, number: Number) -> bool {
    message.body == body_of(number) && message.header(LABEL_HEADER) == Some(&body_of(number))
}

pub fn body_of(number: Number) -> String {
    format!("message {number}")
}

/// The number of a message. That of a file is its name, so it is known only after decryption.
pub fn number_of(message: &Received) -> Option<Number> {
    match message.header(NUMBER_HEADER) {
        Some(number) => number.parse().ok(),
        None => message.blob()?.name.parse().ok(),
    }
}

/// The number of parts of a file of this size.
pub fn file_parts(bytes: usize) -> u64 {
    bytes.div_ceil(FILE_PART_BYTES).max(1) as u64
}
