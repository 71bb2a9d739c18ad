//! Dead letters in rows of their own: many of them, each with its reason.

use prost::Message as _;
use unibus_machine::key::Key;
use unibus_proto::limits::DEAD_LETTERS_MAX;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{
    ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRemove, ConsumerRestore, FeatureLevel, RoomPurge,
};
use unibus_proto::row::ConsumerRow;
use unibus_proto::v1::explain_delivery_response::State;
use unibus_proto::v1::restore_consumer_request::Step;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, DeadMessage, FailureReason, SavedConsumer, SavedJob, Settlement};

use crate::common::{Log, Person, publish, room_id, rows_of};
use crate::consumers::{ROOM, WAIT_MS, consumer, fetch, put, settle_waiting, which};
use crate::growth::count_reads;

/// A consumer that delivers once, of a room with jobs at the sequences from 1 on.
fn with_jobs(mut log: Log, jobs: u64) -> Log {
    let alice = Person::new("alice");
    log.apply(alice.create(ROOM));
    for first in (1..=jobs).step_by(256) {
        let bodies = vec!["job"; (jobs + 1 - first).min(256) as usize];
        log.apply_unchecked(publish(vec![alice.group(ROOM, "p", first, &bodies)]));
    }
    log.apply(put("alice", "work", ConsumerSettings { deliveries_max: 1, ..ConsumerSettings::default() }));
    log
}

/// Fetches and fails up to `count` jobs, each with its sequence as the reason.
fn fail(log: &mut Log, count: u32, outcome: Outcome) {
    let sequences: Vec<u64> = fetch(log, count).into_iter().map(|(sequence, _)| sequence).collect();
    let settlement = |sequence: &u64| Settlement {
        first_sequence: *sequence,
        outcome: outcome.into(),
        waits: true,
        ..Default::default()
    };
    let reason = |sequence: &u64| FailureReason { sequence: *sequence, reason: sequence.to_string() };
    log.apply(Command::ConsumerAck(ConsumerAck {
        consumer: which("alice", "work"),
        settlements: sequences.iter().map(settlement).collect(),
        reasons: sequences.iter().map(reason).collect(),
        ..ConsumerAck::default()
    }));
}

#[test]
fn the_limits_of_a_consumer_are_known_without_reading_a_dead_letter() {
    let mut log = with_jobs(Log::newest_shard(), 20);
    fail(&mut log, 20, Outcome::Term);
    let user = "alice".parse().unwrap();
    let name = "work".parse().unwrap();

    let (limits, reads) = count_reads(&log, |machine| machine.consumer_limits(room_id(ROOM), &user, &name).unwrap());

    assert_eq!((limits.settings, limits.dead, limits.dead_max), (consumer(&log).settings, 20, DEAD_LETTERS_MAX));
    assert_eq!(reads, 2, "the rows of the consumer and of its shard");
}

fn dead(log: &Log) -> Vec<DeadMessage> {
    log.machine.dead_messages(room_id(ROOM), &"alice".parse().unwrap(), &"work".parse().unwrap()).unwrap()
}

fn state(log: &Log, sequence: u64) -> State {
    let named = (&"alice".parse().unwrap(), &"work".parse().unwrap());
    log.machine.explain_delivery(room_id(ROOM), named, sequence).unwrap().state()
}

fn move_to(log: &mut Log, next_sequence: u64, clears: bool) {
    let consumer = which("alice", "work");
    let put = ConsumerPut { consumer, next_sequence, keeps_unset: true, moves: true, clears, ..ConsumerPut::default() };
    log.apply(Command::ConsumerPut(put));
}

#[test]
fn each_of_many_dead_letters_keeps_its_reason_and_all_can_be_tried_again() {
    let mut log = with_jobs(Log::newest_shard(), 1_536);
    for outcome in [Outcome::Term, Outcome::Nak].repeat(3) {
        fail(&mut log, 256, outcome);
    }
    log.at_ms += WAIT_MS;
    assert_eq!(fetch(&mut log, 256), []);
    let reasons: Vec<_> = dead(&log).into_iter().map(|dead| dead.reason).collect();
    assert_eq!(reasons, (1..=1_536).map(|sequence| sequence.to_string()).collect::<Vec<_>>());

    settle_waiting(&mut log, 1, 1_536, Outcome::Nak);
    let retried = consumer(&log);
    assert_eq!((retried.dead, retried.waiting, retried.acked_to), (0, 1_536, 1));
    for first in (1..=1_536).step_by(256) {
        assert_eq!(fetch(&mut log, 256), (first..first + 256).map(|sequence| (sequence, 1)).collect::<Vec<_>>());
        settle_waiting(&mut log, first, 256, Outcome::Ack);
    }
    assert_eq!(consumer(&log).acked_to, 1_537);
}

#[test]
fn beyond_the_limit_a_failed_job_waits_and_is_not_lost() {
    let jobs = u64::from(DEAD_LETTERS_MAX) + 250;
    let mut log = with_jobs(Log::newest_shard(), jobs);
    for first_sequence in (1..=jobs).step_by(250) {
        let fetch = ConsumerFetch { consumer: which("alice", "work"), count_max: 250, ..ConsumerFetch::default() };
        assert!(matches!(log.apply_unchecked(Command::ConsumerFetch(fetch)), Reply::Fetched(_)));
        let term =
            Settlement { first_sequence, count: 250, outcome: Outcome::Term.into(), waits: true, ..Default::default() };
        let ack = ConsumerAck { consumer: which("alice", "work"), settlements: vec![term], ..ConsumerAck::default() };
        log.apply_unchecked(Command::ConsumerAck(ack));
    }
    let full = consumer(&log);
    assert_eq!((full.dead, full.waiting), (DEAD_LETTERS_MAX, 250));

    let rows = rows_of(&log.machine).len();
    log.apply(Command::ConsumerRemove(ConsumerRemove { consumer: which("alice", "work") }));
    assert!(rows_of(&log.machine).len() < rows - DEAD_LETTERS_MAX as usize);
}

#[test]
fn only_a_job_whose_time_ran_out_has_no_reason() {
    let mut log = with_jobs(Log::newest_shard(), 3);
    fetch(&mut log, 3);
    settle_waiting(&mut log, 1, 1, Outcome::Term);
    settle_waiting(&mut log, 2, 1, Outcome::Nak);
    log.at_ms += WAIT_MS;
    fetch(&mut log, 3);
    let has_reason: Vec<_> = dead(&log).iter().map(|dead| !dead.reason.is_empty()).collect();
    assert_eq!(has_reason, [true, true, false]);
}

#[test]
fn the_dead_letters_of_an_earlier_level_move_with_their_reasons() {
    let mut log = with_jobs(Log::shard(), 3);
    fail(&mut log, 2, Outcome::Term);
    let before = dead(&log);
    log.apply(Command::FeatureLevel(FeatureLevel { level: 9 }));
    assert_eq!(fetch(&mut log, 9), [(3, 1)]);
    assert_eq!((dead(&log), before.len()), (before, 2));
}

#[test]
fn below_level_9_a_move_leaves_the_reasons_in_the_row_as_older_nodes_do() {
    let mut log = with_jobs(Log::shard(), 3);
    fail(&mut log, 2, Outcome::Term);
    move_to(&mut log, 1, true);
    let row = log.machine.rows().get(&Key::Consumer(room_id(ROOM), "alice", "work").encode()).unwrap();
    assert_eq!(ConsumerRow::decode(row).unwrap().failures.len(), 2);
}

#[test]
fn a_reset_keeps_dead_letters_aside_and_a_move_delivers_them() {
    let mut log = with_jobs(Log::newest_shard(), 3);
    fetch(&mut log, 3);
    settle_waiting(&mut log, 2, 1, Outcome::Term);
    move_to(&mut log, 1, true);
    assert_eq!([fetch(&mut log, 9), fetch(&mut log, 9)], [[(1, 1)], [(3, 1)]]);
    assert_eq!(consumer(&log).dead_sequences, [2]);

    move_to(&mut log, 1, false);
    assert_eq!(fetch(&mut log, 9), [(1, 1), (2, 1), (3, 1)]);
}

#[test]
fn purged_dead_letters_are_missed_and_no_longer_listed() {
    let mut log = with_jobs(Log::newest_shard(), 5);
    fail(&mut log, 4, Outcome::Term);
    log.apply(Command::RoomPurge(RoomPurge {
        room_id: room_id(ROOM).to_bytes(),
        user: "alice".into(),
        before_sequence: 3,
    }));
    for _ in 0..2 {
        let left = consumer(&log);
        assert_eq!((left.dead, left.missed, left.dead_sequences), (2, 2, vec![3, 4]));
        fetch(&mut log, 1);
    }
}

#[test]
fn a_waiting_job_can_be_made_due_and_each_state_is_explained() {
    let mut log = with_jobs(Log::newest_shard(), 5);
    log.apply(put("alice", "work", ConsumerSettings { retry_ms: 60_000, ..ConsumerSettings::default() }));
    fetch(&mut log, 4);
    for (sequence, outcome) in [(1, Outcome::Ack), (2, Outcome::Term), (3, Outcome::Nak)] {
        settle_waiting(&mut log, sequence, 1, outcome);
    }
    let states: Vec<_> = (1..=5).map(|sequence| state(&log, sequence)).collect();
    assert_eq!(states, [State::Done, State::Dead, State::Waiting, State::Held, State::New]);

    settle_waiting(&mut log, 1, 5, Outcome::Due);
    assert_eq!(fetch(&mut log, 9), [(3, 2), (5, 1)]);
}

#[test]
fn a_restored_consumer_delivers_each_unfinished_job_once_and_in_order() {
    const KEYS: u64 = 400;
    let mut log = with_jobs(Log::newest_shard(), 3_000);
    let time_ms = log.at_ms;
    let job = |sequence: u64| {
        let dead = sequence.is_multiple_of(10);
        let reason = if dead { sequence.to_string() } else { String::new() };
        SavedJob { sequence, deliveries: 1, key: 1 + sequence % KEYS, dead, time_ms, reason }
    };
    let jobs: Vec<_> = (1..=3_000).filter(|sequence| sequence % 7 != 3).map(job).collect();
    let restore = |step: Step, next_sequence: u64, jobs: &[SavedJob]| {
        let consumer = SavedConsumer {
            user: "alice".into(),
            name: "work".into(),
            key_header: "host".into(),
            next_sequence,
            jobs: jobs.to_vec(),
            ..SavedConsumer::default()
        };
        Command::ConsumerRestore(ConsumerRestore {
            room_id: room_id(ROOM).to_bytes(),
            consumer: Some(consumer),
            step: step.into(),
        })
    };

    log.apply(restore(Step::Hold, 0, &[]));
    assert!(!consumer(&log).paused, "an existing consumer stays");
    log.apply(restore(Step::Replace, 0, &[]));
    let resume = ConsumerPut { consumer: which("alice", "work"), paused: Some(false), ..ConsumerPut::default() };
    log.refused(Command::ConsumerPut(resume));
    log.refused(restore(Step::Advance, 3_002, &[]));
    log.refused(restore(Step::Advance, 9, &[job(2), job(2)]));
    log.refused(restore(Step::Finish, 2, &[job(2)]));
    for page in jobs.chunks(256).flat_map(|page| [page, page]) {
        log.apply(restore(Step::Advance, page.last().unwrap().sequence + 1, page));
    }
    assert_eq!(fetch(&mut log, 1), []);
    log.apply(restore(Step::Finish, 3_001, &[]));
    log.apply(restore(Step::Replace, 0, &[]));

    let saved = log.machine.saved_consumers(room_id(ROOM)).unwrap().remove(0).jobs;
    assert_eq!(saved.into_iter().map(|job| SavedJob { time_ms, ..job }).collect::<Vec<_>>(), jobs);
    let mut done = Vec::new();
    while let batch @ [_, ..] = &fetch(&mut log, 256)[..] {
        done.extend(batch.iter().map(|(sequence, _)| *sequence));
        let ack = |&(first_sequence, _): &(u64, u32)| Settlement {
            first_sequence,
            outcome: Outcome::Ack.into(),
            ..Default::default()
        };
        let settlements = batch.iter().map(ack).collect();
        log.apply(Command::ConsumerAck(ConsumerAck {
            consumer: which("alice", "work"),
            settlements,
            ..Default::default()
        }));
    }
    let mut expected: Vec<_> = jobs.iter().filter(|job| !job.dead).map(|job| job.sequence).collect();
    expected.sort_by_key(|sequence| sequence % KEYS);
    done.sort_by_key(|sequence| sequence % KEYS);
    assert_eq!(done, expected);
}
