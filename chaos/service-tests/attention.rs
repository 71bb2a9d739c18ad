//! The list "Needs attention", and the workers of consumers.

use std::sync::Arc;
use std::time::Duration;

use unibus_broker_core::service::{Caller, Presence};
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::NodeId;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::*;
use unibus_raft_store::env::{Instant, now, sleep};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, TestService, User, by_subject, eventually, unique};
use crate::simulation::{now_ms, simulate};
use crate::state::put;

const DAY_MS: u64 = 24 * 3_600_000;

async fn start(nodes: u64) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    let is_raised = || cluster.nodes.iter().all(|node| node.service().shards().feature_level() == FEATURE_LEVEL);
    eventually("the newest feature level", is_raised).await;
    cluster
}

/// The kinds and objects of the items.
async fn listed(service: &TestService, caller: &Caller) -> String {
    let items = service.list_attention(caller).await.items;
    let words: Vec<_> = items.iter().map(|item| format!("{} {}", item.kind, item.object).trim().to_owned()).collect();
    words.join(", ")
}

async fn put_consumer(user: &User, subject: &str) {
    let request = PutConsumerRequest { room: Some(by_subject(subject)), name: "w".into(), ..Default::default() };
    user.service.put_consumer(&user.caller, request).await.unwrap();
}

async fn revoke(user: &User) {
    let request = RevokeUserRequest { request_id: unique(16), handle: user.identity.handle.to_string() };
    user.service.revoke_user(&Caller::Local, request).await.unwrap();
}

#[test]
fn a_departure_is_listed_at_once_to_those_who_may_know_also_without_a_quorum() {
    simulate(async {
        let cluster = start(3).await;
        let service = cluster.service(2);
        let alice = cluster.user("alice", 1).await;
        let reader = cluster.user("reader", 2).await;
        let stranger = cluster.user("stranger", 2).await;
        let room = alice.create("jobs").await;
        alice.change(&room, &reader.identity, Some(RoomRole::Reader)).await;
        let timetable = Some(Timetable { times: Some(Times::AfterMs(30 * DAY_MS)) });
        put(&alice, &room, StateKind::Schedule, "later", StateTerms { timetable, ..StateTerms::default() }).await;
        put_consumer(&alice, "jobs").await;
        alice.publish(&room, 1, &["job"]).await.unwrap();
        assert_eq!(listed(&service, &Caller::Local).await, "no-root");

        revoke(&alice).await;
        assert_eq!(listed(&service, &Caller::Local).await, "schedule jobs, no-worker jobs, no-admin jobs, no-root");
        assert_eq!(listed(&service, &reader.caller).await, "schedule jobs, no-admin jobs");
        let list = service.list_attention(&stranger.caller).await;
        assert!(list.items.is_empty() && list.totals.iter().all(|total| total.count == 0), "{list:?}");

        cluster.firewall.cut(NodeId(2));
        sleep::<SimEnv>(Duration::from_secs(5)).await;
        let asked = now::<SimEnv>();
        assert_eq!(listed(&service, &reader.caller).await, "schedule jobs, no-admin jobs");
        assert!(asked.elapsed() < Duration::from_millis(500));
    });
}

#[test]
fn a_cluster_that_can_lose_no_node_is_listed_unless_it_was_planned_with_one() {
    simulate(async {
        assert_eq!(listed(&start(1).await.service(1), &Caller::Local).await, "no-root");

        let cluster = start(3).await;
        let service = cluster.service(1);
        assert_eq!(listed(&service, &Caller::Local).await, "no-root");
        for (node, left) in [("n3", 2), ("n2", 1)] {
            let request = RemoveNodeRequest { request_id: unique(16), node: node.into(), ..Default::default() };
            service.remove_node(&Caller::Local, request).await.unwrap();
            eventually("the node has left", || service.status().nodes.len() == left).await;

            let items = service.list_attention(&Caller::Local).await.items;
            assert_eq!(items[0].kind, "no-redundancy");
            assert!(items[0].problem.contains(&format!("only {left} node")), "{items:?}");
        }
    });
}

#[test]
fn workers_of_all_nodes_count_while_they_are_connected_and_entitled() {
    simulate(async {
        let cluster = start(3).await;
        let alice = cluster.user("alice", 1).await;
        let stranger = cluster.user("stranger", 1).await;
        let room = alice.create("jobs.in").await;
        put_consumer(&alice, "jobs.in").await;
        alice.publish(&room, 1, &["job"]).await.unwrap();
        let workers = async || {
            let request = ListConsumersRequest { counts_workers: true, ..Default::default() };
            alice.service.list_consumers(&alice.caller, request).await.unwrap().consumers[0].workers
        };
        let [first, second, third] = [(); 3].map(|()| Arc::<Presence>::default());
        cluster.service(2).note_worker(&first, &alice.caller, Some(&by_subject("jobs.in")), "w");
        assert_eq!(workers().await, Some(1));

        sleep::<SimEnv>(Duration::from_secs(62)).await;
        cluster.service(1).note_filter_worker(&third, &stranger.caller, "jobs.*", "alice/w");
        cluster.service(1).note_filter_worker(&third, &alice.caller, "other.*", "w");
        assert_eq!(listed(&alice.service, &alice.caller).await, "no-worker jobs.in");

        cluster.service(2).note_worker(&first, &alice.caller, Some(&by_subject("jobs.in")), "w");
        cluster.service(3).note_filter_worker(&second, &alice.caller, "jobs.*", "w");
        assert_eq!(workers().await, Some(2));
        assert_eq!(listed(&alice.service, &alice.caller).await, "");
        drop(first);
        assert_eq!(workers().await, Some(1));
    });
}

#[test]
fn a_work_queue_is_listed_if_its_jobs_wait_without_a_consumer() {
    simulate(async {
        let cluster = start(3).await;
        let alice = cluster.user("alice", 1).await;
        let create = async |subject| {
            let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
            let request = alice.create_request_for(subject, policy, Some(true));
            alice.service.create_room(&alice.caller, request).await.unwrap().room.unwrap()
        };
        create("jobs.empty").await;
        alice.publish(&create("jobs.in").await, 1, &["job"]).await.unwrap();
        assert_eq!(listed(&alice.service, &alice.caller).await, "");

        sleep::<SimEnv>(Duration::from_secs(62)).await;

        assert_eq!(listed(&alice.service, &alice.caller).await, "no-worker jobs.in");
    });
}

#[test]
fn the_list_is_bounded_and_counts_the_rest() {
    simulate(async {
        let cluster = start(1).await;
        let alice = cluster.user("alice", 1).await;
        for number in 0..40 {
            alice.create(&format!("room.r{number}")).await;
        }
        revoke(&alice).await;

        let list = alice.service.list_attention(&Caller::Local).await;
        assert_eq!(list.items.iter().filter(|item| item.kind == "no-admin").count(), 10);
        assert!(list.totals.contains(&AttentionTotal { kind: "no-admin".into(), count: 40 }));
    });
}

#[test]
fn certificates_and_backups_grow_old() {
    simulate(async {
        let cluster = start(1).await;
        let service = cluster.user("alice", 1).await.service;
        let began_ms = now_ms();
        let certificate = NodeCertificate {
            expires_ms: began_ms + 25 * DAY_MS,
            authority_expires_ms: began_ms + 95 * DAY_MS,
            ..NodeCertificate::default()
        };
        service.certificates().set(vec![certificate]);
        let go_to_day = async |day: u64| {
            cluster.hosts.clock(NodeId(1)).set_error((day * DAY_MS) as i64);
            sleep::<SimEnv>(Duration::from_secs(5)).await;
        };
        assert_eq!(listed(&service, &Caller::Local).await, "no-root");
        go_to_day(3).await;
        assert_eq!(listed(&service, &Caller::Local).await, "backup, no-root");

        // Neither a time in the future nor a late report of an older backup distorts the age.
        for time_ms in [u64::MAX, began_ms] {
            service.record_backup(&Caller::Local, RecordBackupRequest { time_ms }).await.unwrap();
        }
        assert_eq!(listed(&service, &Caller::Local).await, "no-root");
        go_to_day(6).await;
        assert_eq!(listed(&service, &Caller::Local).await, "certificate n1, authority, backup, no-root");
        let items = service.list_attention(&Caller::Local).await.items;
        assert_eq!(items[0].problem, "a certificate of node n1 expires in 18 days");
        assert_eq!(items[2].problem, "the last complete backup is 3 days old");

        service.set_development();
        assert_eq!(listed(&service, &Caller::Local).await, "certificate n1, authority, no-root");
    });
}
