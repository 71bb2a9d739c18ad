//! Starts a node with the real network, disk and clock, as opposed to those of the simulator.

use ed25519_dalek::SigningKey;
use futures::future::BoxFuture;
pub use unibus_broker_core::node::*;

use crate::cluster::healing::Provisions;
use crate::env::ProductionEnv;

/// Starts a node on the production environment, as [`Node::start`] does. This function is not generic and boxes its
/// future, so the compiler generates the node's code in this library and not again in the caller's crate.
pub fn start(
    env: ProductionEnv,
    config: NodeConfig,
    sign_key: SigningKey,
) -> BoxFuture<'static, Result<Node<ProductionEnv>, NodeError>> {
    Box::pin(Node::start(env, config, sign_key))
}

/// Starts a node as [`Node::launch`] does. Like [`start`], this function boxes its future.
pub(crate) fn launch(
    env: ProductionEnv,
    config: NodeConfig,
    sign_key: SigningKey,
    provisions: Option<Provisions>,
    holds_feature_level: bool,
) -> BoxFuture<'static, Result<Node<ProductionEnv>, NodeError>> {
    Box::pin(Node::launch(env, config, sign_key, provisions, holds_feature_level))
}

/// Starts a node that runs from a node bundle, as [`Node::start_with`] does. `provisions` holds the bundle's spare
/// identities and first admin. Like [`start`], this function boxes its future.
pub fn start_with(
    env: ProductionEnv,
    config: NodeConfig,
    sign_key: SigningKey,
    provisions: Provisions,
) -> BoxFuture<'static, Result<Node<ProductionEnv>, NodeError>> {
    Box::pin(Node::start_with(env, config, sign_key, provisions))
}
