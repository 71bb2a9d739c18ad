//! Consumers: workers on any node share the messages of a room, and none is lost.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::NodeId;
use unibus_proto::limits::BODY_BYTES_MAX;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::*;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::cluster::{Cluster, PATIENCE, RETRY_PAUSE, User, add_user, by_subject, earliest, identity, shard_of};
use crate::simulation::simulate;

async fn put(user: &User, room: &Room, settings: ConsumerSettings) -> PutConsumerResponse {
    let start = StartFrom { from: Some(start_from::From::Earliest(Earliest {})) };
    let (room, name) = (Some(by_subject(&room.subject)), "work".into());
    let request = PutConsumerRequest {
        room,
        name,
        settings: Some(settings),
        start: Some(start),
        ..PutConsumerRequest::default()
    };
    user.service.put_consumer(&user.caller, request).await.unwrap()
}

/// Fetches messages; returns sequence, body and number of deliveries of each.
async fn fetch(user: &User, room: &Room, count_max: u32, wait: Duration) -> Result<Vec<(u64, String, u32)>, ErrorCode> {
    let (room, name, wait_ms) = (Some(by_subject(&room.subject)), "work".into(), wait.as_millis() as u64);
    let request = FetchRequest { room, name, count_max, wait_ms, ..Default::default() };
    let fetched = user.service.fetch(&user.caller, request).await.map_err(|failure| failure.code)?;
    let deliveries = fetched.batch.unwrap_or_default().deliveries().unwrap();
    assert_eq!(deliveries.len(), fetched.deliveries.len());
    let message = |(delivery, times): (Delivery, u32)| match delivery.entry {
        Some(delivery::Entry::Message(message)) => {
            (delivery.sequence, String::from_utf8(message.body.to_vec()).unwrap(), times)
        }
        other => panic!("{other:?}"),
    };
    Ok(deliveries.into_iter().zip(fetched.deliveries).map(message).collect())
}

async fn settle(user: &User, room: &Room, first_sequence: u64, count: u32, outcome: Outcome) {
    let settlements = vec![Settlement { first_sequence, count, outcome: outcome.into(), ..Settlement::default() }];
    let request = AckRequest {
        room: Some(by_subject(&room.subject)),
        name: "work".into(),
        settlements,
        reasons: vec![],
        ..Default::default()
    };
    user.service.ack(&user.caller, request).await.unwrap();
}

#[test]
fn a_node_that_stops_ends_waiting_fetches_at_once() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("jobs.stop").await;
        put(&alice, &room, ConsumerSettings::default()).await;
        alice.service.shards().barrier(shard_of(&room)).await.unwrap();
        let wait_for_jobs = async |fetch_id| {
            let room = Some(by_subject(&room.subject));
            let request = FetchRequest {
                room,
                name: "work".into(),
                count_max: 1,
                wait_ms: 5_000,
                fetch_id,
                ..Default::default()
            };
            let fetched = alice.service.fetch(&alice.caller, request).await;
            fetched.map(|fetched| fetched.deliveries.len()).map_err(|failure| failure.code)
        };
        let stop = async {
            // By then the fetches have found nothing and wait.
            SimRuntime::sleep(Duration::from_millis(100)).await;
            alice.service.stop();
        };

        let ended = async { tokio::join!(wait_for_jobs(7), wait_for_jobs(0), stop) };
        let (with_id, without_id, ()) = SimRuntime::timeout(Duration::from_millis(200), ended).await.ok().unwrap();

        assert_eq!((with_id, without_id), (Err(ErrorCode::Draining), Ok(0)));
    });
}

#[test]
fn p11_a_node_that_is_cut_off_ends_subscriptions_and_waiting_fetches() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("jobs.cut").await;
        put(&alice, &room, ConsumerSettings::default()).await;
        assert_eq!(fetch(&alice, &room, 1, Duration::from_millis(300)).await, Ok(vec![]));
        alice.service.shards().barrier(shard_of(&room)).await.unwrap();
        let mut reader = alice.subscribe("jobs.cut", earliest()).await.unwrap();

        cluster.firewall.cut(NodeId(1));

        let room = Some(by_subject(&room.subject));
        let request = FetchRequest {
            room,
            name: "work".into(),
            count_max: 1,
            wait_ms: 10_000,
            fetch_id: 1,
            ..FetchRequest::default()
        };
        let (fetched, (_, ended)) = tokio::join!(alice.service.fetch(&alice.caller, request), reader.drain());
        assert_eq!(fetched.expect_err("the node is stale").code, ErrorCode::Draining);
        let ended = ended.expect("it ends with a reason");
        assert_eq!(ended.code, ErrorCode::Draining);
        assert!(ended.message.contains("n1 is not up to date"), "{ended}");
    });
}

#[test]
fn workers_on_different_nodes_share_the_messages_and_a_dead_node_takes_none_with_it() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("jobs.in").await;
        assert!(
            put(&alice, &room, ConsumerSettings { ack_wait_ms: 1_000, ..ConsumerSettings::default() }).await.created
        );
        alice.publish(&room, 1, &["a", "b", "c", "d"]).await.unwrap();
        let leader = alice.service.shards().group(shard_of(&room)).unwrap().leader().unwrap();
        let others: Vec<usize> = (1..=3).filter(|&node| NodeId(node) != leader).map(|node| node as usize).collect();
        let (here, there) = (alice.at(cluster.service(others[0])).await, alice.at(cluster.service(others[1])).await);
        let doomed = alice.at(cluster.service(leader.0 as usize)).await;

        // Sequence 0 is the creation of the room, which holds no work.
        let taken = fetch(&doomed, &room, 3, PATIENCE).await.unwrap();
        assert_eq!(taken, [(1, "a".into(), 1), (2, "b".into(), 1)]);
        settle(&doomed, &room, 1, 1, Outcome::Ack).await;
        cluster.firewall.cut(leader);
        let mut found = Vec::new();
        while found.len() < 3 {
            for worker in [&here, &there] {
                // Without a leader, nothing was handed out, or it will be again.
                let Ok(some) = fetch(worker, &room, 1, Duration::from_secs(2)).await else {
                    SimRuntime::sleep(RETRY_PAUSE).await;
                    continue;
                };
                for (sequence, body, _) in some {
                    settle(worker, &room, sequence, 1, Outcome::Ack).await;
                    found.push(body);
                }
            }
        }
        found.sort();
        assert_eq!(found, ["b", "c", "d"]);
        assert_eq!(fetch(&here, &room, 9, Duration::from_secs(1)).await, Ok(vec![]), "all is done");
    });
}

#[test]
fn a_fetch_waits_for_a_message_and_takes_no_more_than_fits() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("jobs.large").await;
        put(&alice, &room, ConsumerSettings::default()).await;
        let there = alice.at(cluster.service(2)).await;
        let publish = async {
            // By then the fetch has found nothing and waits.
            SimRuntime::sleep(Duration::from_millis(100)).await;
            alice.publish(&room, 1, &["late"]).await.unwrap();
        };
        let (found, ()) = tokio::join!(fetch(&there, &room, 9, PATIENCE), publish);
        assert_eq!(found.unwrap(), [(1, "late".into(), 1)]);

        let large = "x".repeat(BODY_BYTES_MAX);
        for number in 2..=5 {
            alice.publish(&room, number, &[&large]).await.unwrap();
        }
        let mut next = 2;
        while next <= 5 {
            let some = fetch(&there, &room, 9, PATIENCE).await.unwrap();
            assert!((1..4).contains(&some.len()), "{} of 1 MiB each", some.len());
            for (sequence, _, deliveries) in some {
                assert_eq!((sequence, deliveries), (next, 1), "what did not fit was not delivered");
                next += 1;
            }
        }
    });
}

async fn listed(user: &User, room: Option<&Room>, of_all_users: bool) -> (Vec<(String, String, u64)>, u32) {
    let room = room.map(|room| by_subject(&room.subject));
    let request = ListConsumersRequest { room, of_all_users, ..ListConsumersRequest::default() };
    let ListConsumersResponse { consumers, others, .. } =
        user.service.list_consumers(&user.caller, request).await.unwrap();
    (consumers.into_iter().map(|it| (it.user, it.subject, it.undelivered)).collect(), others)
}

#[test]
fn the_consumers_of_others_are_for_admins_in_rooms_that_they_may_read() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let root = identity("root");
        cluster.service(1).add_user(&Caller::Local, add_user(&root, UserRole::Admin)).await.unwrap();
        let root = User::sign_in(cluster.service(3), root).await.unwrap();
        let (shared, own) = (alice.create("jobs.shared").await, bob.create("jobs.own").await);
        alice.change(&shared, &bob.identity, Some(RoomRole::Member)).await;
        for (user, room, name) in [(&alice, &shared, "a"), (&bob, &shared, "b"), (&bob, &own, "b")] {
            let room = Some(by_subject(&room.subject));
            let request = PutConsumerRequest { room, name: name.into(), ..PutConsumerRequest::default() };
            user.service.put_consumer(&user.caller, request).await.unwrap();
        }
        alice.publish(&shared, 1, &["a", "b"]).await.unwrap();
        // The creation of a room and a new member are entries as well, but no work.
        let of_alice = ("alice".to_owned(), "jobs.shared".to_owned(), 2);
        let of_bob = ("bob".to_owned(), "jobs.shared".to_owned(), 2);
        let bobs_own = ("bob".to_owned(), "jobs.own".to_owned(), 0);

        assert_eq!(listed(&bob, Some(&shared), false).await, (vec![of_bob.clone()], 1));
        assert_eq!(listed(&bob, Some(&shared), true).await, (vec![of_bob.clone()], 1), "a member is no admin");
        assert_eq!(listed(&alice, Some(&shared), true).await, (vec![of_alice.clone(), of_bob.clone()], 0));
        assert_eq!(
            listed(&bob, None, true).await.0,
            [of_bob.clone(), bobs_own],
            "the one with the most to do is first"
        );
        assert_eq!(listed(&alice, None, false).await.0, vec![of_alice.clone()]);
        assert_eq!(listed(&alice, None, true).await.0, [of_alice.clone(), of_bob.clone()]);
        assert_eq!(listed(&root, None, true).await.0, [], "an admin of the cluster may not read these rooms");
        alice.change(&shared, &root.identity, Some(RoomRole::Reader)).await;
        let seen: Vec<String> = listed(&root, None, true).await.0.into_iter().map(|(user, ..)| user).collect();
        assert_eq!(seen, ["alice", "bob"]);
    });
}

#[test]
fn a_consumer_is_paused_moved_and_tells_what_is_left() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("jobs.in").await;
        alice.publish(&room, 1, &["one", "two", "three"]).await.unwrap();
        put(&alice, &room, ConsumerSettings::default()).await;
        let there = alice.at(cluster.service(2)).await;
        let change = |change: PutConsumerRequest| {
            let (room, name) = (Some(by_subject("jobs.in")), String::from("work"));
            let request = PutConsumerRequest { room, name, keeps_unset: true, must_exist: true, ..change };
            async { there.service.put_consumer(&there.caller, request).await.map(|answer| answer.consumer.unwrap()) }
        };
        let paused = change(PutConsumerRequest { paused: Some(true), ..Default::default() }).await.unwrap();
        assert!(paused.paused && paused.undelivered == 3);
        assert_eq!(fetch(&alice, &room, 9, Duration::ZERO).await, Ok(vec![]));
        change(PutConsumerRequest { paused: Some(false), ..Default::default() }).await.unwrap();
        let found = fetch(&alice, &room, 1, PATIENCE).await.unwrap();
        assert_eq!(found[0].1, "one");

        let failed = FailureReason { sequence: 1, reason: "exit code 2".into() };
        let settlements = vec![Settlement { first_sequence: 1, outcome: Outcome::Term.into(), ..Default::default() }];
        let (name, reasons) = ("work".into(), vec![failed]);
        let ack = AckRequest { room: Some(by_subject("jobs.in")), name, settlements, reasons, ..Default::default() };
        alice.service.ack(&alice.caller, ack).await.unwrap();
        let of =
            |name: &str| ListDeadRequest { room: Some(by_subject("jobs.in")), name: name.into(), from_sequence: 0 };
        let dead = there.service.list_dead(&there.caller, of("work")).await.unwrap().messages;
        assert_eq!((dead.len(), dead[0].sequence, dead[0].reason.as_str()), (1, 1, "exit code 2"));
        let none = there.service.list_dead(&there.caller, of("other")).await.expect_err("no such consumer");
        assert_eq!(none.code, ErrorCode::ConsumerNotFound);

        let start = Some(StartFrom { from: Some(start_from::From::Sequence(3)) });
        let moved =
            change(PutConsumerRequest { start, moves: true, clears: true, ..Default::default() }).await.unwrap();
        assert_eq!((moved.next_sequence, moved.unacked, moved.dead), (3, 0, 1));
        assert_eq!(fetch(&alice, &room, 9, PATIENCE).await.unwrap()[0].1, "three");
        let list = ListConsumersRequest { room: Some(by_subject("jobs.in")), ..Default::default() };
        let listed = alice.service.list_consumers(&alice.caller, list).await.unwrap().consumers.pop().unwrap();
        assert!(listed.oldest_ms > 0 && listed.undelivered == 0 && listed.unacked == 1, "{listed:?}");
    });
}

#[test]
fn a_key_with_the_value_of_a_header_is_refused() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        alice.create("jobs.in").await;
        let (name, key_header) = (String::from("work"), String::from("host:web1"));
        let room = Some(by_subject("jobs.in"));
        let put = PutConsumerRequest { room, name: name.clone(), key_header: key_header.clone(), ..Default::default() };
        let kind = change_filter_request::Kind::Put.into();
        let change = ChangeFilterRequest { filter: "jobs.>".into(), name, kind, key_header, ..Default::default() };

        let of_room = alice.service.put_consumer(&alice.caller, put).await.expect_err("no name of a header");
        let of_filter = alice.service.change_filter(&alice.caller, change).await.expect_err("no name of a header");

        for failure in [of_room, of_filter] {
            assert_eq!(failure.code, ErrorCode::Invalid);
            assert!(failure.message.contains("only the name of a header"), "{}", failure.message);
        }
    });
}

#[test]
fn messages_with_the_same_header_go_to_one_worker_after_another() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("jobs.in").await;
        let start = Some(StartFrom { from: Some(start_from::From::Earliest(Earliest {})) });
        let (of, name, key_header) = (Some(by_subject("jobs.in")), String::from("work"), String::from("host"));
        let put = PutConsumerRequest { room: of, name, start, key_header, ..PutConsumerRequest::default() };
        let made = alice.service.put_consumer(&alice.caller, put.clone()).await.unwrap().consumer.unwrap();
        assert_eq!(made.key_header, "host");
        let other = PutConsumerRequest { key_header: "user".into(), ..put };
        assert_eq!(alice.service.put_consumer(&alice.caller, other).await.expect_err("set").code, ErrorCode::Invalid);

        let mut request = alice.publish_request(&room, 1, &["a1", "a2", "b1", "none", "a3", "b2"]);
        for (message, host) in request.messages.iter_mut().zip(["a", "a", "b", "", "a", "b"]) {
            let header = Header { name: "host".into(), value: host.into() };
            message.headers = vec![header].into_iter().filter(|header| !header.value.is_empty()).collect();
        }
        alice.service.publish(&alice.caller, request).await.unwrap();
        let there = alice.at(cluster.service(2)).await;
        let bodies = |found: Vec<(u64, String, u32)>| found.into_iter().map(|(_, body, _)| body).collect::<Vec<_>>();
        // Of two entries from 0 on, one is the creation of the room. A fetch that does not wait sees all that is
        // committed; one that waits may find only the creation at first, and then take two messages.
        assert_eq!(bodies(fetch(&there, &room, 2, Duration::ZERO).await.unwrap()), ["a1"]);
        assert_eq!(
            bodies(fetch(&alice, &room, 1, PATIENCE).await.unwrap()),
            ["b1"],
            "it looks further than it was asked"
        );
        assert_eq!(bodies(fetch(&alice, &room, 9, PATIENCE).await.unwrap()), ["none"]);
        assert_eq!(fetch(&alice, &room, 9, Duration::ZERO).await, Ok(vec![]));
        settle(&there, &room, 1, 1, Outcome::Ack).await;
        assert_eq!(bodies(fetch(&alice, &room, 9, PATIENCE).await.unwrap()), ["a2"]);
        settle(&alice, &room, 2, 2, Outcome::Ack).await;
        assert_eq!(bodies(fetch(&there, &room, 9, PATIENCE).await.unwrap()), ["a3", "b2"]);
    });
}

#[test]
fn a_new_worker_gets_its_jobs_while_all_disks_are_full() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("jobs.full").await;
        alice.publish(&room, 1, &["job"]).await.unwrap();

        cluster.hosts.disks().for_each(|disk| disk.report_free(Some(256 << 20)));
        SimRuntime::sleep(Duration::from_secs(5)).await;
        assert_eq!(alice.publish(&room, 2, &["more"]).await.unwrap_err().code, ErrorCode::DiskFull);

        put(&alice, &room, ConsumerSettings::default()).await;
        assert_eq!(fetch(&alice, &room, 9, PATIENCE).await, Ok(vec![(1, "job".into(), 1)]));
    });
}

#[test]
fn a_worker_that_is_revoked_while_it_waits_is_told_so() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let bob = cluster.user("bob", 2).await;
        let room = bob.create("jobs.revoked").await;
        put(&bob, &room, ConsumerSettings { ack_wait_ms: 3_000, ..ConsumerSettings::default() }).await;
        bob.publish(&room, 1, &["job"]).await.unwrap();
        assert_eq!(fetch(&bob, &room, 1, PATIENCE).await.unwrap().len(), 1);

        let room = Some(by_subject(&room.subject));
        let request = FetchRequest { room, name: "work".into(), count_max: 1, wait_ms: 10_000, ..Default::default() };
        let revoke = RevokeUserRequest { request_id: vec![7; 16].into(), handle: "bob".into() };
        let (waited, revoked) = tokio::join!(
            bob.service.fetch(&bob.caller, request.clone()),
            alice.service.revoke_user(&Caller::Local, revoke)
        );
        revoked.unwrap();

        for fetched in [waited, bob.service.fetch(&bob.caller, request).await] {
            let failure = fetched.expect_err("the user is revoked");
            assert_eq!(failure.code, ErrorCode::Forbidden);
            assert_eq!(failure.message, "user bob is revoked; an admin can reinstate it");
        }
    });
}
