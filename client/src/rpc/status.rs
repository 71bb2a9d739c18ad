//! What the nodes report about themselves: their state and their time.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use unibus_macros::compiled_once;
use unibus_proto::v1;
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::transport::core::{CallFuture, Rpc};
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read status_get, "ClusterService/GetStatus", v1::GetStatusRequest, v1::GetStatusResponse);
unary!(read node_clock, "AuthService/Challenge", v1::ChallengeRequest, v1::ChallengeResponse);

/// Time limit for another node's status: enough to connect and ask at a round trip of 300 ms.
const PEER_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

#[compiled_once]
impl Client {
    /// Returns the state of the nodes and Raft groups as `node` (name or address) sees it. Without `node`, any node
    /// answers. If that node is cut off from other running nodes, the answer comes from a node that reaches more of
    /// them.
    pub async fn status(&self, node: Option<&str>) -> Result<v1::GetStatusResponse, Error> {
        let target = self.target_for_node(node);
        let first = self.core.status_get(&target, v1::GetStatusRequest {}).await?;
        if matches!(target, Target::Only(_)) {
            return Ok(first);
        }

        let mut views: FuturesUnordered<_> =
            better_connected_nodes(&first).into_iter().map(|it| self.probe_status(it)).collect();
        while let Some(view) = views.next().await {
            if let Some(wider) = view.ok().filter(|view| reachable_count(view) > reachable_count(&first)) {
                return Ok(wider);
            }
        }
        Ok(first)
    }

    /// Asks the node at `address` for its status, without retries.
    async fn probe_status(&self, address: String) -> Result<v1::GetStatusResponse, Error> {
        let attempt = |rpc: Rpc| -> CallFuture<_> {
            let request = rpc.request(v1::GetStatusRequest {});
            Box::pin(async move { ClusterServiceClient::new(rpc.channel).get_status(request).await })
        };
        self.core.probe(PEER_STATUS_TIMEOUT, &Target::Only(address), attempt).await
    }

    /// Returns the `Target` that sends a call to the node with this name or address, or to any node if `node` is
    /// `None`.
    pub(crate) fn target_for_node(&self, node: Option<&str>) -> Target {
        node.map_or_else(|| self.core.target(Target::Any), |node| Target::Only(node.into()))
    }

    /// Returns the time on a node's wall clock, in milliseconds since the Unix epoch. Calculate
    /// [`Start::TimeMs`](crate::Start::TimeMs) from it, because this machine's clock may differ.
    #[doc(hidden)]
    pub async fn node_time_ms(&self) -> Result<u64, Error> {
        Ok(self.core.node_clock(&self.core.target(Target::Any), v1::ChallengeRequest {}).await?.now_ms)
    }
}

/// The number of nodes that the answering node reaches, itself included.
fn reachable_count(status: &v1::GetStatusResponse) -> usize {
    status.nodes.iter().filter(|node| node.reachable).count()
}

/// Returns the client addresses of the nodes that may have a better view of the cluster than the node that sent
/// `status`. They include each node that is in contact with both the sender and a node that the sender cannot reach. If
/// the sender reaches no majority, they also include all nodes that it cannot reach.
fn better_connected_nodes(status: &v1::GetStatusResponse) -> Vec<String> {
    let has_majority = 2 * reachable_count(status) > status.nodes.len();
    let is_missed = |id: u64| status.nodes.iter().any(|node| node.node_id == id && !node.reachable);
    let hears_more =
        |node: &v1::NodeStatus| node.links.iter().any(|link| link.silent_seconds == 0 && is_missed(link.node_id));
    let is_better = |node: &&v1::NodeStatus| if node.reachable { hears_more(node) } else { !has_majority };
    let others = status.nodes.iter().filter(|node| node.node_id != status.node_id);
    others.filter(is_better).map(|node| node.client_address.clone()).collect()
}
