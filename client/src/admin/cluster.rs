//! The calls that inspect and maintain a cluster: its topology, Raft groups, leaders, TLS certificates and audit log.

use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1;
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::transport::core::{CallFuture, Rpc};
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read groups_list, "ClusterService/ListGroups", v1::ListGroupsRequest, v1::ListGroupsResponse);
unary!(replicas_verify, "ClusterService/Verify", v1::VerifyRequest, v1::VerifyResponse);
unary!(read config_get, "ClusterService/GetConfig", v1::GetConfigRequest, v1::GetConfigResponse);
unary!(read audit_read, "ClusterService/ReadAudit", v1::ReadAuditRequest, v1::ReadAuditResponse);
unary!(snapshot_build, "ClusterService/Snapshot", v1::SnapshotRequest, v1::SnapshotResponse);

/// Time limit for the retries of a leadership transfer. It is short, because what prevents a transfer rarely goes away
/// by retrying.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);

#[compiled_once]
impl Client {
    /// The addresses of the nodes, and the leaders of the groups.
    #[doc(hidden)]
    pub async fn topology(&self) -> Result<v1::GetTopologyResponse, Error> {
        self.core.refresh_topology().await
    }

    /// The addresses of the cluster's nodes; empty before the first sign-in.
    #[doc(hidden)]
    pub fn node_addresses(&self) -> Vec<String> {
        self.core.nodes().members().to_vec()
    }

    /// The address of the node that answers the calls of this client.
    #[doc(hidden)]
    pub fn node_in_use(&self) -> Option<String> {
        self.core.nodes().in_use().map(str::to_owned)
    }

    /// Adds addresses of nodes to try when none of the configured ones answers.
    #[doc(hidden)]
    pub fn add_nodes(&self, addresses: &[String]) {
        self.core.nodes().add(addresses);
    }

    /// Formats the node at `address` for display, such as "n1 (10.0.0.1:7400)". Returns only the address while the
    /// node's name is unknown.
    #[doc(hidden)]
    pub fn node_label(&self, address: &str) -> String {
        self.core.nodes().label(address)
    }

    /// The leader of each group, its preferred leader and the progress of its members, as `node` (name or address) or
    /// any node sees them.
    #[doc(hidden)]
    pub async fn groups(&self, node: Option<&str>) -> Result<v1::ListGroupsResponse, Error> {
        self.core.groups_list(&self.target_for_node(node), v1::ListGroupsRequest {}).await
    }

    /// Moves the leadership of a Raft group to the node `to`, and returns the new leader once a majority has confirmed
    /// it. The leadership stays there for ten minutes, after which the cluster may move it again.
    #[doc(hidden)]
    pub async fn transfer_leader(&self, group: GroupId, to: NodeId) -> Result<v1::TransferLeaderResponse, Error> {
        let message = v1::TransferLeaderRequest { group: group.0, to: to.0 };
        let target = self.core.leader_target(group);
        let attempt = |rpc: Rpc| {
            let request = rpc.request(message);
            let answer: CallFuture<_> =
                Box::pin(async move { ClusterServiceClient::new(rpc.channel).transfer_leader(request).await });
            answer
        };
        self.core.call_within(LEADER_TRANSFER_TIMEOUT, &target, attempt).await
    }

    /// Checks that the replicas of each Raft group have the same state at the same log index.
    #[doc(hidden)]
    pub async fn verify(&self) -> Result<v1::VerifyResponse, Error> {
        self.core.replicas_verify(&self.core.target(Target::Any), v1::VerifyRequest {}).await
    }

    /// Returns one page of the audit log, starting at `from_sequence`. Pass 0 to start at the oldest entry that is
    /// kept.
    pub async fn audit(&self, from_sequence: u64, page_size: u32) -> Result<v1::ReadAuditResponse, Error> {
        let request = v1::ReadAuditRequest { from_sequence, page_size };
        self.core.audit_read(&self.core.target(Target::Any), request).await
    }

    /// The configuration of `node` (name or address), or of any node.
    #[doc(hidden)]
    pub async fn node_config(&self, node: Option<&str>) -> Result<v1::GetConfigResponse, Error> {
        self.core.config_get(&self.target_for_node(node), v1::GetConfigRequest {}).await
    }

    /// Builds a snapshot of each group on `node` (name or address), or on any node.
    #[doc(hidden)]
    pub async fn snapshot(&self, node: Option<&str>) -> Result<v1::SnapshotResponse, Error> {
        self.core.snapshot_build(&self.target_for_node(node), v1::SnapshotRequest {}).await
    }
}
