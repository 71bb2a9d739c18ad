//! A work queue deletes its finished jobs wherever they lie, and no others.

use std::collections::BTreeSet;

use proptest::prelude::*;
use unibus_machine::Limits;
use unibus_machine::level::{FULL_QUEUES_LEVEL, GAPS_LEVEL};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerAck, ConsumerPut, ConsumerRemove, FeatureLevel, RoomCreate, RoomPurge, Tick};
use unibus_proto::row::RoomRow;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, RetentionSettings, RoomPolicy, Settlement};

use crate::common::{Log, Person, publish, room_id};
use crate::consumers::{ROOM, consumer, put, which};
use crate::files::limit_count;
use crate::leases::{lease, report};

/// Creates a work queue of Alice with the consumer `work`.
pub fn work_queue(limits: Limits) -> Log {
    let mut log = Log::newest_shard();
    log.machine = log.machine.with_limits(limits);
    work_queue_in(log)
}

fn work_queue_in(mut log: Log) -> Log {
    let alice = Person::new("alice");
    let mut event = alice.create_event(ROOM, RoomPolicy { persist: true, ..RoomPolicy::default() });
    event.until_acked = Some(true);
    let event = Some(alice.sign(&event));
    log.answer(Command::RoomCreate(RoomCreate {
        event,
        actor: Some(alice.proof()),
        until_acked: true,
        ..Default::default()
    }));
    log.apply(put("alice", "work", ConsumerSettings::default()));
    log
}

pub fn room(log: &Log) -> RoomRow {
    log.machine.room(room_id(ROOM)).unwrap()
}

/// The sequences of the entries that the room stores, without the event that has created it.
pub fn stored(log: &Log) -> BTreeSet<u64> {
    let room = room(log);
    let gaps = log.machine.gaps(room_id(ROOM), 0..u64::MAX);
    let all = room.floor.max(1)..room.next_sequence;
    all.filter(|sequence| gaps.iter().all(|(gap, _)| !gap.contains(sequence))).collect()
}

fn add_jobs(log: &mut Log, alice: &Person, count: usize) {
    let group = alice.group(ROOM, "p", room(log).next_sequence, &vec!["job"; count]);
    log.apply_unchecked(publish(vec![group]));
}

/// Fetches as a node does, which acknowledges the entries that are no jobs. Returns the lease id and the jobs.
fn fetch_jobs(log: &mut Log, name: &str, count_max: u32) -> (u64, Vec<u64>) {
    let (id, entries) = lease(log, name, count_max, 0);
    let stored = stored(log);
    let (jobs, others): (Vec<_>, Vec<_>) =
        entries.iter().map(|(sequence, _)| *sequence).partition(|it| stored.contains(it));
    for sequence in others {
        report(log, name, 0, (sequence, 1), Outcome::Ack);
    }
    (id, jobs)
}

/// A queue whose first job is a dead letter, with `batches` of 200 finished jobs behind it.
fn behind_dead_letter(batches: usize) -> Log {
    let alice = Person::new("alice");
    let mut log = work_queue(Limits::default());
    add_jobs(&mut log, &alice, 1);
    let (id, _) = lease(&mut log, "work", 1, 0);
    report(&mut log, "work", id, (1, 1), Outcome::Term);
    for _ in 0..batches {
        add_jobs(&mut log, &alice, 200);
        let (id, jobs) = lease(&mut log, "work", 200, 0);
        report(&mut log, "work", id, (jobs[0].0, 200), Outcome::Ack);
        log.pass(1_000);
    }
    log
}

#[test]
fn finished_jobs_behind_a_dead_letter_take_no_space_and_one_gap() {
    let log = behind_dead_letter(20);

    assert_eq!(stored(&log), [1].into());
    assert!(room(&log).size_bytes < 100, "{:?}", room(&log));
    assert_eq!(log.machine.gaps(room_id(ROOM), 0..u64::MAX).len(), 1);
}

#[test]
fn a_limit_on_the_count_deletes_no_job_from_its_level_on() {
    for (level, kept) in [(FULL_QUEUES_LEVEL - 1, 1), (FULL_QUEUES_LEVEL, 5)] {
        let mut log = Log::shard();
        log.apply(Command::FeatureLevel(FeatureLevel { level }));
        let mut log = work_queue_in(log);
        add_jobs(&mut log, &Person::new("alice"), 5);

        limit_count(&mut log, 2);
        log.pass(1_000);

        assert_eq!(consumer(&log).undelivered, kept, "at level {level}");
    }
}

#[test]
fn a_dead_letter_fills_one_place_of_its_queue() {
    let mut log = behind_dead_letter(2);
    let is_full = |log: &Log| log.machine.queue_fill(room_id(ROOM)).unwrap().is_full();

    limit_count(&mut log, 2);
    assert!(!is_full(&log));
    limit_count(&mut log, 1);
    assert!(is_full(&log));
}

#[test]
fn a_preview_counts_finished_and_unfinished_jobs() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.apply(put("alice", "work", ConsumerSettings::default()));
    add_jobs(&mut log, &alice, 10);
    let (id, _) = lease(&mut log, "work", 6, 0);
    report(&mut log, "work", id, (1, 1), Outcome::Term);
    report(&mut log, "work", id, (2, 4), Outcome::Ack);

    let as_queue = RetentionSettings { retention: None, until_acked: true };
    let preview = log.machine.preview_settings(room_id(ROOM), as_queue, 0).unwrap();
    assert_eq!((preview.messages, preview.unfinished), (4, Vec::new()));

    // The dead letter, the running job and two undelivered ones.
    let preview = log.machine.preview_purge(room_id(ROOM), 9).unwrap();
    assert_eq!((preview.messages, preview.unfinished[0].count), (8, 4));
}

#[test]
fn a_replaced_consumer_gets_only_the_unfinished_jobs() {
    let mut log = behind_dead_letter(2);
    add_jobs(&mut log, &Person::new("alice"), 1);
    log.answer(Command::ConsumerRemove(ConsumerRemove { consumer: which("alice", "work") }));
    log.apply(put("alice", "work", ConsumerSettings::default()));

    assert_eq!(consumer(&log).undelivered, 2);
    let jobs = [fetch_jobs(&mut log, "work", 9).1, fetch_jobs(&mut log, "work", 9).1].concat();
    assert_eq!(jobs, [1, 402]);
}

#[test]
fn a_consumer_that_is_created_before_the_next_tick_gets_no_finished_job() {
    for has_dead_letter in [false, true] {
        let mut log = if has_dead_letter { behind_dead_letter(0) } else { work_queue(Limits::default()) };
        add_jobs(&mut log, &Person::new("alice"), 3);
        let (id, jobs) = fetch_jobs(&mut log, "work", 2);
        report(&mut log, "work", id, (jobs[0], 2), Outcome::Ack);

        log.apply(put("alice", "late", ConsumerSettings::default()));

        let unfinished: &[u64] = if has_dead_letter { &[1, 4] } else { &[3] };
        let jobs = [fetch_jobs(&mut log, "late", 9).1, fetch_jobs(&mut log, "late", 9).1].concat();
        assert_eq!(jobs, unfinished);
    }
}

#[test]
fn the_floor_passes_a_gap_once_the_dead_letter_is_gone() {
    let mut log = behind_dead_letter(2);
    report(&mut log, "work", 0, (1, 1), Outcome::Ack);
    log.pass(1_000);

    let room = room(&log);
    assert_eq!((room.floor, room.size_bytes, room.deleted_entries), (402, 0, 0));
    assert_eq!(consumer(&log).missed, 0);
}

#[test]
fn a_sweep_past_thousands_of_dead_letters_takes_few_ticks() {
    let alice = Person::new("alice");
    let mut log = work_queue(Limits::default());
    for _ in 0..30 {
        add_jobs(&mut log, &alice, 200);
        let (_, jobs) = lease(&mut log, "work", 200, 0);
        let settle = |(first_sequence, _): (u64, u32)| {
            let outcome = if first_sequence % 2 == 1 { Outcome::Term } else { Outcome::Ack };
            Settlement { first_sequence, count: 1, outcome: outcome.into(), ..Settlement::default() }
        };
        let settlements = jobs.into_iter().map(settle).collect();
        let ack = ConsumerAck { consumer: which("alice", "work"), settlements, ..ConsumerAck::default() };
        log.apply_unchecked(Command::ConsumerAck(ack));
    }

    for _ in 0..15 {
        log.apply_unchecked(Command::Tick(Tick::default()));
    }
    assert_eq!(stored(&log), (1..6_000).step_by(2).collect());
}

#[test]
fn an_upgrade_frees_a_queue_that_gets_no_further_command() {
    let mut log = work_queue_in(Log::shard_at(GAPS_LEVEL - 1));
    add_jobs(&mut log, &Person::new("alice"), 10);
    lease(&mut log, "work", 10, 0);
    report(&mut log, "work", 0, (2, 9), Outcome::Ack);
    log.pass(1_000);
    assert_eq!(stored(&log).len(), 10);

    log.answer(Command::FeatureLevel(FeatureLevel { level: GAPS_LEVEL }));
    log.pass(0);
    assert_eq!(stored(&log), [1].into());
}

#[derive(Clone, Debug)]
enum Action {
    Publish(usize),
    /// A consumer fetches as many jobs as there are outcomes.
    Work(usize, Vec<Outcome>),
    DiscardDead(usize),
    Rewind(usize),
    Purge(u64),
    Pass(u64),
}

fn action() -> impl Strategy<Value = Action> {
    use Outcome::{Ack, InProgress, Nak, Term};
    let outcomes =
        prop::collection::vec(prop::sample::select(vec![Ack, Ack, Ack, Ack, Ack, Nak, Term, InProgress]), 1..40);
    prop_oneof![
        6 => (1..70usize).prop_map(Action::Publish),
        20 => (0..2usize, outcomes).prop_map(|(consumer, outcomes)| Action::Work(consumer, outcomes)),
        2 => (0..2usize).prop_map(Action::DiscardDead),
        1 => (0..2usize).prop_map(Action::Rewind),
        1 => (0..20u64).prop_map(Action::Purge),
        8 => prop::sample::select(vec![0, 1_000, 40_000]).prop_map(Action::Pass),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_queue_stores_exactly_the_jobs_that_a_consumer_has_not_finished(
        actions in prop::collection::vec(action(), 1..70),
        is_small in any::<bool>(),
    ) {
        let names = ["work", "audit"];
        let alice = Person::new("alice");
        let mut limits = Limits::default();
        if is_small {
            limits.tick_rows = 4;
        }
        let mut log = work_queue(limits);
        log.apply(put("alice", "audit", ConsumerSettings::default()));
        let mut open = [BTreeSet::new(), BTreeSet::new()];
        for action in actions {
            match action {
                Action::Publish(count) => {
                    let first = room(&log).next_sequence;
                    add_jobs(&mut log, &alice, count);
                    open.iter_mut().for_each(|open| open.extend(first..first + count as u64));
                }
                Action::Work(at, outcomes) => {
                    let (id, jobs) = fetch_jobs(&mut log, names[at], outcomes.len() as u32);
                    for (job, outcome) in jobs.into_iter().zip(outcomes) {
                        prop_assert!(open[at].contains(&job), "job {job} was finished or deleted");
                        prop_assert!(report(&mut log, names[at], id, (job, 1), outcome).is_empty());
                        if outcome == Outcome::Ack {
                            open[at].remove(&job);
                        }
                    }
                }
                Action::DiscardDead(at) => {
                    let dead = log.machine.dead_messages(room_id(ROOM), &alice.handle, &names[at].parse().unwrap());
                    // A discarded letter that lies ahead of a rewound consumer is delivered as a new job.
                    let mut consumers = log.machine.consumers(room_id(ROOM), &alice.handle).into_iter();
                    let next_sequence = consumers.find(|consumer| consumer.name == names[at]).unwrap().next_sequence;
                    for letter in dead.unwrap().into_iter().filter(|letter| letter.sequence < next_sequence) {
                        report(&mut log, names[at], 0, (letter.sequence, 1), Outcome::Ack);
                        open[at].remove(&letter.sequence);
                    }
                }
                Action::Rewind(at) => {
                    open[at] = stored(&log);
                    let consumer = which("alice", names[at]);
                    let put = ConsumerPut { consumer, next_sequence: room(&log).floor, ..Default::default() };
                    log.answer(Command::ConsumerPut(ConsumerPut { moves: true, clears: true, keeps_unset: true, ..put }));
                }
                Action::Purge(count) => {
                    let before_sequence = (room(&log).floor + count).min(room(&log).next_sequence);
                    let room_id = room_id(ROOM).to_bytes();
                    log.answer(Command::RoomPurge(RoomPurge { room_id, user: "alice".into(), before_sequence }));
                    log.pass(0);
                    open.iter_mut().for_each(|open| open.retain(|job| *job >= before_sequence));
                }
                Action::Pass(ms) => {
                    log.pass(ms);
                    prop_assert_eq!(stored(&log), &open[0] | &open[1]);
                }
            }
            prop_assert!(stored(&log).is_superset(&(&open[0] | &open[1])));
        }
    }
}
