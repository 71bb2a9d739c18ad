//! [`SimNet`]: the [`Net`] of a simulated node.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft_rt::AsyncRuntime;
use unibus_proto::id::NodeId;
use unibus_raft_store::env::{Duplex, FrameRx, FrameTx, Lane, Net, NetError, PathStats, Received};

use super::firewall::Traffic;
use super::hub::{Endpoint, Hub};
use super::pipe::{PipeRx, PipeTx, pipe};
use super::runtime::SimRuntime;

/// Time that a connection attempt through a cut takes to fail.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of the pieces in which a frame crosses a route. Real packets are smaller, and would slow the simulation.
const PACKET_BYTES: usize = 4 << 10;
const REJECTED: &str = "rejected by the firewall";
/// Distance between the ids of a node's spares. It exceeds every planned id, so that an id tells its host.
const SPARE_STRIDE: u64 = 100;

/// Both directions of a stream between nodes.
pub(crate) type NodeStream = (SimTx, SimRx);

/// The network as one node sees it.
#[derive(Clone)]
pub struct SimNet {
    /// Links, routes and firewall rules belong to the host, whichever node runs on it.
    host: NodeId,
    node: NodeId,
    hub: Arc<Hub>,
}

impl SimNet {
    /// The network as `node` sees it.
    pub fn new(hub: Arc<Hub>, node: NodeId) -> Self {
        Self::on_host(hub, node, node)
    }

    /// The network as `node` sees it from the host of another id.
    pub(crate) fn on_host(hub: Arc<Hub>, host: NodeId, node: NodeId) -> Self {
        Self { host, node, hub }
    }
}

/// The id of a node's spare, counted from 1: the spares of node 3 are 103, 203 and so on.
pub fn spare_id(planned: NodeId, number: u64) -> NodeId {
    NodeId(planned.0 + number * SPARE_STRIDE)
}

/// The host to which the address of a node or spare leads.
pub fn host_of(id: NodeId) -> NodeId {
    NodeId(id.0 % SPARE_STRIDE)
}

/// Waits for a connection from `from` to `to`. The error says why there is none.
pub(crate) async fn connect(hub: &Arc<Hub>, from: Endpoint, to: Endpoint) -> Result<(), String> {
    for (a, b) in [(from, to), (to, from)] {
        if hub.is_cut(a, b) {
            SimRuntime::sleep(CONNECT_TIMEOUT).await;
            return Err("connection timed out".into());
        }
        match hub.draw_delay(a, b, 0) {
            Some(delay) => SimRuntime::sleep(delay).await,
            None => return Err("connection lost".into()),
        }
    }
    if hub.is_up(to) { Ok(()) } else { Err("connection refused".into()) }
}

impl Net for SimNet {
    type Tx = SimTx;
    type Rx = SimRx;

    async fn connect(&self, id: NodeId, lane: Lane) -> Result<Duplex<Self>, NetError> {
        let peer = host_of(id);
        let here = Endpoint::node(self.host);
        let there = Endpoint::node(peer);
        let lives = (self.hub.life(here), self.hub.life(there));
        let handshake = self.hub.geography().handshake((self.host, peer), lives);
        if let Some(handshake) = handshake {
            SimRuntime::sleep(handshake).await;
        }
        connect(&self.hub, here, there).await.map_err(NetError::Unreachable)?;
        if self.hub.identity(there) != Some(id) {
            return Err(NetError::Unreachable(format!("the certificate of n{peer} is not that of node {id}")));
        }
        if self.hub.firewall().rejects((self.host, peer), Traffic::Other) {
            return Err(NetError::Unreachable(REJECTED.into()));
        }
        let (out, their_in) = pipe(&self.hub, here, there);
        let (their_out, back) = pipe(&self.hub, there, here);
        let tx = |pipe, pair| SimTx { pipe, hub: self.hub.clone(), pair, lane, traffic: None };
        let rx = |pipe| SimRx { pipe, incomplete: BytesMut::new() };
        if let Some(theirs) = self.hub.firewall().pass(peer, (tx(their_out, (peer, self.host)), rx(their_in))) {
            self.hub.offer(there, self.node, theirs);
        }
        Ok((tx(out, (self.host, peer)), rx(back)))
    }

    fn path(&self, peer: NodeId) -> Option<PathStats> {
        self.hub.geography().stats((self.host, host_of(peer)))
    }

    async fn accept(&self) -> Result<(NodeId, Duplex<Self>), NetError> {
        let here = Endpoint::node(self.host);
        poll_fn(|context| match self.hub.poll_accept(here, context.waker()) {
            Some(stream) => Poll::Ready(Ok(stream)),
            None => Poll::Pending,
        })
        .await
    }
}

/// A piece of a frame.
struct Packet {
    bytes: Bytes,
    is_last: bool,
}

/// The sending half of a stream.
pub struct SimTx {
    pipe: PipeTx<Packet>,
    hub: Arc<Hub>,
    /// Sender and receiver.
    pair: (NodeId, NodeId),
    lane: Lane,
    /// Known after the first frame.
    traffic: Option<Traffic>,
}

impl SimTx {
    fn check_firewall(&mut self, frame: &[u8]) -> Result<(), NetError> {
        let traffic = *self.traffic.get_or_insert_with(|| Traffic::of(frame));
        if self.hub.firewall().rejects(self.pair, traffic) { Err(NetError::Closed(REJECTED.into())) } else { Ok(()) }
    }
}

impl FrameTx for SimTx {
    async fn send(&mut self, parts: Vec<Bytes>) -> Result<(), NetError> {
        let mut frame = BytesMut::with_capacity(parts.iter().map(Bytes::len).sum());
        parts.iter().for_each(|part| frame.extend_from_slice(part));
        self.check_firewall(&frame)?;
        loop {
            let backlog = self.hub.geography().backlog(self.pair);
            // Urgent data passes what waits at the sender, but not the queue in the network.
            if let Some(backlog) = backlog.filter(|backlog| !backlog.is_zero() && self.lane != Lane::Control) {
                SimRuntime::sleep(backlog).await;
            }
            let size = if backlog.is_some() { frame.len().min(PACKET_BYTES) } else { frame.len() };
            let packet = Packet { bytes: frame.split_to(size).freeze(), is_last: frame.is_empty() };
            let travel = self.hub.geography().transmit(self.pair, size);
            self.pipe.send_after(travel, size, packet).await.map_err(NetError::Closed)?;
            if frame.is_empty() {
                return Ok(());
            }
        }
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.check_firewall(&[])?;
        self.pipe.finish();
        Ok(())
    }
}

/// The receiving half of a stream.
pub struct SimRx {
    pipe: PipeRx<Packet>,
    incomplete: BytesMut,
}

impl FrameRx for SimRx {
    async fn recv(&mut self) -> Result<Option<Bytes>, NetError> {
        loop {
            if let Received::Frame(frame) = self.recv_or_progress().await? {
                return Ok(frame);
            }
        }
    }

    async fn recv_or_progress(&mut self) -> Result<Received, NetError> {
        let Some(packet) = self.pipe.recv().await.transpose().map_err(NetError::Closed)? else {
            return Ok(Received::Frame(None));
        };
        self.incomplete.extend_from_slice(&packet.bytes);
        Ok(match packet.is_last {
            true => Received::Frame(Some(self.incomplete.split().freeze())),
            false => Received::Progress(packet.bytes.len()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;

    use openraft_rt::Instant as _;

    use super::*;
    use crate::sim::geography::Route;
    use crate::sim::hub::LinkTiming;
    use crate::sim::timer::SimInstant;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn frame(text: &'static str) -> Vec<Bytes> {
        vec![Bytes::from_static(text.as_bytes())]
    }

    struct Pair {
        hub: Arc<Hub>,
        tx: SimTx,
        _back: SimRx,
        _their_tx: SimTx,
        rx: SimRx,
    }

    async fn pair() -> Pair {
        let hub = Hub::new(1);
        hub.start(Endpoint(1));
        hub.start(Endpoint(2));
        let (a, b) = (SimNet::new(hub.clone(), A), SimNet::new(hub.clone(), B));
        let (tx, back) = a.connect(B, Lane::Log).await.unwrap();
        let (peer, (their_tx, rx)) = b.accept().await.unwrap();
        assert_eq!(peer, A);
        Pair { hub, tx, _back: back, _their_tx: their_tx, rx }
    }

    fn in_sim<T>(future: impl Future<Output = T>) -> T {
        SimRuntime::with_seed(1).block_on(future)
    }

    #[test]
    fn frames_arrive_in_order_after_a_delay_and_then_the_end() {
        in_sim(async {
            let mut pair = pair().await;
            let began = SimInstant::now();
            for text in ["one", "two", "three"] {
                pair.tx.send(frame(text)).await.unwrap();
            }
            pair.tx.finish().await.unwrap();
            for text in ["one", "two", "three"] {
                assert_eq!(pair.rx.recv().await.unwrap().unwrap(), text);
            }
            assert!(SimInstant::now() - began >= Duration::from_micros(50));
            assert_eq!(pair.rx.recv().await, Ok(None));
        });
    }

    #[test]
    fn a_route_adds_its_distance_and_the_time_that_its_bandwidth_needs() {
        in_sim(async {
            let mut pair = pair().await;
            let route = Route {
                between: (1, 2),
                round_trip_ms: 200,
                bytes_per_second: 100_000,
                queue_ms: 50,
                loss_per_million: 0,
            };
            pair.hub.geography().lay(&[route]);
            let began = SimInstant::now();
            pair.tx.send(vec![vec![7; 300_000].into()]).await.unwrap();
            assert_eq!(pair.rx.recv_or_progress().await, Ok(Received::Progress(PACKET_BYTES)));
            assert_eq!(pair.rx.recv().await.unwrap().unwrap(), vec![7; 300_000]);
            assert_eq!(began.elapsed().as_millis(), 3_100);
        });
    }

    #[test]
    fn a_cut_holds_frames_back_and_kills_the_connection_when_it_lasts() {
        in_sim(async {
            let mut pair = pair().await;
            pair.hub.cut(Endpoint(1), Endpoint(2));
            pair.tx.send(frame("late")).await.unwrap();
            let early = SimRuntime::timeout(Duration::from_secs(2), pair.rx.recv()).await;
            assert!(early.is_err(), "a frame came through the cut");
            pair.hub.heal(Endpoint(1), Endpoint(2));
            assert_eq!(pair.rx.recv().await.unwrap().unwrap(), "late");
            pair.hub.cut(Endpoint(2), Endpoint(1));
            SimRuntime::sleep(Duration::from_secs(5)).await;
            assert!(matches!(pair.rx.recv().await, Err(NetError::Closed(_))));
        });
    }

    #[test]
    fn a_killed_node_breaks_its_streams_and_refuses_connections() {
        in_sim(async {
            let mut pair = pair().await;
            pair.hub.kill(Endpoint(2));
            let refused = SimNet::new(pair.hub.clone(), A).connect(B, Lane::Log).await;
            assert!(matches!(refused, Err(NetError::Unreachable(_))));
            SimRuntime::sleep(Duration::from_secs(4)).await;
            assert!(matches!(pair.tx.send(frame("gone")).await, Err(NetError::Closed(_))));
        });
    }

    #[test]
    fn a_lost_frame_takes_its_stream_along() {
        in_sim(async {
            let mut pair = pair().await;
            pair.hub.set_timing(LinkTiming { stream_loss_per_million: 1_000_000, ..LinkTiming::default() });
            assert!(matches!(pair.tx.send(frame("lost")).await, Err(NetError::Closed(_))));
            assert!(matches!(pair.rx.recv().await, Err(NetError::Closed(_))));
        });
    }

    #[test]
    fn dropping_a_sender_resets_the_stream() {
        in_sim(async {
            let mut pair = pair().await;
            pair.tx.send(frame("half")).await.unwrap();
            drop(pair.tx);
            assert!(matches!(pair.rx.recv().await, Err(NetError::Closed(_))));
        });
    }
}
