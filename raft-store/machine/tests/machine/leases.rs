//! P26: a result names its delivery, and neither an outage nor a neighbour's crash uses up a job's deliveries.

use unibus_machine::Entry;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{
    ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRemove, EntryKeys, FetchReply, Proposal, Tick,
};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, Rate, SequenceRange, Settlement};

use crate::common::{Log, Person, SHARD};
use crate::consumers::{ROOM, consumer, put, which};

const WAIT_MS: u64 = 10_000;
const NONE: [u64; 0] = [];

/// A room with jobs from sequence 1 on, and a consumer that delivers each of them `deliveries_max` times.
fn room_with_jobs(jobs: usize, deliveries_max: u32) -> Log {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.publish(alice.group(ROOM, "p", 1, &vec!["job"; jobs]));
    log.apply(put("alice", "work", ConsumerSettings { ack_wait_ms: WAIT_MS, deliveries_max, ..Default::default() }));
    log
}

/// Returns the lease id, and each job's sequence with its number of deliveries.
pub fn lease(log: &mut Log, name: &str, count_max: u32, prefetch: u32) -> (u64, Vec<(u64, u32)>) {
    let fetch = ConsumerFetch { consumer: which("alice", name), count_max, prefetch, ..Default::default() };
    let Reply::Fetched(fetched) = log.answer(Command::ConsumerFetch(fetch)) else { panic!("not fetched") };
    let jobs = fetched
        .runs
        .iter()
        .flat_map(|run| (0..run.count.into()).map(|at: u64| (run.first_sequence + at, run.deliveries)));
    (fetched.lease_id, jobs.collect())
}

/// Settles consecutive jobs, and returns those that were lost.
pub fn report(
    log: &mut Log,
    name: &str,
    lease_id: u64,
    (first_sequence, count): (u64, u32),
    outcome: Outcome,
) -> Vec<u64> {
    let settlements =
        vec![Settlement { first_sequence, count, outcome: outcome.into(), waits: true, lease_id, delay_ms: 0 }];
    match log.answer(Command::ConsumerAck(ConsumerAck {
        consumer: which("alice", name),
        settlements,
        ..Default::default()
    })) {
        Reply::Settled(answer) => answer.lost.iter().flat_map(|range| range.start..range.end).collect(),
        Reply::Done(_) => Vec::new(),
        other => panic!("{other:?}"),
    }
}

fn end_outage(log: &mut Log, ms: u64) {
    log.at_ms += ms;
    log.index += 1;
    let tick = Proposal { at_ms: log.at_ms, command: Some(Command::Tick(Tick::default())), follows_outage: true };
    log.machine.apply(Entry { group: SHARD, index: log.index, term: 1 }, tick);
}

#[test]
fn no_result_of_an_earlier_delivery_changes_a_job() {
    for outcome in [Outcome::Ack, Outcome::Nak, Outcome::Term, Outcome::Release, Outcome::InProgress] {
        let mut log = room_with_jobs(2, 5);
        let (frozen, _) = lease(&mut log, "work", 2, 0);
        log.at_ms += WAIT_MS;
        let (current, jobs) = lease(&mut log, "work", 1, 0);
        assert_eq!(jobs, [(1, 2)]);

        let before = consumer(&log);
        assert_eq!(report(&mut log, "work", frozen, (1, 1), outcome), [1], "{outcome:?}");
        assert_eq!(consumer(&log), before, "{outcome:?}");
        assert_eq!(report(&mut log, "work", current, (1, 1), Outcome::Ack), NONE);
    }
}

#[test]
fn a_late_result_counts_until_the_job_is_delivered_again() {
    let mut log = room_with_jobs(1, 5);
    let (late, _) = lease(&mut log, "work", 1, 0);
    log.at_ms += 3 * WAIT_MS;

    assert_eq!(report(&mut log, "work", late, (1, 1), Outcome::Ack), NONE);
    assert_eq!(lease(&mut log, "work", 1, 0).1, []);
}

#[test]
fn a_late_failure_does_not_revive_a_dead_letter() {
    let mut log = room_with_jobs(1, 5);
    let (frozen, _) = lease(&mut log, "work", 1, 0);
    log.at_ms += WAIT_MS;
    let (current, _) = lease(&mut log, "work", 1, 0);
    report(&mut log, "work", current, (1, 1), Outcome::Term);

    assert_eq!(report(&mut log, "work", frozen, (1, 1), Outcome::Nak), [1]);
    assert_eq!(consumer(&log).dead, 1);
}

#[test]
fn a_repeated_result_changes_nothing_and_is_no_loss() {
    for outcome in [Outcome::Ack, Outcome::Nak, Outcome::Term, Outcome::Release] {
        let mut log = room_with_jobs(1, 5);
        let (id, _) = lease(&mut log, "work", 1, 0);
        assert_eq!(report(&mut log, "work", id, (1, 1), outcome), NONE);

        let before = consumer(&log);
        assert_eq!(report(&mut log, "work", id, (1, 1), outcome), NONE, "{outcome:?}");
        assert_eq!(consumer(&log), before, "{outcome:?}");
    }
}

#[test]
fn a_new_consumer_of_the_same_name_ignores_the_leases_of_the_old_one() {
    let mut log = room_with_jobs(1, 5);
    let (old, _) = lease(&mut log, "work", 1, 0);
    log.answer(Command::ConsumerRemove(ConsumerRemove { consumer: which("alice", "work") }));
    log.at_ms += 1;
    log.apply(put("alice", "work", ConsumerSettings::default()));
    lease(&mut log, "work", 1, 0);

    assert_eq!(report(&mut log, "work", old, (1, 1), Outcome::Ack), [1]);
}

#[test]
fn an_outage_uses_up_no_lease() {
    let mut log = room_with_jobs(1, 5);
    lease(&mut log, "work", 1, 0);
    end_outage(&mut log, 5 * WAIT_MS);

    log.at_ms += WAIT_MS - 1;
    assert_eq!(lease(&mut log, "work", 1, 0).1, []);
    log.at_ms += 1;
    assert_eq!(lease(&mut log, "work", 1, 0).1, [(1, 2)]);
}

#[test]
fn a_job_that_kills_its_worker_buries_no_prefetched_neighbour() {
    for poison in [1, 7, 20] {
        let mut log = room_with_jobs(20, 2);
        let mut done = Vec::new();
        for _ in 0..60 {
            let (id, jobs) = lease(&mut log, "work", 100, 99);
            // The worker acknowledges a batch at its end, so a crash loses the results before it too.
            if jobs.is_empty() || jobs.iter().any(|(job, _)| *job == poison) {
                log.at_ms += WAIT_MS;
                continue;
            }
            for (job, _) in jobs {
                report(&mut log, "work", id, (job, 1), Outcome::Ack);
                done.push(job);
            }
        }
        done.sort_unstable();
        assert_eq!(done, (1..=20).filter(|job| *job != poison).collect::<Vec<_>>());
        assert_eq!(consumer(&log).dead_sequences, [poison]);
    }
}

#[test]
fn a_finished_job_on_its_last_delivery_is_not_buried_by_the_crash_of_a_later_one() {
    let mut log = room_with_jobs(2, 2);
    let (id, _) = lease(&mut log, "work", 1, 0);
    report(&mut log, "work", id, (1, 1), Outcome::Nak);
    log.at_ms += WAIT_MS;
    assert_eq!(lease(&mut log, "work", 2, 1).1, [(1, 2), (2, 1)]);

    log.at_ms += WAIT_MS;
    assert_eq!(lease(&mut log, "work", 2, 1).1, [(1, 2)]);
    assert_eq!(consumer(&log).dead, 0);
}

#[test]
fn a_prefetched_delivery_counts_once_its_handler_is_known_to_have_begun() {
    let mut log = room_with_jobs(3, 5);
    let (id, _) = lease(&mut log, "work", 3, 2);
    assert_eq!(report(&mut log, "work", id, (1, 3), Outcome::InProgress), NONE);
    assert_eq!(report(&mut log, "work", id, (2, 1), Outcome::Begun), NONE);

    log.at_ms += WAIT_MS;
    assert_eq!(lease(&mut log, "work", 3, 0).1, [(1, 1), (2, 2), (3, 1)]);
}

#[test]
fn a_consumer_with_one_delivery_or_a_rate_grants_no_prefetch() {
    assert_eq!(lease(&mut room_with_jobs(9, 1), "work", 9, 7).1, [(1, 1), (2, 1)]);

    let mut log = room_with_jobs(9, 5);
    let rate = Some(Rate { count: 1_000, period_ms: 1_000 });
    log.answer(Command::ConsumerPut(ConsumerPut { consumer: which("alice", "work"), rate, ..Default::default() }));
    assert_eq!(lease(&mut log, "work", 9, 7).1, [(1, 1), (2, 1)]);
}

/// Builds a fetch of two jobs that first acknowledges the jobs 1 and 2.
fn fetch_after(lease_id: u64) -> ConsumerFetch {
    let consumer = which("alice", "work");
    let done = Settlement { first_sequence: 1, count: 2, outcome: Outcome::Ack.into(), lease_id, ..Default::default() };
    let results = ConsumerAck { consumer: consumer.clone(), settlements: vec![done], ..Default::default() };
    ConsumerFetch { consumer, count_max: 2, fetch_id: 7, results: Some(Box::new(results)), ..Default::default() }
}

fn fetched(log: &mut Log, fetch: ConsumerFetch) -> FetchReply {
    let Reply::Fetched(fetched) = log.answer(Command::ConsumerFetch(fetch)) else { panic!("not fetched") };
    fetched
}

#[test]
fn the_results_of_a_fetch_make_room_for_its_jobs_and_are_safe_to_repeat() {
    let mut log = room_with_jobs(9, 5);
    log.answer(put("alice", "work", ConsumerSettings { unacked_max: 2, ..Default::default() }));
    let (id, _) = lease(&mut log, "work", 2, 0);

    for _ in 0..2 {
        let FetchReply { runs, lost, .. } = fetched(&mut log, fetch_after(id));
        assert_eq!((runs[0].first_sequence, runs[0].count, runs[0].deliveries), (3, 2, 1));
        assert_eq!(lost, []);
        assert_eq!(consumer(&log).acked_to, 3);
    }
}

#[test]
fn a_fetch_names_the_results_that_come_too_late_even_while_its_consumer_is_paused() {
    let mut log = room_with_jobs(2, 5);
    let (frozen, _) = lease(&mut log, "work", 2, 0);
    log.at_ms += WAIT_MS;
    lease(&mut log, "work", 1, 0);
    let pause = ConsumerPut { consumer: which("alice", "work"), paused: Some(true), ..Default::default() };
    log.answer(Command::ConsumerPut(pause));

    assert_eq!(fetched(&mut log, fetch_after(frozen)).lost, [SequenceRange { start: 1, end: 2 }]);
    assert_eq!(consumer(&log).unacked, 1);
}

#[test]
fn a_refused_fetch_applies_none_of_its_results() {
    let mut log = room_with_jobs(2, 5);
    let (id, _) = lease(&mut log, "work", 2, 0);
    let keys = Some(EntryKeys { hashes: vec![1; 2_000], ..Default::default() });

    let refused = log.answer(Command::ConsumerFetch(ConsumerFetch { keys, ..fetch_after(id) }));
    assert!(matches!(refused, Reply::Rejected(_)), "{refused:?}");
    assert_eq!(consumer(&log).unacked, 2);
}
