//! Rooms that are removed, and messages that are deleted before their time.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{RosterAppend, reply::Reply};
use unibus_proto::v1::*;
use unibus_raft_store::env::{Instant, now, sleep};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, User, by_subject, earliest, eventually, id_of, latest, shard_of};
use crate::simulation::simulate;

async fn remove(user: &User, room: &Room) -> u64 {
    let request = user.close_request(room).await;
    let answer = user.service.append_roster(&user.caller, request).await.expect("an admin may");
    assert!(answer.room.is_none(), "there is no room any more");
    answer.sequence
}

fn roster_of(room: RoomRef) -> ReadRosterRequest {
    ReadRosterRequest { room: Some(room), ..ReadRosterRequest::default() }
}

fn by_id(room: &Room) -> RoomRef {
    RoomRef { room: Some(room_ref::Room::RoomId(room.room_id.clone())) }
}

#[test]
fn a_removed_room_ends_readers_and_writers_and_frees_its_subject() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let (carol, other) = (cluster.user("carol", 3).await, alice.create("ops.other").await);
        let room = alice.create("ops.old").await;
        alice.change(&room, &bob.identity, Some(RoomRole::Member)).await;
        bob.publish(&room, 1, &["one"]).await.unwrap();
        let mut reader = bob.subscribe("ops.old", earliest()).await.unwrap();
        assert_eq!(reader.messages(1).await[0].2, "one");
        let mut all = alice.subscribe("ops.>", earliest()).await.unwrap();
        assert_eq!(all.messages(1).await[0].2, "one");
        let refused = bob.close_request(&room).await;
        let refused = bob.service.append_roster(&bob.caller, refused).await.expect_err("no admin").code;
        assert_eq!(refused, ErrorCode::Forbidden);

        let request = alice.close_request(&room).await;
        let removed = alice.service.append_roster(&alice.caller, request.clone()).await.unwrap();
        assert_eq!((removed.sequence, removed.room), (3, None));

        // A reader gets the signed event, then the word; one of many rooms goes on with the others.
        let (sequences, ended) = reader.drain().await;
        assert_eq!(ended.expect("it ends").code, ErrorCode::RoomClosed);
        assert!(sequences.is_empty() || sequences == [3], "{sequences:?}");
        alice.publish(&other, 1, &["still here"]).await.unwrap();
        assert_eq!(all.messages(1).await[0].2, "still here");
        // Writers too, on each node, and those who come back to their position, whatever the subject stands for by now.
        let there = bob.at(cluster.service(3)).await;
        for writer in [&bob, &there] {
            assert_eq!(writer.publish(&room, 2, &["two"]).await.expect_err("it is gone").code, ErrorCode::RoomClosed);
        }
        let again = alice.create("ops.old").await;
        assert_ne!(again.room_id, room.room_id, "the subject is free");
        let resume = vec![RoomPosition { room_id: room.room_id.clone(), next_sequence: 3, time_ms: 0 }];
        let request_again = SubscribeRequest { filter: "ops.old".into(), resume, ..SubscribeRequest::default() };
        let gone = bob.subscribe_with(request_again).await.err().expect("its room is gone");
        assert_eq!(gone.code, ErrorCode::RoomClosed, "{gone}");

        // A retry through another node gets the first answer, and takes nothing from the new room.
        let elsewhere = alice.at(cluster.service(2)).await;
        assert_eq!(elsewhere.service.append_roster(&elsewhere.caller, request).await.unwrap().sequence, 3);
        assert_eq!(alice.get(&again).await.unwrap().room_id, again.room_id);

        // Members find the proof; to others the room never was.
        let proof = there.service.read_roster(&there.caller, roster_of(by_id(&room))).await.unwrap().entries;
        let last: RosterEvent = proof.last().unwrap().event.as_ref().unwrap().decode_unverified().unwrap();
        assert_eq!((proof.len(), last.op(), last.actor_user.as_str()), (3, RosterOp::Close, "alice"));
        let hidden = carol.service.read_roster(&carol.caller, roster_of(by_id(&room))).await.expect_err("no member");
        assert_eq!(hidden.code, ErrorCode::RoomNotFound);
    });
}

#[test]
fn an_interrupted_removal_is_finished_and_a_late_creation_changes_nothing() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let creation = alice.create_request("ops.half");
        let room = alice.service.create_room(&alice.caller, creation.clone()).await.unwrap().room.unwrap();
        let AppendRosterRequest { event, actor } = alice.close_request(&room).await;
        let shards = alice.service.shards().clone();
        let append = Command::RosterAppend(RosterAppend { event, actor, until_acked: false });
        let (_, reply) = shards.propose(shard_of(&room), append).await.unwrap();
        assert!(matches!(reply, Reply::Roster(_)), "{reply:?}");
        let is_known = || shards.meta().view(|meta| meta.directory(id_of(&room)).is_some());
        assert!(is_known(), "nobody has told meta");
        assert_eq!(alice.get(&room).await.expect_err("removed").code, ErrorCode::RoomClosed);
        eventually("the directory forgets it", || !is_known()).await;

        let late = alice.service.create_room(&alice.caller, creation).await.expect_err("it was removed");
        assert_eq!(late.code, ErrorCode::RoomClosed);
        assert!(!is_known(), "it is not reserved again");
        alice.create("ops.half").await;
    });
}

/// Nobody writes to the shard any more, and nobody intervenes.
#[test]
fn the_space_of_a_removed_room_comes_back_within_a_minute() {
    simulate(async {
        let cluster = Cluster::start_with(3, |store| store.segment_bytes = 256 << 10).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.big").await;
        let body = "x".repeat(16 << 10);
        for batch in 0..8 {
            alice.publish(&room, 1 + batch * 16, &[body.as_str(); 16]).await.unwrap();
        }
        let bytes = || cluster.segment_files(shard_of(&room)).iter().map(|(_, length)| length).sum::<u64>();
        assert!(bytes() > 3 * (1 << 20), "{} bytes", bytes());
        remove(&alice, &room).await;
        let begun = now::<SimEnv>();
        while bytes() > 3 * (16 << 10) {
            assert!(begun.elapsed() < Duration::from_secs(60), "{} bytes are left", bytes());
            sleep::<SimEnv>(Duration::from_millis(100)).await;
        }
    });
}

#[test]
fn a_purge_deletes_the_oldest_messages_for_everybody() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let room = alice.create("ops.dpkg").await;
        alice.change(&room, &bob.identity, Some(RoomRole::Member)).await;
        alice.publish(&room, 1, &["one", "two"]).await.unwrap();
        sleep::<SimEnv>(Duration::from_millis(50)).await;
        let third = alice.publish(&room, 3, &["three", "four"]).await.unwrap();
        let purge = |before| PurgeRoomRequest { room: Some(by_subject("ops.dpkg")), before: Some(before) };
        let sequence = |sequence| purge(purge_room_request::Before::Sequence(sequence));
        let refused = bob.service.purge_room(&bob.caller, sequence(3)).await.expect_err("no admin").code;
        assert_eq!(refused, ErrorCode::Forbidden);
        let unset = PurgeRoomRequest { room: Some(by_subject("ops.dpkg")), before: None };
        assert_eq!(alice.service.purge_room(&alice.caller, unset).await.expect_err("unset").code, ErrorCode::Invalid);

        let future = purge(purge_room_request::Before::TimeMs(third.time_ms + 60_000));
        let refusal = alice.service.purge_room(&alice.caller, future).await.expect_err("a future time");
        assert!(refusal.code == ErrorCode::Invalid && refusal.message.contains("`latest`"), "{refusal}");

        let purged = alice.service.purge_room(&alice.caller, sequence(3)).await.unwrap().room.unwrap();
        assert_eq!((purged.floor, purged.head), (3, 5));
        let by_time = purge(purge_room_request::Before::TimeMs(third.time_ms));
        let purged = alice.service.purge_room(&alice.caller, by_time).await.unwrap().room.unwrap();
        assert_eq!(purged.floor, 4);
        let there = cluster.nodes[1].store().group(shard_of(&room)).unwrap();
        let floor = || there.view(|machine| machine.room(id_of(&room)).map(|row| row.floor));
        eventually("bob's node follows", || floor() == Some(4)).await;
        let mut reader = bob.subscribe("ops.dpkg", earliest()).await.unwrap();
        let kept: Vec<_> = reader.messages(2).await.into_iter().map(|(_, sequence, body)| (sequence, body)).collect();
        assert_eq!(kept, [(4, "three".to_string()), (5, "four".to_string())]);
        let purged = alice.service.purge_room(&alice.caller, sequence(1_000)).await.unwrap().room.unwrap();
        assert_eq!((purged.floor, purged.head), (6, 5), "nothing is left");
        let mut live = bob.subscribe("ops.dpkg", latest()).await.unwrap();
        alice.publish(&room, 5, &["five"]).await.unwrap();
        assert_eq!(live.messages(1).await[0].1, 6);
    });
}
