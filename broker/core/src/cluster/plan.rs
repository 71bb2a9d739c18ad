//! The plan from which the nodes form a cluster.

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::log::{ClusterInit, PlannedNode};
use unibus_proto::signed::sha256;

/// The initial layout of a cluster: its id, its number of shards and its nodes. All nodes have it before the cluster
/// forms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Number of shard groups.
    pub shards: u32,
    /// The planned nodes, ordered by id.
    pub nodes: Vec<PlanNode>,
}

/// The id, name, addresses and public key of one node in a cluster's initial layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's name, such as `n1`.
    pub name: String,
    /// The `host:port` at which other nodes reach this node over QUIC.
    pub peer_address: String,
    /// The `host:port` at which clients reach this node over gRPC.
    pub client_address: String,
    /// The public half of the key with which the node countersigns sign-in tokens.
    pub sign_key: [u8; 32],
}

impl Plan {
    /// Returns the SHA-256 hash of the plan. Nodes compare it, and never form a cluster if their plans differ.
    pub fn hash(&self) -> [u8; 32] {
        let init =
            ClusterInit { cluster_id: self.cluster.to_bytes(), shards: self.shards, nodes: self.planned_nodes() };
        sha256(&init.encode_to_vec())
    }

    /// Returns the planned nodes in the form that the registry of nodes stores, without the ids of their data
    /// directories, which are not known yet.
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

    /// Returns the node that initializes a new cluster, which is the planned node with the lowest id.
    pub fn initializer(&self) -> NodeId {
        self.nodes.iter().map(|node| node.id).min().unwrap_or_default()
    }

    /// Returns the planned node with this id; `None` if the plan has no such node.
    pub fn node(&self, id: NodeId) -> Option<&PlanNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Number of Raft groups: meta and the shards.
    pub fn groups(&self) -> u32 {
        self.shards + 1
    }
}
