//! Ephemeral rooms: from any node to the subscribers on all nodes, at most once, only to members, under a lease.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_broker_core::api::connection::Unwritten;
use unibus_broker_core::service::{Caller, Failure, StreamRights, Subscription};
use unibus_proto::code::ErrorCode;
use unibus_proto::delivery::entry_at;
use unibus_proto::id::{GroupId, NodeId, ProducerId, RequestId, RequesterId};
use unibus_proto::limits::{LEASE, SUBSCRIBER_QUEUE_BYTES_MAX};
use unibus_proto::request::{ASK, DIRECT, REPLY, REQUEST, Selector, TO, UNDELIVERED};
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_proto::v1::*;
use unibus_raft_store::env::{Instant, now, sleep, timeout};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{
    CLUSTER, Cluster, PATIENCE, RETRY_PAUSE, Reader, User, earliest, eventually, give, id_of, latest, shard_of, take,
    unique,
};
use crate::simulation::simulate;

const EPHEMERAL: RoomPolicy =
    RoomPolicy { encrypt: false, persist: false, sign: false, share_history: false, retention: None };

/// Publishes a message; returns the number of nodes to which it was sent.
async fn send(user: &User, room: &Room, number: u64, body: &str) -> Result<u32, Failure> {
    let response = user.publish(room, number, &[body]).await?;
    match response.outcomes.as_slice() {
        [PublishOutcome { first_number, count: 1, outcome: Some(Outcome::Accepted(accepted)) }]
            if *first_number == number =>
        {
            Ok(accepted.nodes)
        }
        other => panic!("{other:?} is not accepted"),
    }
}

/// Opens a subscription and waits until all nodes know of it.
async fn listen(user: &User, filter: &str) -> Reader {
    let mut reader = user.subscribe(filter, latest()).await.unwrap();
    reader.until_caught_up().await;
    reader
}

/// The first body that `listener` receives while `sender` sends "after". The stream ends if an election outlasts a
/// lease; the listener then subscribes again, as a client does.
async fn first_heard(sender: &User, listener: &User, room: &Room, reader: &mut Reader) -> String {
    let (start, mut number) = (now::<SimEnv>(), 100);
    loop {
        assert!(start.elapsed() < PATIENCE, "nothing is heard");
        number += 1;
        let sent = send(sender, room, number, "after").await;
        match timeout::<SimEnv, _>(LEASE, reader.burst()).await {
            Some(Ok(heard)) => return heard[0].2.clone(),
            Some(Err(failure)) => {
                assert_eq!(failure.code, ErrorCode::NoLeader, "{failure}, after {sent:?}");
                while let Err(failure) = listener.subscribe(&room.subject, latest()).await.map(|again| *reader = again)
                {
                    assert!(start.elapsed() < PATIENCE, "{failure}");
                    sleep::<SimEnv>(RETRY_PAUSE).await;
                }
            }
            None => {}
        }
    }
}

fn bursts(subject: &str, numbered: &[(u64, &str)]) -> Vec<(String, u64, String)> {
    numbered.iter().map(|(number, body)| (subject.to_string(), *number, (*body).to_string())).collect()
}

/// The user's second device list, which revokes their only device.
pub fn revoke_device(user: &User) -> PublishDeviceListRequest {
    let (first, _) = user.identity.device_list(CLUSTER).expect("the user's own key");
    let ended = EndedDevice { device_id: user.identity.device_id().to_bytes(), reason: DeviceEnd::Revoked.into() };
    let list = DeviceList {
        user: user.identity.handle.to_string(),
        version: 2,
        previous_hash: first.payload_hash().to_vec().into(),
        bundle_hashes: vec![],
        ended: vec![ended],
    };
    let device_list = Some(Signed::sign(CLUSTER, &list, &[user.identity.user_signer().expect("the user's own")]));
    PublishDeviceListRequest { request_id: unique(16), device_list, bundles: vec![] }
}

/// Three nodes, with streams between all of them.
async fn cluster() -> Cluster {
    let cluster = Cluster::start(3).await;
    eventually("the nodes hear of each other", || (1..=3).all(|node| cluster.service(node).peers_reachable() == 2))
        .await;
    eventually("the nodes tell each other", || (1..=3).all(|node| cluster.service(node).told_nodes() == 2)).await;
    cluster
}

#[test]
fn a_message_reaches_the_subscribers_of_all_nodes_and_is_not_stored() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        assert_eq!(send(&alice, &room, 1, "nobody listens").await.unwrap(), 0);
        let mut here = listen(&alice, "live.cpu").await;
        let mut there = listen(&alice.at(cluster.service(3)).await, "live.*").await;
        assert_eq!(send(&alice, &room, 2, "hi").await.unwrap(), 2);
        let three = alice.publish(&room, 3, &["a", "b", "c"]).await.unwrap();
        assert_eq!(three.outcomes[0].count, 3);
        for reader in [&mut here, &mut there] {
            assert_eq!(reader.bursts(4).await, bursts("live.cpu", &[(2, "hi"), (3, "a"), (4, "b"), (5, "c")]));
        }
        let room = alice.get(&room).await.unwrap();
        assert_eq!(room.head, 0, "nothing but its creation has a sequence");
        let counted = cluster.service(1).counters().now();
        assert_eq!((counted.ephemeral_sent, counted.ephemeral_dropped, counted.published), (5, 0, 0));
    });
}

#[test]
fn p7_an_encrypted_ephemeral_room_takes_only_what_is_sealed_for_its_members_of_now() {
    simulate(async {
        let cluster = cluster().await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let room = alice.create_with("live.secrets", RoomPolicy { encrypt: true, ..EPHEMERAL }).await;
        alice.change(&room, &bob.identity, Some(RoomRole::Member)).await;
        let publish = async |number, epoch| {
            let ciphertext = Bytes::from_static(b"sealed");
            let sealed = SealedBody { session_id: vec![1; 32].into(), epoch, ciphertext, ..SealedBody::default() };
            let mut request = alice.publish_request(&room, number, &["in clear"]);
            if epoch < u64::MAX {
                request.messages[0].body = sealed.encode_to_vec().into();
            }
            // The previous change was answered by another node.
            let response = cluster.service(3).publish(&alice.caller, request).await.unwrap();
            match response.outcomes[0].outcome.clone() {
                Some(Outcome::Accepted(_)) => None,
                Some(Outcome::Reject(reject)) => Some(reject.error_code()),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(publish(1, u64::MAX).await, Some(ErrorCode::NotEncrypted));
        assert_eq!(publish(2, 0).await, None);
        alice.change(&room, &bob.identity, None).await;
        assert_eq!(publish(3, 1).await, None, "for those who stay");
        assert_eq!(publish(4, 0).await, Some(ErrorCode::EpochStale), "bob has that key");
    });
}

#[test]
fn a_node_without_listeners_is_sent_nothing() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        let there = alice.at(cluster.service(3)).await;
        let (first, mut second) = (listen(&there, "live.cpu").await, listen(&there, "live.cpu").await);
        assert_eq!(send(&alice, &room, 1, "a").await.unwrap(), 1);
        drop(first);
        assert_eq!(send(&alice, &room, 2, "b").await.unwrap(), 1, "one still listens");
        assert_eq!(second.bursts(2).await, bursts("live.cpu", &[(1, "a"), (2, "b")]));
        drop(second);
        let start = now::<SimEnv>();
        let mut number = 3;
        while send(&alice, &room, number, "c").await.unwrap() > 0 {
            assert!(start.elapsed() < PATIENCE, "the interest is not withdrawn");
            number += 1;
            sleep::<SimEnv>(Duration::from_millis(5)).await;
        }
    });
}

#[test]
fn only_members_publish_and_a_removed_members_stream_ends() {
    simulate(async {
        let cluster = cluster().await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 3).await);
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        let hidden = bob.publish(&room, 1, &["x"]).await.expect_err("no member");
        assert_eq!(hidden.code, ErrorCode::RoomNotFound);
        let hidden = bob.subscribe("live.cpu", latest()).await.err().expect("no member");
        assert_eq!(hidden.code, ErrorCode::RoomNotFound);
        alice.change(&room, &bob.identity, Some(RoomRole::Reader)).await;
        let (mut single, mut wild) = (listen(&bob, "live.cpu").await, listen(&bob, "live.>").await);
        let refused = bob.publish(&room, 1, &["x"]).await.expect_err("a reader");
        assert_eq!(refused.code, ErrorCode::Forbidden);
        send(&alice, &room, 1, "seen").await.unwrap();
        assert_eq!(single.bursts(1).await, bursts("live.cpu", &[(1, "seen")]));
        assert_eq!(wild.bursts(1).await, bursts("live.cpu", &[(1, "seen")]));
        alice.change(&room, &bob.identity, None).await;
        assert_eq!(single.drain().await.1.expect("the stream ends").code, ErrorCode::RoomNotFound);
        let (group, there) = (shard_of(&room), cluster.service(3));
        let replica = there.shards().group(group).unwrap().clone();
        let id = id_of(&room);
        eventually("the removal is applied", || {
            replica.view(|machine| machine.member(id, &bob.identity.handle)).is_none()
        })
        .await;
        // The message and the change of members travel separately, so wait until a reader on node 3 has the message.
        let mut witness = listen(&alice.at(cluster.service(3)).await, "live.cpu").await;
        send(&alice, &room, 2, "secret").await.unwrap();
        assert_eq!(witness.bursts(1).await, bursts("live.cpu", &[(2, "secret")]));
        alice.change(&room, &bob.identity, Some(RoomRole::Reader)).await;
        // The subscriber is slow, and reads on only when it is a member again.
        eventually("the addition is applied", || {
            replica.view(|machine| machine.member(id, &bob.identity.handle)).is_some()
        })
        .await;
        let mut number = 3;
        let back = loop {
            send(&alice, &room, number, "back").await.unwrap();
            number += 1;
            let next = timeout::<SimEnv, _>(Duration::from_millis(50), wild.bursts(1)).await;
            if let Some(found) = next {
                break found;
            }
            assert!(number < 400, "nothing reaches a member that is back");
        };
        assert_eq!(back[0].2, "back", "messages from the time of the removal never arrive");
    });
}

#[test]
fn what_is_not_stored_cannot_be_asked_for() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        for from in [earliest(), start_from::From::Sequence(0), start_from::From::TimeMs(1)] {
            let refused = alice.subscribe("live.cpu", from).await.err().expect("it stores nothing");
            assert_eq!(refused.code, ErrorCode::Invalid);
            assert!(refused.message.contains("is ephemeral and stores no messages"), "{refused}");
        }
        let until_end = SubscribeRequest { filter: "live.cpu".into(), until_end: true, ..SubscribeRequest::default() };
        assert_eq!(alice.subscribe_with(until_end).await.err().expect("it has no end").code, ErrorCode::Invalid);
        let resumed = RoomPosition { room_id: room.room_id.clone(), next_sequence: 1, time_ms: 0 };
        let start = Some(StartFrom { from: Some(earliest()) });
        let resumed =
            SubscribeRequest { filter: "live.cpu".into(), start, resume: vec![resumed], ..SubscribeRequest::default() };
        let mut resumed = alice.subscribe_with(resumed).await.expect("it goes on from a live position");
        resumed.until_caught_up().await;
        let mut wild = alice.subscribe("live.>", earliest()).await.expect("a filter passes over it");
        send(&alice, &room, 1, "hi").await.unwrap();
        assert_eq!(resumed.bursts(1).await, bursts("live.cpu", &[(1, "hi")]));
        assert_eq!(wild.bursts(1).await, bursts("live.cpu", &[(1, "hi")]));
    });
}

#[test]
fn a_filter_picks_up_an_ephemeral_room_that_is_made_later() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let mut wild = listen(&alice.at(cluster.service(3)).await, "live.>").await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        let creation = wild.batch().await.expect("the stream goes on").expect("no failure");
        assert_eq!(creation.deliveries().unwrap()[0].sequence, 0, "its roster is delivered like any other");
        let start = now::<SimEnv>();
        let mut number = 1;
        while send(&alice, &room, number, "hi").await.unwrap() == 0 {
            assert!(start.elapsed() < PATIENCE, "nobody listens");
            number += 1;
            sleep::<SimEnv>(Duration::from_millis(5)).await;
        }
        assert_eq!(wild.bursts(1).await, bursts("live.cpu", &[(number, "hi")]));
    });
}

#[test]
fn a_node_that_is_cut_off_neither_takes_nor_delivers() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        let there = alice.at(cluster.service(3)).await;
        let mut single = listen(&there, "live.cpu").await;
        let mut wild = listen(&there, "live.>").await;
        let mut here = listen(&alice, "live.cpu").await;
        assert_eq!(send(&there, &room, 1, "before").await.unwrap(), 2);
        for reader in [&mut single, &mut wild, &mut here] {
            assert_eq!(reader.bursts(1).await, bursts("live.cpu", &[(1, "before")]));
        }
        let cut = now::<SimEnv>();
        cluster.firewall.cut(NodeId(3));
        for reader in [&mut single, &mut wild] {
            let failure = reader.drain().await.1.expect("the stream ends");
            assert_eq!(failure.code, ErrorCode::NoLeader, "another node serves it: {failure}");
            assert!(failure.message.contains("has not heard from the leader"), "{failure}");
        }
        assert!(cut.elapsed() < LEASE + Duration::from_secs(1), "it took {:?}", cut.elapsed());
        let refused = there.publish(&room, 2, &["x"]).await.expect_err("no lease");
        assert_eq!(refused.code, ErrorCode::NoLeader);
        let refused = there.subscribe("live.cpu", latest()).await.err().expect("no lease");
        assert_eq!(refused.code, ErrorCode::NoLeader);

        cluster.firewall.heal(NodeId(3));
        let start = now::<SimEnv>();
        let mut again = loop {
            match there.subscribe("live.cpu", latest()).await {
                Ok(reader) => break reader,
                Err(failure) => assert!(start.elapsed() < PATIENCE, "{failure}"),
            }
            sleep::<SimEnv>(RETRY_PAUSE).await;
        };
        again.until_caught_up().await;
        eventually("the nodes tell each other", || (1..=3).all(|node| cluster.service(node).told_nodes() == 2)).await;
        assert_eq!(first_heard(&alice, &there, &room, &mut again).await, "after", "n3 is sent to again");
    });
}

/// P6: after being cut off, a node waits for all groups that decide on access before it accepts a message, not only
/// for that of the room.
#[test]
fn p6_who_was_revoked_meanwhile_publishes_nothing_through_a_node_that_was_cut_off() {
    simulate(async {
        let cluster = cluster().await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 3).await);
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        alice.change(&room, &bob.identity, Some(RoomRole::Member)).await;
        let mut here = listen(&alice, "live.cpu").await;
        // Otherwise n3 might refuse bob only because it has not applied the membership yet.
        bob.get(&room).await.expect("a member");
        cluster.firewall.cut(NodeId(3));
        let start = now::<SimEnv>();
        let revoke = RevokeUserRequest { request_id: unique(16), handle: "bob".into() };
        while let Err(failure) = cluster.service(1).revoke_user(&Caller::Local, revoke.clone()).await {
            assert!(start.elapsed() < PATIENCE, "{failure}");
            sleep::<SimEnv>(RETRY_PAUSE).await;
        }
        cluster.firewall.heal(NodeId(3));
        let refused = loop {
            match bob.publish(&room, 1, &["stolen"]).await.expect_err("the user was revoked") {
                failure if failure.code != ErrorCode::NoLeader => break failure,
                failure => assert!(start.elapsed() < PATIENCE, "{failure}"),
            }
            sleep::<SimEnv>(RETRY_PAUSE).await;
        };
        assert_eq!(refused.code, ErrorCode::Forbidden, "{refused}");
        assert_eq!(first_heard(&alice, &alice, &room, &mut here).await, "after");
    });
}

/// P6: a device that its user revoked can neither publish nor listen through a node that has not heard of it.
#[test]
fn p6_a_revoked_device_is_served_no_longer_than_a_lease_where_the_list_of_its_user_is_old() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let there = alice.at(cluster.service(3)).await;
        let devices = there.service.shards().of_user(&alice.identity.handle);
        assert_ne!(there.service.shards().group(devices).unwrap().leader(), Some(NodeId(3)), "it would not be held");
        // The room is in another shard than her device list: the node lacks only the news about the devices.
        let mut number = 0;
        let room = loop {
            let room = alice.create_with(&format!("live.{number}"), EPHEMERAL).await;
            if shard_of(&room) != devices {
                break room;
            }
            number += 1;
        };
        let mut reader = listen(&there, &room.subject).await;
        assert_eq!(send(&there, &room, 1, "before").await.unwrap(), 1);
        assert_eq!(reader.bursts(1).await, bursts(&room.subject, &[(1, "before")]));

        cluster.firewall.hold(NodeId(3), devices);
        alice.service.publish_device_list(&alice.caller, revoke_device(&alice)).await.unwrap();
        let drained = timeout::<SimEnv, _>(LEASE + Duration::from_secs(1), reader.drain()).await;
        let failure = drained.expect("not longer than a lease").1.expect("the stream ends");
        assert_eq!(failure.code, ErrorCode::NoLeader, "another node serves it, or refuses: {failure}");
        assert!(failure.message.contains(&format!("group {devices} ")), "{failure}");
        let refused = there.publish(&room, 2, &["stolen"]).await.expect_err("nobody knows whether she may");
        assert_eq!(refused.code, ErrorCode::NoLeader, "{refused}");
        let refused = alice.publish(&room, 2, &["stolen"]).await.expect_err("this node knows");
        assert_eq!(refused.code, ErrorCode::Unauthenticated, "{refused}");
    });
}

/// The room's shard decides on a message, and may be ahead of the directory.
#[test]
fn a_message_to_a_room_that_the_directory_of_the_node_does_not_name_yet_is_delivered() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let there = alice.at(cluster.service(3)).await;
        let known = alice.create_with("live.cpu", EPHEMERAL).await;
        let mut wild = listen(&there, "live.>").await;
        assert_eq!(send(&alice, &known, 1, "before").await.unwrap(), 1);
        assert_eq!(wild.bursts(1).await, bursts("live.cpu", &[(1, "before")]));

        assert_ne!(there.service.shards().meta().leader(), Some(NodeId(3)), "it would not be held");
        cluster.firewall.hold(NodeId(3), GroupId::META);
        let start = now::<SimEnv>();
        let room = alice.create_with("live.disk", EPHEMERAL).await;
        wild.batch().await.expect("the stream goes on").expect("its roster, of the same shard");
        let mut number = 1;
        while send(&alice, &room, number, "hi").await.unwrap() == 0 {
            assert!(start.elapsed() < LEASE, "n3 does not listen");
            number += 1;
            sleep::<SimEnv>(Duration::from_millis(5)).await;
        }
        assert_eq!(wild.bursts(1).await, bursts("live.disk", &[(number, "hi")]));
        let named = there.service.shards().meta().view(|machine| machine.directory(id_of(&room)));
        assert_eq!(named, None, "its directory is older than the room");
    });
}

#[test]
fn a_slow_subscriber_misses_the_oldest_which_is_counted() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        let mut reader = listen(&alice, "live.cpu").await;
        let body = "x".repeat(256 << 10);
        let count = 3 * (SUBSCRIBER_QUEUE_BYTES_MAX / body.len()) as u64;
        for number in 1..=count {
            assert_eq!(send(&alice, &room, number, &body).await.unwrap(), 1);
        }
        let dropped = cluster.service(1).counters().now().ephemeral_dropped;
        assert!(dropped > count / 2, "{dropped} of {count} were dropped");
        let numbers: Vec<_> = reader.bursts((count - dropped) as usize).await.into_iter().map(|(_, n, _)| n).collect();
        assert_eq!(numbers, (dropped + 1..=count).collect::<Vec<_>>(), "the newest are there, in order");
    });
}

/// Publishes a message as the next request of a stream does.
async fn send_on_stream(user: &User, rights: &StreamRights, room: &Room, number: u64) -> Result<(), Failure> {
    user.service.reauthenticate_publisher(&user.caller, rights, Some(id_of(room))).await?;
    let request = user.publish_request(room, number, &["x"]);
    let response = user.service.admit_publish(&user.caller, rights, request).await?.await?;
    assert!(matches!(response.outcomes[0].outcome, Some(Outcome::Accepted(_))), "{response:?}");
    Ok(())
}

#[test]
fn p6_a_lost_right_stops_the_very_next_message_of_an_open_stream() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        let cases = [
            ("removed", ErrorCode::RoomNotFound),
            ("revoked", ErrorCode::Forbidden),
            ("stolen", ErrorCode::Unauthenticated),
            ("granted", ErrorCode::RoomNotFound),
        ];
        for (name, expected) in cases {
            let user = cluster.user(name, 1).await;
            if name == "granted" {
                give(&cluster, name, "live.*", &[Right::Publish]).await;
            } else {
                alice.change(&room, &user.identity, Some(RoomRole::Member)).await;
            }
            let rights = StreamRights::default();
            for number in 1..=3 {
                send_on_stream(&user, &rights, &room, number).await.unwrap();
            }

            match name {
                "removed" => {
                    alice.change(&room, &user.identity, None).await;
                }
                "revoked" => {
                    let revoke = RevokeUserRequest { request_id: unique(16), handle: name.into() };
                    cluster.service(1).revoke_user(&Caller::Local, revoke).await.unwrap();
                }
                "stolen" => {
                    user.service.publish_device_list(&user.caller, revoke_device(&user)).await.unwrap();
                }
                _ => take(&cluster, name, "live.*", &[Right::Publish]).await,
            }
            let refused = send_on_stream(&user, &rights, &room, 4).await.expect_err(name);
            assert_eq!(refused.code, expected, "{name}: {refused}");
        }
    });
}

#[test]
fn an_open_stream_publishes_no_longer_than_its_node_holds_the_leases() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 3).await;
        let room = alice.create_with("live.cpu", EPHEMERAL).await;
        let rights = StreamRights::default();
        send_on_stream(&alice, &rights, &room, 1).await.unwrap();
        cluster.firewall.cut(NodeId(3));
        sleep::<SimEnv>(Duration::from_millis(100)).await;
        // Entries that were on their way are applied by now, so this decision stands.
        send_on_stream(&alice, &rights, &room, 2).await.unwrap();
        sleep::<SimEnv>(LEASE).await;
        assert_eq!(send_on_stream(&alice, &rights, &room, 3).await.expect_err("no lease").code, ErrorCode::NoLeader);
    });
}

#[test]
fn a_direct_question_is_rejected_on_every_node_once_its_replier_is_gone() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("rpc.upper", EPHEMERAL).await;
        let there = alice.at(cluster.service(3)).await;
        let leaving = ProducerId([1; 8]);
        let staying = ProducerId([2; 8]);
        let mut repliers = Vec::new();
        for producer in [staying, leaving] {
            let request = SubscribeRequest {
                filter: "rpc.upper".into(),
                start: Some(StartFrom { from: Some(latest()) }),
                selector: Some(Selector::Replier(producer).to_wire()),
                ..SubscribeRequest::default()
            };
            let mut reader = there.subscribe_with(request).await.unwrap();
            reader.until_caught_up().await;
            repliers.push(reader);
        }
        let ask = async |user: &User, replier: ProducerId| {
            let id = RequestId([7; 16]).to_string();
            let headers = [(REQUEST, id.clone()), (DIRECT, id), (TO, replier.to_string())];
            let mut request = user.publish_request(&room, 1, &["question"]);
            request.messages[0].headers = headers.map(|(name, value)| Header { name: name.into(), value }).to_vec();
            let response = user.service.publish(&user.caller, request).await.unwrap();
            match &response.outcomes[0].outcome {
                Some(Outcome::Accepted(_)) => None,
                Some(Outcome::Reject(reject)) => Some(reject.error_code()),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(ask(&alice, leaving).await, None);

        drop(repliers.pop());
        sleep::<SimEnv>(Duration::from_millis(500)).await;
        for user in [&alice, &there] {
            assert_eq!(ask(user, leaving).await, Some(ErrorCode::Overloaded));
            assert_eq!(ask(user, staying).await, None);
        }

        let _observer = listen(&there, "rpc.upper").await;
        assert_eq!(ask(&alice, leaving).await, None, "a subscriber without a selector may be the replier");
    });
}

const REPLIER: ProducerId = ProducerId([1; 8]);
const REQUESTER: RequesterId = RequesterId([7; 8]);

async fn subscribe_as(user: &User, room: &Room, selector: Selector) -> Subscription<SimEnv> {
    let start = Some(StartFrom { from: Some(latest()) });
    let selector = Some(selector.to_wire());
    let request = SubscribeRequest { filter: room.subject.clone(), start, selector, ..SubscribeRequest::default() };
    user.service.subscribe(&user.caller, request).await.unwrap()
}

/// Returns the names of the headers of the next ephemeral message, or `None` if none comes within a second.
async fn next_headers(subscription: &mut Subscription<SimEnv>) -> Option<Vec<String>> {
    let next = async {
        loop {
            if let Some(subscribe_response::Item::Ephemeral(batch)) = subscription.next().await.unwrap().unwrap().item {
                return batch.into_chunks().into_iter().next().unwrap();
            }
        }
    };
    let chunk = timeout::<SimEnv, _>(Duration::from_secs(1), next).await?;
    let delivery = Delivery::decode(chunk.slice(entry_at(&chunk, 0).unwrap())).unwrap();
    let Some(delivery::Entry::Message(message)) = delivery.entry else { panic!("{delivery:?}") };
    Some(message.headers.into_iter().map(|header| header.name).collect())
}

/// Publishes a direct question for [`REPLIER`], which the node must accept.
async fn ask_directly(user: &User, room: &Room) {
    let id = REQUESTER.request([1; 8]).to_string();
    let headers = [(REQUEST, id.clone()), (DIRECT, id), (TO, REPLIER.to_string())];
    let mut request = user.publish_request(room, 1, &["question"]);
    request.messages[0].headers = headers.map(|(name, value)| Header { name: name.into(), value }).to_vec();
    let response = user.service.publish(&user.caller, request).await.unwrap();
    assert!(matches!(response.outcomes[0].outcome, Some(Outcome::Accepted(_))), "{response:?}");
}

#[test]
fn an_accepted_question_is_returned_only_if_it_cannot_have_left_the_nodes() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let there = alice.at(cluster.service(3)).await;
        let room = alice.create_with("rpc.upper", EPHEMERAL).await;
        let mut requester = subscribe_as(&alice, &room, Selector::Requester(REQUESTER)).await;
        let returned = Some(vec![UNDELIVERED.to_owned()]);

        drop(subscribe_as(&there, &room, Selector::Replier(REPLIER)).await);
        ask_directly(&alice, &room).await;
        assert_eq!(next_headers(&mut requester).await, returned, "the caller's node did not know of the end");

        for user in [&alice, &there] {
            for (is_taken, is_written) in [(false, false), (true, false), (true, true)] {
                let mut replier = subscribe_as(user, &room, Selector::Replier(REPLIER)).await;
                let connection = Arc::<Unwritten>::default();
                replier.return_unwritten(Arc::clone(&connection));
                ask_directly(&alice, &room).await;
                assert_eq!(next_headers(&mut requester).await, None, "the replier may still get it");

                if is_taken {
                    assert!(next_headers(&mut replier).await.is_some());
                }
                if is_written {
                    connection.note_write();
                }
                drop((replier, connection));
                assert_eq!(next_headers(&mut requester).await, returned.clone().filter(|_| !is_written));
            }
        }

        // A replier that has moved to another node is subscribed twice for a moment.
        let old = subscribe_as(&there, &room, Selector::Replier(REPLIER)).await;
        let mut new = subscribe_as(&alice, &room, Selector::Replier(REPLIER)).await;
        ask_directly(&alice, &room).await;
        assert!(next_headers(&mut new).await.is_some());
        drop(old);
        assert_eq!(next_headers(&mut requester).await, None);
    });
}

#[test]
fn every_node_knows_whether_a_room_is_served() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let there = alice.at(cluster.service(3)).await;
        for (subject, persist) in [("rpc.ephemeral", false), ("rpc.stored", true)] {
            let room = alice.create_with(subject, RoomPolicy { persist, ..EPHEMERAL }).await;
            let is_served = async |user: &User| {
                let request = FindReplierRequest { room: Some(crate::cluster::by_subject(subject)) };
                user.service.find_replier(&user.caller, request).await.unwrap().is_served
            };
            let _observer = listen(&there, subject).await;
            let _requester = subscribe_as(&there, &room, Selector::Requester(REQUESTER)).await;
            assert_eq!([is_served(&alice).await, is_served(&there).await], [false, false], "{subject}");

            let replier = subscribe_as(&there, &room, Selector::Replier(REPLIER)).await;
            assert_eq!([is_served(&alice).await, is_served(&there).await], [true, true], "{subject}");

            drop(replier);
            sleep::<SimEnv>(Duration::from_millis(500)).await;
            assert_eq!([is_served(&alice).await, is_served(&there).await], [false, false], "{subject}");
        }
    });
}

/// Publishes a step of a request of `requester`; returns the number of nodes to which it was sent.
async fn send_step(user: &User, room: &Room, kind: &str, requester: RequesterId) -> u32 {
    let mut request = user.publish_request(room, 1, &["step"]);
    request.messages[0].headers = vec![Header { name: kind.into(), value: requester.request([1; 8]).to_string() }];
    let response = user.service.publish(&user.caller, request).await.unwrap();
    let Some(Outcome::Accepted(accepted)) = response.outcomes[0].outcome else { panic!("{response:?}") };
    accepted.nodes
}

#[test]
fn a_step_of_a_request_goes_only_to_the_nodes_of_its_addressees() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let second = alice.at(cluster.service(2)).await;
        let third = alice.at(cluster.service(3)).await;
        let room = alice.create_with("rpc.upper", EPHEMERAL).await;
        let _replier = subscribe_as(&alice, &room, Selector::Replier(REPLIER)).await;
        let _bystander = subscribe_as(&second, &room, Selector::Requester(RequesterId([8; 8]))).await;
        let mut requester = subscribe_as(&third, &room, Selector::Requester(REQUESTER)).await;

        assert_eq!(send_step(&third, &room, ASK, REQUESTER).await, 1);
        assert_eq!(send_step(&alice, &room, REPLY, REQUESTER).await, 1);
        assert_eq!(next_headers(&mut requester).await, Some(vec![REPLY.to_owned()]));
        let forwarded = [1, 2, 3].map(|node| cluster.service(node).counters().now().ephemeral_forwarded);
        assert_eq!(forwarded, [1, 0, 1]);
        assert_eq!(send_step(&alice, &room, REPLY, RequesterId([9; 8])).await, 3, "it may be changing its node");

        let mut observer = listen(&second, "rpc.upper").await;
        assert_eq!(send_step(&alice, &room, REPLY, REQUESTER).await, 2);
        assert_eq!(observer.bursts(1).await, bursts("rpc.upper", &[(1, "step")]));
    });
}

#[test]
fn only_a_busy_requester_away_from_the_leader_is_advised_to_move() {
    simulate(async {
        let cluster = cluster().await;
        cluster.spread().await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("rpc.upper", EPHEMERAL).await;
        let leader = alice.get(&room).await.unwrap().leader;
        for node in 1..=3 {
            let user = alice.at(cluster.service(node)).await;
            let mut requester = subscribe_as(&user, &room, Selector::Requester(REQUESTER)).await;
            let mut advice = Vec::new();
            for replies in 0..40 {
                send_step(&user, &room, REPLY, REQUESTER).await;
                loop {
                    match requester.next().await.unwrap().unwrap().item {
                        Some(subscribe_response::Item::Ephemeral(_)) => break,
                        Some(subscribe_response::Item::Heartbeat(beat)) => advice.push((replies, beat.request_node)),
                        _ => {}
                    }
                }
            }
            assert_eq!(advice, if node as u64 == leader { vec![] } else { vec![(8, leader)] }, "node {node}");
        }
    });
}

#[test]
fn a_replier_waits_for_the_other_nodes_when_it_moves_but_not_when_it_fails_over() {
    simulate(async {
        let cluster = cluster().await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("rpc.upper", EPHEMERAL).await;
        let _leases = subscribe_as(&alice, &room, Selector::Requester(REQUESTER)).await;

        for is_move in [false, true] {
            let request = SubscribeRequest {
                filter: room.subject.clone(),
                resume: vec![RoomPosition { room_id: room.room_id.clone(), next_sequence: 1, time_ms: 0 }],
                selector: Some(Selector::Replier(REPLIER).to_wire()),
                is_move,
                ..SubscribeRequest::default()
            };
            let _replier = alice.subscribe_with(request).await.unwrap();
            assert_eq!(cluster.service(1).told_nodes(), if is_move { 2 } else { 0 });
        }
    });
}
