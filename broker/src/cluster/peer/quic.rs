//! The network between the nodes, over QUIC with mutual TLS from the peer certificate authority. For each peer and
//! direction, all Raft groups share one connection, and bulk transfers use a second one. Control streams have priority
//! over log streams, and those over bulk streams.
//!
//! The node id of a connection comes from the peer's certificate. That id is compared with the plan before any stream
//! is read.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Production only: tokio's tasks and time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use quinn::{Connection, ConnectionError, Endpoint, Runtime, VarInt};
use rustls_pki_types::CertificateDer;
use tokio::sync::{Mutex, mpsc};
use unibus_broker_core::certificates::certs;
use unibus_broker_core::certificates::tls::Material;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_raft_store::distance::{ALLOWANCE_MAX, allowance};
use unibus_raft_store::env::{Duplex, Lane, Net, NetError, PathStats};

use super::driver::BatchingRuntime;
use super::incoming::{GUESTS_MAX, IncomingConnections, REASON_LEFT_CLUSTER};
use super::names::DnsCache;
use super::paths::{PeerPaths, SAMPLE_INTERVAL};
use super::refusals::RefusalLog;
use super::screen::{DatagramFilter, FilteredSocket};
use super::stream::{QuicRx, QuicTx, into_framed_stream};
pub use super::transport::{QuicError, QuicSettings};
use super::transport::{
    build_connection_configs, build_endpoint_config, build_transport_config, member_streams_max, member_window_bytes,
    open_peer_socket,
};
use crate::env::limits::Limit;

/// Once this many handshakes are in progress, a new peer must first prove its address with a QUIC Retry.
const UNVALIDATED_HANDSHAKES_MAX: usize = 32;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for one connection attempt. The next attempt starts a new handshake, because the peer may have started
/// only after the first packet was sent.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks whether the peer has confirmed the handshake of a new connection. It is about one round trip
/// on a LAN.
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Delay before the next address of the same host is tried. It is many times the duration of a handshake.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// Interval between attempts to bind a closed port again, until the port is free.
const REBIND_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of incoming streams that wait to be accepted.
const ACCEPT_QUEUE_MAX: usize = 256;
/// Minimum interval between updates of the list of peer addresses that are exempt from the rate limit on datagrams.
/// Without it, every dropped datagram would cause an update. The interval is far below any timeout.
const FILTER_UPDATE_INTERVAL: Duration = Duration::from_millis(20);

const CLOSE_CODE_NORMAL: VarInt = VarInt::from_u32(0);
pub(super) const CLOSE_CODE_REFUSED: VarInt = VarInt::from_u32(1);

/// The production implementation of [`Net`]: a node's QUIC endpoint and its connections to the other nodes.
#[derive(Clone)]
pub struct QuicNet {
    inner: Arc<QuicNetState>,
}

type AcceptedStream = (NodeId, (QuicTx, QuicRx));
type ConnectionSlot = Arc<Mutex<Option<Connection>>>;

struct QuicNetState {
    endpoint: Endpoint,
    /// The TLS and transport settings of new outgoing connections. They are replaced when the certificates are renewed.
    client: RwLock<quinn::ClientConfig>,
    transport: Arc<quinn::TransportConfig>,
    cluster: ClusterId,
    node: NodeId,
    peers: RwLock<BTreeMap<NodeId, String>>,
    /// Fallback addresses of peers, which are dialled if the addresses in `peers` do not answer.
    fallback_addresses: RwLock<BTreeMap<NodeId, String>>,
    dns_cache: DnsCache,
    connection_slots: RwLock<BTreeMap<(NodeId, bool), ConnectionSlot>>,
    accepted: Mutex<mpsc::Receiver<AcceptedStream>>,
    handshakes_in_progress: AtomicUsize,
    incoming: IncomingConnections,
    paths: PeerPaths,
    datagram_filter: Arc<DatagramFilter>,
    refusals: RefusalLog,
}

impl QuicNet {
    /// Opens the peer port. Must be called within the runtime.
    pub fn bind(settings: QuicSettings) -> Result<Self, QuicError> {
        let transport = Arc::new(build_transport_config(&settings)?);
        let (server, client) = build_connection_configs(&settings.tls, &transport)?;
        let failed = |cause| QuicError::Bind { address: settings.listen, cause };
        let runtime = Arc::new(BatchingRuntime);
        let datagram_filter = Arc::new(DatagramFilter::default());
        let socket =
            open_peer_socket(settings.listen).and_then(|socket| runtime.wrap_udp_socket(socket)).map_err(failed)?;
        let socket = Arc::new(FilteredSocket { socket, datagram_filter: datagram_filter.clone() });
        let endpoint =
            Endpoint::new_with_abstract_socket(build_endpoint_config(&settings)?, Some(server), socket, runtime)
                .map_err(failed)?;

        let (sender, accepted) = mpsc::channel(ACCEPT_QUEUE_MAX);
        let inner = Arc::new(QuicNetState {
            endpoint,
            client: RwLock::new(client),
            transport,
            cluster: settings.cluster,
            node: settings.node,
            peers: RwLock::new(settings.peers),
            fallback_addresses: RwLock::default(),
            dns_cache: DnsCache::default(),
            connection_slots: RwLock::default(),
            accepted: Mutex::new(accepted),
            handshakes_in_progress: AtomicUsize::new(0),
            incoming: IncomingConnections::new(
                member_streams_max(settings.groups),
                member_window_bytes(settings.groups),
            ),
            paths: PeerPaths::default(),
            datagram_filter,
            refusals: RefusalLog::default(),
        });
        let port = inner.clone();
        tokio::spawn(async move {
            tokio::select! { () = accept_connections(&port, sender) => {}, () = refresh_filter_on_drops(&port) => {} }
        });
        tokio::spawn(sample_paths(Arc::downgrade(&inner)));
        Ok(Self { inner })
    }

    /// Uses these certificates for all new connections. Open connections stay.
    pub fn renew(&self, tls: &Material) -> Result<(), QuicError> {
        let (server, client) = build_connection_configs(tls, &self.inner.transport)?;
        self.inner.endpoint.set_server_config(Some(server));
        *self.inner.client.write() = client;
        Ok(())
    }

    /// Closes all connections, so that each peer has to show its certificate again.
    pub fn reconnect(&self) {
        for connection in [self.inner.incoming.connections(), self.inner.paths.connections()].concat() {
            connection.close(CLOSE_CODE_NORMAL, b"a certificate authority was retired: connect again");
        }
    }

    /// Remembers the peers' current addresses as fallbacks, which are still dialled after `set_peers` has replaced
    /// them. Nodes that have all moved at once find each other this way, before they have the quorum to record their
    /// new addresses.
    pub fn keep_peers_as_fallbacks(&self) {
        self.set_fallback_addresses(self.inner.peers.read().clone());
    }

    /// Replaces the [fallbacks](Self::keep_peers_as_fallbacks) by the addresses of a newer bundle.
    pub(crate) fn set_fallback_addresses(&self, addresses: BTreeMap<NodeId, String>) {
        *self.inner.fallback_addresses.write() = addresses;
    }

    /// Looks up the names of all peers, so that a slow name server does not count against the time limits of the next
    /// calls. Returns a description of each name that has no address.
    pub(crate) async fn look_up_peers(&self) -> BTreeSet<String> {
        let peers: Vec<NodeId> = self.inner.peers.read().keys().copied().collect();
        let look_up = |peer| async move {
            let address = self.inner.peers.read().get(&peer).cloned()?;
            let why = self.inner.resolve_peer_addresses(peer, &address).await.err()?;
            Some(format!("{address}: {why}"))
        };
        join_all(peers.into_iter().map(look_up)).await.into_iter().flatten().collect()
    }

    /// The address on which the peer port listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.endpoint.local_addr()
    }

    /// Closes all connections and the port.
    pub async fn close(&self) {
        self.inner.endpoint.close(CLOSE_CODE_NORMAL, b"the node is shutting down");
        // Peers learn of it at once if the last packets arrive; otherwise they time out.
        drop(tokio::time::timeout(Duration::from_millis(500), self.inner.endpoint.wait_idle()).await);
    }

    /// Closes the port, and waits until its address can be bound again, for example under another node id. All clones
    /// of this value must have been dropped.
    pub async fn release(self) {
        let address = self.local_addr();
        self.close().await;
        drop(self);
        let Ok(address) = address else { return };
        let freed = async {
            while open_peer_socket(address).is_err() {
                tokio::time::sleep(REBIND_INTERVAL).await;
            }
        };
        // The socket lives as long as the last handshake. After the timeout, binding reports the error.
        drop(tokio::time::timeout(2 * HANDSHAKE_TIMEOUT, freed).await);
    }
}

/// Samples the statistics of the outgoing connections periodically, until the network is dropped.
async fn sample_paths(inner: Weak<QuicNetState>) {
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let Some(inner) = inner.upgrade() else { return };
        inner.paths.sample();
    }
}

/// Updates the list of peer addresses that are exempt from the rate limit on datagrams, whenever that limit drops a
/// datagram. The datagram may have come from a peer whose address has changed.
async fn refresh_filter_on_drops(inner: &QuicNetState) {
    loop {
        inner.datagram_filter.wait_for_drop().await;
        inner.update_filter();
        tokio::time::sleep(FILTER_UPDATE_INTERVAL).await;
    }
}

async fn accept_connections(inner: &Arc<QuicNetState>, accepted: mpsc::Sender<AcceptedStream>) {
    while let Some(incoming) = inner.endpoint.accept().await {
        let busy = inner.handshakes_in_progress.load(Ordering::Relaxed) >= UNVALIDATED_HANDSHAKES_MAX;
        if busy && !incoming.remote_address_validated() && incoming.may_retry() {
            drop(incoming.retry());
            continue;
        }
        inner.handshakes_in_progress.fetch_add(1, Ordering::Relaxed);
        let (inner, accepted) = (inner.clone(), accepted.clone());
        tokio::spawn(async move {
            let from = incoming.remote_address();
            let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, async { incoming.accept()?.await }).await;
            inner.handshakes_in_progress.fetch_sub(1, Ordering::Relaxed);
            match handshake {
                Ok(Ok(connection)) => accept_streams(&inner, connection, accepted).await,
                Ok(Err(error)) => inner.refusals.log(from, error),
                Err(_) => inner.refusals.log(from, format_args!("it took longer than {HANDSHAKE_TIMEOUT:?}")),
            }
        });
    }
}

async fn accept_streams(inner: &QuicNetState, connection: Connection, accepted: mpsc::Sender<AcceptedStream>) {
    let from = connection.remote_address();
    let peer = match inner.authenticate_peer(&connection) {
        Ok(peer) => peer,
        Err(why) => {
            tracing::warn!(%from, %why, "peer refused");
            return connection.close(CLOSE_CODE_REFUSED, why.as_bytes());
        }
    };
    if !inner.incoming.admit(peer, &connection, |peer| inner.is_member(peer)) {
        Limit::GuestConnections.record_refusal(format_args!(
            "peer refused: node {peer} at {from} is not a member, and such nodes have reached their limit of \
             {GUESTS_MAX} connections; stop the nodes that were removed from the cluster"
        ));
        return connection.close(CLOSE_CODE_REFUSED, b"too many nodes that are not members");
    }
    inner.update_filter();
    tracing::debug!(%peer, %from, "peer connected");
    while let Ok((send, receive)) = connection.accept_bi().await {
        if accepted.send((peer, into_framed_stream(send, receive))).await.is_err() {
            break;
        }
    }
    inner.incoming.remove_connection(&connection);
    inner.update_filter();
}

impl QuicNetState {
    fn is_member(&self, peer: NodeId) -> bool {
        self.peers.read().contains_key(&peer)
    }

    fn update_filter(&self) {
        let connections = [self.incoming.connections(), self.paths.connections()].concat();
        self.datagram_filter.set_connected(connections.iter().map(Connection::remote_address).collect());
    }

    /// Returns the id of the node at the other end, from its certificate. Fails if the certificate belongs to another
    /// cluster or to this node.
    fn authenticate_peer(&self, connection: &Connection) -> Result<NodeId, String> {
        let identity = connection.peer_identity().ok_or("no certificate")?;
        let chain = identity.downcast::<Vec<CertificateDer<'static>>>().map_err(|_| "no X.509 certificate")?;
        let name = certs::peer_name(chain.first().ok_or("no certificate")?).map_err(|error| error.to_string())?;
        if name.cluster != self.cluster {
            return Err(format!(
                "the peer's certificate belongs to cluster {}, expected {}",
                name.cluster, self.cluster
            ));
        }
        if name.node == self.node {
            return Err(format!(
                "the other end of the connection presented the certificate of node {}, which is this node's own \
                     id. Either a peer address in node.toml leads back to this node, or two hosts run copies of the \
                     same node folder; check the peer addresses, and give each host its own folder",
                name.node
            ));
        }
        Ok(name.node)
    }

    fn connection_slot(&self, peer: NodeId, bulk: bool) -> ConnectionSlot {
        self.connection_slots.write().entry((peer, bulk)).or_default().clone()
    }

    async fn get_or_dial_connection(self: &Arc<Self>, peer: NodeId, bulk: bool) -> Result<Connection, NetError> {
        let slot = self.connection_slot(peer, bulk);
        let mut connection = slot.clone().lock_owned().await;
        if let Some(open) = connection.as_ref().filter(|open| open.close_reason().is_none()) {
            return Ok(open.clone());
        }
        // Runs in a task of its own, so that a caller who gives up does not cancel the handshake for the others.
        let inner = self.clone();
        let dial = tokio::spawn(async move {
            let dialed = inner.dial(peer).await?;
            inner.paths.add(peer, &dialed);
            *connection = Some(dialed.clone());
            Ok(dialed)
        });
        dial.await.unwrap_or_else(|_| Err(NetError::Unreachable("the connection attempt was cancelled".into())))
    }

    /// Connects to whichever of a host's addresses answers first (RFC 8305), because some of them may be in an IP
    /// family to which there is no route.
    async fn dial_any(&self, peer: NodeId, addresses: Vec<SocketAddr>) -> Result<Connection, String> {
        self.datagram_filter.set_dialled(peer, &addresses);
        let name = certs::peer_server_name(self.cluster, peer);
        let client = self.client.read().clone();
        let attempts = addresses.into_iter().enumerate().map(|(at, to)| {
            let (client, name) = (client.clone(), &name);
            async move {
                tokio::time::sleep(dial_delay(at)).await;
                let why = |error: &dyn std::fmt::Display| format!("{to}: {error}");
                let connecting = self.endpoint.connect_with(client, to, name).map_err(|error| why(&error))?;
                let connection = connecting.await.map_err(|error| why(&error))?;
                self.paths.record_handshake(peer, connection.rtt());
                wait_until_confirmed(&connection).await.map_err(|error| why(&error))?;
                Ok::<_, String>(connection)
            }
        });
        let mut attempts: FuturesUnordered<_> = attempts.collect();
        let mut problems = Vec::new();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(connection) => return Ok(connection),
                Err(why) => problems.push(why),
            }
        }
        Err(if problems.is_empty() {
            "none of its addresses can be reached from the address in listen.peer".into()
        } else {
            problems.join("; ")
        })
    }

    /// Resolves a peer's `address` and its fallback address. IPv6 results are left out if this node's port is IPv4
    /// only.
    async fn resolve_peer_addresses(&self, peer: NodeId, address: &str) -> Result<Vec<SocketAddr>, String> {
        let fallback = self.fallback_addresses.read().get(&peer).filter(|fallback| *fallback != address).cloned();
        let second = async {
            let Some(fallback) = &fallback else { return Vec::new() };
            self.dns_cache.resolve(fallback).await.unwrap_or_default()
        };
        let mut found = match tokio::join!(self.dns_cache.resolve(address), second) {
            (Err(why), second) if second.is_empty() => return Err(why),
            (first, second) => [first.unwrap_or_default(), second].concat(),
        };
        let speaks_ipv6 = self.endpoint.local_addr().is_ok_and(|own| own.is_ipv6());
        found.retain(|address| speaks_ipv6 || address.is_ipv4());
        Ok(found)
    }

    async fn dial(&self, peer: NodeId) -> Result<Connection, NetError> {
        let address = self.peers.read().get(&peer).cloned();
        let address = address.ok_or_else(|| NetError::Unreachable(format!("node {peer} is not in the plan")))?;
        let unreachable = |why: String| NetError::Unreachable(format!("node {peer} at {address}: {why}"));
        let addresses = self.resolve_peer_addresses(peer, &address).await.map_err(unreachable)?;

        let round_trip = self.paths.stats(peer).unwrap_or_default().round_trip;
        let patience = DIAL_TIMEOUT + allowance(round_trip).min(ALLOWANCE_MAX);
        let connection = tokio::time::timeout(patience, self.dial_any(peer, addresses))
            .await
            .unwrap_or_else(|_| Err(format!("no answer within {DIAL_TIMEOUT:?} on UDP")))
            .map_err(unreachable)?;
        match self.authenticate_peer(&connection) {
            Ok(node) if node == peer => Ok(connection),
            Ok(node) => Err(refuse_connection(
                &connection,
                &unreachable(format!("node {node} answers at that address instead")).to_string(),
            )),
            Err(why) => Err(refuse_connection(&connection, &unreachable(why).to_string())),
        }
    }
}

/// Waits until the peer has confirmed the handshake (HANDSHAKE_DONE, RFC 9001, section 4.1.2).
///
/// Before the confirmation, this node retransmits only handshake packets. A peer that has restarted in the meantime
/// ignores those packets instead of resetting the connection, so the connection would be useless until its idle
/// timeout.
async fn wait_until_confirmed(connection: &Connection) -> Result<(), ConnectionError> {
    while connection.stats().frame_rx.handshake_done == 0 {
        if let Some(error) = connection.close_reason() {
            return Err(error);
        }
        tokio::time::sleep(CONFIRMATION_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the delay before the address with the index `at` is tried, when a host has several addresses.
fn dial_delay(at: usize) -> Duration {
    NEXT_ADDRESS_DELAY * u32::try_from(at).unwrap_or(u32::MAX)
}

fn refuse_connection(connection: &Connection, why: &str) -> NetError {
    connection.close(CLOSE_CODE_REFUSED, why.as_bytes());
    NetError::Unreachable(why.into())
}

impl Net for QuicNet {
    type Tx = QuicTx;
    type Rx = QuicRx;

    async fn connect(&self, peer: NodeId, lane: Lane) -> Result<Duplex<Self>, NetError> {
        let connection = self.inner.get_or_dial_connection(peer, lane == Lane::Bulk).await?;
        let (send, receive) =
            connection.open_bi().await.map_err(|error| NetError::Unreachable(format!("node {peer}: {error}")))?;
        let priority = match lane {
            Lane::Control => 2,
            Lane::Log => 1,
            Lane::Bulk => 0,
        };
        send.set_priority(priority).map_err(|error| NetError::Closed(error.to_string()))?;
        Ok(into_framed_stream(send, receive))
    }

    fn set_peers(&self, peers: BTreeMap<NodeId, String>) {
        let known: BTreeSet<NodeId> = peers.keys().copied().collect();
        *self.inner.peers.write() = peers;
        self.inner.connection_slots.write().retain(|(node, _), slot| {
            // A locked slot is being dialled; its connection is not used once the peer is unknown.
            if !known.contains(node)
                && let Ok(slot) = slot.try_lock()
                && let Some(connection) = &*slot
            {
                connection.close(CLOSE_CODE_REFUSED, REASON_LEFT_CLUSTER);
            }
            known.contains(node)
        });
        self.inner.incoming.close_if_membership_changed(|peer| self.inner.is_member(peer));
        self.inner.paths.retain(|peer| known.contains(&peer));
        self.inner.datagram_filter.retain(|peer| known.contains(&peer));
    }

    fn path(&self, peer: NodeId) -> Option<PathStats> {
        self.inner.paths.stats(peer)
    }

    async fn accept(&self) -> Result<(NodeId, Duplex<Self>), NetError> {
        let closed = || NetError::Closed("the peer port was closed".into());
        self.inner.accepted.lock().await.recv().await.ok_or_else(closed)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};
    use std::time::SystemTime;

    use rustls_pki_types::PrivateKeyDer;
    use rustls_pki_types::pem::PemObject;

    use super::*;
    use unibus_broker_core::certificates::certs::{Authority, Validity};

    #[tokio::test]
    async fn addresses_that_lead_nowhere_do_not_hide_the_one_that_answers() {
        let (cluster, now) = (ClusterId([1; 16]), SystemTime::now());
        let ca = Authority::mint(cluster, "peer", now).unwrap();
        let bind = |node, listen: &str| {
            let issued = ca.issue_peer(cluster, NodeId(node), Validity::leaf(now)).unwrap();
            let certificate = |pem: &str| vec![CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()];
            let settings = QuicSettings {
                listen: listen.parse().unwrap(),
                cluster,
                node: NodeId(node),
                peers: BTreeMap::new(),
                tls: Material {
                    chain: certificate(&issued.cert_pem),
                    key: PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap(),
                    authorities: certificate(&ca.issued().cert_pem),
                },
                groups: 1,
                initial_mtu: None,
            };
            QuicNet::bind(settings).unwrap()
        };
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        for (listen, from) in [("127.0.0.1:0", "[::]:0"), ("[::]:0", "[::]:0"), ("[::]:0", "127.0.0.1:0")] {
            let (one, two) = (bind(1, listen), bind(2, from));
            let good = SocketAddr::from((Ipv4Addr::LOCALHOST, one.local_addr().unwrap().port()));
            let connection = two.inner.dial_any(NodeId(1), vec![silent.local_addr().unwrap(), good]).await;
            assert_eq!(connection.unwrap().remote_address().port(), good.port(), "{from} to {listen}");
        }
    }
}
