//! Consumers: every message is handed out until it is acknowledged, and to one worker at a time.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use prost::Message as _;
use unibus_machine::key::Key;
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::CONSUMERS_PER_USER_MAX;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply as CommandReply;
use unibus_proto::log::{ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRef, ConsumerRemove, EntryKeys, RoomPurge};
use unibus_proto::row::{ConsumerRow, UnackedRun};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{Consumer, ConsumerSettings, FailureReason, RoomRole, Settlement};

use crate::common::{Log, Person, room_id};

pub const ROOM: &str = "jobs.in";
pub const WAIT_MS: u64 = 30_000;

/// A shard with a room of alice's that holds `messages` messages, at the sequences from 1 on.
fn shard(alice: &Person, messages: usize) -> Log {
    let mut log = Log::shard();
    log.apply(alice.create(ROOM));
    if messages > 0 {
        log.publish(alice.group(ROOM, "p", 1, &vec!["job"; messages]));
    }
    log
}

pub fn which(user: &str, name: &str) -> Option<ConsumerRef> {
    Some(ConsumerRef { room_id: room_id(ROOM).to_bytes(), user: user.into(), name: name.into() })
}

pub fn put(user: &str, name: &str, settings: ConsumerSettings) -> Command {
    Command::ConsumerPut(ConsumerPut {
        consumer: which(user, name),
        settings: Some(settings),
        next_sequence: 1,
        ..ConsumerPut::default()
    })
}

fn fetch_of(user: &str, count_max: u32) -> Command {
    Command::ConsumerFetch(ConsumerFetch { consumer: which(user, "work"), count_max, keys: None, ..Default::default() })
}

/// Fetches entries. Returns their sequences, each with its number of deliveries.
pub fn fetch(log: &mut Log, count_max: u32) -> Vec<(u64, u32)> {
    handed_out(log, fetch_of("alice", count_max))
}

/// Fetches from a consumer with a key, where `keys` are those of the entries from 1 on.
pub fn fetch_in_order(log: &mut Log, count_max: u32, keys: &[u64]) -> Vec<(u64, u32)> {
    let keys = Some(EntryKeys { header: "host".into(), first_sequence: 1, hashes: keys.to_vec() });
    handed_out(
        log,
        Command::ConsumerFetch(ConsumerFetch {
            consumer: which("alice", "work"),
            count_max,
            keys,
            ..Default::default()
        }),
    )
}

pub fn handed_out(log: &mut Log, fetch: Command) -> Vec<(u64, u32)> {
    let CommandReply::Fetched(fetched) = log.answer(fetch) else { panic!("not fetched") };
    let each = |run: &unibus_proto::log::HandedOut| {
        let deliveries = run.deliveries;
        (run.first_sequence..run.first_sequence + u64::from(run.count)).map(move |at| (at, deliveries))
    };
    fetched.runs.iter().flat_map(each).collect()
}

fn settle(log: &mut Log, first_sequence: u64, count: u32, outcome: Outcome) {
    tell(log, Settlement { first_sequence, count, outcome: outcome.into(), ..Settlement::default() });
}

/// Settles entries as nodes do from feature level 5 on.
pub fn settle_waiting(log: &mut Log, first_sequence: u64, count: u32, outcome: Outcome) {
    tell(log, Settlement { first_sequence, count, outcome: outcome.into(), waits: true, ..Settlement::default() });
}

fn tell(log: &mut Log, settlement: Settlement) {
    let ack = ConsumerAck {
        consumer: which("alice", "work"),
        settlements: vec![settlement],
        reasons: vec![],
        ..Default::default()
    };
    assert!(matches!(log.answer(Command::ConsumerAck(ack)), CommandReply::Done(_)));
}

pub fn ready_ms(log: &Log) -> u64 {
    let name = "work".parse().unwrap();
    log.machine.consumer_ready_ms(room_id(ROOM), &"alice".parse().unwrap(), &name).unwrap()
}

fn change(named: ConsumerSettings, next_sequence: u64, moves: bool) -> Command {
    let (consumer, settings) = (which("alice", "work"), Some(named));
    let keeps_unset = true;
    Command::ConsumerPut(ConsumerPut { consumer, settings, next_sequence, keeps_unset, moves, ..Default::default() })
}

pub fn consumer(log: &Log) -> Consumer {
    log.machine.consumers(room_id(ROOM), &"alice".parse().unwrap()).pop().unwrap()
}

#[test]
fn a_message_belongs_to_one_until_it_is_acknowledged_or_his_time_is_up() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 5);
    log.apply(put("alice", "work", ConsumerSettings::default()));
    assert_eq!(fetch(&mut log, 2), [(1, 1), (2, 1)]);
    assert_eq!(fetch(&mut log, 9), [(3, 1), (4, 1), (5, 1)]);
    assert_eq!(fetch(&mut log, 9), []);
    settle(&mut log, 2, 1, Outcome::Ack);
    settle(&mut log, 4, 0, Outcome::Ack);
    log.at_ms += WAIT_MS - 1;
    settle(&mut log, 5, 1, Outcome::InProgress);
    assert_eq!(fetch(&mut log, 9), []);
    log.at_ms += 1;
    assert_eq!(fetch(&mut log, 9), [(1, 2), (3, 2)], "what was not acknowledged comes again");
    log.at_ms += WAIT_MS;
    assert_eq!(fetch(&mut log, 1), [(1, 3)]);
    settle(&mut log, 1, 9, Outcome::Ack);
    let done = consumer(&log);
    assert_eq!((done.unacked, done.acked_to, done.next_sequence), (0, 6, 6));
}

/// Gives a shard a consumer with the default settings, whose worker holds the first of two messages.
fn with_running_job(mut log: Log) -> Log {
    let alice = Person::new("alice");
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["a", "b"]));
    log.apply(put("alice", "work", ConsumerSettings::default()));
    let fetch = ConsumerFetch { consumer: which("alice", "work"), count_max: 1, fetch_id: 7, ..Default::default() };
    assert_eq!(handed_out(&mut log, Command::ConsumerFetch(fetch)), [(1, 1)]);
    log
}

fn set_ack_wait(log: &mut Log, ack_wait_ms: u64) {
    log.apply(change(ConsumerSettings { ack_wait_ms, ..ConsumerSettings::default() }, 0, false));
}

#[test]
fn a_lower_ack_wait_applies_from_the_next_delivery_of_each_message() {
    let mut log = with_running_job(Log::newest_shard());
    set_ack_wait(&mut log, 10_000);
    set_ack_wait(&mut log, 5_000);

    assert_eq!(fetch(&mut log, 9), [(2, 1)]);
    settle_waiting(&mut log, 1, 2, Outcome::InProgress);
    assert_eq!(ready_ms(&log), log.at_ms + 5_000, "the second message was delivered after the change");
    settle_waiting(&mut log, 2, 1, Outcome::Ack);
    for _ in 0..2 {
        log.at_ms += WAIT_MS / 3;
        assert_eq!(fetch(&mut log, 9), []);
        settle_waiting(&mut log, 1, 1, Outcome::InProgress);
        assert_eq!(ready_ms(&log), log.at_ms + WAIT_MS);
    }

    log.at_ms += WAIT_MS;
    assert_eq!(fetch(&mut log, 9), [(1, 2)]);
    settle_waiting(&mut log, 1, 1, Outcome::InProgress);
    assert_eq!(ready_ms(&log), log.at_ms + 5_000);
}

#[test]
fn a_fetch_that_is_still_downloading_keeps_its_ack_wait() {
    let mut log = with_running_job(Log::newest_shard());
    assert_eq!(fetch(&mut log, 9), [(2, 1)]);
    settle_waiting(&mut log, 2, 1, Outcome::Ack);
    set_ack_wait(&mut log, 5_000);

    log.at_ms += WAIT_MS / 3;
    log.apply(Command::ConsumerAck(ConsumerAck {
        consumer: which("alice", "work"),
        fetch_id: 7,
        ..Default::default()
    }));
    assert_eq!(ready_ms(&log), log.at_ms + WAIT_MS);
}

#[test]
fn a_renewal_grants_the_present_ack_wait_if_it_is_higher_or_a_replica_may_be_older() {
    for (log, ack_wait_ms) in [(Log::newest_shard(), 2 * WAIT_MS), (Log::shard_at(13), 5_000)] {
        let mut log = with_running_job(log);
        assert_eq!(fetch(&mut log, 9), [(2, 1)]);
        set_ack_wait(&mut log, 10_000);
        set_ack_wait(&mut log, ack_wait_ms);

        settle_waiting(&mut log, 1, 2, Outcome::InProgress);
        assert_eq!(ready_ms(&log), log.at_ms + ack_wait_ms);
    }
}

#[test]
fn what_is_given_back_waits_longer_each_time_and_is_dead_in_the_end() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 2);
    let settings = ConsumerSettings { deliveries_max: 3, retry_ms: 100, unacked_max: 1, ..ConsumerSettings::default() };
    log.apply(put("alice", "work", settings));
    assert_eq!(fetch(&mut log, 1), [(1, 1)]);
    for (deliveries, pause) in [(2, 100), (3, 200)] {
        settle(&mut log, 1, 1, Outcome::Nak);
        log.at_ms += pause - 1;
        assert_eq!(fetch(&mut log, 1), []);
        log.at_ms += 1;
        assert_eq!(fetch(&mut log, 1), [(1, deliveries)]);
    }
    settle(&mut log, 1, 1, Outcome::Nak);
    log.at_ms += 400;
    assert_eq!(fetch(&mut log, 1), [(2, 1)], "three were enough");
    assert_eq!((consumer(&log).dead, consumer(&log).dead_sequences), (1, vec![1]));
    settle(&mut log, 2, 1, Outcome::Term);
    assert_eq!((consumer(&log).dead, consumer(&log).unacked), (2, 0));
    log.at_ms += 100 * WAIT_MS;
    assert_eq!(fetch(&mut log, 9), []);
    settle(&mut log, 1, 1, Outcome::Nak);
    assert_eq!(fetch(&mut log, 9), [(1, 1)], "it begins anew");
    settle(&mut log, 1, 1, Outcome::Release);
    assert_eq!(fetch(&mut log, 9), [(1, 1)], "nobody had looked at it");
}

#[test]
fn no_more_is_handed_out_than_may_be_unacknowledged() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 9);
    log.apply(put("alice", "work", ConsumerSettings { unacked_max: 3, ..ConsumerSettings::default() }));
    assert_eq!(fetch(&mut log, 9).len(), 3);
    assert_eq!(fetch(&mut log, 9), []);
    settle(&mut log, 2, 1, Outcome::Ack);
    assert_eq!(fetch(&mut log, 9), [(4, 1)]);
}

#[test]
fn what_waits_for_another_delivery_does_not_hold_up_the_others() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 6);
    log.apply(put(
        "alice",
        "work",
        ConsumerSettings { unacked_max: 2, retry_ms: 1_000, ..ConsumerSettings::default() },
    ));
    for sequence in 1..=4 {
        assert_eq!(fetch(&mut log, 1), [(sequence, 1)]);
        settle_waiting(&mut log, sequence, 1, Outcome::Nak);
        assert_eq!(ready_ms(&log), 0, "the next one is there");
    }
    let state = consumer(&log);
    assert_eq!((state.unacked, state.waiting, state.retry_at_ms), (4, 4, log.at_ms + 1_000));

    assert_eq!(fetch(&mut log, 9), [(5, 1), (6, 1)]);
    log.at_ms += 1_000;
    assert_eq!(fetch(&mut log, 9), [], "two are in hand, which is the most");
    assert_eq!(ready_ms(&log), log.at_ms - 1_000 + WAIT_MS, "what is due has to wait for a free hand");
    settle_waiting(&mut log, 5, 1, Outcome::Ack);
    assert_eq!(fetch(&mut log, 9), [(1, 2)]);
}

#[test]
fn messages_that_fail_at_every_try_do_not_keep_a_slow_worker_from_the_others() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 51);
    log.apply(put("alice", "work", ConsumerSettings { retry_ms: 1, ..ConsumerSettings::default() }));
    let mut tries = 0;
    loop {
        // Longer than any pause so far, so everything that failed is due again.
        log.at_ms += 100_001;
        let [(sequence, _)] = fetch(&mut log, 1)[..] else { panic!("one at a time") };
        if sequence == 51 {
            break;
        }
        settle_waiting(&mut log, sequence, 1, Outcome::Nak);
        tries += 1;
    }
    assert!(tries <= 100, "{tries} tries of 50 that fail");
}

#[test]
fn what_was_given_back_untried_keeps_its_place() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 9);
    log.apply(put("alice", "work", ConsumerSettings::default()));
    for first in [1, 2, 3, 4] {
        log.at_ms += 1;
        assert_eq!(fetch(&mut log, 2), [(first, 1), (first + 1, 1)]);
        settle_waiting(&mut log, first, 1, Outcome::Ack);
        settle_waiting(&mut log, first + 1, 1, Outcome::Release);
    }
}

#[test]
fn while_too_many_wait_nothing_new_is_handed_out() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 0);
    for first_number in (1..1_200).step_by(200) {
        log.publish(alice.group(ROOM, "p", first_number, &["job"; 200]));
    }
    log.apply(put("alice", "work", ConsumerSettings::default()));
    let mut tried = 0;
    while let [(first, _), .., (last, _)] = fetch(&mut log, 256)[..] {
        settle_waiting(&mut log, first, (last + 1 - first) as u32, Outcome::Nak);
        tried = last;
    }
    let state = consumer(&log);
    assert_eq!((tried, state.waiting, state.next_sequence), (1_024, 1_024, 1_025));
    assert_eq!(ready_ms(&log), state.retry_at_ms, "not before the first of them is due");
    log.at_ms = state.retry_at_ms;
    assert_eq!(fetch(&mut log, 1), [(1, 2)]);
    settle_waiting(&mut log, 1, 1, Outcome::Ack);
    assert_eq!(log.machine.check(), Ok(()));
}

#[test]
fn what_nobody_could_look_at_comes_later_and_is_never_dead() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 1);
    log.apply(put("alice", "work", ConsumerSettings { deliveries_max: 1, ..ConsumerSettings::default() }));
    for _ in 0..3 {
        assert_eq!(fetch(&mut log, 9), [(1, 1)]);
        let outcome = Outcome::Release.into();
        tell(&mut log, Settlement { first_sequence: 1, count: 1, outcome, delay_ms: 10_000, waits: true, lease_id: 0 });
        log.at_ms += 9_999;
        assert_eq!(fetch(&mut log, 9), []);
        log.at_ms += 1;
    }
}

/// Replicas of two versions apply the same log while a cluster is upgraded.
#[test]
fn p14_entries_from_before_level_5_give_the_rows_that_they_gave() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 9);
    log.apply(put(
        "alice",
        "work",
        ConsumerSettings { unacked_max: 3, deliveries_max: 2, ..ConsumerSettings::default() },
    ));
    assert_eq!(fetch(&mut log, 9), [(1, 1), (2, 1), (3, 1)]);
    settle(&mut log, 1, 2, Outcome::Nak);
    settle(&mut log, 3, 1, Outcome::Release);
    assert_eq!(fetch(&mut log, 9), [(3, 1)], "what was given back counts as handed out");
    log.at_ms += 1_000;
    settle(&mut log, 3, 1, Outcome::InProgress);
    assert_eq!(fetch(&mut log, 1), [(1, 2)]);
    settle(&mut log, 1, 1, Outcome::Term);
    log.apply(put("alice", "work", ConsumerSettings { unacked_max: 4, ..ConsumerSettings::default() }));
    assert_eq!(fetch(&mut log, 9), [(2, 2), (4, 1), (5, 1)]);

    let run = |first_sequence, count, deliveries, due_ms| UnackedRun {
        first_sequence,
        count,
        deliveries,
        due_ms,
        ..UnackedRun::default()
    };
    let dead = UnackedRun { dead: true, ..run(1, 1, 2, 0) };
    let settings = ConsumerSettings { ack_wait_ms: WAIT_MS, deliveries_max: 20, unacked_max: 4, retry_ms: 1_000 };
    let row = ConsumerRow {
        settings: Some(settings),
        next_sequence: 6,
        unacked: vec![dead, run(2, 1, 2, 32_000), run(3, 3, 1, 32_000)],
        missed: 0,
        created_ms: 1_000,
        ..ConsumerRow::default()
    };
    let stored = log.machine.rows().get(&Key::Consumer(room_id(ROOM), "alice", "work").encode()).unwrap();
    assert_eq!(stored, row.encode_to_vec());

    settle(&mut log, 3, 3, Outcome::Ack);
    log.at_ms = 62_001;
    assert_eq!(fetch(&mut log, 1), [(2, 3)], "what is due goes first, whatever the time");
}

#[test]
fn only_the_named_settings_change() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 3);
    let first = ConsumerSettings { ack_wait_ms: 5_000, deliveries_max: 3, unacked_max: 7, retry_ms: 900 };
    log.apply(put("alice", "work", first));
    assert_eq!(fetch(&mut log, 1), [(1, 1)]);
    log.apply(change(ConsumerSettings { retry_ms: 50, ..ConsumerSettings::default() }, 3, false));
    let changed = consumer(&log);
    assert_eq!(changed.settings, Some(ConsumerSettings { retry_ms: 50, ..first }));
    assert_eq!(changed.next_sequence, 2, "it stays where it is");
}

#[test]
fn a_consumer_that_is_moved_says_from_where_and_loses_no_work_before_that() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 9);
    log.apply(put("alice", "work", ConsumerSettings::default()));
    assert_eq!(fetch(&mut log, 6).len(), 6);
    settle(&mut log, 1, 1, Outcome::Ack);
    settle(&mut log, 2, 1, Outcome::Term);
    let go_to = |log: &mut Log, to| {
        let CommandReply::Consumer(answer) = log.answer(change(ConsumerSettings::default(), to, true)) else {
            panic!("put")
        };
        let consumer = answer.consumer.unwrap();
        (answer.created, answer.moved_from, consumer.next_sequence, consumer.unacked, consumer.dead)
    };
    assert_eq!(go_to(&mut log, 4), (false, Some(7), 4, 1, 1));
    assert_eq!(fetch(&mut log, 2), [(4, 1), (5, 1)], "handed out anew");
    assert_eq!(go_to(&mut log, 1_000), (false, Some(6), 10, 3, 1), "no further than to the end");
    assert_eq!(go_to(&mut log, 0), (false, Some(10), 0, 0, 0));
    assert_eq!(log.machine.check(), Ok(()));
}

#[test]
fn a_consumer_is_its_users_and_only_while_he_may_read() {
    let (alice, bob) = (Person::new("alice"), Person::new("bob"));
    let mut log = shard(&alice, 3);
    assert_eq!(log.refused(fetch_of("alice", 1)).error_code(), ErrorCode::ConsumerNotFound);
    assert_eq!(log.refused(put("bob", "work", ConsumerSettings::default())).error_code(), ErrorCode::RoomNotFound);
    log.add_member(&alice, ROOM, &bob, RoomRole::Reader);
    log.apply(put("bob", "work", ConsumerSettings::default()));
    assert_eq!(
        log.refused(fetch_of("alice", 1)).error_code(),
        ErrorCode::ConsumerNotFound,
        "the consumer is the other user's"
    );
    assert!(matches!(log.answer(fetch_of("bob", 1)), CommandReply::Fetched(fetched) if fetched.runs.len() == 1));
    log.roster(&alice, ROOM, |event| {
        event.set_op(unibus_proto::v1::RosterOp::Remove);
        event.subject_user = "bob".into();
    });
    assert_eq!(log.refused(fetch_of("bob", 1)).error_code(), ErrorCode::RoomNotFound);
}

#[test]
fn settings_have_bounds_and_a_user_has_so_many_consumers() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 0);
    for wrong in [
        ConsumerSettings { ack_wait_ms: 999, ..ConsumerSettings::default() },
        ConsumerSettings { deliveries_max: 1_001, ..ConsumerSettings::default() },
        ConsumerSettings { unacked_max: 1_025, ..ConsumerSettings::default() },
        ConsumerSettings { retry_ms: 3_600_001, ..ConsumerSettings::default() },
    ] {
        assert_eq!(log.refused(put("alice", "work", wrong)).error_code(), ErrorCode::Invalid);
    }
    assert_eq!(log.refused(put("alice", "No Name", ConsumerSettings::default())).error_code(), ErrorCode::Invalid);
    for number in 0..CONSUMERS_PER_USER_MAX {
        log.apply(put("alice", &format!("c{number}"), ConsumerSettings::default()));
    }
    assert_eq!(log.refused(put("alice", "more", ConsumerSettings::default())).error_code(), ErrorCode::QuotaExceeded);
    log.apply(Command::ConsumerRemove(ConsumerRemove { consumer: which("alice", "c7") }));
    let CommandReply::Consumer(made) = log.answer(put("alice", "more", ConsumerSettings::default())) else {
        panic!("made")
    };
    assert!(made.created);
    let CommandReply::Consumer(again) = log.answer(put("alice", "more", ConsumerSettings::default())) else {
        panic!("again")
    };
    assert_eq!((again.created, again.consumer), (false, made.consumer));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 64, ..ProptestConfig::default() })]

    /// For any schedule: nobody is handed an entry that another worker still holds, no acknowledged entry
    /// comes again, and in the end every entry was handed out.
    #[test]
    fn nothing_is_lost_and_nothing_acknowledged_comes_again(
        steps in prop::collection::vec((0..6u8, 0..40u64, 1..6u32, 0..40_000u64), 1..60), waits: bool,
    ) {
        let settle = if waits { settle_waiting } else { settle };
        let alice = Person::new("alice");
        let mut log = shard(&alice, 40);
        let settings = ConsumerSettings { unacked_max: 12, deliveries_max: 1_000, ..ConsumerSettings::default() };
        log.apply(put("alice", "work", settings));
        // Entries that are handed out and not acknowledged, each with the time until which a worker holds it.
        let (mut held, mut acked) = (BTreeMap::new(), BTreeSet::new());
        for (what, at, count, pause) in steps {
            let range = at..at + u64::from(count);
            match what {
                0 | 1 => {
                    for (sequence, _) in fetch(&mut log, count) {
                        let until = held.insert(sequence, log.at_ms + WAIT_MS);
                        prop_assert!(until.is_none_or(|until| until <= log.at_ms), "{} is another's", sequence);
                        prop_assert!(!acked.contains(&sequence), "{} was acknowledged", sequence);
                    }
                }
                2 => {
                    settle(&mut log, at, count, Outcome::Ack);
                    acked.extend(held.range(range.clone()).map(|(sequence, _)| *sequence));
                    held.retain(|sequence, _| !range.contains(sequence));
                }
                3 | 4 => {
                    settle(&mut log, at, count, if what == 3 { Outcome::Nak } else { Outcome::Release });
                    held.range_mut(range).for_each(|(_, until)| *until = 0);
                }
                _ => log.at_ms += pause,
            }
            prop_assert_eq!(log.machine.check(), Ok(()));
        }
        for _ in 0..200 {
            log.at_ms += 3_600_000;
            for (sequence, _) in fetch(&mut log, 9) {
                acked.insert(sequence);
                settle(&mut log, sequence, 1, Outcome::Ack);
            }
        }
        prop_assert_eq!(acked, (1..=40).collect());
    }
}

#[test]
fn a_paused_consumer_hands_out_nothing_and_loses_nothing() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 3);
    log.apply(put("alice", "work", ConsumerSettings::default()));
    assert_eq!(fetch(&mut log, 1), [(1, 1)]);
    let pause = |paused| {
        let (consumer, must_exist) = (which("alice", "work"), true);
        let paused = Some(paused);
        Command::ConsumerPut(ConsumerPut { consumer, keeps_unset: true, paused, must_exist, ..Default::default() })
    };
    log.apply(pause(true));
    assert_eq!((fetch(&mut log, 9), ready_ms(&log), consumer(&log).paused), (vec![], u64::MAX, true));
    settle(&mut log, 1, 1, Outcome::Ack);
    assert_eq!((consumer(&log).next_sequence, consumer(&log).unacked), (2, 0));
    log.apply(pause(false));
    assert_eq!((ready_ms(&log), fetch(&mut log, 9)), (0, vec![(2, 1), (3, 1)]));
    let other = ConsumerPut { consumer: which("alice", "other"), must_exist: true, ..Default::default() };
    assert_eq!(log.refused(Command::ConsumerPut(other)).error_code(), ErrorCode::ConsumerNotFound);
}

#[test]
fn a_reset_begins_anew_and_keeps_what_is_dead_with_its_reason() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 6);
    log.apply(put("alice", "work", ConsumerSettings { deliveries_max: 2, ..ConsumerSettings::default() }));
    assert_eq!(fetch(&mut log, 4).len(), 4);
    let failed = |outcome: Outcome, sequence, reason: &str| {
        let settlement = Settlement { first_sequence: sequence, outcome: outcome.into(), ..Settlement::default() };
        let reasons = vec![FailureReason { sequence, reason: reason.into() }];
        Command::ConsumerAck(ConsumerAck {
            consumer: which("alice", "work"),
            settlements: vec![settlement],
            reasons,
            ..Default::default()
        })
    };
    log.apply(failed(Outcome::Term, 1, "exit code 2"));
    log.apply(failed(Outcome::Nak, 2, "it may still work"));
    let dead = |log: &Log| {
        let name = "work".parse().unwrap();
        let found = log.machine.dead_messages(room_id(ROOM), &"alice".parse().unwrap(), &name).unwrap();
        found.into_iter().map(|dead| (dead.sequence, dead.deliveries, dead.reason)).collect::<Vec<_>>()
    };
    assert_eq!(dead(&log), [(1, 1, "exit code 2".to_string())]);
    log.at_ms += 1_000;
    assert_eq!(fetch(&mut log, 1), [(2, 2)]);
    log.apply(failed(Outcome::Nak, 2, &"x".repeat(1_000)));
    log.at_ms += 10_000;
    assert_eq!(fetch(&mut log, 1), [(5, 1)], "2 was delivered as often as allowed");
    assert_eq!(dead(&log)[1], (2, 2, "x".repeat(200)), "its last reason, shortened");

    let reset = |next_sequence| {
        let (consumer, moves, clears) = (which("alice", "work"), true, true);
        Command::ConsumerPut(ConsumerPut {
            consumer,
            next_sequence,
            keeps_unset: true,
            moves,
            clears,
            ..Default::default()
        })
    };
    log.apply(reset(7));
    let state = consumer(&log);
    assert_eq!((state.unacked, state.dead, state.next_sequence), (0, 2, 7), "3 to 5 are forgotten");
    log.apply(reset(2));
    assert_eq!(dead(&log).len(), 1, "2 is delivered anew");
    assert_eq!(fetch(&mut log, 9), [(2, 1), (3, 1), (4, 1), (5, 1), (6, 1)]);
    settle(&mut log, 1, 1, Outcome::Nak);
    assert_eq!((dead(&log), fetch(&mut log, 9)), (vec![], vec![(1, 1)]), "a dead one is tried again");
}

fn put_in_order(log: &mut Log, settings: ConsumerSettings) {
    let put = ConsumerPut { consumer: which("alice", "work"), next_sequence: 1, ..ConsumerPut::default() };
    log.apply(Command::ConsumerPut(ConsumerPut { settings: Some(settings), key_header: "host".into(), ..put }));
}

#[test]
fn a_failed_message_holds_up_its_key_until_its_retry_or_its_deletion() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &["job"; 2]));
    put_in_order(&mut log, ConsumerSettings { retry_ms: 60_000, ..ConsumerSettings::default() });
    assert_eq!(fetch_in_order(&mut log, 9, &[7, 7]), [(1, 1)]);

    settle_waiting(&mut log, 1, 1, Outcome::Nak);
    assert_eq!((consumer(&log).retry_at_ms, ready_ms(&log)), (log.at_ms + 60_000, log.at_ms + 60_000));

    let purge = RoomPurge { room_id: room_id(ROOM).to_bytes(), user: "alice".into(), before_sequence: 2 };
    log.apply(Command::RoomPurge(purge));
    assert_eq!((ready_ms(&log), fetch_in_order(&mut log, 9, &[])), (0, vec![(2, 1)]));
    assert_eq!(ready_ms(&log), log.at_ms + WAIT_MS);
}

#[test]
fn messages_with_the_same_key_come_one_after_another() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 8);
    put_in_order(&mut log, ConsumerSettings { deliveries_max: 2, retry_ms: 100, ..ConsumerSettings::default() });
    assert_eq!(consumer(&log).key_header, "host");
    let keys = [7, 7, 8, 0, 0, 7, 8, 9];
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [], "keys that nobody knows cannot be told apart");
    assert_eq!(fetch_in_order(&mut log, 3, &keys), [(1, 1), (3, 1), (4, 1)], "2 waits for 1");
    assert_eq!(fetch_in_order(&mut log, 9, &keys), [(5, 1), (8, 1)], "6 waits for 2, and 7 for 3");
    assert_eq!((consumer(&log).unacked, consumer(&log).waiting), (8, 3));
    assert_eq!(ready_ms(&log), log.at_ms + WAIT_MS, "all are taken");

    settle(&mut log, 1, 1, Outcome::Ack);
    assert_eq!(ready_ms(&log), 0);
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [(2, 1)], "keys are remembered");
    settle_waiting(&mut log, 2, 1, Outcome::Nak);
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [], "6 does not overtake what has failed");
    log.at_ms += 100;
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [(2, 2)]);
    settle_waiting(&mut log, 2, 1, Outcome::Term);
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [(6, 1)], "one that is dead holds up nobody");

    settle(&mut log, 2, 1, Outcome::Nak);
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [], "it is tried again when 6 is done");
    settle(&mut log, 6, 1, Outcome::Ack);
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [(2, 1)]);
    log.at_ms += WAIT_MS;
    assert_eq!(
        fetch_in_order(&mut log, 9, &[]),
        [(2, 2), (3, 2), (4, 2), (5, 2), (8, 2)],
        "workers are gone: in order"
    );
}

/// Fetches two entries with the next 256 of `keys`, which are those of the entries from 1 on.
fn fetch_next(log: &mut Log, keys: &[u64]) -> Vec<(u64, u32)> {
    let first_sequence = consumer(log).next_sequence;
    let hashes = keys.iter().skip(first_sequence as usize - 1).take(256).copied().collect();
    let keys = Some(EntryKeys { header: "host".into(), first_sequence, hashes });
    let fetch = ConsumerFetch { consumer: which("alice", "work"), count_max: 2, keys, ..Default::default() };
    handed_out(log, Command::ConsumerFetch(fetch))
}

/// A shard whose consumer has looked at as many of `keys` as it will, and the entries that it has handed out.
fn looked_at(mut log: Log, keys: &[u64]) -> (Log, Vec<(u64, u32)>) {
    let alice = Person::new("alice");
    log.apply(alice.create(ROOM));
    for first in (1..keys.len() as u64).step_by(100) {
        log.publish(alice.group(ROOM, "p", first, &vec!["job"; 100]));
    }
    put_in_order(&mut log, ConsumerSettings::default());
    let mut handed = Vec::new();
    while ready_ms(&log) == 0 {
        log.at_ms += 1;
        handed.extend(fetch_next(&mut log, keys));
    }
    (log, handed)
}

#[test]
fn thousands_of_messages_behind_one_key_hold_up_no_other_key() {
    let keys = [vec![7; 2_999], vec![8]].concat();
    let (mut log, handed) = looked_at(Log::newest_shard(), &keys);
    assert_eq!(handed, [(1, 1), (3_000, 1)]);
    assert_eq!(consumer(&log).waiting, 2_998);

    settle(&mut log, 200, 100, Outcome::Ack);
    settle(&mut log, 400, 100, Outcome::Term);
    assert_eq!(consumer(&log).waiting, 2_998, "nothing splits the messages that no worker has had");
    settle(&mut log, 1, 100, Outcome::Ack);
    assert_eq!(fetch_in_order(&mut log, 9, &[]), [(101, 1)], "the first ones can be skipped");
}

#[test]
fn below_level_13_messages_that_wait_apart_from_each_other_hold_up_new_ones_at_a_thousand() {
    let keys: Vec<u64> = (0..1_200).map(|at| if at < 1_026 { 7 + at % 2 } else { 9 }).collect();
    let (mut log, handed) = looked_at(Log::shard_at(12), &keys);
    assert_eq!(handed, [(1, 1), (2, 1)]);
    assert_eq!((consumer(&log).waiting, consumer(&log).next_sequence), (1_024, 1_027));

    settle(&mut log, 1, 1, Outcome::Ack);
    assert_eq!(fetch_next(&mut log, &keys), [(3, 1), (1_027, 1)]);
}

#[test]
fn the_key_of_a_consumer_never_changes() {
    let alice = Person::new("alice");
    let mut log = shard(&alice, 1);
    put_in_order(&mut log, ConsumerSettings::default());
    put_in_order(&mut log, ConsumerSettings { unacked_max: 2, ..ConsumerSettings::default() });
    log.apply(put("alice", "work", ConsumerSettings::default()));
    assert_eq!(consumer(&log).key_header, "host", "a client that knows no keys changes none");
    let with_key = |name: &str, header: &str| {
        let put = ConsumerPut { consumer: which("alice", name), key_header: header.into(), ..ConsumerPut::default() };
        Command::ConsumerPut(put)
    };
    assert_eq!(log.refused(with_key("work", "user")).code, "INVALID");
    log.apply(put("alice", "plain", ConsumerSettings::default()));
    assert_eq!(log.refused(with_key("plain", "host")).code, "INVALID");
    assert_eq!(log.refused(with_key("long", &"x".repeat(129))).code, "INVALID");
}

/// A shard with three messages, and a consumer that delivers each at most `deliveries_max` times.
fn with_deliveries_max(deliveries_max: u32) -> Log {
    let mut log = shard(&Person::new("alice"), 3);
    log.apply(put("alice", "work", ConsumerSettings { deliveries_max, ..ConsumerSettings::default() }));
    log
}

fn fetch_with_id(log: &mut Log, fetch_id: u64) -> Vec<(u64, u32)> {
    let fetch = ConsumerFetch { consumer: which("alice", "work"), count_max: 2, fetch_id, ..Default::default() };
    handed_out(log, Command::ConsumerFetch(fetch))
}

fn renew(log: &mut Log, fetch_id: u64) {
    let consumer = which("alice", "work");
    log.apply(Command::ConsumerAck(ConsumerAck { consumer, fetch_id, ..ConsumerAck::default() }));
}

#[test]
fn a_retried_fetch_gets_the_same_messages_and_counts_once() {
    let mut log = with_deliveries_max(3);
    for pause_ms in [0, 1, WAIT_MS] {
        log.at_ms += pause_ms;
        assert_eq!(fetch_with_id(&mut log, 7), [(1, 1), (2, 1)]);
    }
    assert_eq!(fetch_with_id(&mut log, 8), [(3, 1)]);
    settle(&mut log, 1, 1, Outcome::Ack);
    assert_eq!(fetch_with_id(&mut log, 7), [(2, 1)]);
}

#[test]
fn only_a_delivery_that_arrived_makes_a_dead_letter() {
    for deliveries_max in [1, 2] {
        let mut log = with_deliveries_max(deliveries_max);
        for fetch_id in 1..10 {
            fetch_with_id(&mut log, fetch_id);
            renew(&mut log, fetch_id);
            log.at_ms += WAIT_MS;
        }
        assert_eq!(fetch_with_id(&mut log, 10), [(1, deliveries_max), (2, deliveries_max)]);
        assert_eq!(consumer(&log).dead, 0);

        // The answer arrives, and its worker crashes.
        settle(&mut log, 1, 2, Outcome::InProgress);
        log.at_ms += WAIT_MS;
        assert_eq!(fetch_with_id(&mut log, 11), [(3, 1)]);
        assert_eq!(consumer(&log).dead, 2);
    }
}

#[test]
fn a_renewal_keeps_the_messages_of_its_own_fetch_only() {
    let mut log = with_deliveries_max(3);
    fetch_with_id(&mut log, 7);
    fetch_with_id(&mut log, 8);
    log.at_ms += WAIT_MS - 1;
    renew(&mut log, 7);
    log.at_ms += 1;
    assert_eq!(fetch(&mut log, 9), [(3, 2)]);
}
