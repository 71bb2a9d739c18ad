//! Subscriptions: history joins the live tail, filters pick up new rooms, and a removal ends the stream.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::*;
use unibus_sim_node::sim::join::SimJoinHandle;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::cluster::{Cluster, User, add_user, earliest, identity, latest};
use crate::simulation::simulate;

/// Publishes `count` messages one by one, from `first` on.
fn publish_in_background(user: &User, room: &Room, first: u64, count: u64) -> SimJoinHandle<()> {
    let (user, room) = (user.clone(), room.clone());
    SimRuntime::spawn(async move {
        for number in first..first + count {
            user.publish(&room, number, &[&number.to_string()]).await.unwrap();
        }
    })
}

#[test]
fn history_joins_live_without_gap_or_duplicate_on_every_node() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.live").await;
        publish_in_background(&alice, &room, 1, 50).await.unwrap();
        let publishing = publish_in_background(&alice, &room, 51, 250);
        let mut readers = Vec::new();
        for node in 1..=3 {
            let there = alice.at(cluster.service(node)).await;
            readers.push(there.subscribe("ops.live", earliest()).await.unwrap());
        }
        for reader in &mut readers {
            let found = reader.messages(300).await;
            let expected: Vec<_> = (1..=300).map(|n: u64| ("ops.live".to_string(), n, n.to_string())).collect();
            assert_eq!(found, expected);
            reader.until_caught_up().await;
        }
        publishing.await.unwrap();
    });
}

#[test]
fn a_slow_subscriber_falls_back_to_history_and_misses_nothing() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.slow").await;
        let mut reader = alice.subscribe("ops.slow", latest()).await.unwrap();
        alice.publish(&room, 1, &["first"]).await.unwrap();
        assert_eq!(reader.messages(1).await[0].2, "first");
        // 12 MiB while nobody reads: three times the capacity of the mailbox.
        let body = "x".repeat(64 << 10);
        for batch in 0..12 {
            alice.publish(&room, 2 + batch * 16, &[body.as_str(); 16]).await.unwrap();
        }
        let found = reader.messages(12 * 16).await;
        assert_eq!(
            found.iter().map(|(_, sequence, _)| *sequence).collect::<Vec<_>>(),
            (2..2 + 12 * 16).collect::<Vec<_>>()
        );
        alice.publish(&room, 2 + 12 * 16, &["live again"]).await.unwrap();
        assert_eq!(reader.messages(1).await[0].2, "live again");
    });
}

#[test]
fn a_filter_picks_up_rooms_that_are_created_later_from_their_start() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let bob = cluster.user("bob", 2).await;
        let before = alice.create("ops.before").await;
        alice.publish(&before, 1, &["old"]).await.unwrap();
        let there = alice.at(cluster.service(3)).await;
        let mut reader = there.subscribe("ops.>", latest()).await.unwrap();
        let later = alice.create("ops.later").await;
        bob.create("ops.bobs").await;
        alice.create("other.room").await;
        alice.publish(&later, 1, &["new"]).await.unwrap();
        let entries = reader.batch().await.unwrap().unwrap();
        assert_eq!(
            (&*entries.subject, entries.deliveries().unwrap()[0].sequence),
            ("ops.later", 0),
            "the creation itself"
        );
        if entries.deliveries().unwrap().len() == 1 {
            assert_eq!(reader.messages(1).await, [("ops.later".to_string(), 1, "new".to_string())]);
        }
        alice.publish(&before, 2, &["newer"]).await.unwrap();
        assert_eq!(reader.messages(1).await, [("ops.before".to_string(), 2, "newer".to_string())]);
    });
}

#[test]
fn a_removed_members_stream_ends_and_nothing_after_it_is_delivered() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let bob = cluster.user("bob", 2).await;
        let room = alice.create("ops.fence").await;
        alice.change(&room, &bob.identity, Some(RoomRole::Reader)).await;
        let mut single = bob.subscribe("ops.fence", earliest()).await.unwrap();
        let mut wild = bob.subscribe("ops.>", earliest()).await.unwrap();
        alice.publish(&room, 1, &["seen"]).await.unwrap();
        assert_eq!(single.messages(1).await[0].2, "seen");
        assert_eq!(wild.messages(1).await[0].2, "seen");
        let removal = alice.change(&room, &bob.identity, None).await.sequence;
        alice.publish(&room, 2, &["secret"]).await.unwrap();
        let (sequences, failure) = single.drain().await;
        assert!(sequences.iter().all(|&sequence| sequence <= removal), "{sequences:?} go beyond {removal}");
        assert_eq!(failure.expect("the stream ends").code, ErrorCode::RoomNotFound);
        let refused = bob.subscribe("ops.fence", earliest()).await.err().expect("no member").code;
        assert_eq!(refused, ErrorCode::RoomNotFound);

        alice.change(&room, &bob.identity, Some(RoomRole::Reader)).await;
        alice.publish(&room, 3, &["back"]).await.unwrap();
        let bodies: Vec<_> = wild.messages(2).await.into_iter().map(|(_, _, body)| body).collect();
        assert_eq!(bodies, ["secret", "back"], "a member again, bob reads the plaintext room without a gap");
    });
}

#[test]
fn until_end_stops_at_the_head_of_the_moment_on_any_node() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.end").await;
        publish_in_background(&alice, &room, 1, 40).await.unwrap();
        for node in 1..=3 {
            let there = alice.at(cluster.service(node)).await;
            let start = Some(StartFrom { from: Some(earliest()) });
            let request =
                SubscribeRequest { filter: "ops.*".into(), start, until_end: true, ..SubscribeRequest::default() };
            let mut reader = there.subscribe_with(request).await.unwrap();
            let publishing = publish_in_background(&alice, &room, 41 + 5 * (node as u64 - 1), 5);
            let (sequences, failure) = reader.drain().await;
            let head = 40 + 5 * (node as u64 - 1);
            assert_eq!((sequences, failure), ((0..=head).collect(), None), "through node {node}");
            assert_eq!(reader.caught_up.unwrap().positions[0].next_sequence, head + 1);
            publishing.await.unwrap();
        }
    });
}

#[test]
fn a_limit_of_entries_ends_a_room_before_its_head() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.page").await;
        publish_in_background(&alice, &room, 1, 9).await.unwrap();
        let page = |first| SubscribeRequest {
            filter: "ops.page".into(),
            start: Some(StartFrom { from: Some(start_from::From::Sequence(first)) }),
            until_end: true,
            entries_max: 4,
            ..SubscribeRequest::default()
        };

        for (first, next) in [(0, 4), (4, 8), (8, 10), (10, 10)] {
            let mut reader = alice.subscribe_with(page(first)).await.unwrap();
            assert_eq!(reader.drain().await, ((first..next).collect(), None));
            assert_eq!(reader.caught_up.unwrap().positions[0].next_sequence, next);
        }
        let endless = alice.subscribe_with(SubscribeRequest { until_end: false, ..page(0) }).await;
        assert_eq!(endless.err().expect("a limit needs an end").code, ErrorCode::Invalid);
    });
}

#[test]
fn it_starts_where_it_is_told() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.start").await;
        let mut times = Vec::new();
        for number in 1..=5u64 {
            times.push(alice.publish(&room, number, &[&number.to_string()]).await.unwrap().time_ms);
            SimRuntime::sleep(Duration::from_millis(3)).await;
        }
        let first = async |from| alice.subscribe("ops.start", from).await.unwrap().messages(1).await[0].1;
        assert_eq!(first(start_from::From::Sequence(3)).await, 3);
        assert_eq!(first(start_from::From::TimeMs(times[3])).await, 4);
        assert_eq!(first(start_from::From::TimeMs(0)).await, 1);
        let position = |next_sequence| RoomPosition { room_id: room.room_id.clone(), next_sequence, time_ms: 0 };
        let resume = |next| SubscribeRequest {
            filter: "ops.>".into(),
            resume: vec![position(next)],
            ..SubscribeRequest::default()
        };
        assert_eq!(alice.subscribe_with(resume(5)).await.unwrap().messages(1).await[0].1, 5);
        let beyond = alice.subscribe_with(resume(99)).await.err().expect("above the head + 1");
        assert_eq!(beyond.code, ErrorCode::OutOfRange);
        let beyond =
            alice.subscribe("ops.start", start_from::From::Sequence(7)).await.err().expect("above the head + 1");
        assert_eq!(beyond.code, ErrorCode::OutOfRange);
        let malformed = alice.subscribe("ops..x", earliest()).await.err().expect("no filter");
        assert_eq!(malformed.code, ErrorCode::Invalid);
    });
}

#[test]
fn open_streams_end_when_the_user_is_revoked_or_the_node_stops() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 1).await);
        alice.create("ops.a").await;
        bob.create("ops.b").await;
        let mut of_alice = alice.subscribe("ops.a", latest()).await.unwrap();
        let mut of_bob = bob.subscribe("ops.>", latest()).await.unwrap();
        let revoke = RevokeUserRequest { request_id: crate::cluster::unique(16), handle: "alice".into() };
        alice.service.revoke_user(&Caller::Local, revoke).await.unwrap();
        assert_eq!(of_alice.drain().await.1.expect("revoked").code, ErrorCode::Forbidden);
        bob.service.stop();
        assert_eq!(of_bob.drain().await.1.expect("stopping").code, ErrorCode::Draining);
        assert_eq!(bob.service.subscriptions(), 2, "until the streams are dropped");
        drop((of_alice, of_bob));
        assert_eq!(bob.service.subscriptions(), 0);
    });
}

#[test]
fn whoever_goes_on_where_they_stopped_needs_no_leader_for_it() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 3).await;
        let room = alice.create("ops.on").await;
        alice.publish(&room, 1, &["m"]).await.unwrap();
        assert_ne!(cluster.service(3).shards().meta().leader(), Some(NodeId(3)), "it would not be held");
        // A read barrier of meta waits at n3 for entries that do not arrive.
        cluster.firewall.hold(NodeId(3), GroupId::META);
        let bob = add_user(&identity("bob"), UserRole::Member);
        cluster.service(1).add_user(&Caller::Local, bob).await.unwrap();

        let afresh = SubscribeRequest { filter: "ops.on".into(), ..SubscribeRequest::default() };
        let position = RoomPosition { room_id: room.room_id.clone(), next_sequence: 1, time_ms: 0 };
        let resumed = SubscribeRequest { resume: vec![position], ..afresh.clone() };
        assert_eq!(alice.subscribe_with(resumed).await.expect("from there on").messages(1).await[0].1, 1);
        let refused = alice.subscribe_with(afresh).await.err().expect("the node cannot tell what is newest");
        assert_eq!(refused.code, ErrorCode::Overloaded);
    });
}

#[test]
fn a_node_that_is_behind_does_not_take_a_resumed_room_for_a_lost_one() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let behind = alice.at(cluster.service(3)).await;
        assert_ne!(cluster.service(3).shards().meta().leader(), Some(NodeId(3)), "it would not be held");
        cluster.firewall.hold(NodeId(3), GroupId::META);
        let room = alice.create("ops.new").await;

        let resumed = SubscribeRequest {
            filter: "ops.>".into(),
            start: Some(StartFrom { from: Some(earliest()) }),
            resume: vec![RoomPosition { room_id: room.room_id.clone(), next_sequence: 1, time_ms: 0 }],
            accepts_interruptions: true,
            ..SubscribeRequest::default()
        };
        let refused = behind.subscribe_with(resumed).await.err().expect("a lost room may skip deleted entries");
        assert_eq!(refused.code, ErrorCode::Overloaded);
    });
}
