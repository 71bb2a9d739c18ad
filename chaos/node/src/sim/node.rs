//! The node on [`SimEnv`].
//!
//! These functions are not generic and return boxed futures, so the compiler generates the node's code in this library
//! and not again in each crate that starts a node.

use ed25519_dalek::SigningKey;
use futures::future::BoxFuture;
use tonic::service::Routes;
use unibus_broker_core::node::{Node, NodeConfig, NodeError};
use unibus_broker_core::service::Service;
use unibus_raft_store::error::StoreError;
use unibus_raft_store::{Identity, Store, StoreConfig};

use super::env::SimEnv;
use super::grpc::authority_signature;

/// Starts a node, as [`Node::start`] does.
pub fn start(env: SimEnv, config: NodeConfig, key: SigningKey) -> BoxFuture<'static, Result<Node<SimEnv>, NodeError>> {
    Box::pin(Node::start(env, config, key))
}

/// Opens a store without a node around it, as [`Store::open`] does.
pub fn open_store(
    env: SimEnv,
    identity: Identity,
    config: StoreConfig,
) -> BoxFuture<'static, Result<Store<SimEnv>, StoreError>> {
    Box::pin(Store::open(env, identity, config))
}

/// The gRPC routes of a node's service, which from then on takes [`authority_signature`] for a real signature.
pub fn routes(service: Service<SimEnv>) -> Routes {
    service.certificates().set_authority_check(|message, signature| authority_signature(message) == signature);
    unibus_broker_core::api::routes(service)
}
