//! A work queue keeps the jobs of a consumer that has ended, so that a successor finds them.

use unibus_proto::limits::JOBS_KEPT_FOR_SUCCESSOR;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerRemove, RoomCreate};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, RoomPolicy, RoomRole, RosterOp};

use crate::common::{Log, Person, room_id};
use crate::consumers::{ROOM, fetch, put, settle_waiting, which};

const KEPT_MS: u64 = JOBS_KEPT_FOR_SUCCESSOR.as_millis() as u64;

/// A queue with jobs at the sequences 2 and 3. Alice's consumer has finished both, and Bob's consumer `slow` neither.
fn queue(alice: &Person, bob: &Person) -> Log {
    let mut log = Log::newest_shard();
    let mut event = alice.create_event(ROOM, RoomPolicy { persist: true, ..RoomPolicy::default() });
    event.until_acked = Some(true);
    let event = Some(alice.sign(&event));
    log.answer(Command::RoomCreate(RoomCreate { event, actor: Some(alice.proof()), until_acked: true }));
    log.add_member(alice, ROOM, bob, RoomRole::Member);
    log.answer(put("alice", "work", ConsumerSettings::default()));
    log.answer(put("bob", "slow", ConsumerSettings::default()));
    log.publish(alice.group(ROOM, "p", 1, &["a", "b"]));
    for (sequence, _) in fetch(&mut log, 9) {
        settle_waiting(&mut log, sequence, 1, Outcome::Ack);
    }
    log.pass(1_000);
    log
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

    log.answer(put("alice", "slow", ConsumerSettings::default()));
    log.pass(1_000);

    assert_eq!(log.machine.room(room_id(ROOM)).unwrap().vacancies, []);
    log.pass(KEPT_MS);
    assert!(has_jobs(&log));
}

#[test]
fn the_jobs_of_a_removed_member_stay_for_an_hour() {
    let alice = Person::new("alice");
    let bob = Person::new("bob");
    let mut log = queue(&alice, &bob);
    log.roster(&alice, ROOM, |event| {
        event.set_op(RosterOp::Remove);
        event.subject_user = bob.handle.to_string();
        event.subject_key_fingerprint = bob.fingerprint();
    });
    log.pass(0);

    log.pass(KEPT_MS - 1);
    assert!(has_jobs(&log));
    log.pass(1);
    assert!(!has_jobs(&log));
}
