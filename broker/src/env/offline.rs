//! The environment of commands that work on a data directory without a network, such as `restore`.

use std::future::pending;

use bytes::Bytes;
use unibus_proto::id::NodeId;
use unibus_raft_store::env::{Duplex, Env, FrameRx, FrameTx, Lane, Net, NetError};
use unibus_raft_store::tree::SledTrees;

use super::{FileDisk, NodeRuntime, SystemClock, SystemRng};

/// The production environment without a network.
#[derive(Clone)]
pub struct OfflineEnv {
    disk: FileDisk,
    rng: SystemRng,
}

impl OfflineEnv {
    /// Creates the environment, and starts the threads that perform its file I/O.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self { disk: FileDisk::start()?, rng: SystemRng::default() })
    }
}

impl Env for OfflineEnv {
    type Rt = NodeRuntime;
    type Net = NoNet;
    type Disk = FileDisk;
    type Trees = SledTrees;
    type Clock = SystemClock;
    type Rng = SystemRng;

    fn net(&self) -> &NoNet {
        &NoNet
    }
    fn disk(&self) -> &FileDisk {
        &self.disk
    }
    fn trees(&self) -> SledTrees {
        SledTrees
    }
    fn clock(&self) -> &SystemClock {
        &SystemClock
    }
    fn rng(&self) -> &SystemRng {
        &self.rng
    }
}

/// A network without peers.
#[derive(Clone, Copy, Debug)]
pub struct NoNet;

/// The stream type of [`NoNet`]. It has no values, because that network never opens a stream.
#[derive(Clone, Copy, Debug)]
pub enum NoStream {}

impl Net for NoNet {
    type Tx = NoStream;
    type Rx = NoStream;

    async fn connect(&self, peer: NodeId, _lane: Lane) -> Result<Duplex<Self>, NetError> {
        Err(NetError::Unreachable(format!("node {peer}: this command runs offline and cannot connect to other nodes")))
    }

    async fn accept(&self) -> Result<(NodeId, Duplex<Self>), NetError> {
        pending().await
    }
}

impl FrameTx for NoStream {
    async fn send(&mut self, _parts: Vec<Bytes>) -> Result<(), NetError> {
        match *self {}
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        match *self {}
    }
}

impl FrameRx for NoStream {
    async fn recv(&mut self) -> Result<Option<Bytes>, NetError> {
        match *self {}
    }
}
