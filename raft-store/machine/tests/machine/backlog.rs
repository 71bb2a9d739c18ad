//! Backlogs count the entries that a worker will get.

use proptest::prelude::*;
use unibus_machine::key::ordinal;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{ConsumerPut, FeatureLevel, PublishGroup, RoomPurge};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{ConsumerSettings, Header, OutgoingMessage, RoomRole, RosterOp};

use crate::common::{Log, Person, message, room_id, rows_of};
use crate::consumers::{ROOM, consumer, fetch, put, settle_waiting, which};

#[derive(Clone, Copy, Debug)]
enum Kind {
    Message,
    Part,
    Search,
}

/// A room with a consumer, and a model of its entries.
struct Queue {
    log: Log,
    alice: Person,
    next_number: u64,
    /// The log time until which each entry is a job.
    job_until_ms: Vec<u64>,
}

impl Queue {
    fn new(mut log: Log) -> Self {
        let alice = Person::new("alice");
        log.apply(alice.create(ROOM));
        log.apply(put("alice", "work", ConsumerSettings::default()));
        Self { log, alice, next_number: 1, job_until_ms: vec![0] }
    }

    fn publish(&mut self, kind: Kind, count: usize, ttl_ms: u64) {
        let search = vec![Header { name: "unibus-ask".into(), value: "1".into() }];
        let (one, until_ms) = match kind {
            Kind::Message if ttl_ms == 0 => (message("job"), u64::MAX),
            Kind::Message => (message("job"), self.log.at_ms + ttl_ms),
            Kind::Part => (OutgoingMessage { part: true, ..message("part") }, 0),
            Kind::Search => (OutgoingMessage { headers: search, ..message("") }, 0),
        };
        let group = self.alice.group(ROOM, "p", self.next_number, &[]);
        self.log.publish(PublishGroup { messages: vec![one; count], ttl_ms, ..group });
        self.next_number += count as u64;
        self.job_until_ms.extend(vec![until_ms; count]);
    }

    fn add_member(&mut self) {
        let member = Person::new(&format!("user{}", self.job_until_ms.len()));
        self.log.add_member(&self.alice, ROOM, &member, RoomRole::Reader);
        self.job_until_ms.push(0);
    }

    fn reset(&mut self, next_sequence: u64) {
        let consumer = which("alice", "work");
        let put = ConsumerPut { consumer, next_sequence, moves: true, clears: true, ..ConsumerPut::default() };
        self.log.apply(Command::ConsumerPut(put));
    }

    fn purge(&mut self, before_sequence: u64) {
        let room_id = room_id(ROOM).to_bytes();
        self.log.apply(Command::RoomPurge(RoomPurge { room_id, user: "alice".into(), before_sequence }));
    }

    fn backlog(&self) -> u64 {
        consumer(&self.log).undelivered
    }

    /// The number of rows that backlogs are counted in.
    fn rows(&self) -> usize {
        let rows = rows_of(&self.log.machine).iter();
        rows.filter(|(key, _)| [ordinal::SKIP_PAGE, ordinal::EXPIRING].contains(&key[0])).count()
    }
}

#[test]
fn ordinary_messages_and_roster_events_need_no_rows() {
    let mut queue = Queue::new(Log::newest_shard());
    queue.publish(Kind::Message, 200, 0);
    queue.add_member();
    queue.publish(Kind::Message, 200, 0);
    assert_eq!((queue.backlog(), queue.rows()), (400, 0));
}

#[test]
fn a_message_counts_until_it_expires_even_behind_one_that_stays() {
    let mut queue = Queue::new(Log::newest_shard());
    queue.publish(Kind::Message, 1, 0);
    queue.publish(Kind::Message, 2, 60_000);
    queue.publish(Kind::Message, 4, 1_500);
    queue.log.pass(1_499);
    assert_eq!(queue.backlog(), 7);
    queue.log.pass(501);
    assert_eq!(queue.backlog(), 3);
    queue.log.pass(58_000);
    assert_eq!(queue.backlog(), 1);
}

#[test]
fn entries_from_before_the_feature_level_count_unless_they_are_roster_events() {
    let mut queue = Queue::new(Log::shard());
    queue.publish(Kind::Part, 3, 0);
    queue.publish(Kind::Message, 1, 1_000);
    queue.add_member();
    assert_eq!((queue.backlog(), queue.rows()), (4, 0));

    queue.log.apply(Command::FeatureLevel(FeatureLevel { level: FEATURE_LEVEL }));
    queue.publish(Kind::Part, 256, 0);
    queue.publish(Kind::Message, 1, 0);
    assert_eq!(queue.backlog(), 5);
}

#[test]
fn a_dead_letter_ahead_of_a_reset_consumer_is_left_out_once() {
    let mut queue = Queue::new(Log::newest_shard());
    queue.publish(Kind::Message, 2, 0);
    queue.publish(Kind::Message, 1, 1_000);
    fetch(&mut queue.log, 3);
    settle_waiting(&mut queue.log, 2, 2, Outcome::Term);
    queue.reset(0);
    assert_eq!(queue.backlog(), 1);
    queue.log.pass(1_000);
    assert_eq!(queue.backlog(), 1);
}

#[derive(Clone, Debug)]
enum Op {
    Publish(Kind, usize, u64),
    AddMember,
    Pass(u64),
    Reset(prop::sample::Index),
    Purge(prop::sample::Index),
}

fn op() -> impl Strategy<Value = Op> {
    let kind = prop::sample::select(&[Kind::Message, Kind::Message, Kind::Part, Kind::Search][..]);
    let count = prop_oneof![1..4usize, 100..=256usize];
    let ttl_ms = prop::sample::select(&[0, 0, 1_000, 3_000, 60_000][..]);
    prop_oneof![
        10 => (kind, count, ttl_ms).prop_map(|(kind, count, ttl_ms)| Op::Publish(kind, count, ttl_ms)),
        1 => Just(Op::AddMember),
        3 => (1..4u64).prop_map(Op::Pass),
        3 => any::<prop::sample::Index>().prop_map(Op::Reset),
        1 => any::<prop::sample::Index>().prop_map(Op::Purge),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_backlog_is_the_number_of_jobs_ahead_and_its_rows_go_with_the_room(ops in prop::collection::vec(op(), 1..50)) {
        let mut queue = Queue::new(Log::newest_shard());
        for op in ops {
            let end = queue.job_until_ms.len();
            match op {
                Op::Publish(kind, count, ttl_ms) => queue.publish(kind, count, ttl_ms),
                Op::AddMember => queue.add_member(),
                Op::Pass(seconds) => queue.log.pass(seconds * 1_000),
                Op::Reset(to) => queue.reset(to.index(end + 1) as u64),
                Op::Purge(before) => queue.purge(before.index(end + 1) as u64),
            }

            let room = queue.log.machine.room(room_id(ROOM)).unwrap();
            let from = consumer(&queue.log).next_sequence.max(room.floor);
            let is_job = |sequence: &u64| queue.job_until_ms[*sequence as usize] > queue.log.at_ms;
            let jobs: Vec<u64> = (from..room.next_sequence).filter(is_job).collect();
            prop_assert_eq!(queue.backlog(), jobs.len() as u64);
            prop_assert_eq!(queue.log.machine.next_job(room_id(ROOM), from), jobs.first().copied());
        }

        queue.log.roster(&queue.alice, ROOM, |event| event.set_op(RosterOp::Close));
        queue.log.pass(0);
        prop_assert_eq!(queue.rows(), 0);
    }
}
