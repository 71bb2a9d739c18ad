//! A room that is filled from a backup takes each entry once, from one producer, and gets the original's message ids.

use prost::Message;
use unibus_machine::Event;
use unibus_machine::level::ROOM_COPIES_LEVEL;
use unibus_proto::limits::MESSAGE_ID_LIFETIME;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerRestore, PublishGroup, RoomRestore};
use unibus_proto::row::{BatchProgress, MessageIdRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::restore_room_request::Step;
use unibus_proto::v1::{
    Delivery, MessageId, Original, RoomCopy, RoomRole, SavedConsumer, SavedId, SequenceRange, delivery,
    restore_consumer_request,
};

use crate::common::{Log, Person, producer_id, publish, room_id, short};

const ROOM: &str = "shop.orders";

fn new_room(mut log: Log) -> Log {
    let alice = Person::new("alice");
    log.apply(alice.create(ROOM));
    log.add_member(&alice, ROOM, &Person::new("bob"), RoomRole::Member);
    log
}

fn step(user: &str, step: Step, producer: &str, source: &'static str, ids: Vec<SavedId>) -> Command {
    let copy = RoomCopy {
        source: source.into(),
        user: user.into(),
        producer_id: producer_id(producer).to_bytes(),
        restores_senders: true,
        ..RoomCopy::default()
    };
    Command::RoomRestore(RoomRestore { room_id: room_id(ROOM).to_bytes(), step: step.into(), copy: Some(copy), ids })
}

fn begin(producer: &str) -> Command {
    step("alice", Step::Begin, producer, "monday", Vec::new())
}

fn finish() -> Command {
    step("alice", Step::Finish, "", "", Vec::new())
}

/// The messages of a producer from the number `first` on, each with its original sequence, or with 0 for none.
fn group(log: &Log, user: &str, (producer, first): (&str, u64), originals: &[u64]) -> PublishGroup {
    let group = Person::new(user).group(ROOM, producer, first, &vec!["order"; originals.len()]);
    let mut group = PublishGroup { opened_ms: log.at_ms, ..group };
    group.messages.iter_mut().zip(originals).for_each(|(message, original)| message.original_sequence = *original);
    group
}

fn send(log: &mut Log, user: &str, producer: (&str, u64), originals: &[u64]) -> Vec<String> {
    let group = group(log, user, producer, originals);
    short(&log.publish(group))
}

/// Publishes one message, and returns the original that is stored with it.
fn stored_original(log: &mut Log, producer: &str, original: u64) -> Option<Original> {
    let group = group(log, "alice", (producer, 1), &[original]);
    let appended = log.apply(publish(vec![group])).events.into_iter().find_map(|event| match event {
        Event::Appended { mut deliveries, .. } => deliveries.pop(),
        _ => None,
    });
    match Delivery::decode(appended.unwrap().bytes).unwrap().entry {
        Some(delivery::Entry::Message(message)) => message.original,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_the_newest_run_publishes_until_the_copy_is_complete() {
    let mut log = new_room(Log::newest_shard());
    log.apply(begin("first"));
    assert_eq!(stored_original(&mut log, "first", 7), Some(Original { sequence: 7, restores_sender: true }));
    assert_eq!(send(&mut log, "bob", ("own", 1), &[0]), ["1 INVALID"]);

    log.apply(begin("second"));
    assert_eq!(log.machine.room(room_id(ROOM)).unwrap().copy.unwrap().copied_to, 7);
    assert_eq!(send(&mut log, "alice", ("first", 2), &[8]), ["1 INVALID"], "a late message of the first run");
    assert_eq!(send(&mut log, "alice", ("second", 1), &[7, 8]), ["1 INVALID", "1 stored at 3"]);
    assert_eq!(log.refused(step("alice", Step::Begin, "third", "tuesday", Vec::new())).code, "ALREADY_EXISTS");

    log.apply(finish());
    assert_eq!(send(&mut log, "bob", ("own", 2), &[0]), ["1 stored at 4"]);
}

#[test]
fn nobody_restores_a_sender_in_a_room_that_is_in_use() {
    let mut used = new_room(Log::newest_shard());
    assert_eq!(used.refused(step("bob", Step::Begin, "own", "monday", Vec::new())).code, "FORBIDDEN");
    assert_eq!(send(&mut used, "alice", ("first", 1), &[7, 0]), ["1 INVALID", "1 stored at 2"]);
    assert_eq!(used.refused(begin("second")).code, "ALREADY_EXISTS");

    let mut complete = new_room(Log::newest_shard());
    for command in [begin("first"), finish(), begin("second")] {
        complete.apply(command);
    }
    assert_eq!(send(&mut complete, "alice", ("first", 1), &[7]), ["1 INVALID"]);
    assert_eq!(send(&mut complete, "alice", ("second", 1), &[7]), ["1 INVALID"]);
}

#[test]
fn an_earlier_level_ignores_the_original() {
    let mut log = new_room(Log::shard_at(ROOM_COPIES_LEVEL - 1));
    assert_eq!(log.refused(begin("first")).code, "INVALID");
    assert_eq!(stored_original(&mut log, "first", 7), None);
}

#[test]
fn a_restored_id_is_remembered_for_the_rest_of_its_day() {
    let mut log = new_room(Log::newest_shard());
    log.pass(MESSAGE_ID_LIFETIME.as_millis() as u64);
    log.apply(begin("first"));
    send(&mut log, "alice", ("first", 1), &[7]);
    let hash: [u8; 16] = *sha256(b"bob\0order-17").first_chunk().unwrap();
    let stored_ms = log.at_ms + 60_000 - MESSAGE_ID_LIFETIME.as_millis() as u64;
    let restore = |row: MessageIdRow| {
        let id = SavedId { hash: hash.to_vec().into(), record: row.encode_to_vec().into(), stored_ms };
        step("alice", Step::Ids, "", "", vec![id])
    };

    log.refused(restore(MessageIdRow { sequence: 3, ..MessageIdRow::default() }));
    log.refused(restore(MessageIdRow { batch: Some(BatchProgress::default()), ..MessageIdRow::default() }));
    for _ in 0..2 {
        log.apply(restore(MessageIdRow { sequence: 2, ..MessageIdRow::default() }));
    }
    log.apply(finish());

    let mut repeat = group(&log, "bob", ("own", 1), &[0]);
    repeat.messages[0].id = Some(Box::new(MessageId { text: "order-17".into(), ..MessageId::default() }));
    assert_eq!(short(&log.publish(repeat)), ["1 duplicate of 2"]);
    log.pass(61_000);
    assert_eq!(log.machine.remembered_ids(room_id(ROOM)).count(), 0);
}

#[test]
fn a_restored_consumer_keeps_the_jobs_that_it_had_set_aside() {
    let mut log = new_room(Log::newest_shard());
    send(&mut log, "alice", ("first", 1), &[0, 0, 0]);
    let range = SequenceRange { start: 2, end: 4 };
    let saved = SavedConsumer {
        user: "bob".into(),
        name: "work".into(),
        next_sequence: 5,
        set_aside: vec![range],
        skipped: Some(range),
        ..SavedConsumer::default()
    };

    for step in [restore_consumer_request::Step::Hold, restore_consumer_request::Step::Finish] {
        let room_id = room_id(ROOM).to_bytes();
        log.apply(Command::ConsumerRestore(ConsumerRestore {
            room_id,
            consumer: Some(saved.clone()),
            step: step.into(),
        }));
    }

    let restored = log.machine.saved_consumers(room_id(ROOM)).unwrap().remove(0);
    assert_eq!((restored.set_aside, restored.skipped), (saved.set_aside, saved.skipped));
}

#[test]
fn a_copy_vouches_for_no_id_from_before_it_began() {
    let mut log = new_room(Log::newest_shard());
    log.pass(5_000);
    let begun_ms = log.at_ms;
    log.apply(begin("run"));
    log.pass(5_000);
    log.apply(finish());
    assert_eq!(log.machine.ids_since_ms(room_id(ROOM)), begun_ms);
}
