//! Limits the datagrams that the peer port accepts from unknown addresses.
//!
//! All connections share one socket. quinn derives keys for every datagram that begins a connection, and reads few
//! datagrams at a time. Unscreened, a flood would fill the socket's buffer, and the kernel would drop Raft's heartbeats.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Production only: sockets and the system's time.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::Notify;
use unibus_proto::id::NodeId;

use crate::api::connection::source;

/// Time after which the budgets are renewed.
const PERIOD: Duration = Duration::from_secs(1);
/// Cost of a datagram of a handshake. Other datagrams cost 1, since quinn rejects them without cryptography.
const HANDSHAKE_COST: usize = 8;
/// Budget of one source per period: about thirty handshakes, where a node needs two.
const SOURCE_BUDGET: usize = 128 * HANDSHAKE_COST;
/// Budget of all sources together. It also bounds the number of sources that are remembered.
const TOTAL_BUDGET: usize = 8 * SOURCE_BUDGET;
/// Minimum time between two warnings about dropped datagrams.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The bit of a packet's first byte that is set during the handshake (RFC 9000, section 17.2).
const LONG_HEADER: u8 = 0x80;

/// The known addresses, and the budgets of all others.
#[derive(Debug, Default)]
pub(super) struct Screen {
    state: Mutex<State>,
    dropped: Notify,
}

#[derive(Debug, Default)]
struct State {
    dialled: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    connected: BTreeSet<SocketAddr>,
    period_ends: Option<Instant>,
    spent: BTreeMap<IpAddr, usize>,
    total_spent: usize,
    warned_at: Option<Instant>,
}

impl Screen {
    /// Replaces the addresses at which this node dials `peer`.
    pub fn set_dialled(&self, peer: NodeId, addresses: &[SocketAddr]) {
        self.state.lock().dialled.insert(peer, addresses.iter().copied().map(canonical).collect());
    }

    /// Replaces the addresses of the authenticated connections.
    pub fn set_connected(&self, addresses: Vec<SocketAddr>) {
        self.state.lock().connected = addresses.into_iter().map(canonical).collect();
    }

    /// Forgets the dialled addresses of the nodes that are no longer peers.
    pub fn retain(&self, is_peer: impl Fn(NodeId) -> bool) {
        self.state.lock().dialled.retain(|node, _| is_peer(*node));
    }

    /// Waits until a datagram has been dropped since the last call returned.
    pub async fn dropped(&self) {
        self.dropped.notified().await;
    }

    /// Moves the admitted datagrams to the front, in order, and returns their number.
    fn keep_admitted(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut kept = 0;
        for at in 0..metas.len() {
            let meta = metas[at];
            let (earlier, rest) = buffers.split_at_mut(at);
            let bytes = &rest[0][..meta.len];
            if !state.knows(meta.addr) && !state.spend(now, meta.addr.ip(), cost(bytes, meta.stride)) {
                state.warn(now, canonical(meta.addr));
                continue;
            }
            if kept < at {
                earlier[kept][..meta.len].copy_from_slice(bytes);
                metas[kept] = meta;
            }
            kept += 1;
        }
        kept
    }
}

impl State {
    fn knows(&self, address: SocketAddr) -> bool {
        let address = canonical(address);
        self.connected.contains(&address) || self.dialled.values().any(|dialled| dialled.contains(&address))
    }

    /// Charges `cost` to the source of `address`; returns false, and charges nothing, if a budget does not cover it.
    fn spend(&mut self, now: Instant, address: IpAddr, cost: usize) -> bool {
        if self.period_ends.is_none_or(|end| now >= end) {
            self.period_ends = Some(now + PERIOD);
            self.spent.clear();
            self.total_spent = 0;
        }

        let source = source(address);
        let spent = self.spent.get(&source).unwrap_or(&0) + cost;
        if spent > SOURCE_BUDGET || self.total_spent + cost > TOTAL_BUDGET {
            return false;
        }
        self.spent.insert(source, spent);
        self.total_spent += cost;
        true
    }

    /// Logs a dropped datagram, unless one was logged recently.
    fn warn(&mut self, now: Instant, from: SocketAddr) {
        if self.warned_at.is_none_or(|at| now >= at + WARNING_INTERVAL) {
            self.warned_at = Some(now);
            tracing::warn!(
                %from,
                "the peer port is dropping excess datagrams from unknown addresses, which can delay a node that joins \
                 or changes its address; if this warning repeats, let the firewall pass only the other nodes"
            );
        }
    }
}

/// The cost of a buffer, in which the kernel may have joined several datagrams of `stride` bytes. Never zero.
fn cost(bytes: &[u8], stride: usize) -> usize {
    let first_bytes = bytes.iter().step_by(stride.max(1));
    first_bytes.map(|first| if first & LONG_HEADER == 0 { 1 } else { HANDSHAKE_COST }).sum::<usize>().max(1)
}

/// Gives an address one form: a socket for both families reports IPv4 addresses as IPv6.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A socket that hands quinn only the datagrams that its [`Screen`] admits.
#[derive(Debug)]
pub(super) struct ScreenedSocket {
    pub socket: Arc<dyn AsyncUdpSocket>,
    pub screen: Arc<Screen>,
}

impl AsyncUdpSocket for ScreenedSocket {
    /// Reads on for as long as it drops datagrams. Tokio's budget for a task ends the loop if the flood does not.
    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut kept = 0;
        loop {
            let received = match self.socket.poll_recv(context, &mut buffers[kept..], &mut metas[kept..]) {
                Poll::Ready(Ok(received)) => received,
                Poll::Pending if kept > 0 => return Poll::Ready(Ok(kept)),
                other => return other,
            };
            let admitted = self.screen.keep_admitted(&mut buffers[kept..], &mut metas[kept..kept + received]);
            kept += admitted;
            if admitted == received {
                return Poll::Ready(Ok(kept));
            }
            self.screen.dropped.notify_one();
        }
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_has_a_budget_and_all_share_a_larger_one() {
        let mut state = State::default();
        let now = Instant::now();
        let mut admitted =
            |at, host: u8| (0..1_000).filter(|_| state.spend(at, [192, 0, 2, host].into(), HANDSHAKE_COST)).count();
        let by_host: Vec<_> = (1..=9).map(|host| admitted(now, host)).collect();
        assert_eq!(by_host, [128, 128, 128, 128, 128, 128, 128, 128, 0]);
        assert_eq!(admitted(now + PERIOD, 9), 128);
        assert_eq!(state.spent.len(), 1);
    }

    #[test]
    fn joined_and_empty_datagrams_are_not_free() {
        assert_eq!(cost(&[0x40, 0xff, 0xc0, 0, 0xc0], 2), 1 + 2 * HANDSHAKE_COST);
        assert_eq!(cost(&[], 0), 1);
    }

    #[test]
    fn datagrams_of_peers_pass_in_order_when_the_budget_is_spent() {
        let screen = Screen::default();
        screen.set_dialled(NodeId(2), &["192.0.2.2:7401".parse().unwrap()]);
        screen.set_connected(vec!["[::ffff:192.0.2.3]:50000".parse().unwrap()]);
        screen.state.lock().period_ends = Some(Instant::now() + 3_600 * PERIOD);
        screen.state.lock().total_spent = TOTAL_BUDGET;
        let senders = ["192.0.2.2:9", "[::ffff:192.0.2.2]:7401", "192.0.2.9:7401", "192.0.2.3:50000"];
        let mut metas =
            senders.map(|from| RecvMeta { addr: from.parse().unwrap(), len: 1, stride: 1, ..RecvMeta::default() });
        let mut bytes = *b"abcd";
        let mut buffers: Vec<_> = bytes.chunks_mut(1).map(IoSliceMut::new).collect();

        assert_eq!(screen.keep_admitted(&mut buffers, &mut metas), 2);
        assert_eq!(&bytes[..2], b"bd");
        assert_eq!([metas[0].addr.port(), metas[1].addr.port()], [7401, 50000]);
    }
}
