//! Quotas for the size of rooms, and the list of all rooms.

use std::time::Duration;

use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::PRODUCER_QUESTION;
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, User, add_user, by_subject, identity, shard_of, unique};
use crate::simulation::simulate;

/// Gives a room a quota that is `free` bytes above its size.
async fn leave_space(cluster: &Cluster, user: &User, room: &Room, free: u64) {
    let size = user.get(room).await.unwrap().size_bytes + free;
    let change = Some(QuotaChange::room(&room.subject.parse().unwrap(), size));
    user.service.change_quota(&Caller::Local, SetQuotaRequest { request_id: unique(16), change }).await.unwrap();
    for node in &cluster.nodes {
        node.service().shards().barrier(GroupId::META).await.unwrap();
    }
}

fn words(answer: PublishResponse) -> Vec<String> {
    let word = |PublishOutcome { count, outcome, .. }| match outcome.unwrap() {
        Outcome::Stored(stored) => format!("{count} stored at {}", stored.first_sequence),
        Outcome::Duplicate(stored) => format!("{count} known at {}", stored.first_sequence),
        Outcome::Reject(reject) => format!("{count} {} {}", reject.code, reject.expected),
        Outcome::Accepted(_) => panic!("the room is stored"),
    };
    answer.outcomes.into_iter().map(word).collect()
}

#[test]
fn a_full_room_refuses_through_every_node_and_uses_up_no_number() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let bob = cluster.user("bob", 1).await;
        let room = alice.create("logs.web").await;
        leave_space(&cluster, &alice, &room, 1_500).await;
        let body = "x".repeat(1_000);
        let bodies = [body.as_str(); 5];

        assert_eq!(words(alice.publish(&room, 1, &bodies).await.unwrap()), ["2 stored at 1", "3 OUT_OF_ORDER 3"]);
        for node in 1..=3 {
            let there = alice.at(cluster.service(node)).await;
            assert_eq!(there.get(&room).await.unwrap().head, 2);
            let failure = there.publish(&room, 3, &bodies).await.unwrap_err();
            assert_eq!(failure.code, ErrorCode::DiskFull);
            assert!(failure.message.starts_with("room logs.web has no space left in its quota"), "{failure}");
            assert_eq!(words(there.publish(&room, 1, &bodies).await.unwrap()), ["2 known at 1", "3 OUT_OF_ORDER 3"]);
        }
        assert_eq!(words(alice.publish(&room, PRODUCER_QUESTION, &[""]).await.unwrap()), ["1 OUT_OF_ORDER 3"]);
        assert_eq!(alice.change(&room, &bob.identity, Some(RoomRole::Reader)).await.sequence, 3);

        leave_space(&cluster, &alice, &room, 10_000).await;
        assert_eq!(words(alice.publish(&room, 3, &bodies).await.unwrap()), ["5 stored at 4"]);
        assert_eq!(alice.get(&room).await.unwrap().floor, 0);
    });
}

#[test]
fn a_known_id_gets_its_first_answer_in_a_full_room() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("hooks").await;
        leave_space(&cluster, &alice, &room, 0).await;
        let publish = async |id: &str| {
            let mut request = PublishRequest { producer_id: unique(8), ..alice.publish_request(&room, 1, &["body"]) };
            request.messages[0].id = Some(Box::new(MessageId { text: id.into(), ..MessageId::default() }));
            alice.service.publish(&alice.caller, request).await.map(words)
        };

        assert_eq!(publish("first").await.unwrap(), ["1 stored at 1"]);
        assert_eq!(publish("second").await.unwrap_err().code, ErrorCode::DiskFull);
        assert_eq!(publish("first").await.unwrap(), ["1 known at 1"]);
    });
}

#[test]
fn a_node_that_has_stopped_replicating_acknowledges_nothing_under_a_quota() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("logs.web").await;
        leave_space(&cluster, &alice, &room, 10).await;
        let shard = shard_of(&room);
        let leader = cluster.service(1).shards().group(shard).unwrap().leader().expect("a leader").0;
        let follower = leader % 3 + 1;
        let behind = alice.at(cluster.service(follower as usize)).await;
        behind.get(&room).await.unwrap();
        cluster.firewall.hold(NodeId(follower), shard);

        assert_eq!(behind.publish(&room, 1, &["one"]).await.unwrap_err().code, ErrorCode::OutcomeUnknown);
        let moved = alice.at(cluster.service(leader as usize)).await;
        assert_eq!(
            words(moved.publish(&room, 1, &["one", "two"]).await.unwrap()),
            ["1 known at 1", "1 OUT_OF_ORDER 2"]
        );
    });
}

#[test]
fn an_admin_lists_and_purges_rooms_of_others_on_full_disks_but_reads_none() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let service = cluster.service(2);
        let root = identity("root");
        service.add_user(&Caller::Local, add_user(&root, UserRole::Admin)).await.unwrap();
        let root = User::sign_in(service.clone(), root).await.unwrap();
        let bob = cluster.user("bob", 1).await;
        let room = bob.create("logs.a").await;
        for subject in ["jobs", "logs.b", "logs.c", "mail"] {
            bob.create(subject).await;
        }
        bob.publish(&room, 1, &["one", "two"]).await.unwrap();
        cluster.hosts.disks().for_each(|disk| disk.report_free(Some(256 << 20)));
        sleep::<SimEnv>(Duration::from_secs(5)).await;

        let page = async |token: &str| {
            let request = ListRoomUsageRequest { filter: "logs.*".into(), page_size: 2, page_token: token.into() };
            let page = service.list_room_usage(&root.caller, request).await.unwrap();
            let line = |it: RoomUsage| format!("{} of {}", it.room.unwrap().subject, it.admins.join(","));
            (page.rooms.into_iter().map(line).collect::<Vec<_>>().join("; "), page.next_page_token)
        };
        let (first, token) = page("").await;
        assert_eq!(first, "logs.a of bob; logs.b of bob");
        assert_eq!(page(&token).await, ("logs.c of bob".into(), String::new()));

        leave_space(&cluster, &bob, &room, 0).await;
        let before = Some(purge_room_request::Before::Sequence(2));
        service.purge_room(&root.caller, PurgeRoomRequest { room: Some(by_subject("logs.a")), before }).await.unwrap();
        assert_eq!(bob.get(&room).await.unwrap().floor, 2);
        let entry = service.read_audit(&root.caller, ReadAuditRequest::default()).await.unwrap().entries.pop().unwrap();
        assert_eq!([entry.actor, entry.verb, entry.object], ["root", "room.purge", "logs.a before sequence 2"]);
        assert_eq!(root.get(&room).await.unwrap_err().code, ErrorCode::RoomNotFound);
    });
}
