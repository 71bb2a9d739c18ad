//! A work queue keeps the jobs of a consumer that has ended or has skipped them, so that a successor finds them.

use unibus_proto::limits::JOBS_KEPT_FOR_SUCCESSOR;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerAck, ConsumerPut, ConsumerRemove, RoomCreate, RosterAppend};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, RoomPolicy, RoomRole, RosterOp, Settlement};

use crate::common::{Log, Person, room_id};
use crate::consumers::{ROOM, fetch, put, settle_waiting, which};

const KEPT_MS: u64 = JOBS_KEPT_FOR_SUCCESSOR.as_millis() as u64;

/// A queue with jobs at the sequences 2 and 3, and no consumer.
fn waiting_jobs(alice: &Person, bob: &Person) -> Log {
    add_waiting_jobs(Log::newest_shard(), alice, bob)
}

fn add_waiting_jobs(mut log: Log, alice: &Person, bob: &Person) -> Log {
    let mut event = alice.create_event(ROOM, RoomPolicy { persist: true, ..RoomPolicy::default() });
    event.until_acked = Some(true);
    let event = Some(alice.sign(&event));
    log.answer(Command::RoomCreate(RoomCreate {
        event,
        actor: Some(alice.proof()),
        until_acked: true,
        ..Default::default()
    }));
    log.add_member(alice, ROOM, bob, RoomRole::Member);
    log.publish(alice.group(ROOM, "p", 1, &["a", "b"]));
    log
}

/// A queue in which Alice's consumer has finished both jobs, and Bob's consumer `slow` neither.
fn queue(alice: &Person, bob: &Person) -> Log {
    let mut log = waiting_jobs(alice, bob);
    log.answer(put("bob", "slow", ConsumerSettings::default()));
    finish_all(&mut log);
    log
}

/// Lets Alice's consumer `work` finish the jobs that it gets.
fn finish_all(log: &mut Log) {
    log.answer(put("alice", "work", ConsumerSettings::default()));
    for (sequence, _) in fetch(log, 9) {
        settle_waiting(log, sequence, 1, Outcome::Ack);
    }
    log.pass(1_000);
}

/// Creates or resets a consumer at a sequence, for a caller who may not purge.
fn skip_to(log: &mut Log, user: &str, name: &str, next_sequence: u64) {
    let put = ConsumerPut { consumer: which(user, name), next_sequence, keeps_skipped: true, ..Default::default() };
    log.answer(Command::ConsumerPut(ConsumerPut { moves: true, clears: true, ..put }));
    log.pass(1_000);
}

fn has_jobs(log: &Log) -> bool {
    log.machine.room(room_id(ROOM)).unwrap().floor <= 2
}

fn remove_slow(log: &mut Log) {
    log.answer(Command::ConsumerRemove(ConsumerRemove { consumer: which("bob", "slow") }));
}

#[test]
fn the_jobs_of_a_removed_consumer_stay_for_an_hour() {
    let mut log = queue(&Person::new("alice"), &Person::new("bob"));
    remove_slow(&mut log);

    log.pass(KEPT_MS - 1);
    assert!(has_jobs(&log));
    log.pass(1);
    assert!(!has_jobs(&log));
}

#[test]
fn a_successor_of_the_same_name_takes_over_the_jobs() {
    let mut log = queue(&Person::new("alice"), &Person::new("bob"));
    remove_slow(&mut log);
    log.pass(3_000);

    log.answer(put("bob", "slow", ConsumerSettings::default()));
    log.pass(1_000);

    assert_eq!(log.machine.room(room_id(ROOM)).unwrap().vacancies, []);
    log.pass(KEPT_MS);
    assert!(has_jobs(&log));
}

#[test]
fn the_jobs_of_a_removed_member_wait_for_a_command_from_level_14_on() {
    let alice = Person::new("alice");
    let bob = Person::new("bob");
    for level in [13, 14] {
        let mut log = add_waiting_jobs(Log::shard_at(level), &alice, &bob);
        log.answer(put("bob", "slow", ConsumerSettings::default()));
        finish_all(&mut log);
        log.roster(&alice, ROOM, |event| {
            event.set_op(RosterOp::Remove);
            event.subject_user = bob.handle.to_string();
            event.subject_key_fingerprint = bob.fingerprint();
        });
        log.pass(0);

        log.pass(KEPT_MS - 1);
        assert!(has_jobs(&log));
        log.pass(1);
        assert_eq!(has_jobs(&log), level == 14);

        remove_slow(&mut log);
        log.pass(KEPT_MS);
        assert!(!has_jobs(&log));
    }
}

#[test]
fn skipped_jobs_stay_until_another_consumer_has_finished_them() {
    let mut log = waiting_jobs(&Person::new("alice"), &Person::new("bob"));

    skip_to(&mut log, "bob", "slow", 4);
    assert!(has_jobs(&log));

    finish_all(&mut log);
    assert!(!has_jobs(&log));
}

#[test]
fn skipped_jobs_outlast_the_consumer_that_skipped_them() {
    let mut log = waiting_jobs(&Person::new("alice"), &Person::new("bob"));
    skip_to(&mut log, "bob", "slow", 4);

    remove_slow(&mut log);
    log.pass(1_000);
    log.pass(KEPT_MS);

    assert!(has_jobs(&log));
}

#[test]
fn a_reset_over_unacknowledged_jobs_can_be_undone() {
    let mut log = waiting_jobs(&Person::new("alice"), &Person::new("bob"));
    log.answer(put("alice", "work", ConsumerSettings::default()));
    fetch(&mut log, 9);

    skip_to(&mut log, "alice", "work", 4);
    assert!(has_jobs(&log));

    skip_to(&mut log, "alice", "work", 0);
    finish_all(&mut log);
    assert!(!has_jobs(&log));
}

#[test]
fn a_successor_that_skips_the_jobs_does_not_end_their_hour() {
    let mut log = queue(&Person::new("alice"), &Person::new("bob"));
    remove_slow(&mut log);

    skip_to(&mut log, "alice", "slow", 4);

    assert!(has_jobs(&log));
}

#[test]
fn skipping_only_roster_events_holds_nothing_back() {
    let mut log = waiting_jobs(&Person::new("alice"), &Person::new("bob"));

    skip_to(&mut log, "alice", "work", 2);
    finish_all(&mut log);

    assert!(!has_jobs(&log));
}

#[test]
fn jobs_that_are_skipped_after_their_delivery_stay() {
    let mut log = waiting_jobs(&Person::new("alice"), &Person::new("bob"));
    log.answer(put("alice", "work", ConsumerSettings::default()));
    fetch(&mut log, 9);

    let settlements =
        vec![Settlement { first_sequence: 0, count: 3, outcome: Outcome::Ack.into(), ..Default::default() }];
    let skip = ConsumerAck { consumer: which("alice", "work"), settlements, keeps_skipped: true, ..Default::default() };
    log.answer(Command::ConsumerAck(skip));
    settle_waiting(&mut log, 3, 1, Outcome::Ack);
    log.pass(1_000);

    assert!(has_jobs(&log));
}

#[test]
fn messages_that_were_skipped_before_a_room_became_a_queue_stay() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["a", "b"]));
    skip_to(&mut log, "alice", "work", 3);

    let mut event = alice.create_event(ROOM, RoomPolicy { persist: true, ..RoomPolicy::default() });
    event.set_op(RosterOp::Policy);
    event.height = 1;
    event.previous_hash = log.machine.room(room_id(ROOM)).unwrap().roster_hash;
    event.subject.clear();
    event.subject_user.clear();
    event.until_acked = Some(true);
    let event = Some(alice.sign(&event));
    log.answer(Command::RosterAppend(RosterAppend { event, actor: Some(alice.proof()), until_acked: true }));
    log.pass(1_000);

    assert!(log.machine.room(room_id(ROOM)).unwrap().until_acked && has_jobs(&log));
}

#[test]
fn consumers_of_another_user_do_not_end_the_hour() {
    let mut log = queue(&Person::new("alice"), &Person::new("bob"));
    remove_slow(&mut log);

    let consumer = which("alice", "slow");
    log.answer(Command::ConsumerPut(ConsumerPut { consumer, next_sequence: 4, ..ConsumerPut::default() }));
    log.pass(1_000);
    assert!(has_jobs(&log));

    for number in 0..40 {
        let consumer = which("alice", &format!("other-{number}"));
        log.answer(Command::ConsumerPut(ConsumerPut {
            consumer: consumer.clone(),
            next_sequence: 4,
            ..ConsumerPut::default()
        }));
        log.answer(Command::ConsumerRemove(ConsumerRemove { consumer }));
    }

    log.pass(1_000);
    assert!(has_jobs(&log));
}
