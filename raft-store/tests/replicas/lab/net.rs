//! In-memory streams. Those on the bulk lane can be cut after a number of bytes, and those on the log lane can fall silent.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use unibus_proto::id::NodeId;
use unibus_raft_store::env::{Duplex, FrameRx, FrameTx, Lane, Net, NetError};

type Opened = (NodeId, Duplex<MemNet>);

/// Connects the nodes. The last field is the node whose log lane is silent.
#[derive(Clone, Default)]
pub struct Hub(
    Arc<Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<Opened>>>>,
    Arc<Mutex<Bulk>>,
    Arc<Mutex<Option<NodeId>>>,
);

/// Traffic on the bulk lane.
#[derive(Default)]
struct Bulk {
    sent: u64,
    opened: u64,
    /// Number of bytes after which streams break.
    limit: Option<u64>,
}

#[derive(Clone)]
pub struct MemNet {
    node: NodeId,
    hub: Hub,
    opened: Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<Opened>>>,
}

impl Hub {
    /// Connects `node`, in place of an earlier connection of the same node.
    pub fn join(&self, node: NodeId) -> MemNet {
        let (to, opened) = mpsc::unbounded_channel();
        self.0.lock().insert(node, to);
        MemNet { node, hub: self.clone(), opened: Arc::new(tokio::sync::Mutex::new(opened)) }
    }

    /// Bytes sent over the bulk lane.
    pub fn bulk_sent(&self) -> u64 {
        self.1.lock().sent
    }

    /// Streams opened on the bulk lane.
    pub fn bulk_opened(&self) -> u64 {
        self.1.lock().opened
    }

    /// Lets `bytes` more bytes pass on the bulk lane, then breaks every stream on it; `None` removes the
    /// limit.
    pub fn limit_bulk(&self, bytes: Option<u64>) {
        let mut bulk = self.1.lock();
        bulk.limit = bytes.map(|bytes| bulk.sent + bytes);
    }

    /// True if the limit is reached.
    pub fn bulk_is_cut(&self) -> bool {
        let bulk = self.1.lock();
        bulk.limit.is_some_and(|limit| bulk.sent >= limit)
    }

    /// Drops the frames of the log lane between `node` and the others, without breaking the streams.
    pub fn silence_log(&self, node: NodeId) {
        *self.2.lock() = Some(node);
    }

    fn pass(&self, bytes: usize) -> bool {
        if self.bulk_is_cut() {
            return false;
        }
        self.1.lock().sent += bytes as u64;
        true
    }

    pub fn leave(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }
}

impl Net for MemNet {
    type Tx = MemTx;
    type Rx = MemRx;

    async fn connect(&self, peer: NodeId, lane: Lane) -> Result<Duplex<Self>, NetError> {
        let unreachable = || NetError::Unreachable(format!("node {peer} is not there"));
        let inbox = self.hub.0.lock().get(&peer).cloned().ok_or_else(unreachable)?;
        let ((here_tx, there_rx), (there_tx, here_rx)) = (mpsc::channel(16), mpsc::channel(16));
        let bulk = (lane == Lane::Bulk).then(|| self.hub.clone());
        if let Some(hub) = &bulk {
            hub.1.lock().opened += 1;
        }
        let log = (lane == Lane::Log).then(|| (self.hub.clone(), peer));
        let tx = |sender| MemTx { sender: Some(sender), bulk: bulk.clone(), log: log.clone() };
        inbox.send((self.node, (tx(there_tx), MemRx(there_rx)))).map_err(|_| unreachable())?;
        Ok((tx(here_tx), MemRx(here_rx)))
    }

    async fn accept(&self) -> Result<Opened, NetError> {
        let opened = self.opened.lock().await.recv().await;
        opened.ok_or_else(|| NetError::Closed("the network was shut down".into()))
    }
}

pub struct MemTx {
    /// `None` once finished.
    sender: Option<mpsc::Sender<Option<Bytes>>>,
    bulk: Option<Hub>,
    /// On the log lane: the hub, and the follower.
    log: Option<(Hub, NodeId)>,
}

pub struct MemRx(mpsc::Receiver<Option<Bytes>>);

impl FrameTx for MemTx {
    async fn send(&mut self, parts: Vec<Bytes>) -> Result<(), NetError> {
        if self.log.as_ref().is_some_and(|(hub, follower)| *hub.2.lock() == Some(*follower)) {
            return Ok(());
        }
        let frame: Bytes = parts.concat().into();
        let closed = || NetError::Closed("reset".into());
        if self.bulk.as_ref().is_some_and(|hub| !hub.pass(frame.len())) {
            self.sender = None;
        }
        self.sender.as_ref().ok_or_else(closed)?.send(Some(frame)).await.map_err(|_| closed())
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        let Some(sender) = self.sender.take() else { return Ok(()) };
        sender.send(None).await.map_err(|_| NetError::Closed("reset".into()))
    }
}

impl FrameRx for MemRx {
    async fn recv(&mut self) -> Result<Option<Bytes>, NetError> {
        self.0.recv().await.ok_or_else(|| NetError::Closed("reset".into()))
    }
}
