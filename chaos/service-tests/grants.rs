//! Grants and fences: a grant opens rooms on every node, and a revocation takes effect at one position in each log.

use std::time::Duration;

use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::LEASE;
use unibus_proto::log::{GrantChange, proposal::Command};
use unibus_proto::v1::*;
use unibus_raft_store::env::{Instant, now};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, User, earliest, eventually, give, grant, latest, take, unique};
use crate::simulation::simulate;

pub async fn can(user: &User, right: Right, subject: &str) -> CheckAccessResponse {
    let request = CheckAccessRequest { user: String::new(), right: right.into(), subject: subject.into() };
    user.service.check_access(&user.caller, request).await.unwrap()
}

#[test]
fn a_grant_opens_rooms_on_every_node_also_those_to_come() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let room = alice.create("agent.scout.in").await;
        assert_eq!(bob.publish(&room, 1, &["x"]).await.expect_err("nothing allows it").code, ErrorCode::RoomNotFound);
        assert!(!can(&bob, Right::Publish, "agent.scout.in").await.allowed);

        give(&cluster, "bob", "agent.*.in", &[Right::Publish]).await;
        bob.publish(&room, 2, &["for scout"]).await.unwrap();
        assert_eq!(bob.get(&room).await.unwrap().own_role(), RoomRole::Unspecified, "a publisher has to find the room");
        let unread = bob.subscribe("agent.scout.in", earliest()).await.err().expect("a publisher may not read it").code;
        assert_eq!(unread, ErrorCode::RoomNotFound);
        assert_eq!(can(&bob, Right::Publish, "agent.scout.in").await.rule, "granted to bob on agent.*.in");

        give(&cluster, "@member", "agent.>", &[Right::Subscribe]).await;
        let mut reader = bob.at(cluster.service(3)).await.subscribe("agent.>", latest()).await.unwrap();
        let other = alice.create("agent.other.log").await;
        alice.publish(&other, 1, &["new room"]).await.unwrap();
        assert_eq!(reader.messages(1).await[0], ("agent.other.log".into(), 1, "new room".into()));
    });
}

#[test]
fn p6_what_is_taken_ends_open_streams_on_every_node() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 1).await);
        let (kept, lost) = (alice.create("ops.kept").await, alice.create("ops.lost").await);
        give(&cluster, "bob", "ops.*", &[Right::Subscribe, Right::Publish]).await;
        give(&cluster, "@member", "ops.kept", &[Right::Subscribe]).await;
        let mut readers = Vec::new();
        for node in 1..=3 {
            let there = bob.at(cluster.service(node)).await;
            readers.push((
                there.subscribe("ops.>", latest()).await.unwrap(),
                there.subscribe("ops.lost", latest()).await.unwrap(),
            ));
        }
        alice.publish(&lost, 1, &["before"]).await.unwrap();
        for (all, single) in &mut readers {
            assert_eq!(all.messages(1).await[0].2, "before");
            assert_eq!(single.messages(1).await[0].2, "before");
        }
        take(&cluster, "bob", "ops.*", &[Right::Subscribe, Right::Publish]).await;
        alice.publish(&lost, 2, &["after"]).await.unwrap();
        alice.publish(&kept, 1, &["still allowed"]).await.unwrap();
        for (all, single) in &mut readers {
            assert_eq!(all.messages(1).await[0], ("ops.kept".into(), 1, "still allowed".into()));
            let (delivered, ended) = single.drain().await;
            assert_eq!((delivered, ended.expect("it ends").code), (vec![], ErrorCode::RoomNotFound));
        }
        assert_eq!(bob.publish(&lost, 1, &["x"]).await.expect_err("taken").code, ErrorCode::RoomNotFound);
    });
}

#[test]
fn p6_a_revocation_returns_within_a_lease_and_names_who_is_cut_off() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let bob = cluster.user("bob", 1).await;
        let service = cluster.service(1);
        eventually("the nodes hear of each other", || (1..=3).all(|node| cluster.service(node).peers_reachable() == 2))
            .await;
        let revoke = |handle: &str| RevokeUserRequest { request_id: unique(16), handle: handle.into() };
        let (user, missing) = service.revoke_user(&Caller::Local, revoke("bob")).await.unwrap();
        assert_eq!((user.status(), missing), (UserStatus::Revoked, vec![]));

        let carol = cluster.user("carol", 1).await;
        cluster.firewall.cut(NodeId(3));
        eventually("the others lead everything", || {
            let leads =
                |group| service.shards().group(group).unwrap().leader().is_some_and(|leader| leader != NodeId(3));
            service.shards().ids().all(leads)
        })
        .await;
        let start = now::<SimEnv>();
        let (_, missing) = service.revoke_user(&Caller::Local, revoke(carol.identity.handle.as_str())).await.unwrap();
        assert!(start.elapsed() <= LEASE + Duration::from_secs(1), "took {:?}", start.elapsed());
        assert_eq!(missing.len(), 1, "{missing:?}");
        assert!(missing[0].starts_with("n3 has not confirmed"), "{missing:?}");
        let (_, again) = service.revoke_user(&Caller::Local, revoke(carol.identity.handle.as_str())).await.unwrap();
        assert_eq!(again, missing, "whoever asks again is not told that it holds everywhere");
        drop(bob);
    });
}

#[test]
fn a_change_that_was_interrupted_is_told_to_the_shards_by_the_reconciler() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 1).await);
        let room = alice.create("ops.half").await;
        let change = GrantChange {
            request_id: unique(16),
            principal: "bob".into(),
            grant: grant("ops.half", &[Right::Subscribe]),
            removes: false,
            actor: "local".into(),
            origin: String::new(),
        };
        let shards = alice.service.shards().clone();
        shards.propose(GroupId::META, Command::GrantChange(change)).await.unwrap();
        assert_eq!(bob.get(&room).await.expect_err("no shard was told").code, ErrorCode::RoomNotFound);
        eventually("it is settled", || shards.meta().view(|meta| meta.pending_access(10).is_empty())).await;
        bob.get(&room).await.unwrap();
    });
}
