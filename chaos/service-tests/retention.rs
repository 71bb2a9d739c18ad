//! Retention with real segments: the floor rises, files are deleted, and readers learn where the timeline begins.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, User, by_subject, earliest, eventually, id_of, shard_of};
use crate::simulation::simulate;

const SEGMENT_BYTES: u64 = 32 << 10;

fn keeping(retention: RoomRetention) -> RoomPolicy {
    RoomPolicy { persist: true, retention: Some(retention), ..RoomPolicy::default() }
}

#[test]
fn beyond_its_bytes_a_room_lets_go_of_its_oldest_entries_and_of_their_files() {
    simulate(async {
        let cluster = Cluster::start_with(3, |store| store.segment_bytes = SEGMENT_BYTES).await;
        let alice = cluster.user("alice", 1).await;
        let room =
            alice.create_with("ops.short", keeping(RoomRetention { max_bytes: 100_000, ..Default::default() })).await;
        let body = "x".repeat(1_000);
        for batch in 0..40 {
            alice.publish(&room, 1 + batch * 10, &[body.as_str(); 10]).await.unwrap();
        }
        let (shard, id) = (shard_of(&room), id_of(&room));
        for node in &cluster.nodes {
            let group = node.store().group(shard).unwrap();
            eventually("the first segments are dropped", || {
                let segments = group.view(|machine| machine.complete_segments(0, 100));
                segments.first().is_none_or(|(segment, _)| *segment >= 5) && group.view(|m| m.room(id).is_some())
            })
            .await;
        }
        let now = alice.get(&room).await.unwrap();
        assert!(now.size_bytes <= 100_000 && now.size_bytes > 80_000, "{} bytes are kept", now.size_bytes);
        assert!(now.floor > 250 && now.head == 400, "{} to {}", now.floor, now.head);

        // Later snapshots do not list the dropped files, which are deleted with the last snapshot that does.
        for node in &cluster.nodes {
            let group = node.store().group(shard).unwrap();
            for _ in 0..3 {
                alice.publish(&room, 401, &["same again"]).await.unwrap();
                group.snapshot().await.unwrap();
            }
        }
        for node in 1..=3 {
            let there = alice.at(cluster.service(node)).await;
            let start = Some(StartFrom { from: Some(earliest()) });
            let request =
                SubscribeRequest { filter: "ops.short".into(), start, until_end: true, ..SubscribeRequest::default() };
            let (sequences, failure) = there.subscribe_with(request).await.unwrap().drain().await;
            let now = there.get(&room).await.unwrap();
            assert_eq!((sequences, failure), ((now.floor..=now.head).collect(), None), "through node {node}");
        }
        assert!(!cluster.segment_files(shard).is_empty(), "the newest segments stay");
        let has_first = || cluster.segment_files(shard).iter().any(|(path, _)| path.ends_with("000000000000.segment"));
        eventually("the files are gone", || !has_first()).await;
    });
}

#[test]
fn below_the_floor_everybody_is_told_floor_and_head() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room =
            alice.create_with("ops.last", keeping(RoomRetention { max_messages: 5, ..Default::default() })).await;
        for number in 1..=20u64 {
            alice.publish(&room, number, &[&number.to_string()]).await.unwrap();
        }
        let fetch = |from_sequence| FetchRangeRequest {
            room: Some(by_subject("ops.last")),
            from_sequence,
            count_max: 100,
            page: None,
        };
        let kept = alice.service.fetch_range(&alice.caller, fetch(16)).await.unwrap();
        assert_eq!((kept.floor, kept.head, kept.deliveries.len()), (16, 20, 5));
        let gone = alice.service.fetch_range(&alice.caller, fetch(15)).await.expect_err("below the floor");
        assert_eq!(gone.code, ErrorCode::OutOfRange);
        assert_eq!(gone.facts, [("floor", "16".to_string()), ("head", "20".to_string())]);
        assert!(gone.message.contains("log of room ops.last reaches from 16 to 20"), "{}", gone.message);
        let resume = vec![RoomPosition { room_id: room.room_id.clone(), next_sequence: 3, time_ms: 0 }];
        let request = SubscribeRequest { filter: "ops.>".into(), resume, ..SubscribeRequest::default() };
        assert_eq!(alice.subscribe_with(request).await.err().expect("below the floor").code, ErrorCode::OutOfRange);
        // The roster stays complete, though its first events are below the floor.
        let roster = ReadRosterRequest { room: Some(by_subject("ops.last")), ..ReadRosterRequest::default() };
        assert_eq!(alice.service.read_roster(&alice.caller, roster).await.unwrap().entries.len(), 1);
    });
}

#[test]
fn a_subscriber_that_falls_below_the_floor_is_told_and_never_skips() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room =
            alice.create_with("ops.fast", keeping(RoomRetention { max_messages: 50, ..Default::default() })).await;
        let body = "x".repeat(64 << 10);
        alice.publish(&room, 1, &["first"]).await.unwrap();
        let mut reader = alice.subscribe("ops.fast", earliest()).await.unwrap();
        assert_eq!(reader.messages(1).await[0].2, "first");
        // 12 MiB while nobody reads: three times what the mailbox holds, and far more than the room keeps.
        for batch in 0..12 {
            alice.publish(&room, 2 + batch * 16, &[body.as_str(); 16]).await.unwrap();
        }
        let (sequences, failure) = reader.drain().await;
        let expected: Vec<u64> = (2..).take(sequences.len()).collect();
        assert_eq!(sequences, expected, "what is delivered has no gap");
        assert_eq!(failure.expect("the stream ends").code, ErrorCode::OutOfRange);
    });
}

#[test]
fn a_room_whose_messages_were_replaced_before_its_turn_does_not_appear_empty() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room =
            alice.create_with("ops.fast", keeping(RoomRetention { max_messages: 2, ..Default::default() })).await;
        alice.publish(&room, 1, &["one", "two"]).await.unwrap();
        let start = Some(StartFrom { from: Some(earliest()) });
        let request = SubscribeRequest { filter: "ops.>".into(), start, until_end: true, ..Default::default() };
        let mut reader = alice.subscribe_with(request).await.unwrap();

        alice.publish(&room, 3, &["three", "four"]).await.unwrap();

        let (sequences, failure) = reader.drain().await;
        assert_eq!((sequences, failure.map(|failure| failure.code)), (vec![3, 4], None));
    });
}

#[test]
fn what_is_too_old_goes_without_a_further_publish() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 2).await;
        let room =
            alice.create_with("ops.brief", keeping(RoomRetention { max_age_ms: 300, ..Default::default() })).await;
        alice.publish(&room, 1, &["one", "two"]).await.unwrap();
        let (shard, id) = (shard_of(&room), id_of(&room));
        for node in &cluster.nodes {
            let group = node.store().group(shard).unwrap();
            eventually("the room is empty", || {
                group.view(|machine| machine.room(id)).is_some_and(|row| row.floor == 3)
            })
            .await;
        }
        let start = Some(StartFrom { from: Some(earliest()) });
        let request = SubscribeRequest { filter: "ops.brief".into(), start, until_end: true, ..Default::default() };
        let mut reader = alice.subscribe_with(request).await.unwrap();
        assert_eq!(reader.drain().await, (vec![], None), "an empty room has an end too");
        let mut live = alice.subscribe("ops.brief", earliest()).await.unwrap();
        alice.publish(&room, 3, &["three"]).await.unwrap();
        assert_eq!(live.messages(1).await, [("ops.brief".to_string(), 3, "three".to_string())]);
    });
}

#[test]
fn messages_that_every_consumer_has_acknowledged_are_gone_with_their_files() {
    simulate(async {
        let cluster = Cluster::start_with(3, |store| store.segment_bytes = SEGMENT_BYTES).await;
        let alice = cluster.user("alice", 1).await;
        let ephemeral = alice.create_request_for("jobs.live", RoomPolicy::default(), Some(true));
        let refused = alice.service.create_room(&alice.caller, ephemeral).await.expect_err("it keeps nothing");
        assert_eq!(refused.code, ErrorCode::Invalid);
        let create = alice.create_request_for("jobs.in", keeping(RoomRetention::default()), Some(true));
        let room = alice.service.create_room(&alice.caller, create).await.unwrap().room.unwrap();
        assert!(room.until_acked);
        let of = || Some(by_subject("jobs.in"));
        for name in ["work", "copies"] {
            let start = Some(StartFrom { from: Some(earliest()) });
            let put = PutConsumerRequest { room: of(), name: name.into(), start, ..PutConsumerRequest::default() };
            alice.service.put_consumer(&alice.caller, put).await.unwrap();
        }
        let body = "x".repeat(1_000);
        for batch in 0..10 {
            alice.publish(&room, 1 + batch * 10, &[body.as_str(); 10]).await.unwrap();
        }
        let finish = async |name: &str| {
            let mut done = 0;
            while done < 100 {
                let fetch = FetchRequest {
                    room: of(),
                    name: name.into(),
                    count_max: 256,
                    wait_ms: 1_000,
                    ..Default::default()
                };
                let found =
                    alice.service.fetch(&alice.caller, fetch).await.unwrap().batch.unwrap().deliveries().unwrap();
                let ack = |entry: &Delivery| Settlement {
                    first_sequence: entry.sequence,
                    outcome: settlement::Outcome::Ack.into(),
                    ..Settlement::default()
                };
                let settlements: Vec<_> = found.iter().map(ack).collect();
                done += settlements.len();
                let ack =
                    AckRequest { room: of(), name: name.into(), settlements, reasons: vec![], ..Default::default() };
                alice.service.ack(&alice.caller, ack).await.unwrap();
            }
        };
        finish("work").await;
        let (shard, id) = (shard_of(&room), id_of(&room));
        let group = alice.service.shards().group(shard).unwrap();
        let is_checked = || group.view(|machine| machine.room(id).is_some_and(|row| row.retention_due_ms == 0));
        eventually("retention has looked at the consumers", is_checked).await;
        assert_eq!(alice.get(&room).await.unwrap().floor, 0, "the other consumer has none of it");
        finish("copies").await;
        eventually("all is gone", || group.view(|machine| machine.room(id).is_some_and(|row| row.floor == 101))).await;
        eventually("so are the segments", || group.view(|machine| machine.complete_segments(0, 100).is_empty())).await;

        let mut blob = alice.publish_request(&room, 101, &["a part"]);
        blob.messages[0].part = true;
        let refused = alice.service.publish(&alice.caller, blob).await.expect_err("parts go first");
        assert!(refused.code == ErrorCode::Invalid && refused.message.contains("another room"), "{refused:?}");
    });
}

#[test]
fn after_its_time_to_live_nobody_gets_a_message() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.alarms").await;
        let there = alice.at(cluster.service(2)).await;
        let brief = PublishRequest { ttl_ms: 2_000, ..alice.publish_request(&room, 1, &["brief"]) };
        alice.service.publish(&alice.caller, brief.clone()).await.unwrap();
        let read = async |user: &User| {
            let range =
                FetchRangeRequest { room: Some(by_subject("ops.alarms")), from_sequence: 1, count_max: 1, page: None };
            let found = user.service.fetch_range(&user.caller, range).await.unwrap().deliveries;
            let bodies = found.into_iter().filter_map(|delivery| match delivery.entry? {
                delivery::Entry::Message(message) => Some(String::from_utf8(message.body.to_vec()).unwrap()),
                delivery::Entry::Part(part) if part.body.is_empty() => Some("nothing".into()),
                other => panic!("{other:?}"),
            });
            bodies.collect::<Vec<_>>()
        };
        // A follower may apply the message after the leader has acknowledged it.
        let group = alice.service.shards().group(shard_of(&room)).unwrap();
        eventually("it is applied", || {
            group.view(|machine| machine.room(id_of(&room)).is_some_and(|row| row.next_sequence == 2))
        })
        .await;
        assert_eq!(read(&alice).await, ["brief"]);
        let start = Some(StartFrom { from: Some(earliest()) });
        let (name, of) = (String::from("work"), Some(by_subject("ops.alarms")));
        let put = PutConsumerRequest { room: of.clone(), name: name.clone(), start, ..PutConsumerRequest::default() };
        alice.service.put_consumer(&alice.caller, put).await.unwrap();

        // Its space is freed, and whoever had not read it yet goes on as if it were no message.
        eventually("its time is over", || {
            group.view(|machine| machine.room(id_of(&room)).is_some_and(|row| row.floor == 2))
        })
        .await;
        alice.publish(&room, 2, &["stays"]).await.unwrap();
        for user in [&alice, &there] {
            assert_eq!(read(user).await, ["nothing"]);
            let mut reader = user.subscribe("ops.alarms", start_from::From::Sequence(1)).await.unwrap();
            assert_eq!(reader.messages(1).await, [("ops.alarms".to_string(), 2, "stays".to_string())]);
        }
        let fetch = FetchRequest { room: of.clone(), name, count_max: 9, wait_ms: 0, ..Default::default() };
        let found = there.service.fetch(&there.caller, fetch).await.unwrap().batch.unwrap().deliveries().unwrap();
        assert_eq!(found.iter().map(|entry| entry.sequence).collect::<Vec<_>>(), [2]);
        let list = ListConsumersRequest { room: of, ..ListConsumersRequest::default() };
        assert_eq!(there.service.list_consumers(&there.caller, list).await.unwrap().consumers[0].missed, 0);

        let live = alice.create_with("live.alarms", RoomPolicy::default()).await;
        let refused = alice.service.publish(&alice.caller, PublishRequest { room_id: live.room_id, ..brief }).await;
        assert_eq!(refused.expect_err("it stores nothing").code, ErrorCode::Invalid);
    });
}

/// Messages behind one that stays keep their space, and no reader gets them.
#[test]
fn a_message_that_is_over_has_no_content_before_its_space_is_freed() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.alarms").await;
        alice.publish(&room, 1, &["stays"]).await.unwrap();
        let brief = PublishRequest { ttl_ms: 1_000, ..alice.publish_request(&room, 2, &["brief"]) };
        alice.service.publish(&alice.caller, brief).await.unwrap();
        alice.publish(&room, 3, &["the end"]).await.unwrap();
        sleep::<SimEnv>(Duration::from_millis(1_500)).await;
        let mut reader = alice.subscribe("ops.alarms", earliest()).await.unwrap();
        let bodies: Vec<_> = reader.messages(2).await.into_iter().map(|(_, _, body)| body).collect();
        assert_eq!(bodies, ["stays", "the end"]);
        assert_eq!(alice.get(&room).await.unwrap().floor, 0);
    });
}

#[test]
fn the_first_expiring_message_of_a_new_cluster_is_recorded_for_wipes() {
    simulate(async {
        let cluster = Cluster::form(3, |_| {}).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.log").await;
        let shard = alice.service.shards().group(shard_of(&room)).unwrap().clone();
        let row = || shard.view(|machine| machine.group_row());

        let request = PublishRequest { ttl_ms: 60_000, ..alice.publish_request(&room, 1, &["brief"]) };
        alice.service.publish(&alice.caller, request).await.unwrap();

        eventually("the segment's expiry is recorded", || row().segment_expires_ms > 0).await;
    });
}
