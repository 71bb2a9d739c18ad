//! The other nodes are lost for good. The remaining one continues alone with the data it has, and accepts new
//! nodes.

use std::collections::BTreeMap;

use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::log::{ClusterInit, PlannedNode, proposal::Command};
use unibus_proto::v1::NodeState;
use unibus_raft_store::StoreConfig;

use crate::common::{Person, publish, room_id};
use crate::replicas::lab::{CLUSTER, Lab, META, SHARD};

const ROOM: &str = "agent.scout.in";

fn plan(ada: &Person) -> Command {
    let node = |node_id: u64| PlannedNode {
        node_id,
        name: format!("n{node_id}"),
        peer_address: format!("n{node_id}:1"),
        client_address: format!("n{node_id}:2"),
        sign_key: ada.public_key(),
        directory_id: DirectoryId([node_id as u8; 16]).to_bytes(),
    };
    Command::ClusterInit(ClusterInit { cluster_id: CLUSTER.to_bytes(), shards: 1, nodes: (1..=3).map(node).collect() })
}

async fn say(lab: &Lab, ada: &Person, number: u64) -> u64 {
    lab.propose(SHARD, publish(vec![ada.group(ROOM, "p", number, &["hello"])])).await.index
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_majority_is_lost_goes_on_alone_with_all_that_it_has() {
    let mut lab = Lab::formed(Lab::small()).await;
    let ada = Person::new("ada");
    lab.propose(META, plan(&ada)).await;
    lab.propose(SHARD, ada.create(ROOM)).await;
    let mut index = 0;
    for number in 1..=20 {
        index = say(&lab, &ada, number).await;
    }
    lab.agree(SHARD, index).await;
    let before = lab.timeline(1, room_id(ROOM)).await;
    lab.kill(1).await;
    say(&lab, &ada, 21).await;
    lab.kill(2).await;
    lab.kill(3).await;

    let usual = lab.config.clone();
    lab.config = StoreConfig { recover: true, peers: vec![], ..usual.clone() };
    // An interrupted recovery is repeated.
    for _ in 0..2 {
        lab.start(1).await;
        assert_eq!(lab.leader(SHARD).await, 1);
        lab.kill(1).await;
    }
    lab.config = usual;
    lab.start(1).await;
    let alone: BTreeMap<_, _> = [(NodeId(1), lab.nodes[&1].identity.directory)].into();
    for group in [META, SHARD] {
        assert_eq!(lab.leader(group).await, 1);
        assert_eq!(lab.nodes[&1].group(group).membership().members, alone);
    }
    // A message that only the others had is lost, and its number is free.
    let index = say(&lab, &ada, 21).await;
    lab.agree(SHARD, index).await;
    let after = lab.timeline(1, room_id(ROOM)).await;
    assert_eq!((&after[..before.len()], after.len()), (&before[..], before.len() + 1));
    let rows = lab.nodes[&1].group(META).view(|machine| machine.node_rows());
    let states: Vec<NodeState> = rows.iter().map(|row| row.state()).collect();
    assert_eq!(states, [NodeState::Voter, NodeState::Removed, NodeState::Removed]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_never_belonged_to_a_cluster_has_nothing_to_go_on_with() {
    let mut lab = Lab::formed(Lab::small()).await;
    lab.config.recover = true;
    let refused = lab.try_start(4).await.expect_err("it is blank");
    assert!(refused.contains("never belonged to a formed cluster"), "{refused}");
}
