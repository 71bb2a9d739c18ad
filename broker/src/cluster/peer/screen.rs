//! Limits the datagrams that the peer port accepts from unknown addresses.
//!
//! All connections share one socket. quinn derives keys for every datagram that begins a connection, and reads few
//! datagrams at a time. Without this filter, a flood would fill the socket's buffer, and the kernel would drop Raft's
//! heartbeats.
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
use unibus_broker_core::api::connection::source;
use unibus_proto::id::NodeId;

use crate::env::limits::Limit;

/// Interval at which the rate limits on datagrams from addresses other than the peers' start afresh.
const BUDGET_PERIOD: Duration = Duration::from_secs(1);
/// Cost of one handshake datagram, which is charged to the rate limit of its source address. Other datagrams cost 1,
/// since quinn rejects them without cryptography.
const HANDSHAKE_COST: usize = 8;
/// Total cost of the datagrams that one address other than a peer's may send per [`BUDGET_PERIOD`]. It covers about
/// thirty handshakes, whereas a node needs two.
const DATAGRAM_BUDGET_PER_SOURCE: usize = 128 * HANDSHAKE_COST;
/// Total cost of the datagrams that all addresses other than the peers' may send together per [`BUDGET_PERIOD`]. It
/// also bounds the number of addresses that the rate limiter remembers.
const DATAGRAM_BUDGET_TOTAL: usize = 8 * DATAGRAM_BUDGET_PER_SOURCE;
/// The bit of a packet's first byte that is set during the handshake (RFC 9000, section 17.2).
const LONG_HEADER_BIT: u8 = 0x80;

/// A rate limiter for incoming datagrams. Addresses of peers pass freely, and every other address has a budget.
#[derive(Debug, Default)]
pub(super) struct DatagramFilter {
    state: Mutex<FilterState>,
    dropped: Notify,
}

#[derive(Debug, Default)]
struct FilterState {
    dialled: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    connected: BTreeSet<SocketAddr>,
    period_ends: Option<Instant>,
    spent: BTreeMap<IpAddr, usize>,
    total_spent: usize,
}

impl DatagramFilter {
    /// Sets the addresses at which this node dials `peer`. Datagrams from those addresses are not rate-limited.
    pub fn set_dialled(&self, peer: NodeId, addresses: &[SocketAddr]) {
        self.state.lock().dialled.insert(peer, addresses.iter().copied().map(to_canonical_address).collect());
    }

    /// Sets the remote addresses of the authenticated connections. Datagrams from those addresses are not rate-limited.
    pub fn set_connected(&self, addresses: Vec<SocketAddr>) {
        self.state.lock().connected = addresses.into_iter().map(to_canonical_address).collect();
    }

    /// Forgets the dialled addresses of the nodes that are no longer peers.
    pub fn retain(&self, is_peer: impl Fn(NodeId) -> bool) {
        self.state.lock().dialled.retain(|node, _| is_peer(*node));
    }

    /// Waits until a datagram has been dropped since the last call returned.
    pub async fn wait_for_drop(&self) {
        self.dropped.notified().await;
    }

    /// Moves the datagrams that pass the filter to the front of `buffers` and `metas`, in order, and returns their
    /// number.
    fn keep_admitted(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut kept = 0;
        for at in 0..metas.len() {
            let meta = metas[at];
            let (earlier, rest) = buffers.split_at_mut(at);
            let bytes = &rest[0][..meta.len];
            if !state.is_peer_address(meta.addr)
                && !state.try_spend_budget(now, meta.addr.ip(), datagram_cost(bytes, meta.stride))
            {
                Limit::Datagrams.record_refusal(format_args!(
                    "the peer port is dropping excess datagrams from unknown addresses such as {}, which can delay a \
                     node that joins or changes its address; if this warning repeats, let the firewall pass only the \
                     other nodes",
                    to_canonical_address(meta.addr)
                ));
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

impl FilterState {
    fn is_peer_address(&self, address: SocketAddr) -> bool {
        let address = to_canonical_address(address);
        self.connected.contains(&address) || self.dialled.values().any(|dialled| dialled.contains(&address))
    }

    /// Charges a datagram's `cost` to the rate limit of its sender `address`, and to the limit shared by all unknown
    /// senders. Returns false, and charges nothing, if either limit would be exceeded.
    fn try_spend_budget(&mut self, now: Instant, address: IpAddr, cost: usize) -> bool {
        if self.period_ends.is_none_or(|end| now >= end) {
            self.period_ends = Some(now + BUDGET_PERIOD);
            self.spent.clear();
            self.total_spent = 0;
        }

        let source = source(address);
        let spent = self.spent.get(&source).unwrap_or(&0) + cost;
        if spent > DATAGRAM_BUDGET_PER_SOURCE || self.total_spent + cost > DATAGRAM_BUDGET_TOTAL {
            return false;
        }
        self.spent.insert(source, spent);
        self.total_spent += cost;
        true
    }
}

/// Returns what a received buffer costs against its sender's rate limit, which is never zero. The kernel may have
/// joined several datagrams of `stride` bytes in the buffer.
fn datagram_cost(bytes: &[u8], stride: usize) -> usize {
    let first_bytes = bytes.iter().step_by(stride.max(1));
    first_bytes.map(|first| if first & LONG_HEADER_BIT == 0 { 1 } else { HANDSHAKE_COST }).sum::<usize>().max(1)
}

/// Converts an IPv4-mapped IPv6 address to IPv4. A dual-stack socket reports IPv4 addresses in the mapped form.
fn to_canonical_address(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A socket that hands quinn only the datagrams that its [`DatagramFilter`] admits.
#[derive(Debug)]
pub(super) struct FilteredSocket {
    pub socket: Arc<dyn AsyncUdpSocket>,
    pub datagram_filter: Arc<DatagramFilter>,
}

impl AsyncUdpSocket for FilteredSocket {
    /// Receives the datagrams that pass the rate limit, and reads again as long as the limit drops some. During an
    /// endless flood, tokio's cooperative scheduling makes the loop yield.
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
            let admitted = self.datagram_filter.keep_admitted(&mut buffers[kept..], &mut metas[kept..kept + received]);
            kept += admitted;
            if admitted == received {
                return Poll::Ready(Ok(kept));
            }
            self.datagram_filter.dropped.notify_one();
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
    use crate::env::limits::refusal_totals;

    #[test]
    fn each_source_has_a_budget_and_all_share_a_larger_one() {
        let mut state = FilterState::default();
        let now = Instant::now();
        let mut admitted = |at, host: u8| {
            (0..1_000).filter(|_| state.try_spend_budget(at, [192, 0, 2, host].into(), HANDSHAKE_COST)).count()
        };
        let by_host: Vec<_> = (1..=9).map(|host| admitted(now, host)).collect();
        assert_eq!(by_host, [128, 128, 128, 128, 128, 128, 128, 128, 0]);
        assert_eq!(admitted(now + BUDGET_PERIOD, 9), 128);
        assert_eq!(state.spent.len(), 1);
    }

    #[test]
    fn joined_and_empty_datagrams_are_not_free() {
        assert_eq!(datagram_cost(&[0x40, 0xff, 0xc0, 0, 0xc0], 2), 1 + 2 * HANDSHAKE_COST);
        assert_eq!(datagram_cost(&[], 0), 1);
    }

    #[test]
    fn datagrams_of_peers_pass_in_order_when_the_budget_is_spent() {
        let datagram_filter = DatagramFilter::default();
        datagram_filter.set_dialled(NodeId(2), &["192.0.2.2:7401".parse().unwrap()]);
        datagram_filter.set_connected(vec!["[::ffff:192.0.2.3]:50000".parse().unwrap()]);
        datagram_filter.state.lock().period_ends = Some(Instant::now() + 3_600 * BUDGET_PERIOD);
        datagram_filter.state.lock().total_spent = DATAGRAM_BUDGET_TOTAL;
        let senders = ["192.0.2.2:9", "[::ffff:192.0.2.2]:7401", "192.0.2.9:7401", "192.0.2.3:50000"];
        let mut metas =
            senders.map(|from| RecvMeta { addr: from.parse().unwrap(), len: 1, stride: 1, ..RecvMeta::default() });
        let mut bytes = *b"abcd";
        let mut buffers: Vec<_> = bytes.chunks_mut(1).map(IoSliceMut::new).collect();

        assert_eq!(datagram_filter.keep_admitted(&mut buffers, &mut metas), 2);
        assert_eq!(&bytes[..2], b"bd");
        assert_eq!([metas[0].addr.port(), metas[1].addr.port()], [7401, 50000]);
        assert!(refusal_totals().contains(&("datagrams", 2)), "{:?}", refusal_totals());
    }
}
