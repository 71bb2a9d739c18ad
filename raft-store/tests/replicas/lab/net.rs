//! In-memory streams. Those on the bulk lane can be cut after a number of bytes, and those on the log lane can fall silent.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use unibus_proto::id::NodeId;
use unibus_proto::peer::RaftRequest;
use unibus_proto::peer::raft_request::Request;
use unibus_raft_store::env::{Duplex, FrameRx, FrameTx, Lane, Net, NetError};

type Opened = (NodeId, Duplex<MemNet>);

/// Connects the nodes.
#[derive(Clone, Default)]
pub struct Hub {
    inboxes: Arc<Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<Opened>>>>,
    bulk: Arc<Mutex<Bulk>>,
    /// The node whose log lane is silent.
    silent: Arc<Mutex<Option<NodeId>>>,
    /// The nodes that receive no requests to take over a leadership, each with the number of lost requests.
    lost_handovers: Arc<Mutex<BTreeMap<NodeId, u64>>>,
}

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
        self.inboxes.lock().insert(node, to);
        MemNet { node, hub: self.clone(), opened: Arc::new(tokio::sync::Mutex::new(opened)) }
    }

    /// Bytes sent over the bulk lane.
    pub fn bulk_sent(&self) -> u64 {
        self.bulk.lock().sent
    }

    /// Streams opened on the bulk lane.
    pub fn bulk_opened(&self) -> u64 {
        self.bulk.lock().opened
    }

    /// Lets `bytes` more bytes pass on the bulk lane, then breaks every stream on it; `None` removes the
    /// limit.
    pub fn limit_bulk(&self, bytes: Option<u64>) {
        let mut bulk = self.bulk.lock();
        bulk.limit = bytes.map(|bytes| bulk.sent + bytes);
    }

    /// True if the limit is reached.
    pub fn bulk_is_cut(&self) -> bool {
        let bulk = self.bulk.lock();
        bulk.limit.is_some_and(|limit| bulk.sent >= limit)
    }

    /// Drops the frames of the log lane between `node` and the others, without breaking the streams.
    pub fn silence_log(&self, node: NodeId) {
        *self.silent.lock() = Some(node);
    }

    /// Drops the requests to take over a leadership that are sent to `node`.
    pub fn lose_handovers(&self, node: NodeId) {
        self.lost_handovers.lock().insert(node, 0);
    }

    /// Number of requests that were dropped after [`lose_handovers`](Self::lose_handovers).
    pub fn handovers_lost(&self) -> u64 {
        self.lost_handovers.lock().values().sum()
    }

    fn loses(&self, to: NodeId, frame: &[u8]) -> bool {
        let mut lost = self.lost_handovers.lock();
        let Some(count) = lost.get_mut(&to) else { return false };
        let is_handover = RaftRequest::decode(frame).is_ok_and(|it| matches!(it.request, Some(Request::Transfer(_))));
        *count += u64::from(is_handover);
        is_handover
    }

    fn pass(&self, bytes: usize) -> bool {
        if self.bulk_is_cut() {
            return false;
        }
        self.bulk.lock().sent += bytes as u64;
        true
    }

    pub fn leave(&self, node: NodeId) {
        self.inboxes.lock().remove(&node);
    }
}

impl Net for MemNet {
    type Tx = MemTx;
    type Rx = MemRx;

    async fn connect(&self, peer: NodeId, lane: Lane) -> Result<Duplex<Self>, NetError> {
        let unreachable = || NetError::Unreachable(format!("node {peer} is not there"));
        let inbox = self.hub.inboxes.lock().get(&peer).cloned().ok_or_else(unreachable)?;
        let ((here_tx, there_rx), (there_tx, here_rx)) = (mpsc::channel(16), mpsc::channel(16));
        let bulk = (lane == Lane::Bulk).then(|| self.hub.clone());
        if let Some(hub) = &bulk {
            hub.bulk.lock().opened += 1;
        }
        let log = (lane == Lane::Log).then(|| (self.hub.clone(), peer));
        let tx = |sender| MemTx { sender: Some(sender), bulk: bulk.clone(), log: log.clone(), control: None };
        inbox.send((self.node, (tx(there_tx), MemRx(there_rx)))).map_err(|_| unreachable())?;
        let control = (lane == Lane::Control).then(|| (self.hub.clone(), peer));
        Ok((MemTx { control, ..tx(here_tx) }, MemRx(here_rx)))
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
    /// For requests on the control lane: the hub, and the receiver.
    control: Option<(Hub, NodeId)>,
}

pub struct MemRx(mpsc::Receiver<Option<Bytes>>);

impl FrameTx for MemTx {
    async fn send(&mut self, parts: Vec<Bytes>) -> Result<(), NetError> {
        if self.log.as_ref().is_some_and(|(hub, follower)| *hub.silent.lock() == Some(*follower)) {
            return Ok(());
        }
        let frame: Bytes = parts.concat().into();
        if self.control.as_ref().is_some_and(|(hub, to)| hub.loses(*to, &frame)) {
            return Ok(());
        }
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
