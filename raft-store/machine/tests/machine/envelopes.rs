//! Records of runs, and the rules for ids and headers that nodes get as keyed hashes.

use bytes::Bytes;
use prost::Message;
use unibus_machine::Event;
use unibus_machine::level::ENVELOPES_LEVEL;
use unibus_proto::envelope::{IdKind, naming_key_tag};
use unibus_proto::limits::{MESSAGE_ID_LIFETIME, RUN_BYTES_MAX, RUN_HEAD_BYTES_MAX};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{ConsumerFetch, ConsumerPut, EntryKeys, FeatureLevel, MessageErase, PublishGroup, RoomCreate};
use unibus_proto::row::RoomRow;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::*;

use crate::common::records::{bare, describe, head, id, messages_of, record, run, single};
use crate::common::{CLUSTER, Log, PLAIN, Person, derive, outcomes, publish, room_id, short};
use crate::consumers::{ROOM, handed_out, ready_ms, settle_waiting, which};

const DAY_MS: u64 = MESSAGE_ID_LIFETIME.as_millis() as u64;

/// An encrypted room of Alice.
struct Scene {
    log: Log,
    alice: Person,
    /// The log time at which her producer was opened, which is also its name.
    opened_ms: u64,
    next_number: u64,
    /// The entries that the last request has added to the segment.
    appended: Vec<Delivery>,
}

impl Scene {
    fn new() -> Self {
        Self::created(ENVELOPES_LEVEL, |_| ())
    }

    fn created(level: u32, edit: impl FnOnce(&mut RosterEvent)) -> Self {
        let alice = Person::new("alice");
        let mut log = Log::with_devices(&[&alice]);
        log.answer(Command::FeatureLevel(FeatureLevel { level }));
        let mut event = alice.create_event(ROOM, RoomPolicy { encrypt: true, ..PLAIN });
        edit(&mut event);
        let event = Some(alice.sign(&event));
        log.answer(Command::RoomCreate(RoomCreate { event, actor: Some(alice.proof()), ..Default::default() }));
        Self { opened_ms: log.at_ms, log, alice, next_number: 1, appended: Vec::new() }
    }

    fn room(&self) -> RoomRow {
        self.log.machine.room(room_id(ROOM)).unwrap()
    }

    fn send_from(&mut self, first_number: u64, messages: Vec<OutgoingMessage>) -> Vec<String> {
        self.next_number = self.next_number.max(first_number + messages.len() as u64);
        let empty = self.alice.group(ROOM, &self.opened_ms.to_string(), first_number, &[]);
        let group = PublishGroup { messages, opened_ms: self.opened_ms, ..empty };
        let applied = self.log.apply(publish(vec![group]));
        let entries = applied.events.into_iter().flat_map(|event| match event {
            Event::Appended { deliveries, .. } => deliveries,
            _ => Vec::new(),
        });
        self.appended = entries.map(|entry| Delivery::decode(entry.bytes).unwrap()).collect();
        short(&outcomes(applied.reply.reply.unwrap())[0])
    }

    fn send(&mut self, messages: Vec<OutgoingMessage>) -> Vec<String> {
        self.send_from(self.next_number, messages)
    }

    fn stored(&self) -> String {
        describe(self.appended.clone())
    }

    /// Returns the id of a naming keyring, and the command that stores it.
    fn naming_keyring(&self, secret: &str, replaces: &[u8]) -> ([u8; 32], Command) {
        let terms = KeyringTerms {
            room_id: room_id(ROOM).to_bytes(),
            user: "alice".into(),
            device_id: self.alice.device().to_bytes(),
            roster_hash: self.room().roster_hash,
            is_for_state: true,
            is_for_names: true,
            ..Default::default()
        };
        let keyring = Keyring { terms: Some(terms), check: derive::<32>(secret).to_vec().into(), client_level: 0 };
        let signed = Signed::sign(CLUSTER, &keyring, &[&self.alice.device_key]);
        let id = signed.payload_hash();
        let replaces = Bytes::copy_from_slice(replaces);
        let put = PutKeyringRequest {
            keyring: Some(signed),
            actor: Some(self.alice.proof()),
            replaces,
            ..Default::default()
        };
        (id, Command::KeyringPut(put))
    }

    fn put_naming_keyring(&mut self, secret: &str, replaces: &[u8]) -> [u8; 32] {
        let (id, put) = self.naming_keyring(secret, replaces);
        assert!(matches!(self.log.answer(put), Reply::Done(_)));
        assert_eq!(self.room().naming_keyring, id[..]);
        id
    }

    fn put_consumer(&mut self, key_header: &str) {
        self.log.answer(Command::ConsumerPut(ConsumerPut {
            consumer: which("alice", "work"),
            settings: Some(ConsumerSettings::default()),
            next_sequence: 1,
            key_header: key_header.into(),
            ..Default::default()
        }));
    }

    /// Fetches jobs, all of which have different keys.
    fn fetch(&mut self) -> Vec<u64> {
        let hashes = (1..self.room().next_sequence).collect();
        let keys = Some(EntryKeys { header: "key".into(), first_sequence: 1, hashes });
        let fetch = ConsumerFetch { consumer: which("alice", "work"), count_max: 99, keys, ..Default::default() };
        handed_out(&mut self.log, Command::ConsumerFetch(fetch)).into_iter().map(|(sequence, _)| sequence).collect()
    }
}

fn with_ids(mut messages: Vec<OutgoingMessage>, ids: &[&str]) -> Vec<OutgoingMessage> {
    for (message, text) in messages.iter_mut().zip(ids) {
        message.id = id(text);
    }
    messages
}

/// A message whose hashes were made under `keyring`.
fn named(keyring: &[u8; 32], id: Option<Box<MessageId>>) -> Vec<OutgoingMessage> {
    let head = Some(SealedBody { naming_key: naming_key_tag(keyring), ..head() });
    vec![OutgoingMessage { id, ..single(&SealedRun { head, ..run(0..1) }, 0) }]
}

#[test]
fn a_record_is_one_entry_with_a_sequence_for_each_message() {
    let mut scene = Scene::new();

    assert_eq!(scene.send([vec![bare(1)], record(2..6), record(6..8), vec![bare(8)]].concat()), ["8 stored at 1"]);

    assert_eq!(scene.stored(), "1 2-5 6-7 8");
    let Some(delivery::Entry::Run(stored)) = &scene.appended[2].entry else { panic!("a record") };
    assert_eq!((&*stored.user, stored.first_number), ("alice", 6));
    assert_eq!((scene.room().next_sequence, scene.room().envelopes_from), (9, Some(2)));
}

#[test]
fn a_retry_of_any_part_of_a_record_stores_only_what_is_missing() {
    let mut scene = Scene::new();
    let whole = record(1..5);
    assert_eq!(scene.send(whole[..2].to_vec()), ["2 stored at 1"]);
    assert_eq!(scene.stored(), "1 2");

    assert_eq!(scene.send_from(1, whole.clone()), ["2 duplicate of 1", "2 stored at 3"]);
    assert_eq!(scene.stored(), "3 4");
    let mut tail = whole[2..].to_vec();
    tail[0].body = whole[0].body.clone();
    assert_eq!(scene.send_from(3, tail), ["2 duplicate of 3"]);
    assert_eq!(scene.send_from(1, record(11..13)), ["1 ID_REUSED", "1 ID_REUSED"], "a number keeps its message");
    assert_eq!(scene.stored(), "");
}

#[test]
fn a_duplicate_inside_a_run_leaves_nothing_and_its_neighbours_keep_their_paths() {
    let mut scene = Scene::new();
    scene.send(with_ids(record(1..3), &["a", "b"]));
    assert_eq!(scene.stored(), "1-2");
    let run = run(3..7);

    let answers = scene.send(with_ids(messages_of(&run), &["c", "a", "c", "d"]));

    assert_eq!(answers, ["1 stored at 3", "1 duplicate of 1", "1 duplicate of 3", "1 stored at 4"]);
    let content = |delivery: &Delivery| match delivery.entry.clone() {
        Some(delivery::Entry::Message(message)) => (delivery.sequence, message.number, message.body, message.id),
        other => panic!("{other:?}"),
    };
    let expected = [(3, 3, single(&run, 0).body, String::new()), (4, 6, single(&run, 3).body, String::new())];
    assert_eq!(scene.appended.iter().map(content).collect::<Vec<_>>(), expected);
}

#[test]
fn a_malformed_record_is_refused_whole() {
    let changes: [&dyn Fn(&mut SealedRun); 8] = [
        &|it| it.head = None,
        &|it| it.head = Some(SealedBody { has_envelope: false, ..head() }),
        &|it| it.head = Some(SealedBody { attached: "x".into(), ..head() }),
        &|it| it.head = Some(SealedBody { ticket: vec![0; RUN_HEAD_BYTES_MAX].into(), ..head() }),
        &|it| it.items[1].salt.truncate(15),
        &|it| it.items[1].headers[0].name.clear(),
        &|it| it.items[1].ciphertext = vec![0; RUN_BYTES_MAX].into(),
        &|it| it.items = run(1..66).items,
    ];
    let mut requests = Vec::from(changes.map(|change| {
        let mut run = run(1..3);
        change(&mut run);
        messages_of(&run)[..2].to_vec()
    }));
    type Change<'a> = &'a dyn Fn(&mut [OutgoingMessage]);
    let changes: [Change; 4] = [
        &|messages| messages[1].run_position = Some(2),
        &|messages| messages[1].headers = run(1..2).items.remove(0).headers,
        &|messages| messages[0].body = [&messages[0].body[..], &[0x78, 1]].concat().into(),
        &|messages| messages[0].body.truncate(20),
    ];
    requests.extend(changes.map(|change| {
        let mut messages = record(1..3);
        change(&mut messages);
        messages
    }));

    let mut scene = Scene::new();
    for (number, messages) in requests.into_iter().enumerate() {
        let answers = scene.send(messages);
        assert!(answers.iter().all(|answer| answer.ends_with(" INVALID")), "request {number}: {answers:?}");
    }
    assert_eq!(scene.send(record(1..65)), ["64 stored at 1"]);

    let mut plain = Scene::created(ENVELOPES_LEVEL, |event| event.policy = Some(PLAIN));
    assert_eq!(plain.send(record(1..2)), ["1 INVALID"]);
}

#[test]
fn retention_by_count_cuts_through_a_record() {
    let retention = Some(RoomRetention { max_messages: 3, ..Default::default() });
    let mut scene = Scene::created(ENVELOPES_LEVEL, |event| event.policy.as_mut().unwrap().retention = retention);

    scene.send(record(1..9));
    scene.log.pass(60_000);

    assert_eq!((scene.room().floor, scene.room().next_sequence), (6, 9));
}

#[test]
fn an_id_that_was_stored_readable_is_recognised_for_a_day() {
    let mut scene = Scene::created(ENVELOPES_LEVEL - 1, |_| ());
    assert_eq!(scene.send(with_ids(vec![bare(1)], &["order-1"])), ["1 stored at 1"]);
    scene.log.answer(Command::FeatureLevel(FeatureLevel { level: ENVELOPES_LEVEL }));
    assert_eq!(scene.send(with_ids(vec![bare(2)], &["order-2"])), ["1 stored at 2"], "until the first hash");
    let keyring = scene.put_naming_keyring("first", &[]);
    assert_eq!(scene.log.machine.readable_ids_ms(room_id(ROOM)), DAY_MS);
    let hashed = |text: &str| {
        let mut id = id(&format!("hash of {text}")).unwrap();
        id.readable_hashes = vec![id.stored_hash("alice", IdKind::Message, text).to_vec().into()];
        named(&keyring, Some(id))
    };

    assert_eq!(scene.send(named(&keyring, id("hash of order-1"))), ["1 EPOCH_STALE"], "without the unkeyed hash");
    assert_eq!(scene.send(hashed("order-1")), ["1 duplicate of 1"]);
    assert_eq!(scene.send(hashed("order-3")), ["1 stored at 3"]);
    assert_eq!(scene.send(hashed("order-3")), ["1 duplicate of 3"]);
    assert_eq!(scene.send(hashed("order-2")), ["1 duplicate of 2"]);
    assert_eq!(scene.send(with_ids(vec![bare(4)], &["order-3"])), ["1 VERSION_SKEW"]);

    scene.log.pass(DAY_MS);
    scene.opened_ms = scene.log.at_ms;
    scene.next_number = 1;
    assert_eq!(scene.send(vec![bare(4)]), ["1 stored at 4"]);
    assert_eq!(scene.log.machine.readable_ids_ms(room_id(ROOM)), 0);
    assert_eq!(scene.send(named(&keyring, id("hash of order-5"))), ["1 stored at 5"]);
}

#[test]
fn a_room_that_hides_ids_takes_nothing_readable_but_the_headers_of_the_protocol() {
    let mut scene = Scene::created(ENVELOPES_LEVEL, |event| event.hides_ids = true);
    let with_header =
        |name: &str| OutgoingMessage { headers: vec![Header { name: name.into(), value: "blob".into() }], ..bare(1) };

    assert_eq!(scene.send(with_ids(vec![bare(1)], &["order-1"])), ["1 VERSION_SKEW"]);
    assert_eq!(scene.send(vec![with_header("customer")]), ["1 VERSION_SKEW"]);
    assert_eq!(scene.send_from(2, vec![with_header("customer")]), ["1 VERSION_SKEW"], "a retry gets the same answer");
    assert_eq!(scene.send(vec![with_header("unibus-type")]), ["1 stored at 1"]);
    assert_eq!(scene.log.machine.readable_ids_ms(room_id(ROOM)), 0);
}

#[test]
fn a_naming_key_is_replaced_only_when_the_room_has_forgotten_its_ids() {
    let mut scene = Scene::new();
    let first = scene.put_naming_keyring("first", &[]);
    let (_, rival) = scene.naming_keyring("second", &[]);
    assert_eq!(scene.log.refused(rival).code, "EPOCH_STALE", "its maker has not seen the first");
    scene.send(named(&first, None));
    let second = scene.put_naming_keyring("second", &first);
    assert_eq!(scene.send(named(&first, id("a"))), ["1 EPOCH_STALE"]);
    assert_eq!(scene.send(named(&second, id("a"))), ["1 stored at 2"]);

    let (_, third) = scene.naming_keyring("third", &second);
    scene.log.pass(DAY_MS - 1);
    assert_eq!(scene.log.refused(third).code, "FORBIDDEN");
    scene.log.pass(60_000);
    scene.put_naming_keyring("third", &second);
}

#[test]
fn the_naming_keyring_stays_while_nothing_uses_it() {
    let mut scene = Scene::new();
    let keyring = scene.put_naming_keyring("first", &[]);

    (0..40).for_each(|_| scene.log.pass(DAY_MS));

    assert!(scene.log.machine.keyring(room_id(ROOM), &keyring, &[]).is_some());
}

#[test]
fn ordered_jobs_wait_for_those_whose_keys_were_hashed_in_another_way() {
    for key_header in ["key", ""] {
        let mut scene = Scene::new();
        scene.put_consumer(key_header);
        scene.send(vec![bare(1), bare(2)]);
        let first = scene.put_naming_keyring("first", &[]);
        scene.send([named(&first, None), named(&first, None)].concat());
        let second = scene.put_naming_keyring("second", &first);
        scene.send(named(&second, None));
        if key_header.is_empty() {
            assert_eq!(scene.fetch(), [1, 2, 3, 4, 5]);
            continue;
        }

        assert_eq!(scene.fetch(), [1, 2]);
        settle_waiting(&mut scene.log, 2, 1, Outcome::Ack);
        assert!(ready_ms(&scene.log) > scene.log.at_ms, "a waiting fetch does not spin");
        assert_eq!(scene.fetch(), [] as [u64; 0]);
        settle_waiting(&mut scene.log, 1, 1, Outcome::Ack);
        assert_eq!(ready_ms(&scene.log), 0);
        assert_eq!(scene.fetch(), [3, 4]);
        settle_waiting(&mut scene.log, 3, 2, Outcome::Ack);
        assert_eq!(scene.fetch(), [5]);
    }
}

#[test]
fn an_erased_message_keeps_its_id_and_loses_its_digest() {
    let mut scene = Scene::new();
    let with_digest =
        |text: &str, value| MessageId { digest: Some(ContentDigest { key_tag: 7, value }), ..*id(text).unwrap() };
    let mut messages = record(1..4);
    for (message, text) in messages.iter_mut().zip(["a", "b", "c"]) {
        message.id = Some(Box::new(with_digest(text, 1)));
    }
    scene.send(messages);

    let room_id = room_id(ROOM);
    let erase =
        MessageErase { room_id: room_id.to_bytes(), user: "alice".into(), sequence: 2, stored_ms: scene.log.at_ms };
    scene.log.answer(Command::MessageErase(erase));

    let guess = |text: &str| {
        [1, 2].map(|value| {
            let found = scene.log.machine.find_id(room_id, &scene.alice.handle, &with_digest(text, value));
            assert_eq!(found.runs.len(), 1);
            found.content()
        })
    };
    assert_eq!(guess("b"), [ContentMatch::Unspecified; 2]);
    assert_eq!([guess("a"), guess("c")], [[ContentMatch::Same, ContentMatch::Different]; 2]);
}

#[test]
fn a_plaintext_room_stores_ids_for_readers_from_the_level_of_envelopes_on() {
    for (level, expected) in [(ENVELOPES_LEVEL - 1, ["", ""]), (ENVELOPES_LEVEL, ["order-1", "list line 1"])] {
        let mut scene = Scene::created(level, |event| event.policy = Some(PLAIN));
        let mut messages = with_ids(vec![OutgoingMessage::default(); 2], &["order-1", "list"]);
        messages[1].id.as_mut().unwrap().batch_size = 1;

        scene.send(messages);

        let id_of = |delivery: Delivery| match delivery.entry {
            Some(delivery::Entry::Message(message)) => message.id,
            other => panic!("{other:?}"),
        };
        assert_eq!(scene.appended.into_iter().map(id_of).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn nodes_and_clients_agree_on_the_level_of_envelopes() {
    assert_eq!(ENVELOPES_LEVEL, unibus_proto::feature::ENVELOPES_LEVEL);
}
