//! Records of runs on every path on which a node reads them, and what older clients get instead.

use std::time::Duration;

use bytes::Bytes;
use unibus_broker_core::service::Failure;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::CLIENT_LEVEL;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, Reader, User, by_subject, eventually_async, latest};
use crate::older_clients::as_client_of_level;
use crate::records::{bare, ciphertext, describe, id, record, run, salt, single};
use crate::simulation::simulate;

const ROOM: &str = "ops.sealed";
const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };

/// A user's calls for one room.
struct Member {
    user: User,
    room: Room,
}

fn from_sequence(sequence: u64) -> Option<StartFrom> {
    Some(StartFrom { from: Some(start_from::From::Sequence(sequence)) })
}

fn this_room() -> Option<RoomRef> {
    Some(by_subject(ROOM))
}

impl Member {
    async fn create(cluster: &Cluster, policy: RoomPolicy, until_acked: bool) -> Self {
        // A new cluster needs a moment until it has all features.
        sleep::<SimEnv>(Duration::from_secs(5)).await;
        let user = cluster.user("alice", 1).await;
        let request = user.create_request_for(ROOM, policy, until_acked.then_some(true));
        let room = user.service.create_room(&user.caller, request).await.unwrap().room.unwrap();
        Self { user, room }
    }

    async fn of_level(&self, level: u32) -> Self {
        Self { user: as_client_of_level(&self.user, level).await.0, room: self.room.clone() }
    }

    async fn publish(&self, first_number: u64, messages: Vec<OutgoingMessage>, ttl_ms: u64) {
        let request = PublishRequest { messages, ttl_ms, ..self.user.publish_request(&self.room, first_number, &[]) };
        let outcomes = self.user.service.publish(&self.user.caller, request).await.unwrap().outcomes;
        let is_refused = |it: &PublishOutcome| matches!(it.outcome, Some(publish_outcome::Outcome::Reject(_)));
        assert!(!outcomes.iter().any(is_refused), "{outcomes:?}");
        // The node of this user may apply the messages after the leader has acknowledged them.
        self.user.get(&self.room).await.unwrap();
    }

    async fn range(&self, from_sequence: u64, count_max: u32) -> Result<Vec<Delivery>, ErrorCode> {
        self.fetch_range(FetchRangeRequest { room: this_room(), from_sequence, count_max, page: None }).await
    }

    async fn page(&self, from: u64, messages_max: u64, backward: bool) -> Result<String, ErrorCode> {
        let start = from_sequence(from).map(page_request::Start::From);
        let page = PageRequest { start, messages_max, backward, ..Default::default() };
        self.fetch_range(FetchRangeRequest { room: this_room(), page: Some(page), ..Default::default() })
            .await
            .map(describe)
    }

    async fn fetch_range(&self, request: FetchRangeRequest) -> Result<Vec<Delivery>, ErrorCode> {
        Ok(self.user.service.fetch_range(&self.user.caller, request).await.map_err(code_of)?.deliveries)
    }

    async fn follow(&self, takes_runs: bool) -> Reader {
        let start = Some(StartFrom { from: Some(latest()) });
        let request = SubscribeRequest { filter: ROOM.into(), start, takes_runs, ..Default::default() };
        let mut reader = self.user.subscribe_with(request).await.unwrap();
        reader.until_caught_up().await;
        reader
    }

    /// Subscribes up to the room's end. Returns the entries, followed by the code of a failure.
    async fn replay(&self, from: u64, entries_max: u32, takes_runs: bool) -> String {
        let start = from_sequence(from);
        let request = SubscribeRequest {
            filter: ROOM.into(),
            start,
            until_end: true,
            entries_max,
            takes_runs,
            ..Default::default()
        };
        let mut reader = self.user.subscribe_with(request).await.unwrap();
        read_through(&mut reader, u64::MAX).await
    }

    async fn put_consumer(&self, key_header: &str) {
        let put = PutConsumerRequest {
            room: this_room(),
            name: "work".into(),
            start: from_sequence(1),
            key_header: key_header.into(),
            ..Default::default()
        };
        self.user.service.put_consumer(&self.user.caller, put).await.unwrap();
    }

    /// Returns the jobs, and how often each was delivered.
    async fn fetch(&self, count_max: u32, takes_runs: bool) -> Result<(String, Vec<u32>), ErrorCode> {
        let request =
            FetchRequest { room: this_room(), name: "work".into(), count_max, takes_runs, ..Default::default() };
        let fetched = self.user.service.fetch(&self.user.caller, request).await.map_err(code_of)?;
        Ok((describe(fetched.batch.unwrap_or_default().deliveries().unwrap()), fetched.deliveries))
    }

    async fn jobs(&self, count_max: u32) -> String {
        self.fetch(count_max, true).await.unwrap().0
    }

    async fn ack(&self, first_sequence: u64, count: u32) {
        let outcome = settlement::Outcome::Ack.into();
        let settlements = vec![Settlement { first_sequence, count, outcome, ..Default::default() }];
        let request = AckRequest { room: this_room(), name: "work".into(), settlements, ..Default::default() };
        self.user.service.ack(&self.user.caller, request).await.unwrap();
    }

    /// Wipes the nodes' files. Returns which of the messages from 1 to `last` have left neither ciphertext nor salt.
    async fn wipe(&self, cluster: &Cluster, last: u64) -> Vec<u64> {
        let User { service, caller, .. } = &self.user;
        let wipe = service.begin_wipe(caller, BeginWipeRequest { room: this_room() }).await.unwrap().wipe;
        eventually_async("the wipe", || async {
            service.get_wipe(caller, GetWipeRequest { wipe }).await.unwrap() == GetWipeResponse::default()
        })
        .await;
        let is_gone = |text: String| cluster.hosts.disks().all(|disk| disk.files_with(text.as_bytes()).is_empty());
        (1..=last).filter(|label| is_gone(ciphertext(*label)) && is_gone(salt(*label))).collect()
    }
}

fn code_of(failure: Failure) -> ErrorCode {
    failure.code
}

/// Describes the entries of a stream up to one that begins at `last` or later, and the failure that ends it.
async fn read_through(reader: &mut Reader, last: u64) -> String {
    let mut entries: Vec<Delivery> = Vec::new();
    while entries.last().is_none_or(|entry| entry.sequence < last) {
        match reader.batch().await {
            Some(Ok(batch)) => entries.extend(batch.deliveries().unwrap()),
            Some(Err(failure)) => return format!("{} {:?}", describe(entries), failure.code),
            None => break,
        }
    }
    describe(entries)
}

#[test]
fn only_a_reader_that_takes_runs_gets_records_and_only_whole_ones() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        let mut alice = Member::create(&cluster, ENCRYPTED, false).await;
        let mut live = [alice.follow(true).await, alice.follow(false).await];

        alice.publish(1, [vec![bare(1)], record(2..6), record(6..9), vec![bare(9)]].concat(), 0).await;

        assert_eq!(read_through(&mut live[0], 9).await, "1 2-5 6-8 9");
        assert_eq!(read_through(&mut live[1], 9).await, "1 2 3 4 5 6 7 8 9");
        drop(live);
        cluster.restart(2).await;
        alice.user = alice.user.at(cluster.service(2)).await;
        assert_eq!(alice.replay(1, 0, true).await, "1 2-5 6-8 9");
        assert_eq!(alice.replay(4, 0, true).await, "4 5 6-8 9");
        assert_eq!(alice.replay(2, 6, true).await, "2-5 6 7");
        assert_eq!(alice.replay(4, 0, false).await, "4 5 6 7 8 9");
        assert_eq!(describe(alice.range(3, 4).await.unwrap()), "3 4 5 6");
        assert_eq!(alice.page(3, 2, false).await.unwrap(), "3 4");
        assert_eq!(alice.page(8, 4, true).await.unwrap(), "4 5 6 7");
    });
}

#[test]
fn a_fetch_splits_a_record_of_which_it_hands_out_a_part() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = Member::create(&cluster, ENCRYPTED, false).await;
        alice.publish(1, [record(1..5), record(5..8), record(8..11), record(11..13)].concat(), 0).await;
        alice.put_consumer("").await;

        assert_eq!(alice.jobs(2).await, "1 2");
        assert_eq!(alice.fetch(6, true).await, Ok(("3 4 5-7 8".into(), vec![1; 6])));
        assert_eq!(alice.fetch(9, false).await, Ok(("9 10 11 12".into(), vec![1; 4])));

        alice.ack(1, 5).await;
        alice.ack(7, 4).await;
        sleep::<SimEnv>(Duration::from_secs(120)).await;
        assert_eq!(alice.fetch(9, true).await, Ok(("6 11-12".into(), vec![2; 3])));
    });
}

#[test]
fn the_jobs_of_a_record_keep_the_order_of_their_keys() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = Member::create(&cluster, ENCRYPTED, false).await;
        alice.publish(1, [record(1..4), record(4..7)].concat(), 0).await;
        alice.put_consumer("key").await;

        assert_eq!(alice.jobs(9).await, "1 2");
        assert_eq!(alice.jobs(9).await, "");
        alice.ack(2, 1).await;
        assert_eq!(alice.jobs(9).await, "4");
        alice.ack(1, 1).await;
        alice.ack(4, 1).await;
        assert_eq!(alice.jobs(9).await, "3 6");
    });
}

#[test]
fn an_erased_message_of_a_record_is_on_no_read_path_and_in_no_file() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = Member::create(&cluster, ENCRYPTED, false).await;
        alice.publish(1, [record(1..5), record(5..7)].concat(), 0).await;
        alice.put_consumer("").await;

        let erase = EraseMessageRequest { room: this_room(), sequence: 2 };
        alice.user.service.erase_message(&alice.user.caller, erase).await.unwrap();

        let check_reads = async || {
            assert_eq!(alice.replay(1, 0, true).await, "1 (2) 3 4 5-6");
            assert_eq!(alice.page(1, 9, false).await.unwrap(), "1 3 4 5 6");
            let entries = alice.range(1, 4).await.unwrap();
            assert_eq!(describe(entries.clone()), "1 (2) 3 4");
            for position in [0, 2, 3] {
                let Some(delivery::Entry::Message(message)) = &entries[position].entry else { unreachable!() };
                assert_eq!(message.body, single(&run(1..5), position).body, "its path is intact");
            }
        };
        check_reads().await;
        assert_eq!(alice.jobs(9).await, "1 3 4 5-6");
        assert_eq!(alice.wipe(&cluster, 6).await, [2]);
        check_reads().await;
    });
}

#[test]
fn retention_deletes_through_the_middle_of_a_record() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let retention = Some(RoomRetention { max_messages: 5, ..Default::default() });
        let alice = Member::create(&cluster, RoomPolicy { retention, ..ENCRYPTED }, false).await;
        alice.publish(1, [record(1..7), record(7..9)].concat(), 0).await;
        eventually_async("the floor rises", || async { alice.user.get(&alice.room).await.unwrap().floor == 4 }).await;

        assert_eq!(alice.range(3, 1).await, Err(ErrorCode::OutOfRange));
        assert_eq!(alice.replay(4, 0, true).await, "4 5 6 7-8");
        assert_eq!(alice.wipe(&cluster, 8).await, [1, 2, 3]);
        assert_eq!(alice.replay(4, 0, true).await, "4 5 6 7-8");
    });
}

#[test]
fn a_work_queue_deletes_the_finished_jobs_of_a_record() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = Member::create(&cluster, ENCRYPTED, true).await;
        alice.put_consumer("").await;
        alice.publish(1, [record(1..7), record(7..9), record(9..11)].concat(), 0).await;
        assert_eq!(alice.jobs(10).await, "1-6 7-8 9-10");

        alice.ack(1, 1).await;
        alice.ack(3, 2).await;
        alice.ack(6, 3).await;
        sleep::<SimEnv>(Duration::from_secs(120)).await;

        assert_eq!(alice.replay(2, 0, true).await, "2 (3) (4) 5 (6) (7) (8) 9-10");
        assert_eq!(alice.wipe(&cluster, 10).await, [1, 3, 4, 6, 7, 8]);
        assert_eq!(alice.jobs(10).await, "2 5 9-10");
    });
}

#[test]
fn every_message_of_a_record_expires() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = Member::create(&cluster, ENCRYPTED, false).await;
        alice.publish(1, record(1..3), 0).await;
        alice.publish(3, record(3..6), 2_000).await;
        alice.publish(6, record(6..8), 0).await;
        alice.put_consumer("").await;
        assert_eq!(alice.replay(1, 0, true).await, "1-2 3-5 6-7");

        sleep::<SimEnv>(Duration::from_secs(5)).await;

        assert_eq!(alice.replay(1, 0, true).await, "1-2 (3) (4) (5) 6-7");
        assert_eq!(describe(alice.range(4, 3).await.unwrap()), "(4) (5) 6");
        assert_eq!(alice.jobs(9).await, "1-2 6-7");
        assert_eq!(alice.wipe(&cluster, 7).await, [3, 4, 5]);
        assert_eq!(alice.replay(1, 0, true).await, "1-2 (3) (4) (5) 6-7");
    });
}

#[test]
fn a_client_without_envelopes_is_told_to_upgrade_where_they_begin_and_its_jobs_wait() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = Member::create(&cluster, ENCRYPTED, false).await;
        let older = alice.of_level(CLIENT_LEVEL).await;
        let list = async |kind: StateKind| {
            let request =
                ListStateRequest { room_id: older.room.room_id.clone(), kind: kind.into(), ..Default::default() };
            older.user.service.list_state(&older.user.caller, request).await.err().map(code_of)
        };
        let mut live = older.follow(false).await;
        alice.put_consumer("").await;
        alice.publish(1, vec![bare(1)], 0).await;
        assert_eq!((older.jobs(9).await, list(StateKind::Schedule).await), ("1".into(), None));

        alice.publish(2, [vec![bare(2), single(&run(3..4), 0)], record(4..6)].concat(), 0).await;

        assert_eq!(read_through(&mut live, 9).await, "1 2 VersionSkew");
        assert_eq!(older.replay(1, 0, false).await, "1 2 VersionSkew");
        assert_eq!(older.range(1, 9).await.map(describe), Ok("1 2".into()));
        assert_eq!(older.page(1, 2, false).await, Ok("1 2".into()));
        assert_eq!(older.range(3, 9).await, Err(ErrorCode::VersionSkew));
        for (from, backward) in [(1, false), (3, false), (6, true)] {
            assert_eq!(older.page(from, 9, backward).await, Err(ErrorCode::VersionSkew), "from {from}");
        }
        assert_eq!([list(StateKind::Schedule).await, list(StateKind::Key).await], [Some(ErrorCode::VersionSkew), None]);
        assert_eq!(older.fetch(9, false).await, Err(ErrorCode::VersionSkew));
        older.ack(1, 1).await;
        assert_eq!(alice.fetch(9, true).await, Ok(("2 3 4-5".into(), vec![1; 4])), "no delivery was used up");
    });
}

#[test]
fn an_ephemeral_room_splits_records_and_gives_none_of_them_to_an_older_client() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = Member::create(&cluster, RoomPolicy { persist: false, ..ENCRYPTED }, false).await;
        let mut reader = alice.follow(true).await;
        let mut older = alice.of_level(CLIENT_LEVEL).await.follow(false).await;

        alice.publish(1, record(1..4), 0).await;

        let singles: Vec<Bytes> = (0..3).map(|position| single(&run(1..4), position).body).collect();
        assert_eq!(reader.burst_messages().await.unwrap().1.into_iter().map(|it| it.body).collect::<Vec<_>>(), singles);
        assert_eq!(older.burst().await.map_err(code_of), Err(ErrorCode::VersionSkew));
    });
}

#[test]
fn a_program_on_plain_grpc_gets_the_headers_and_the_body_of_a_plaintext_room_as_they_are() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = Member::create(&cluster, RoomPolicy { encrypt: false, ..ENCRYPTED }, false).await;
        let headers = vec![Header { name: "customer".into(), value: "acme".into() }];
        let sent =
            OutgoingMessage { headers: headers.clone(), body: "paid".into(), id: id("order-17"), ..Default::default() };
        alice.publish(1, vec![sent], 0).await;

        for level in [0, CLIENT_LEVEL] {
            let reader = alice.of_level(level).await;
            let entries = reader.range(1, 9).await.unwrap();
            let [Delivery { entry: Some(delivery::Entry::Message(message)), .. }] = &entries[..] else {
                panic!("{entries:?}")
            };
            assert_eq!((&message.headers, &message.body[..], &*message.id), (&headers, &b"paid"[..], "order-17"));
            let mut stream = reader.user.subscribe(ROOM, start_from::From::Sequence(1)).await.unwrap();
            assert_eq!(stream.batch().await.unwrap().unwrap().deliveries().unwrap(), entries);
        }
    });
}
