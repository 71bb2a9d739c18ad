//! Starts a node with the real network, disk and clock, as opposed to those of the simulator.

use ed25519_dalek::SigningKey;
use futures::future::BoxFuture;
pub use unibus_broker_core::node::*;
use unibus_raft_store::env::Env;
use unibus_raft_store::tree::SledTrees;

use crate::cluster::healing::Provisions;
use crate::cluster::peer::quic::QuicNet;
use crate::env::{FileDisk, NodeRuntime, SystemClock, SystemRng};

/// The production implementation of [`Env`]: a real node's runtime, network, disk, clock and randomness.
#[derive(Clone)]
pub struct ProductionEnv {
    net: QuicNet,
    disk: FileDisk,
    clock: SystemClock,
    rng: SystemRng,
}

impl ProductionEnv {
    /// Creates an environment over a bound QUIC endpoint.
    pub fn new(net: QuicNet) -> std::io::Result<Self> {
        Ok(Self { net, disk: FileDisk::start()?, clock: SystemClock, rng: SystemRng::default() })
    }
}

impl Env for ProductionEnv {
    type Rt = NodeRuntime;
    type Net = QuicNet;
    type Disk = FileDisk;
    type Trees = SledTrees;
    type Clock = SystemClock;
    type Rng = SystemRng;

    fn net(&self) -> &QuicNet {
        &self.net
    }
    fn disk(&self) -> &FileDisk {
        &self.disk
    }
    fn trees(&self) -> SledTrees {
        SledTrees
    }
    fn clock(&self) -> &SystemClock {
        &self.clock
    }
    fn rng(&self) -> &SystemRng {
        &self.rng
    }
}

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
