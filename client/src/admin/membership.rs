//! The cluster's nodes and changes of their membership. Needs the cluster's admin role.

use unibus_macros::compiled_once;
use unibus_proto::v1;

use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read nodes_list, "ClusterService/ListNodes", v1::ListNodesRequest, v1::ListNodesResponse);
unary!(node_add, "ClusterService/AddNode", v1::AddNodeRequest, v1::AddNodeResponse);
unary!(node_drain, "ClusterService/DrainNode", v1::DrainNodeRequest, v1::DrainNodeResponse);
unary!(node_undrain, "ClusterService/UndrainNode", v1::UndrainNodeRequest, v1::UndrainNodeResponse);
unary!(node_move, "ClusterService/MoveNode", v1::MoveNodeRequest, v1::MoveNodeResponse);
unary!(node_remove, "ClusterService/RemoveNode", v1::RemoveNodeRequest, v1::RemoveNodeResponse);
unary!(node_replace, "ClusterService/ReplaceNode", v1::ReplaceNodeRequest, v1::ReplaceNodeResponse);
unary!(spares_set, "SpareService/SetSpares", v1::SetSparesRequest, v1::SetSparesResponse);

#[compiled_once]
impl Client {
    /// Returns the cluster's nodes, the nodes that ask to join, and the removed ones. A node that rejoined under a new
    /// id after losing its disk also appears with its former ids, under the same name.
    pub async fn list_nodes(&self) -> Result<v1::ListNodesResponse, Error> {
        self.core.nodes_list(&self.core.target(Target::Any), v1::ListNodesRequest {}).await
    }

    /// Admits a node (name or id) that asks to join. The Raft groups add the node in the background.
    #[doc(hidden)]
    pub async fn add_node(&self, node: &str) -> Result<v1::NodeInfo, Error> {
        let request = v1::AddNodeRequest { request_id: self.request_id(), node: node.into() };
        Ok(self.core.node_add(&self.core.target(Target::Any), request).await?.node.unwrap_or_default())
    }

    /// Drains a node (name or id), so that it leads no Raft group. Its leaderships move to other nodes in the
    /// background.
    #[doc(hidden)]
    pub async fn drain_node(&self, node: &str) -> Result<v1::NodeInfo, Error> {
        let request = v1::DrainNodeRequest { request_id: self.request_id(), node: node.into() };
        Ok(self.core.node_drain(&self.core.target(Target::Any), request).await?.node.unwrap_or_default())
    }

    /// Lets a drained node (name or id) lead again.
    #[doc(hidden)]
    pub async fn undrain_node(&self, node: &str) -> Result<v1::NodeInfo, Error> {
        let request = v1::UndrainNodeRequest { request_id: self.request_id(), node: node.into() };
        Ok(self.core.node_undrain(&self.core.target(Target::Any), request).await?.node.unwrap_or_default())
    }

    /// Changes the addresses (host:port) at which the other nodes and clients reach a node (name or id). For a new
    /// host, the node first needs another certificate.
    #[doc(hidden)]
    pub async fn move_node(&self, node: &str, peer_address: &str, client_address: &str) -> Result<v1::NodeInfo, Error> {
        let request = v1::MoveNodeRequest {
            request_id: self.request_id(),
            node: node.into(),
            peer_address: peer_address.into(),
            client_address: client_address.into(),
        };
        Ok(self.core.node_move(&self.core.target(Target::Any), request).await?.node.unwrap_or_default())
    }

    /// Replaces the spare identities under which the named nodes rejoin after the loss of a disk. Ids that were used
    /// are skipped, and an empty list withdraws a node's spares. Returns the unused spares of these nodes.
    #[doc(hidden)]
    pub async fn set_spares(&self, nodes: Vec<v1::NodeSpares>) -> Result<v1::SetSparesResponse, Error> {
        let request = v1::SetSparesRequest { request_id: self.request_id(), nodes };
        self.core.spares_set(&self.core.target(Target::Any), request).await
    }

    /// Removes a node (name or id) from the cluster permanently. The Raft groups drop the node in the background.
    /// Fails with `FORBIDDEN` if a credential bundle knows no other node.
    pub async fn remove_node(&self, node: &str) -> Result<v1::NodeInfo, Error> {
        let request = v1::RemoveNodeRequest { request_id: self.request_id(), node: node.into(), force: false };
        Ok(self.core.node_remove(&self.core.target(Target::Any), request).await?.node.unwrap_or_default())
    }

    /// Like [`remove_node`](Self::remove_node), but also if a credential bundle knows no other node.
    #[doc(hidden)]
    pub async fn force_remove_node(&self, node: &str) -> Result<v1::NodeInfo, Error> {
        let request = v1::RemoveNodeRequest { request_id: self.request_id(), node: node.into(), force: true };
        Ok(self.core.node_remove(&self.core.target(Target::Any), request).await?.node.unwrap_or_default())
    }

    /// Replaces `node` by the node `with`, which asks to join (names or ids). The Raft groups make the change in the
    /// background.
    #[doc(hidden)]
    pub async fn replace_node(&self, node: &str, with: &str) -> Result<v1::NodeInfo, Error> {
        let request = v1::ReplaceNodeRequest { request_id: self.request_id(), node: node.into(), with: with.into() };
        Ok(self.core.node_replace(&self.core.target(Target::Any), request).await?.node.unwrap_or_default())
    }
}
