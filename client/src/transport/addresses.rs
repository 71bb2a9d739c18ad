//! Keeps the addresses of the nodes current. A client that is idle, or that uses only one node, does not notice that
//! the others move, and would know no working address once its own node has moved too.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::v1::GetTopologyResponse;

use crate::transport::core::{Core, Rpc, silent, topology};
use crate::transport::nodes::Node;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// The interval at which a signed-in client reads the addresses of the nodes. It is shorter than the move of a host,
/// and nodes answer from memory.
#[doc(hidden)]
pub const ADDRESS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

impl<P: Platform> Core<P> {
    /// Reads the addresses in the background, until the token of this generation is replaced, the nodes refuse the
    /// credentials, or the client is dropped.
    pub(super) fn follow_addresses(&self, generation: u64) {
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

    /// Asks one node after another, and leaves the choice of nodes for calls alone. Fails only for a refused sign-in.
    async fn refresh_addresses(&self) -> Result<(), Error> {
        let mut asked: Vec<Arc<str>> = Vec::new();
        loop {
            let next = self.nodes().pick_beside(&self.platform, |address| asked.contains(address));
            let Some(node) = next else { return Ok(()) };
            asked.push(node.address.clone());

            let authorization = match self.authorization(&node).await.inspect_err(|_| self.vitals.suspect_outage()) {
                Err(error) if error.refuses_credentials_of(self.identity.handle.as_str()) => return Err(error),
                Err(_) => continue,
                Ok(authorization) => authorization,
            };
            let generation = authorization.generation;
            match self.topology_at(&node, Rpc::new(&node.link.watch(), authorization)).await {
                Ok(found) => {
                    self.nodes().learn(&GetTopologyResponse { leaders: Vec::new(), ..found });
                    return Ok(());
                }
                Err(error) if error.code == ErrorCode::Unauthenticated => self.forget_token(generation).await,
                Err(_) => self.vitals.suspect_outage(),
            }
        }
    }

    async fn topology_at(&self, node: &Node, rpc: Rpc) -> Result<GetTopologyResponse, Error> {
        let watch = rpc.watch.clone();
        let answer = watch.until_silent(&self.platform, self.silence_limit(&node.link), topology(rpc)).await;
        Ok(answer.ok_or_else(|| silent(node, "the call"))??.into_inner())
    }
}
