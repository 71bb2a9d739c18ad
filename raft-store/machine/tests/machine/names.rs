//! One name in one room is one queue, and one worker gets at most half of its jobs.

use unibus_machine::level::QUEUE_NAMES_LEVEL;
use unibus_proto::code::ErrorCode;
use unibus_proto::log::filter_change::Kind;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerFetch, ConsumerHandOver, ConsumerRemove, ConsumerRestore, FeatureLevel, FilterChange};
use unibus_proto::v1::restore_consumer_request::Step;
use unibus_proto::v1::{ConsumerChange, ConsumerSettings, RoomRole, SavedConsumer};

use crate::common::{Log, Person, room_id};
use crate::consumers::{ROOM, WAIT_MS, handed_out, put, which};

fn raise(log: &mut Log, level: u32) {
    log.answer(Command::FeatureLevel(FeatureLevel { level }));
}

/// Creates a room of alice, in which bob is a member.
fn create_room(log: &mut Log) {
    let alice = Person::new("alice");
    log.apply(alice.create(ROOM));
    log.add_member(&alice, ROOM, &Person::new("bob"), RoomRole::Member);
}

fn put_filter(log: &mut Log, user: &str, joins_queues: bool) {
    log.apply(Command::FilterChange(FilterChange {
        user: user.into(),
        name: "work".into(),
        filter: "jobs.>".into(),
        kind: Kind::Put.into(),
        change: Some(ConsumerChange { joins_queues: Some(joins_queues), ..ConsumerChange::default() }),
        ..FilterChange::default()
    }));
}

fn creators(log: &Log) -> Vec<String> {
    log.machine.consumers_of_all(room_id(ROOM)).into_iter().map(|consumer| consumer.user).collect()
}

fn meant_by(log: &Log, user: &str) -> Vec<String> {
    let owners = log.machine.consumer_owners(room_id(ROOM), &user.parse().unwrap(), &"work".parse().unwrap());
    owners.iter().map(ToString::to_string).collect()
}

#[test]
fn a_second_user_cannot_create_a_consumer_of_the_same_name() {
    let mut log = Log::newest_shard();
    create_room(&mut log);
    log.apply(put("alice", "work", ConsumerSettings::default()));

    let refusal = log.refused(put("bob", "work", ConsumerSettings::default()));

    assert_eq!(refusal.error_code(), ErrorCode::AlreadyExists);
    assert_eq!(meant_by(&log, "bob"), ["alice"]);
}

#[test]
fn twins_of_an_earlier_level_stay_separate() {
    let mut log = Log::shard();
    raise(&mut log, QUEUE_NAMES_LEVEL - 1);
    create_room(&mut log);
    for user in ["alice", "bob"] {
        log.apply(put(user, "work", ConsumerSettings::default()));
    }

    raise(&mut log, QUEUE_NAMES_LEVEL);
    log.apply(put("bob", "work", ConsumerSettings::default()));

    assert_eq!(meant_by(&log, "alice"), ["alice"]);
    assert_eq!(meant_by(&log, "bob"), ["bob"]);
    assert_eq!(meant_by(&log, "carol"), ["alice", "bob"]);

    let hand_over =
        ConsumerHandOver { consumer: which("bob", "work"), successor: "alice".into(), actor: "alice".into() };
    assert!(
        log.refused(Command::ConsumerHandOver(hand_over)).message.contains("both bob and alice have a consumer work")
    );
}

#[test]
fn two_filters_give_a_later_room_one_consumer_unless_both_are_older_or_one_joins_queues() {
    let cases: [(u32, bool, &[&str]); 3] = [
        (QUEUE_NAMES_LEVEL, false, &["alice"]),
        (QUEUE_NAMES_LEVEL - 1, false, &["alice", "bob"]),
        (QUEUE_NAMES_LEVEL, true, &["alice", "bob"]),
    ];
    for (level, joins_queues, expected) in cases {
        let mut log = Log::shard();
        raise(&mut log, level);
        put_filter(&mut log, "alice", false);
        put_filter(&mut log, "bob", joins_queues);

        raise(&mut log, QUEUE_NAMES_LEVEL);
        create_room(&mut log);

        assert_eq!(creators(&log), expected, "level {level}, joins queues: {joins_queues}");
    }
}

#[test]
fn a_filter_that_was_kept_out_gets_the_name_once_it_is_free() {
    let mut log = Log::newest_shard();
    create_room(&mut log);
    log.apply(put("alice", "work", ConsumerSettings::default()));
    put_filter(&mut log, "bob", false);
    assert_eq!(creators(&log), ["alice"]);

    log.apply(Command::ConsumerRemove(ConsumerRemove { consumer: which("alice", "work") }));

    assert_eq!(creators(&log), ["bob"]);
}

#[test]
fn a_restored_consumer_makes_no_twin_of_one_that_a_worker_has_created() {
    let mut log = Log::newest_shard();
    create_room(&mut log);
    put_filter(&mut log, "bob", false);
    let restore = |user: &str, step: Step| {
        let consumer = Some(SavedConsumer { user: user.into(), name: "work".into(), ..SavedConsumer::default() });
        Command::ConsumerRestore(ConsumerRestore { room_id: room_id(ROOM).to_bytes(), consumer, step: step.into() })
    };

    log.apply(restore("alice", Step::Hold));
    assert_eq!(creators(&log), ["bob"]);
    log.apply(restore("alice", Step::Replace));
    assert_eq!(creators(&log), ["alice"]);
    log.apply(restore("bob", Step::Replace));
    assert_eq!(creators(&log), ["alice", "bob"], "the backup has twins");
}

#[test]
fn a_worker_gets_at_most_half_of_the_leases() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["job"; 20]));
    log.apply(put("alice", "work", ConsumerSettings { unacked_max: 5, ..ConsumerSettings::default() }));
    let fetch = |log: &mut Log, worker_id, count_max| {
        let consumer = which("alice", "work");
        let fetch = ConsumerFetch { consumer, count_max, worker_id: Some(worker_id), ..ConsumerFetch::default() };
        handed_out(log, Command::ConsumerFetch(fetch)).len()
    };
    let ready_ms = |log: &Log, worker_id| {
        log.machine.fetch_ready_ms(room_id(ROOM), (&alice.handle, &"work".parse().unwrap()), 0, worker_id).unwrap()
    };

    assert_eq!([fetch(&mut log, 7, 2), fetch(&mut log, 7, 9), fetch(&mut log, 7, 9)], [2, 1, 0]);
    assert!(ready_ms(&log, 7) > log.at_ms, "the worker waits instead of fetching again");
    assert_eq!(ready_ms(&log, 8), 0);
    assert_eq!(fetch(&mut log, 8, 9), 2);

    log.at_ms += 2 * WAIT_MS;
    assert_eq!(fetch(&mut log, 0, 9), 3, "a single batch gets half of the expired leases too");
}
