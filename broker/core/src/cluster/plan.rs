//! The plan from which the nodes form a cluster.

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::log::{ClusterInit, PlannedNode};
use unibus_proto::signed::sha256;

/// The plan of a cluster, which all of its nodes have before it forms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Number of shard groups.
    pub shards: u32,
    /// The nodes, by id.
    pub nodes: Vec<PlanNode>,
}

/// A node of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanNode {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// host:port of its QUIC listener.
    pub peer_address: String,
    /// host:port of its gRPC listener.
    pub client_address: String,
    /// Public half of its token countersigning key.
    pub sign_key: [u8; 32],
}

impl Plan {
    /// SHA-256 of the plan: nodes with different plans never form a cluster.
    pub fn hash(&self) -> [u8; 32] {
        let init =
            ClusterInit { cluster_id: self.cluster.to_bytes(), shards: self.shards, nodes: self.planned_nodes() };
        sha256(&init.encode_to_vec())
    }

    /// The nodes as the registry stores them; the directories are not known yet.
    pub fn planned_nodes(&self) -> Vec<PlannedNode> {
        let planned = |node: &PlanNode| PlannedNode {
            node_id: node.id.0,
            name: node.name.clone(),
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
            sign_key: Bytes::copy_from_slice(&node.sign_key),
            directory_id: Bytes::new(),
        };
        self.nodes.iter().map(planned).collect()
    }

    /// The node that initializes: the one with the lowest id.
    pub fn initializer(&self) -> NodeId {
        self.nodes.iter().map(|node| node.id).min().unwrap_or_default()
    }

    /// A node by id.
    pub fn node(&self, id: NodeId) -> Option<&PlanNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Number of Raft groups: meta and the shards.
    pub fn groups(&self) -> u32 {
        self.shards + 1
    }
}
