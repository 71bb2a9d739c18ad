//! No job holds up the others: not one that waits, one that was deleted, or one that no worker can read.

use std::collections::BTreeSet;
use std::ops::Range;

use proptest::prelude::*;
use unibus_machine::Limits;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{
    ConsumerAck, ConsumerFetch, ConsumerPut, ConsumerRemove, EntryKeys, MessageErase, PublishGroup, RoomPurge, WrapsAdd,
};
use unibus_proto::v1::explain_delivery_response::State;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{
    ConsumerSettings, DeviceName, ExplainDeliveryResponse, Rate, RoomPolicy, RoomRetention, RoomRole, RosterOp,
    SequenceRange, Settlement,
};

use crate::common::{Log, Person, copy_of, publish, room_id};
use crate::consumers::{ROOM, consumer, handed_out, ready_ms, settle_waiting, which};

const HOUR_MS: u64 = 3_600_000;

/// A room with a consumer that keeps an order, and retries after an hour.
struct Queue {
    log: Log,
    alice: Person,
    /// The key of each entry, by sequence.
    keys: Vec<u64>,
}

impl Queue {
    fn new(limits: Limits) -> Self {
        let alice = Person::new("alice");
        let mut log = Log::newest_shard();
        log.machine = log.machine.with_limits(limits);
        log.apply(alice.create(ROOM));
        let mut queue = Self { log, alice, keys: vec![0] };
        let settings = Some(ConsumerSettings { retry_ms: HOUR_MS, deliveries_max: 1_000, ..Default::default() });
        queue.put(ConsumerPut { settings, next_sequence: 1, key_header: "host".into(), ..Default::default() });
        queue
    }

    fn with_jobs(keys: &[u64]) -> Self {
        let mut queue = Self::new(Limits::default());
        queue.publish(keys, 0);
        queue
    }

    fn put(&mut self, put: ConsumerPut) {
        self.log.answer(Command::ConsumerPut(ConsumerPut {
            consumer: which("alice", "work"),
            keeps_unset: true,
            ..put
        }));
    }

    fn publish(&mut self, keys: &[u64], ttl_ms: u64) {
        for keys in keys.chunks(256) {
            let group = self.alice.group(ROOM, "p", self.keys.len() as u64, &vec!["job"; keys.len()]);
            self.log.apply_unchecked(publish(vec![PublishGroup { ttl_ms, ..group }]));
            self.keys.extend(keys);
        }
    }

    /// Fetches as a node does: until the consumer hands out jobs, or has none that are ready.
    fn fetch(&mut self, count_max: u32) -> Vec<u64> {
        for _ in 0..self.keys.len() {
            if ready_ms(&self.log) > self.log.at_ms {
                return Vec::new();
            }
            let order = self.log.machine.consumer_order(room_id(ROOM), &self.alice.handle, &"work".parse().unwrap());
            let (_, first_sequence) = order.unwrap();
            let hashes = self.keys.iter().skip(first_sequence as usize).take(256).copied().collect();
            let keys = Some(EntryKeys { header: "host".into(), first_sequence, hashes });
            let fetch = ConsumerFetch { consumer: which("alice", "work"), count_max, keys, ..Default::default() };
            let jobs = handed_out(&mut self.log, Command::ConsumerFetch(fetch));
            if !jobs.is_empty() {
                return jobs.into_iter().map(|(sequence, _)| sequence).collect();
            }
        }
        panic!("the consumer is ready, and hands out nothing");
    }

    fn settle(&mut self, jobs: &[u64], outcome: Outcome) {
        self.report(jobs, outcome, 0, ConsumerAck::default());
    }

    fn report(&mut self, jobs: &[u64], outcome: Outcome, delay_ms: u64, ack: ConsumerAck) {
        let settlement = |job: &u64| Settlement {
            first_sequence: *job,
            count: 1,
            outcome: outcome.into(),
            delay_ms,
            waits: true,
            lease_id: 0,
        };
        let settlements = jobs.iter().map(settlement).collect();
        self.log.answer(Command::ConsumerAck(ConsumerAck { consumer: which("alice", "work"), settlements, ..ack }));
    }

    /// Gives all jobs that are ready the same outcome, and returns them in the order of their delivery.
    fn work(&mut self, outcome: Outcome) -> Vec<u64> {
        let batch = || {
            let jobs = self.fetch(256);
            self.settle(&jobs, outcome);
            (!jobs.is_empty()).then_some(jobs)
        };
        std::iter::from_fn(batch).flatten().collect()
    }

    /// Reports that `job` cannot be read, and that the node has found all of `range` to be outside the membership.
    fn set_aside(&mut self, job: u64, Range { start, end }: Range<u64>) {
        let set_aside = vec![SequenceRange { start, end }];
        self.report(&[job], Outcome::Release, 30_000, ConsumerAck { set_aside, ..Default::default() });
    }

    fn give_all_history(&mut self) {
        self.log.answer(Command::WrapsAdd(WrapsAdd {
            room_id: room_id(ROOM).to_bytes(),
            giver: Some(DeviceName { user: "alice".into(), device_id: vec![1; 16].into() }),
            wraps: Vec::new(),
            all_history_for: "alice".into(),
        }));
    }

    /// Returns the numbers of jobs that are undelivered and set aside.
    fn backlog(&self) -> (u64, u64) {
        let consumer = consumer(&self.log);
        (consumer.undelivered, consumer.set_aside)
    }

    fn purge(&mut self, before_sequence: u64) {
        let room_id = room_id(ROOM).to_bytes();
        self.log.answer(Command::RoomPurge(RoomPurge { room_id, user: "alice".into(), before_sequence }));
        self.log.pass(0);
    }

    fn erase(&mut self, sequence: u64) {
        self.log.answer(Command::MessageErase(MessageErase {
            room_id: room_id(ROOM).to_bytes(),
            user: "alice".into(),
            sequence,
            stored_ms: 0,
        }));
    }

    fn set_policy(&mut self, policy: RoomPolicy) {
        self.log.roster(&self.alice, ROOM, |event| {
            event.set_op(RosterOp::Policy);
            event.policy = Some(RoomPolicy { persist: true, ..policy });
        });
    }

    fn retain(&mut self, max_messages: u64) {
        self.set_policy(RoomPolicy {
            retention: Some(RoomRetention { max_messages, ..Default::default() }),
            ..Default::default()
        });
    }

    fn explain(&self, sequence: u64) -> ExplainDeliveryResponse {
        let named = (&self.alice.handle, &"work".parse().unwrap());
        self.log.machine.explain_delivery(room_id(ROOM), named, sequence).unwrap()
    }
}

/// The kinds of deletion, each for the first of two jobs. That job has a time to live of 5 s.
const DELETIONS: [fn(&mut Queue); 4] =
    [|queue| queue.purge(2), |queue| queue.erase(1), |queue| queue.log.pass(6_000), |queue| queue.retain(2)];

fn two_jobs_of_one_key() -> Queue {
    let mut queue = Queue::with_jobs(&[]);
    queue.publish(&[7], 5_000);
    queue.publish(&[7], 0);
    assert_eq!(queue.fetch(9), [1]);
    queue
}

#[test]
fn a_failing_key_holds_up_only_its_own_jobs_however_many_wait() {
    let keys: Vec<u64> = (0..1_500).flat_map(|job| [1, 2 + job % 50]).collect();
    let mut queue = Queue::with_jobs(&keys);
    assert_eq!(queue.fetch(1), [1]);
    queue.settle(&[1], Outcome::Nak);

    assert_eq!(queue.work(Outcome::Ack).len(), 1_500);
    let state = consumer(&queue.log);
    assert_eq!((state.waiting, state.acked_to, state.retry_at_ms), (1_500, 1, queue.log.at_ms + HOUR_MS));
    assert_eq!((queue.explain(2_999).state(), queue.explain(2_999).behind_sequence), (State::BehindKey, 1));

    queue.log.pass(HOUR_MS);
    assert_eq!(queue.work(Outcome::Ack), (1..3_000).step_by(2).collect::<Vec<_>>());
}

#[test]
fn thousands_of_due_retries_leave_most_fetches_to_new_jobs() {
    let mut queue = Queue::with_jobs(&[0; 4_096]);
    assert_eq!(queue.work(Outcome::Nak).len(), 4_096);
    queue.log.pass(HOUR_MS);
    queue.publish(&[0; 100], 0);

    let retries = (0..80).filter(|_| queue.fetch(1)[0] <= 4_096).count();
    assert_eq!(retries, 10);
}

#[test]
fn each_kind_of_deletion_frees_the_key_and_the_counts() {
    for delete in DELETIONS {
        for outcome in [Outcome::Nak, Outcome::Term] {
            let mut queue = two_jobs_of_one_key();
            queue.settle(&[1], outcome);
            delete(&mut queue);

            let state = consumer(&queue.log);
            assert_eq!((state.unacked, state.dead, state.acked_to), (1, 0, 2));
            assert_eq!(queue.fetch(1), [2]);
        }
    }
}

#[test]
fn a_deleted_job_keeps_its_key_while_a_worker_has_it() {
    for delete in &DELETIONS[..3] {
        let mut queue = two_jobs_of_one_key();
        delete(&mut queue);
        assert!(queue.fetch(1).is_empty());

        queue.settle(&[1], Outcome::Nak);
        assert_eq!(queue.fetch(1), [2]);
    }
}

#[test]
fn retention_counts_exactly_the_jobs_as_missed_and_a_purge_raises_no_alarm() {
    let mut queue = Queue::with_jobs(&[0; 5]);
    queue.purge(3);
    assert_eq!((consumer(&queue.log).missed, consumer(&queue.log).missed_ms), (2, 0));

    queue.erase(4);
    queue.retain(10);
    queue.publish(&[0; 100], 0);
    queue.log.pass(1_000);
    assert_eq!((consumer(&queue.log).missed, consumer(&queue.log).missed_ms), (94, queue.log.at_ms));
}

#[test]
fn no_period_has_more_deliveries_than_the_rate_allows() {
    for count in [1, 10, 300] {
        let mut queue = Queue::with_jobs(&[0; 1_500]);
        queue.put(ConsumerPut { rate: Some(Rate { count, period_ms: 1_000 }), ..Default::default() });
        let mut times = Vec::new();
        for _ in 0..600 {
            queue.log.at_ms += 7;
            times.extend(queue.work(Outcome::Ack).iter().map(|_| queue.log.at_ms));
        }

        assert!(times.windows(count as usize + 1).all(|window| window[count as usize] - window[0] >= 1_000));
        assert!(times.len() >= 4 * count as usize, "{} in 4.2 s", times.len());
        assert!(consumer(&queue.log).throttled);
        queue.put(ConsumerPut { rate: Some(Rate::default()), ..Default::default() });
        assert_eq!(queue.work(Outcome::Ack).len(), 1_500 - times.len());
    }
}

#[test]
fn unreadable_jobs_do_not_use_up_the_rate() {
    let mut queue = Queue::with_jobs(&[0; 3]);
    queue.put(ConsumerPut { rate: Some(Rate { count: 1, period_ms: HOUR_MS }), ..Default::default() });
    assert_eq!(queue.fetch(9), [1]);
    queue.report(&[1], Outcome::Release, 30_000, ConsumerAck { unreadable: true, ..Default::default() });
    assert_eq!(queue.work(Outcome::Ack), [2]);
}

#[test]
fn a_delay_exceeds_an_hour_only_on_request() {
    for (long_delays, hours) in [(false, 1), (true, 5)] {
        let mut queue = two_jobs_of_one_key();
        queue.report(&[1], Outcome::Nak, 5 * HOUR_MS, ConsumerAck { long_delays, ..Default::default() });
        assert_eq!(ready_ms(&queue.log), queue.log.at_ms + hours * HOUR_MS);
    }
}

#[test]
fn jobs_that_are_set_aside_free_their_key_and_return_with_a_reset() {
    let mut queue = Queue::with_jobs(&[7; 2_000]);
    assert_eq!(queue.fetch(9), [1]);
    let set_aside = vec![SequenceRange { start: 0, end: 2_000 }];
    queue.report(&[1], Outcome::Release, 30_000, ConsumerAck { set_aside, ..Default::default() });

    assert_eq!(queue.work(Outcome::Ack), [2_000]);
    assert_eq!((consumer(&queue.log).set_aside, consumer(&queue.log).unacked), (1_999, 0));
    assert!(queue.explain(1_999).set_aside && !queue.explain(2_000).set_aside);

    queue.put(ConsumerPut { next_sequence: 1_000, moves: true, clears: true, ..Default::default() });
    assert_eq!(consumer(&queue.log).set_aside, 999);
    assert_eq!(queue.fetch(9), [1_000]);
}

#[test]
fn jobs_that_were_set_aside_run_in_order_once_their_keys_are_given() {
    let mut queue = Queue::with_jobs(&[7; 2_000]);
    assert_eq!(queue.fetch(9), [1]);
    queue.set_aside(1, 0..1_999);
    assert_eq!(queue.fetch(9), [1_999]);
    queue.settle(&[1_999], Outcome::Ack);
    assert_eq!(queue.backlog(), (0, 1_998));

    queue.give_all_history();

    assert_eq!(queue.backlog(), (1_998, 0));
    let mut done = queue.work(Outcome::Ack);
    done.retain(|job| *job != 2_000);
    assert_eq!(done, (1..1_999).collect::<Vec<_>>());
    assert_eq!(queue.backlog(), (0, 0));
    assert_eq!(consumer(&queue.log).acked_to, 2_001);
}

#[test]
fn finished_jobs_and_dead_letters_between_those_set_aside_are_not_repeated() {
    let mut queue = Queue::with_jobs(&[0; 6]);
    assert_eq!(queue.fetch(4), [1, 2, 3, 4]);
    queue.settle(&[2], Outcome::Ack);
    queue.settle(&[3], Outcome::Term);
    queue.set_aside(1, 0..6);
    assert_eq!(queue.work(Outcome::Ack), [6]);
    assert_eq!(queue.backlog(), (0, 3));

    queue.give_all_history();

    assert_eq!(queue.work(Outcome::Ack), [1, 4, 5]);
    assert_eq!(consumer(&queue.log).dead, 1);
}

#[test]
fn a_failure_from_before_the_keys_came_sets_nothing_aside() {
    let mut queue = Queue::with_jobs(&[0; 2]);
    assert_eq!(queue.fetch(1), [1]);
    queue.give_all_history();

    queue.set_aside(1, 0..3);

    assert_eq!(queue.backlog(), (1, 0));
    queue.log.pass(30_000);
    assert_eq!(queue.work(Outcome::Ack), [1, 2]);
}

#[test]
fn a_skip_gives_up_jobs_that_were_set_aside_and_a_purge_counts_reopened_ones_as_missed() {
    let mut queue = Queue::with_jobs(&[0; 6]);
    assert_eq!(queue.fetch(1), [1]);
    queue.set_aside(1, 0..7);

    queue.settle(&[1, 2], Outcome::Ack);
    assert_eq!(queue.backlog(), (0, 4));
    queue.give_all_history();
    queue.purge(5);

    assert_eq!(queue.work(Outcome::Ack), [5, 6]);
    assert_eq!(consumer(&queue.log).missed, 2);
}

#[test]
fn a_work_queue_keeps_reopened_jobs_until_they_are_finished() {
    let mut queue = Queue::with_jobs(&[0; 3]);
    queue.log.roster(&queue.alice, ROOM, |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(RoomPolicy { persist: true, ..Default::default() });
        event.until_acked = Some(true);
    });
    queue.keys.push(0);
    assert_eq!(queue.fetch(1), [1]);
    queue.set_aside(1, 0..3);
    queue.work(Outcome::Ack);
    let next_job = |queue: &mut Queue| {
        queue.log.pass(HOUR_MS);
        queue.log.machine.next_job(room_id(ROOM), 0)
    };

    queue.give_all_history();
    assert_eq!(next_job(&mut queue), Some(1));
    assert_eq!(queue.work(Outcome::Ack), [1, 2]);
    assert_eq!(next_job(&mut queue), None);
}

#[test]
fn only_times_without_a_member_and_without_shared_history_are_set_aside() {
    let bob = Person::new("bob");
    let mut queue = Queue::with_jobs(&[]);
    for share_history in [false, true, false, true] {
        queue.set_policy(RoomPolicy { encrypt: true, share_history, ..Default::default() });
    }
    queue.log.add_member(&queue.alice, ROOM, &bob, RoomRole::Member);
    queue.log.answer(crate::consumers::put("bob", "late", ConsumerSettings::default()));

    let all = [Settlement { count: 9, ..Default::default() }];
    let times = |owner, name: &str| {
        queue.log.machine.times_to_set_aside(room_id(ROOM), (owner, &name.parse().unwrap()), &bob.handle, &all)
    };
    assert_eq!(
        times(&bob.handle, "late").unwrap(),
        [SequenceRange { start: 1, end: 2 }, SequenceRange { start: 3, end: 4 }]
    );
    assert_eq!(times(&queue.alice.handle, "work").unwrap(), []);
}

#[test]
fn a_new_job_does_not_pass_one_of_its_key_that_waits_outside_the_row() {
    // Log time decides whether a fetch begins with new jobs or with retries.
    for pause_ms in [10, 11] {
        let mut limits = Limits::default();
        limits.waiting = 2;
        let mut queue = Queue::new(limits);
        queue.publish(&[1, 2, 3], 0);
        assert_eq!(queue.fetch(3), [1, 2, 3]);
        queue.settle(&[1, 2], Outcome::Nak);
        queue.report(&[3], Outcome::Nak, 1, ConsumerAck::default());
        queue.publish(&[1], 0);
        queue.log.at_ms += pause_ms;

        assert_eq!(queue.fetch(3), [3]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The row is small, so jobs keep moving between it and several pages. The log checks the rows after each command.
    #[test]
    fn each_job_is_finished_in_the_order_of_its_key_wherever_it_waits(
        waiting in 1..20u32,
        keys in prop::collection::vec(0..24u64, 300..600),
        steps in prop::collection::vec((0..20u8, 1..600u64), 0..150),
    ) {
        let mut limits = Limits::default();
        limits.waiting = waiting;
        limits.tick_rows = 3;
        let mut queue = Queue::new(limits);
        queue.publish(&keys, 0);
        let key = |job: &u64| keys[*job as usize - 1];
        let mut open: BTreeSet<u64> = (1..=keys.len() as u64).collect();
        let mut held: Vec<u64> = Vec::new();
        let mut dead = Vec::new();
        // A dead letter that is tried again may be passed while it is on its shelf.
        let mut revived = BTreeSet::new();

        for (kind, number) in steps {
            let some: Vec<u64> = if kind < 9 { held.drain(..held.len().min(number as usize % 9)).collect() } else { vec![] };
            let is_waiting = open.contains(&number) && !held.contains(&number) && number < consumer(&queue.log).next_sequence;
            match kind {
                0..4 => {
                    queue.settle(&some, if kind == 0 { Outcome::Term } else { Outcome::Ack });
                    dead.extend(some.iter().filter(|job| open.remove(job) && kind == 0));
                }
                4..8 => queue.report(&some, Outcome::Nak, number % 3 * 100, ConsumerAck::default()),
                8 => queue.settle(&some, Outcome::Release),
                9 => settle_waiting(&mut queue.log, number, 300, Outcome::Due),
                10 if is_waiting => {
                    queue.erase(number);
                    open.remove(&number);
                }
                11 if is_waiting => queue.settle(&[number], Outcome::Nak),
                12 if number < 280 && number % 4 == 0 => {
                    queue.purge(number);
                    open.retain(|job| *job >= number);
                    dead.retain(|job| *job >= number);
                }
                13 => {
                    queue.settle(&dead, Outcome::Nak);
                    revived.extend(dead.iter().copied());
                    open.extend(dead.drain(..));
                }
                _ => for job in queue.fetch(number as u32 % 30 + 1) {
                    let earlier = open.range(..job).filter(|other| !revived.contains(*other));
                    prop_assert!(open.contains(&job) && !held.contains(&job));
                    prop_assert!(key(&job) == 0 || earlier.chain(&held).all(|other| key(other) != key(&job)), "{}", job);
                    held.push(job);
                },
            }
            queue.log.at_ms += 51;
        }

        let mut removed = Log { machine: copy_of(&queue.log.machine), entries: Vec::new(), ..queue.log };
        removed.answer(Command::ConsumerRemove(ConsumerRemove { consumer: which("alice", "work") }));
        queue.log.pass(HOUR_MS);
        let mut finished = queue.work(Outcome::Ack);
        finished.sort_unstable();
        prop_assert_eq!(finished, Vec::from_iter(open));
        prop_assert_eq!(consumer(&queue.log).unacked, 0);
    }
}
