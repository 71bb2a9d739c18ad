//! Tests of each way to deceive a reader, and of the reason that the reader gives.
//!
//! Attacks, and the test of each. Names without `_` are scenarios of `unibus-chaos sim`, in which the real SDK talks to
//! real nodes.
//!
//! - a node adds a member, or a device: `p7_a_node_cannot_add_a_member`, `proto/trust/tests/lies.json`
//! - a device id that belongs to other keys: `a_bundle_is_refused_unless_each_field_is_right`
//! - a member passes on another's key as its own, or an altered one: `a_session_is_its_owners_only`,
//!   `p7_a_key_that_is_passed_on_stays_its_owners`,
//!   `p7_a_key_that_was_altered_on_the_way_gives_way_to_its_owners`
//! - a key comes in a message, not in a letter: `p7_a_key_is_taken_from_a_letter_only`
//! - a planted or altered backup: `p7_a_backup_opens_with_its_recovery_key_where_it_was_put`, `lying-nodes`
//! - records and framing are moved about: `records_open_for_their_device_and_under_their_name_only`
//! - another sender, room, epoch or header around a message: `p7_what_nodes_change_is_refused_by_name`
//! - a letter is shown as somebody else's, or to somebody else:
//!   `p7_a_letter_opens_once_for_whom_it_is_and_only_from_whom_it_is`
//! - a guest writes without the room's consent, or in a member's name:
//!   `p7_a_guest_is_heard_only_while_admins_allow_it`,   `p7_a_guest_cannot_take_the_name_of_a_member`
//! - a live message is repeated, or something else passed off as one:
//!   `p7_what_is_not_stored_is_shown_once_while_it_is_new`, `secrets`
//! - a message is repeated elsewhere, two have one index:
//!   `p7_a_message_that_is_stored_again_elsewhere_is_a_replay`
//! - a letter to a fallback key is repeated: `p7_a_letter_to_a_fallback_key_opens_once`
//! - one-time keys are drained, or given to two: `one_time_keys_are_for_those_who_share_a_room`,
//!   `nobody_drains_a_pool_alone`, `no_schedule_hands_a_key_out_twice`, `keys-taken`
//! - a removal is hidden from a sender or a reader: `p7_who_was_removed_is_not_heard_and_their_keys_are_not_used`,
//!   `p7_a_device_list_is_never_set_back`
//! - each is shown another history: `p7_a_change_of_members_that_is_hidden_from_somebody_is_noticed`,
//!   `p7_a_message_that_is_kept_from_a_member_is_noticed_with_the_next_one`
//! - a message of a run is forged with the run's key, altered, moved or repeated: `runs.rs`, `envelopes.rs`,
//!   `keyring-lies`
//! - a revoked device signs a message or a change, or a roster is out of order: `rosters.rs`,
//!   `proto/trust/tests/lies.json`
//! - a weaker algorithm, plaintext: `p7_a_session_of_another_algorithm_is_refused`, `lying-nodes`
//! - points of low order: `p7_a_one_time_key_of_low_order_is_refused`
//! - a stolen, copied or restored store: `records_open_for_their_device_and_under_their_name_only`,
//!   `keys-set-back`

mod envelopes;
mod figures;
mod guests;
mod keyrings;
mod letters;
mod live;
mod pins;
mod rosters;
mod runs;
mod schedules;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use chacha20poly1305::aead::{Aead, KeyInit};
use chacha20poly1305::{ChaCha20Poly1305, Nonce};
use prost::Message as _;
use unibus_host::files::Identity;
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::run::headers_hash;
use unibus_proto::signed::sha256;
use unibus_proto::v1::*;
use unibus_trust::Roster;

use super::Refusal;
use crate::e2e::messages::inbound::{InboundSession, Plaintext, ReportedMessage};
use crate::e2e::messages::naming_key::NamingKey;
use crate::e2e::messages::outbound::OutboundSession;
use crate::e2e::messages::seen::SessionPlace;
use crate::message::outgoing::Outgoing;
use crate::message::seal::RunRecord;
use crate::transport::platform::test_platform;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const ROOM: RoomId = RoomId([1; 16]);
pub const NOW: u64 = 1_800_000_000_000;

pub fn identity(name: &str) -> Identity {
    somebody(name, name)
}

/// A user of that name, with keys of their own.
pub fn somebody(name: &str, seed: &str) -> Identity {
    let mut at = 0_u8;
    Identity::generate(name.parse().unwrap(), DeviceKind::Service, 1, |bytes| {
        at += 1;
        bytes.copy_from_slice(&sha256(format!("{seed} {at}").as_bytes())[..bytes.len()]);
    })
}

/// The signed events of a room, each at twice its height.
pub struct Events(Vec<RosterEntry>);

impl Events {
    pub fn of(creator: &Identity) -> Self {
        let mut events = Self(Vec::new());
        events.push(creator, |event| {
            event.set_op(RosterOp::Create);
            event.subject = "team.secrets".into();
            event.policy = Some(RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() });
            about(event, creator, RoomRole::Admin);
        });
        events
    }

    fn push(&mut self, actor: &Identity, edit: impl FnOnce(&mut RosterEvent)) {
        let before = self.0.last().and_then(|entry| entry.event.as_ref());
        let mut event = RosterEvent {
            room_id: ROOM.to_bytes(),
            height: self.0.len() as u64,
            previous_hash: before.map(|event| event.payload_hash().to_vec().into()).unwrap_or_default(),
            actor_user: actor.handle.to_string(),
            actor_device: actor.device_id().to_bytes(),
            actor_list_version: 1,
            created_ms: NOW,
            ..RosterEvent::default()
        };
        edit(&mut event);
        let event = Some(Signed::sign(CLUSTER, &event, &[&actor.device_key]));
        let sequence = self.next_sequence();
        self.0.push(RosterEntry { event, actor: Some(actor.actor_proof(CLUSTER)), sequence });
    }

    pub fn add(&mut self, actor: &Identity, who: &Identity, role: RoomRole) {
        self.push(actor, |event| {
            event.set_op(RosterOp::Add);
            about(event, who, role);
        });
    }

    pub fn remove(&mut self, actor: &Identity, who: &Identity) {
        self.push(actor, |event| {
            event.set_op(RosterOp::Remove);
            event.subject_user = who.handle.to_string();
        });
    }

    /// The place that the next event takes.
    pub fn next_sequence(&self) -> u64 {
        2 * self.0.len() as u64
    }

    pub fn roster(&self) -> Result<Roster, crate::Error> {
        let mut roster = Roster::new(ROOM, CLUSTER);
        roster.extend(self.0.clone())?;
        Ok(roster)
    }
}

fn about(event: &mut RosterEvent, who: &Identity, role: RoomRole) {
    event.subject_user = who.handle.to_string();
    event.subject_key_fingerprint = sha256(who.user_key.as_bytes()).to_vec().into();
    event.set_role(role);
}

/// A user's session as a reader has it.
pub fn opening(sender: &Identity, key: &SessionKey) -> Option<InboundSession> {
    let proof = sender.actor_proof(CLUSTER);
    let from = sender.device_name();
    let letter = DeviceLetter { from: Some(from), user_key: proof.user_key, ..DeviceLetter::default() };
    InboundSession::from_letter(&letter, key, CLUSTER, sender.device_key.verifying_key().as_bytes())
        .map(|(_, opening)| opening)
}

fn naming_key() -> NamingKey {
    NamingKey::new(&[3; 32], "alice".parse().unwrap(), 1, false)
}

fn headers() -> Vec<Header> {
    vec![Header { name: "lang".into(), value: "en".into() }]
}

/// Encrypts messages as a publisher does, and returns what it sends.
fn seal(session: &mut OutboundSession, author: &DeviceName, messages: &[Outgoing], as_record: bool) -> Vec<Outgoing> {
    let names = naming_key();
    let plaintexts: Vec<_> = messages.iter().collect();
    let run = session.seal(&test_platform(), (author, ROOM), Some(&names), &plaintexts, NOW);
    run.into_outgoing(Some(&names), &plaintexts, as_record)
}

/// Encrypts a message without headers as a run of one.
fn seal_single(session: &mut OutboundSession, author: &DeviceName, body: impl Into<Bytes>) -> SealedBody {
    let sent = seal(session, author, &[crate::Message::new(body.into()).into()], false).remove(0);
    SealedBody::decode(sent.message.body).expect("a single message")
}

/// The formats that readers know.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Format {
    /// Without envelopes, as stored messages may be.
    Bare,
    /// With envelopes, as single messages.
    Singles,
    /// With envelopes, and a run of several messages as one record.
    Record,
}

const FORMATS: [Format; 3] = [Format::Bare, Format::Singles, Format::Record];

/// A message at a place, as nodes show it.
#[derive(Clone)]
pub struct Message {
    sequence: u64,
    user: String,
    device: Vec<u8>,
    headers: Vec<Header>,
    /// The message, or the head of its record.
    sealed: SealedBody,
    record: Option<(Arc<RunRecord>, u32)>,
}

pub struct Scene {
    /// The format in which Alice publishes.
    format: Format,
    /// The place from which on the reader has opened all messages.
    read_from: u64,
    /// The local time, for messages that are not stored.
    pub ephemeral_now_ms: Option<u64>,
    alice: Identity,
    pub events: Events,
    pub sealing: OutboundSession,
    pub opening: InboundSession,
}

impl Scene {
    pub fn new() -> Self {
        Self::with_format(Format::Record)
    }

    fn with_format(format: Format) -> Self {
        let (alice, bob) = (identity("alice"), identity("bob"));
        let mut events = Events::of(&alice);
        events.add(&alice, &bob, RoomRole::Member);
        let roster = events.roster().expect("signed as it must be");
        let sealing = OutboundSession::new(&alice, CLUSTER, ROOM, &roster, NOW);
        let opening = opening(&alice, &sealing.key()).expect("her own");
        Self { format, read_from: 0, ephemeral_now_ms: None, alice, events, sealing, opening }
    }

    pub fn alice(&self) -> &Identity {
        &self.alice
    }

    pub fn author(&self) -> DeviceName {
        self.alice.device_name()
    }

    pub fn roster(&self) -> Roster {
        self.events.roster().expect("signed as it must be")
    }

    pub fn say(&mut self, text: &'static str, sequence: u64) -> Message {
        if self.format != Format::Bare {
            return self
                .publish(&[crate::Message { headers: headers(), body: text.into() }.into()], sequence)
                .remove(0);
        }
        let content = SealedContent { body: text.into(), ..self.bare_content() };
        let sealed = self.sealing.encrypt(&content);
        self.shown(sequence, headers(), sealed)
    }

    /// Returns the content of a message that belongs to no run, without its body.
    fn bare_content(&self) -> SealedContent {
        let headers_hash = headers_hash(&headers()).to_vec().into();
        SealedContent { headers_hash, ..self.sealing.content_without_body(&self.author(), ROOM, NOW) }
    }

    /// Lets Alice publish a run with envelopes, which is stored from `first_sequence` on.
    fn publish(&mut self, messages: &[Outgoing], first_sequence: u64) -> Vec<Message> {
        let author = self.author();
        let sent = seal(&mut self.sealing, &author, messages, self.format == Format::Record);
        let show = |(sent, sequence): (Outgoing, u64)| {
            let crate::Message { headers, body } = sent.message;
            let Some(position) = sent.run_position else {
                return self.shown(sequence, headers, SealedBody::decode(body).expect("a single message"));
            };
            let SealedRun { head, items } = SealedRun::decode(body).expect("a record");
            let record = RunRecord::new(head.expect("a head"), items);
            let shown = self.shown(sequence, record.items[position as usize].headers.clone(), record.head.clone());
            Message { record: Some((Arc::new(record), position)), ..shown }
        };
        sent.into_iter().zip(first_sequence..=u64::MAX).map(show).collect()
    }

    fn shown(&self, sequence: u64, headers: Vec<Header>, sealed: SealedBody) -> Message {
        let user = self.alice.handle.to_string();
        Message { sequence, user, device: self.alice.device_id().0.to_vec(), headers, sealed, record: None }
    }

    pub fn read(&mut self, message: &Message) -> Result<Bytes, Refusal> {
        self.open(message).map(|plaintext| plaintext.body)
    }

    fn open(&mut self, message: &Message) -> Result<Plaintext, Refusal> {
        let Message { sequence, user, device, headers, sealed, record } = message;
        let shown = ReportedMessage {
            room: ROOM,
            sequence: *sequence,
            ephemeral_now_ms: self.ephemeral_now_ms,
            user,
            device,
            headers,
            record: record.as_ref().map(|(record, position)| (&**record, *position)),
            read_from: self.read_from,
        };
        self.opening.open(&shown, sealed, &self.events.roster().expect("signed as it must be"))
    }
}

#[test]
fn p7_a_member_reads_what_was_sealed_also_again() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let (one, two) = (scene.say("one", 5), scene.say("two", 6));
        assert_eq!(scene.read(&two), Ok(Bytes::from_static(b"two")));
        assert_eq!(scene.read(&one), Ok(Bytes::from_static(b"one")), "out of order");
        assert_eq!(scene.read(&one), Ok(Bytes::from_static(b"one")), "again, at the same place");
    }
}

#[test]
fn what_was_opened_ahead_is_judged_as_if_it_were_not() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let messages = ["one", "two", "three"].map(|text| scene.say(text, 5));
        let mut helper = scene.opening.copy_for_thread();
        scene
            .opening
            .cache_decrypted_messages(messages.iter().filter_map(|one| helper.open(&one.sealed.ciphertext)).collect());
        let [one, two, three] = messages;
        assert_eq!(scene.read(&one), Ok(Bytes::from_static(b"one")));
        assert_eq!(scene.read(&Message { sequence: 9, ..one }), Err(Refusal::Replay));
        assert_eq!(scene.read(&Message { headers: vec![], ..two }), Err(Refusal::Misbound));
        let mut altered = three.sealed.ciphertext.to_vec();
        altered[20] ^= 1;
        assert!(helper.open(&altered).is_none());
        let sealed = SealedBody { ciphertext: altered.into(), ..three.sealed.clone() };
        let forged = Message { sealed, ..scene.say("", 5) };
        assert_eq!(scene.read(&forged), Err(Refusal::Forged));
        assert_eq!(scene.read(&three), Ok(Bytes::from_static(b"three")));
    }
}

#[test]
fn p7_what_nodes_change_is_refused_by_name() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let bob = identity("bob");
        let altered = |scene: &mut Scene, change: &dyn Fn(&mut Message)| {
            let mut message = scene.say("secret", 5);
            change(&mut message);
            scene.read(&message).expect_err("it was altered")
        };
        let flip = |message: &mut Message| {
            let mut bytes = message.sealed.ciphertext.to_vec();
            *bytes.last_mut().expect("bytes") ^= 1;
            message.sealed.ciphertext = bytes.into();
        };
        assert_eq!(altered(&mut scene, &flip), Refusal::Forged);
        assert_eq!(altered(&mut scene, &|message| message.headers[0].value = "de".into()), Refusal::Misbound);
        assert_eq!(altered(&mut scene, &|message| message.user = "bob".into()), Refusal::BadCert, "another sender");
        assert_eq!(altered(&mut scene, &|message| message.device = bob.device_id().0.to_vec()), Refusal::BadCert);
        assert_eq!(altered(&mut scene, &|message| message.sealed.epoch = 1), Refusal::BadCert);
    }
}

#[test]
fn p7_a_message_that_is_stored_again_elsewhere_is_a_replay() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let mut message = scene.say("pay 10", 5);
        scene.read(&message).expect("the first time");
        message.sequence = 9;
        assert_eq!(scene.read(&message), Err(Refusal::Replay));
        message.sequence = 5;
        scene.read(&message).expect("it still opens at its place");
    }
}

#[test]
fn a_store_that_was_set_back_is_noticed_by_readers() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let copy = serde_json::to_vec(&scene.sealing).expect("a record");
        let first = scene.say("one", 5);
        scene.read(&first).expect("the first");
        scene.sealing = serde_json::from_slice(&copy).expect("the earlier record");
        let second = scene.say("two", 6);
        assert_eq!(scene.read(&second), Err(Refusal::Rollback));
    }
}

#[test]
fn p7_who_was_removed_is_not_heard_and_their_keys_are_not_used() {
    let mut scene = Scene::new();
    let (alice, bob) = (identity("alice"), identity("bob"));
    let roster = scene.events.roster().expect("signed");
    let mut his = OutboundSession::new(&bob, CLUSTER, ROOM, &roster, NOW);
    let key = opening(&bob, &his.key()).expect("bob's own");
    let sealed = seal_single(&mut his, &bob.device_name(), "hi");
    scene.events.remove(&alice, &bob);
    let (device, roster) = (bob.device_id().0, scene.events.roster().expect("signed"));
    let mut key = key;
    let mut read = |sequence| {
        key.open(
            &ReportedMessage {
                room: ROOM,
                sequence,
                ephemeral_now_ms: None,
                user: "bob",
                device: &device,
                headers: &[],
                record: None,
                read_from: 0,
            },
            &sealed,
            &roster,
        )
        .map(|plaintext| plaintext.body)
    };
    assert_eq!(read(3), Ok(Bytes::from_static(b"hi")), "while bob was a member");
    assert_eq!(read(5), Err(Refusal::BadCert), "the removal begins another key generation");
    assert!(!scene.sealing.is_valid_for(roster.epoch(), &BTreeSet::new()), "nobody seals for bob any more");
}

#[test]
fn p7_an_epoch_that_begins_without_an_event_holds_from_its_place_on() {
    let (alice, bob) = (identity("alice"), identity("bob"));
    let mut scene = Scene::new();
    let mut roster = scene.events.roster().expect("signed");
    let bump = |epoch, from_sequence| EpochBump { epoch, from_sequence, user: "bob".into() };
    roster.add_bumps(vec![bump(1, 4)]);
    roster.add_bumps(vec![bump(1, 4)]);
    assert_eq!((roster.epoch(), roster.next_bump_epoch()), (1, 2), "told twice, taken once");
    assert_eq!([3, 4, 5].map(|sequence| roster.epoch_at(sequence)), [0, 1, 1]);
    assert!(!scene.sealing.is_valid_for(roster.epoch(), &BTreeSet::new()), "the next message needs new keys");

    // The removal stands at 4.
    scene.events.remove(&alice, &bob);
    let mut roster = scene.events.roster().expect("signed");
    roster.add_bumps(vec![bump(1, 4), bump(3, 9)]);
    assert_eq!([3, 4, 5, 8, 9].map(|sequence| roster.epoch_at(sequence)), [0, 1, 2, 2, 3]);
}

#[test]
fn p7_a_long_body_stands_beside_its_key_and_cannot_be_swapped() {
    let mut scene = Scene::new();
    let long = Bytes::from(vec![b'x'; 2 << 10]);
    let other = Bytes::from(vec![b'y'; 2 << 10]);
    let mut attach = |body: &[u8], key: [u8; 32]| {
        let attached = ChaCha20Poly1305::new_from_slice(&key).unwrap().encrypt(&Nonce::default(), body).unwrap();
        let attached_hash = sha256(&attached).to_vec().into();
        let content = SealedContent { attached_key: key.to_vec().into(), attached_hash, ..scene.bare_content() };
        SealedBody { attached: attached.into(), ..scene.sealing.encrypt(&content) }
    };
    let first = attach(&long, [1; 32]);
    let second = attach(&other, [2; 32]);
    let content = SealedContent { body: long.slice(1..), ..scene.bare_content() };
    let short = scene.sealing.encrypt(&content);

    let mut read = |sequence, sealed| scene.read(&scene.shown(sequence, headers(), sealed));
    let swapped = SealedBody { attached: second.attached.clone(), ..first.clone() };
    let stripped = SealedBody { attached: Bytes::new(), ..first.clone() };
    assert_eq!((read(5, swapped), read(5, stripped)), (Err(Refusal::Misbound), Err(Refusal::Misbound)));
    assert_eq!((read(5, first), read(6, second)), (Ok(long.clone()), Ok(other)));
    let padded = SealedBody { attached: Bytes::from_static(b"more"), ..short.clone() };
    assert_eq!((read(7, padded), read(7, short)), (Err(Refusal::Misbound), Ok(long.slice(1..))));
}

#[test]
fn a_session_ends_after_a_thousand_messages_or_a_day() {
    let mut scene = Scene::new();
    let day = 24 * 3600 * 1_000;
    assert!(scene.sealing.is_within_limits(NOW + day - 1) && !scene.sealing.is_within_limits(NOW + day));
    for _ in 0..1_000 {
        assert!(scene.sealing.is_within_limits(NOW));
        scene.say("hi", 1);
    }
    assert!(!scene.sealing.is_within_limits(NOW));
    scene.sealing.given.to = (0..11).map(|device| (device.to_string(), 0)).collect();
    assert!(scene.sealing.is_within_limits(NOW), "eleven devices would have to be told");
    (0..100).for_each(|_| drop(scene.say("hi", 1)));
    assert!(!scene.sealing.is_within_limits(NOW));
}

#[test]
fn p7_a_node_cannot_add_a_member() {
    let (alice, mallory) = (identity("alice"), identity("mallory"));
    let mut events = Events::of(&alice);
    events.add(&mallory, &mallory, RoomRole::Member);
    let error = events.roster().err().expect("no admin has signed it").message;
    assert!(error.contains("event 1 is not valid"), "{error}");
}

#[test]
fn a_reader_who_publishes_is_a_ghost() {
    let (alice, carol) = (identity("alice"), identity("carol"));
    let mut events = Events::of(&alice);
    events.add(&alice, &carol, RoomRole::Reader);
    let roster = events.roster().expect("signed");
    let mut sealing = OutboundSession::new(&carol, CLUSTER, ROOM, &roster, NOW);
    let mut key = opening(&carol, &sealing.key()).expect("her own");
    let sealed = seal_single(&mut sealing, &carol.device_name(), "hi");
    let device = carol.device_id().0;
    let shown = ReportedMessage {
        room: ROOM,
        sequence: 5,
        ephemeral_now_ms: None,
        user: "carol",
        device: &device,
        headers: &[],
        record: None,
        read_from: 0,
    };
    assert_eq!(key.open(&shown, &sealed, &roster), Err(Refusal::GhostSender));
}

#[test]
fn p7_a_change_of_members_that_is_hidden_from_somebody_is_noticed() {
    let mut scene = Scene::new();
    let (alice, carol) = (identity("alice"), identity("carol"));
    let shown = scene.events.0.clone();
    scene.events.add(&alice, &carol, RoomRole::Member);
    let roster = scene.events.roster().expect("signed");
    scene.sealing = OutboundSession::new(&alice, CLUSTER, ROOM, &roster, NOW);
    scene.opening = opening(&alice, &scene.sealing.key()).expect("her own");
    let message = scene.say("hello", 9);
    let all = std::mem::replace(&mut scene.events.0, shown.clone());
    assert_eq!(scene.read(&message), Err(Refusal::Forked), "a node hides carol from this reader");
    scene.events.0 = all;
    assert_eq!(scene.read(&message), Ok(Bytes::from_static(b"hello")));
    assert_eq!(scene.read(&Message { sequence: 3, ..message }), Err(Refusal::Forked), "it stood after carol joined");

    // If a removal is hidden from the sender, its key generation differs from the readers'.
    let message = scene.say("carol is gone", 11);
    scene.events.remove(&alice, &carol);
    assert_eq!(scene.read(&message), Err(Refusal::BadCert));
}

#[test]
fn p7_a_message_that_is_kept_from_a_member_is_noticed_with_the_next_one() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let (one, two) = (scene.say("one", 5), scene.say("two", 6));
        scene.sealing.stored = Some((SessionPlace { index: 1, position: 0 }, 6));
        let three = scene.say("three", 7);
        scene.read(&one).expect("the first");
        let moved = Message { sequence: 6, sealed: three.sealed.clone(), ..scene.say("", 6) };
        assert_eq!(scene.read(&moved), Err(Refusal::Forked), "in the place of the second");
        assert_eq!(scene.read(&three), Err(Refusal::Forked), "something else stands where the second was");
        scene.read_from = 7;
        scene.read(&three).expect("a reader who begins here has nothing to compare");
        scene.read_from = 0;
        scene.read(&two).expect("the second arrives late");
        scene.read(&three).expect("nothing is missing now");
    }
}

#[test]
fn p7_a_session_of_another_algorithm_is_refused() {
    let scene = Scene::new();
    let key = scene.sealing.key();
    let cert: SessionCert = key.cert.as_ref().expect("signed").decode_unverified().expect("a certificate");
    let weaker = SessionCert { algorithm: "megolm0".into(), ..cert };
    let cert = Some(Signed::sign(CLUSTER, &weaker, &[&scene.alice.device_key]));
    assert!(opening(&scene.alice, &SessionKey { cert, ..key }).is_none());
}

#[test]
fn p7_a_key_is_taken_from_a_letter_only() {
    let mut scene = Scene::new();
    let (alice, content) = (identity("alice"), device_letter::Content::SessionKey(scene.sealing.key()));
    let letter = DeviceLetter { from: Some(alice.device_name()), content: Some(content), ..DeviceLetter::default() };
    let mut message = scene.say("x", 5);
    message.sealed.ciphertext = scene.sealing.seal_anything(&letter.encode_to_vec());
    assert_eq!(scene.read(&message), Err(Refusal::Misbound), "a letter in a message is neither");
}

#[test]
fn a_session_is_its_owners_only() {
    let scene = Scene::new();
    let (key, bob) = (scene.sealing.key(), identity("bob"));
    assert!(opening(&bob, &key).is_none(), "a member who passes it on as their own");
    let other = SessionKey { key: Scene::new().sealing.key().key, ..key };
    assert!(opening(&scene.alice, &other).is_none(), "a certificate with the key of another session");
}

#[test]
fn p7_history_is_shared_only_while_the_policy_says_so() {
    let (mut scene, alice) = (Scene::new(), identity("alice"));
    let set = |scene: &mut Scene, share_history| {
        scene.events.push(&alice, |event| {
            event.set_op(RosterOp::Policy);
            let policy = RoomPolicy { encrypt: true, persist: true, share_history, ..RoomPolicy::default() };
            event.policy = Some(policy);
        });
    };
    set(&mut scene, true);
    assert!(!scene.opening.may_be_shared_as_history(&scene.roster()), "it began before");
    let later = OutboundSession::new(&alice, CLUSTER, ROOM, &scene.roster(), NOW);
    let later = opening(&alice, &later.key()).expect("her own");
    assert!(later.may_be_shared_as_history(&scene.roster()));
    set(&mut scene, false);
    assert!(!later.may_be_shared_as_history(&scene.roster()), "keys are given only while the policy allows it");
}

#[test]
fn p7_a_session_ends_when_a_device_leaves_whose_letter_was_never_confirmed() {
    let mut scene = Scene::new();
    let epoch = scene.events.roster().expect("signed as it must be").epoch();
    let live = ["laptop".to_owned()].into();
    scene.sealing.given.due.insert("laptop".into(), 3);
    assert!(scene.sealing.is_valid_for(epoch, &live));

    assert!(!scene.sealing.is_valid_for(epoch, &[].into()), "the letter may have arrived");

    scene.sealing.given.confirm("laptop".into(), 7);
    assert_eq!(scene.sealing.given.first_index("laptop"), Some(3), "it was a reader from then on");
}
