//! Consumers over filters: every matching room has the consumer, and the index names the rooms that have work.

use unibus_proto::log::filter_change::Kind;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerRemove, FilterChange};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{Consumer, ConsumerChange, ConsumerSettings, RoomRole, RosterOp};

use crate::common::{Log, Person, room_id};
use crate::consumers::{ROOM, WAIT_MS, consumer, fetch, put, ready_ms, settle_waiting, which};

fn change(kind: Kind, filter: &str, change: ConsumerChange) -> Command {
    Command::FilterChange(FilterChange {
        user: "alice".into(),
        name: "work".into(),
        filter: filter.into(),
        kind: kind.into(),
        change: Some(change),
        ..FilterChange::default()
    })
}

fn put_filter(log: &mut Log) {
    log.apply(change(Kind::Put, "jobs.>", ConsumerChange::default()));
}

fn in_room(log: &Log, subject: &str) -> Option<Consumer> {
    log.machine.consumers(room_id(subject), &"alice".parse().unwrap()).pop()
}

fn has_work(log: &Log) -> Vec<unibus_proto::id::RoomId> {
    let named = (&"alice".parse().unwrap(), &"work".parse().unwrap());
    log.machine.rooms_with_work(named, log.at_ms, 10, |_| true).into_iter().map(|(_, room)| room).collect()
}

#[test]
fn a_later_room_has_the_consumer_from_its_first_message_and_an_older_one_after_its_last() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create("jobs.old"));
    log.publish(alice.group("jobs.old", "p", 1, &["before"]));
    log.at_ms += 1;
    put_filter(&mut log);
    for subject in [ROOM, "other.room"] {
        log.apply(alice.create(subject));
        log.publish(alice.group(subject, "p", 1, &["a", "b"]));
    }

    assert_eq!(has_work(&log), [room_id(ROOM)]);
    assert_eq!(fetch(&mut log, 9), [(1, 1), (2, 1)]);
    assert_eq!(in_room(&log, "jobs.old").unwrap().next_sequence, 2);
    assert_eq!(in_room(&log, "other.room"), None);
}

#[test]
fn a_room_is_in_the_index_exactly_while_a_fetch_finds_something() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    put_filter(&mut log);
    log.apply(alice.create(ROOM));
    assert_eq!(has_work(&log), []);
    log.publish(alice.group(ROOM, "p", 1, &["a"]));
    assert_eq!(has_work(&log), [room_id(ROOM)]);
    fetch(&mut log, 9);
    assert_eq!(has_work(&log), []);
    log.at_ms += WAIT_MS;
    assert_eq!(has_work(&log), [room_id(ROOM)], "its worker's time is up");
    settle_waiting(&mut log, 1, 1, Outcome::Ack);
    assert_eq!(has_work(&log), []);

    log.publish(alice.group(ROOM, "p", 2, &["b"]));
    log.roster(&alice, ROOM, |event| event.set_op(RosterOp::Close));
    log.pass(1);
    assert_eq!(has_work(&log), []);
}

#[test]
fn a_room_of_another_user_gets_the_consumer_with_the_membership() {
    let alice = Person::new("alice");
    let bob = Person::new("bob");
    let mut log = Log::newest_shard();
    put_filter(&mut log);
    log.apply(bob.create(ROOM));
    log.publish(bob.group(ROOM, "p", 1, &["a"]));
    assert_eq!(in_room(&log, ROOM), None);
    log.add_member(&bob, ROOM, &alice, RoomRole::Reader);
    assert!(fetch(&mut log, 9).contains(&(1, 1)));
}

#[test]
fn settings_and_a_pause_cover_existing_and_later_rooms_and_positions_stay() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["a", "b"]));
    log.apply(put("alice", "work", ConsumerSettings { deliveries_max: 7, ..ConsumerSettings::default() }));
    let settings = Some(ConsumerSettings { retry_ms: 5, ..ConsumerSettings::default() });
    log.apply(change(Kind::Put, "jobs.>", ConsumerChange { settings, paused: Some(true), ..Default::default() }));
    log.apply(alice.create("jobs.later"));

    let seen =
        |found: Consumer| (found.paused, found.settings.unwrap().retry_ms, found.settings.unwrap().deliveries_max);
    assert_eq!(seen(consumer(&log)), (true, 5, 7));
    assert_eq!(seen(in_room(&log, "jobs.later").unwrap()), (true, 5, 20));
    assert_eq!(has_work(&log), []);
    log.apply(change(Kind::Change, "jobs.>", ConsumerChange { paused: Some(false), ..ConsumerChange::default() }));
    assert_eq!(fetch(&mut log, 9), [(1, 1), (2, 1)]);
}

#[test]
fn a_consumer_that_is_removed_stays_away_until_the_filter_is_put_again() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    put_filter(&mut log);
    log.apply(alice.create(ROOM));
    log.apply(Command::ConsumerRemove(ConsumerRemove { consumer: which("alice", "work") }));
    log.apply(change(Kind::Change, "jobs.>", ConsumerChange::default()));
    assert_eq!(in_room(&log, ROOM), None);
    put_filter(&mut log);
    assert!(in_room(&log, ROOM).is_some());

    log.apply(change(Kind::Remove, ">", ConsumerChange::default()));
    log.apply(alice.create("jobs.later"));
    assert_eq!((in_room(&log, ROOM), in_room(&log, "jobs.later")), (None, None));
}

#[test]
fn ticks_finish_a_sweep_over_more_rooms_than_one_entry_takes() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    let subjects: Vec<_> = (0..2_100).map(|number| format!("jobs.r{number}")).collect();
    subjects.iter().for_each(|subject| drop(log.apply_unchecked(alice.create(subject))));
    let with_consumer = |log: &Log| subjects.iter().filter(|subject| in_room(log, subject).is_some()).count();

    put_filter(&mut log);
    assert_eq!(with_consumer(&log), 2_000);
    log.pass(0);
    assert_eq!(with_consumer(&log), 2_100);
}

#[test]
fn a_room_keeps_its_consumer_while_another_filter_selects_it() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    put_filter(&mut log);
    log.apply(change(Kind::Put, "jobs.*", ConsumerChange::default()));
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["a"]));

    for _ in 0..2 {
        log.apply(change(Kind::Remove, "jobs.*", ConsumerChange::default()));
    }
    assert_eq!(fetch(&mut log, 9), [(1, 1)]);
    log.apply(change(Kind::Remove, "jobs.>", ConsumerChange::default()));
    assert_eq!(in_room(&log, ROOM), None);
}

#[test]
fn a_running_job_keeps_its_ack_wait_when_that_of_its_filter_is_lowered() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    put_filter(&mut log);
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["a"]));
    assert_eq!(fetch(&mut log, 9), [(1, 1)]);

    let settings = Some(ConsumerSettings { ack_wait_ms: 5_000, ..ConsumerSettings::default() });
    log.apply(change(Kind::Change, "jobs.>", ConsumerChange { settings, ..ConsumerChange::default() }));
    log.pass(WAIT_MS / 3);
    assert_eq!(consumer(&log).settings.unwrap().ack_wait_ms, 5_000);

    settle_waiting(&mut log, 1, 1, Outcome::InProgress);
    assert_eq!(ready_ms(&log), log.at_ms + WAIT_MS);
}
