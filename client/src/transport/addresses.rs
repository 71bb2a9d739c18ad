//! Refreshes the addresses of the nodes in the background. Otherwise a client that is idle, or uses only one node,
//! would not notice when the other nodes move, and would know no working address once its own node has moved too.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::v1::GetTopologyResponse;

use crate::transport::core::{Core, Rpc, request_topology, silent_node_error};
use crate::transport::nodes::Node;
use crate::{Error, ErrorCode};

/// The interval at which a signed-in client refreshes the addresses of the nodes. Moving a node to another host takes
/// longer than this interval. A refresh is cheap, because nodes answer from memory.
#[doc(hidden)]
pub const ADDRESS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

impl Core {
    /// Starts a task that refreshes the nodes' addresses periodically. `generation` is the number of the current
    /// sign-in. The task ends when the client signs in again, the nodes refuse the credentials, or the client is
    /// dropped.
    pub(super) fn spawn_address_refresh(&self, generation: u64) {
        if self.config.pin.is_some() {
            return;
        }
        let weak = self.weak.clone();
        let platform = self.platform.clone();
        self.platform.spawn(Box::pin(async move {
            loop {
                platform.sleep(ADDRESS_REFRESH_INTERVAL).await;
                let Some(core) = weak.upgrade() else { return };
                if core.token_generation().await != generation || core.refresh_addresses().await.is_err() {
                    return;
                }
            }
        }));
    }

    /// Reads the addresses from the first node that answers, without changing which node other calls use. Fails only if
    /// the nodes refuse the credentials.
    async fn refresh_addresses(&self) -> Result<(), Error> {
        let mut asked: Vec<Arc<str>> = Vec::new();
        loop {
            let next = self.nodes().pick_unasked(&self.platform, |address| asked.contains(address));
            let Some(node) = next else { return Ok(()) };
            asked.push(node.address.clone());

            let authorization = match self.authorization(&node).await.inspect_err(|_| self.vitals.suspect_outage()) {
                Err(error) if error.refuses_credentials_of(self.identity.handle.as_str()) => return Err(error),
                Err(error) => {
                    self.hand_in_if_closed(&node.address, &error);
                    continue;
                }
                Ok(authorization) => authorization,
            };
            let generation = authorization.generation;
            match self.fetch_topology_from(&node, Rpc::new(&node.link.watch(), authorization)).await {
                Ok(found) => {
                    self.nodes().apply_topology(&GetTopologyResponse { leaders: Vec::new(), ..found });
                    return Ok(());
                }
                Err(error) if error.code == ErrorCode::Unauthenticated => self.forget_token(generation).await,
                Err(error) => {
                    self.hand_in_if_closed(&node.address, &error);
                    self.vitals.suspect_outage();
                }
            }
        }
    }

    async fn fetch_topology_from(&self, node: &Node, rpc: Rpc) -> Result<GetTopologyResponse, Error> {
        let watch = rpc.watch.clone();
        let answer = watch.until_silent(&self.platform, self.silence_limit(&node.link), request_topology(rpc)).await;
        Ok(answer.ok_or_else(|| silent_node_error(node, "the call"))??.into_inner())
    }
}
