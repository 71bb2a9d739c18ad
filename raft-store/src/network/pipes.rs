//! In-memory streams for testing the peer protocol.

use std::future;

use bytes::Bytes;
use tokio::sync::mpsc;
use unibus_proto::id::NodeId;

use crate::env::{Duplex, FrameRx, FrameTx, Lane, Net, NetError};
use crate::testing::TestEnv;

/// A fake network for tests, which create its streams themselves and hold their other ends.
#[derive(Clone, Debug)]
pub struct PipeNet;
pub struct PipeTx(pub mpsc::UnboundedSender<Bytes>);
pub struct PipeRx(pub mpsc::UnboundedReceiver<Bytes>);
pub type PipeEnv = TestEnv<PipeNet>;

impl Net for PipeNet {
    type Tx = PipeTx;
    type Rx = PipeRx;

    async fn connect(&self, _peer: NodeId, _lane: Lane) -> Result<Duplex<Self>, NetError> {
        unreachable!("the test has the stream")
    }

    async fn accept(&self) -> Result<(NodeId, Duplex<Self>), NetError> {
        future::pending().await
    }
}

impl FrameTx for PipeTx {
    async fn send(&mut self, parts: Vec<Bytes>) -> Result<(), NetError> {
        self.0.send(parts.concat().into()).map_err(|_| NetError::Closed("gone".into()))
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        Ok(())
    }
}

impl FrameRx for PipeRx {
    async fn recv(&mut self) -> Result<Option<Bytes>, NetError> {
        Ok(self.0.recv().await)
    }
}
