//! P10: a replica that differs from the majority stops, and has the majority's state after the next start.

use unibus_broker_core::service::Caller;
use unibus_proto::id::GroupId;
use unibus_raft_store::env::{Instant, now, timeout};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, PATIENCE, earliest, eventually, shard_of};
use crate::simulation::simulate;

/// More than the 256 entries after which replicas exchange their state hashes.
const MESSAGES: u64 = 300;

#[test]
fn p10_who_differs_from_the_majority_stops_and_takes_its_state() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.agreement").await;
        let shard = shard_of(&room);
        replica(&cluster, 3, shard).spoil();
        for number in 1..=MESSAGES {
            alice.publish(&room, number, &["said"]).await.unwrap();
        }
        let why = timeout::<SimEnv, _>(PATIENCE, cluster.nodes[2].fault()).await.expect("it stops in time").to_string();
        assert!(why.contains("state hash") && why.contains("this node's state differs from the majority's"), "{why}");
        for right in [1, 2] {
            let fault = timeout::<SimEnv, _>(std::time::Duration::ZERO, cluster.nodes[right - 1].fault()).await;
            assert!(fault.is_none(), "n{right} goes on");
        }
        cluster.restart(3).await;
        alice.publish(&room, MESSAGES + 1, &["after"]).await.unwrap();
        let start = now::<SimEnv>();
        loop {
            let found = cluster.service(1).verify(&Caller::Local).await.unwrap().groups;
            assert!(found.iter().all(|group| group.differences.is_empty()), "{found:?}");
            // The other nodes reconnect to it in their own time.
            if found.iter().all(|group| group.missing.is_empty()) {
                break;
            }
            assert!(start.elapsed() < PATIENCE, "{found:?}");
        }
        let mut reader = alice.at(cluster.service(3)).await.subscribe("ops.>", earliest()).await.unwrap();
        assert_eq!(reader.messages(MESSAGES as usize + 1).await.last().unwrap().2, "after");
    });
}

#[test]
fn p10_two_that_differ_both_stop_when_nobody_can_say_who_is_right() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.agreement").await;
        let shard = shard_of(&room);
        cluster.nodes[2].shutdown().await;
        eventually("somebody else leads", || replica(&cluster, 1, shard).leader().is_some_and(|leader| leader.0 != 3))
            .await;
        replica(&cluster, 2, shard).spoil();
        for number in 1..=MESSAGES {
            alice.publish(&room, number, &["said"]).await.unwrap();
        }
        for node in &cluster.nodes[..2] {
            let why = timeout::<SimEnv, _>(PATIENCE, node.fault()).await.expect("it stops in time").to_string();
            assert!(why.contains("no state has a majority"), "{why}");
        }
    });
}

fn replica(cluster: &Cluster, node: usize, shard: GroupId) -> unibus_raft_store::Group<SimEnv> {
    cluster.nodes[node - 1].store().group(shard).unwrap()
}
