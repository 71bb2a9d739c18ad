//! Readiness and status: a node is ready while it is up to date and has a majority.

use std::time::Duration;

use unibus_broker_core::node::Node;
use unibus_broker_core::service::Caller;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::NodeState;
use unibus_raft_store::env::{Instant, now, sleep, spawn};
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, eventually, shard_of, unique};
use crate::simulation::simulate;

/// Time within which the last of three nodes reports the loss of the others.
const NOTICED: Duration = Duration::from_secs(7);
/// The same for stalled replication.
const STANDSTILL_NOTICED: Duration = Duration::from_secs(13);

fn is_ready(node: &Node<SimEnv>) -> bool {
    node.not_ready().is_empty()
}

#[test]
fn a_node_without_a_majority_is_not_ready_and_names_no_leader() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let last = &cluster.nodes[0];
        let begun = now::<SimEnv>();
        [2, 3].map(NodeId).iter().for_each(|node| cluster.firewall.cut(*node));
        eventually("it says why", || {
            let why = last.not_ready().join("\n");
            why.contains("no leader with a majority: 1 of 3 voters are reachable") && why.contains("start n2, n3")
        })
        .await;
        assert!(begun.elapsed() < NOTICED, "after {:?}", begun.elapsed());
        assert!(!last.wants_clients());
        let status = last.service().status();
        assert!(status.nodes[0].replicas.iter().all(|replica| replica.leader == 0), "{status:?}");
        assert!(last.service().topology().leaders.iter().all(|group| group.leader == 0));
        assert!(status.problems[0].contains("all 3 groups: no leader"), "{:?}", status.problems);

        [2, 3].map(NodeId).iter().for_each(|node| cluster.firewall.heal(*node));
        eventually("all are ready again", || cluster.nodes.iter().all(is_ready)).await;
    });
}

#[test]
fn an_election_takes_no_node_out_of_service() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let leader = cluster.service(1).shards().meta().leader().expect("a leader");
        cluster.firewall.cut(leader);
        let others: Vec<_> = cluster.nodes.iter().filter(|node| node.identity().node != leader).collect();
        let begun = now::<SimEnv>();
        while begun.elapsed() < Duration::from_secs(6) {
            let said: Vec<_> = others.iter().flat_map(|node| node.not_ready()).collect();
            assert!(said.is_empty(), "after {:?}: {said:?}", begun.elapsed());
            sleep::<SimEnv>(Duration::from_millis(20)).await;
        }
        let led = |node: &&Node<SimEnv>| node.service().status().nodes[0].replicas.len() == 3;
        assert!(others.iter().all(led));
    });
}

/// While the entries of a group are held up, nothing else is wrong: the others hear the node, and it knows a leader.
#[test]
fn a_node_that_was_away_is_ready_when_it_has_what_it_missed() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.missed").await;
        let shard = shard_of(&room);
        cluster.firewall.hold(NodeId(3), shard);
        let away = alice.at(cluster.service(1)).await;
        for number in 1..=20 {
            away.publish(&room, number, &["missed"]).await.expect("two of three are enough");
        }
        let missed = cluster.service(1).shards().group(shard).unwrap().applied_index();
        let (firewall, held) = (cluster.firewall.clone(), Duration::from_secs(4));
        spawn::<SimEnv>(async move {
            sleep::<SimEnv>(held).await;
            firewall.release(NodeId(3), shard);
        });
        cluster.restart(3).await;
        let has = cluster.service(3).shards().group(shard).unwrap().applied_index();
        assert!(has >= missed, "it is ready and has {has} of {missed} entries");
    });
}

#[test]
fn replication_that_stands_still_shows_on_every_node() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.still").await;
        let shard = shard_of(&room);
        let leads = cluster.service(1).shards().group(shard).unwrap().leader().expect("a leader").0;
        let (still, other) = (leads % 3 + 1, (leads + 1) % 3 + 1);
        cluster.firewall.hold(NodeId(still), shard);
        let there = alice.at(cluster.service(leads as usize)).await;
        there.publish(&room, 1, &["one"]).await.expect("two of three are enough");
        let begun = now::<SimEnv>();
        eventually("it says so", || {
            let why = cluster.nodes[still as usize - 1].not_ready().join("\n");
            why.contains(&format!("group {shard}: catching up")) && why.contains("no entry has arrived for")
        })
        .await;
        assert!(begun.elapsed() < STANDSTILL_NOTICED, "after {:?}", begun.elapsed());
        let told = cluster.service(other as usize).status_now().await.problems.join("\n");
        assert!(told.contains(&format!("n{still} is not ready: group {shard}")), "{told}");
        assert!(is_ready(&cluster.nodes[other as usize - 1]), "the others go on");
        cluster.firewall.release(NodeId(still), shard);
        eventually("it has caught up", || is_ready(&cluster.nodes[still as usize - 1])).await;
    });
}

#[test]
fn who_asks_for_the_status_gets_that_of_the_moment() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let reachable = |status: &unibus_proto::v1::GetStatusResponse| {
            status.nodes.iter().filter(|node| node.reachable).map(|node| node.node_id).collect::<Vec<_>>()
        };
        assert_eq!(reachable(&cluster.service(1).status_now().await), [1, 2, 3]);
        cluster.firewall.cut(NodeId(2));
        assert_eq!(reachable(&cluster.service(1).status_now().await), [1, 3], "it was heard a moment ago");
        let groups = cluster.service(3).list_groups_now().await.groups;
        let member = |node: usize| groups[0].members[node - 1].reachable;
        assert_eq!([member(1), member(2), member(3)], [true, false, true]);
    });
}

#[test]
fn a_drained_node_serves_and_sends_clients_elsewhere() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (drained, other) = (&cluster.nodes[1], cluster.service(3));
        assert!(drained.wants_clients());
        cluster.service(1).drain_node(&Caller::Local, unique(16), "n2", true).await.unwrap();
        eventually("clients go elsewhere", || !drained.wants_clients()).await;
        assert!(is_ready(drained), "{:?}", drained.not_ready());
        let leads = || {
            (0..3).any(|group| cluster.service(1).shards().group(GroupId(group)).unwrap().leader() == Some(NodeId(2)))
        };
        eventually("it leads nothing", || !leads()).await;
        // Any node knows the changes made before through another one.
        other.see_changes().await;
        let listed = other.list_nodes(&Caller::Local).await.unwrap().nodes.remove(1);
        assert_eq!((listed.state(), listed.leads, listed.groups_moved), (NodeState::Draining, 0, 3));
        cluster.service(1).drain_node(&Caller::Local, unique(16), "n2", false).await.unwrap();
        eventually("clients may come back", || drained.wants_clients()).await;
    });
}
