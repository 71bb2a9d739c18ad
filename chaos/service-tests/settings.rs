//! Settings that must be the same on all nodes: a node with other values takes no part, and names them.

use unibus_broker_core::service::Caller;
use unibus_proto::id::NodeId;
use unibus_raft_store::StoreConfig;
use unibus_raft_store::env::timeout;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, PATIENCE, eventually, node_config, plan};
use crate::simulation::{Hosts, simulate};

const OTHER: u64 = 1 << 20;

#[test]
fn a_cluster_does_not_form_with_a_node_that_cuts_segments_elsewhere() {
    simulate(async {
        let mut hosts = Hosts::new();
        let mut nodes = Vec::new();
        for id in 1..=3 {
            let mut config = node_config(NodeId(id), plan(3));
            if id == 2 {
                config.store.segment_bytes = OTHER;
            }
            nodes.push(hosts.start(config).await);
        }
        let says = |node: usize, what: &str| nodes[node - 1].not_ready().join("; ").contains(what);
        let here = StoreConfig::default().segment_bytes;
        eventually("the one that asks says why", || {
            says(1, &format!("settings: store.segment_bytes is {here} on node 1, {OTHER} on node 2"))
        })
        .await;
        eventually("the one that differs says why", || {
            says(2, &format!("settings: store.segment_bytes is {OTHER} on node 2, {here} on node 1"))
        })
        .await;
        assert!(nodes.iter().all(|node| !node.not_ready().is_empty()), "no cluster is formed");
    });
}

#[test]
fn a_node_that_cuts_segments_elsewhere_is_not_taken_in_before_that_is_mended() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        let right = StoreConfig::default().segment_bytes;
        let new = cluster.join_with(4, |store| store.segment_bytes = OTHER).await;
        let fault = timeout::<SimEnv, _>(PATIENCE, new.fault()).await.expect("it ends, and says why").to_string();
        let refused = format!("store.segment_bytes is {OTHER} on node 4, {right} on node ");
        assert!(fault.contains("asked to join the cluster") && fault.contains(&refused), "{fault}");
        let listed = cluster.service(1).list_nodes(&Caller::Local).await.unwrap();
        assert_eq!(listed.nodes.len(), 3, "nobody can take it in");

        // Nothing was written with the wrong setting yet.
        cluster.nodes.pop();
        cluster.hosts.stop(new).await;
        let again = cluster.join(4).await;
        eventually("it asks", || again.not_ready().join("; ").contains("an admin to add this node")).await;
    });
}
