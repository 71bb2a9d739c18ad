//! Configuration of QUIC between the nodes: limits, timeouts, certificates, and the socket.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{IdleTimeout, MtuDiscoveryConfig};
use quinn_proto::HashedConnectionIdGenerator;
use sha2::{Digest, Sha256};
use unibus_broker_core::certificates::tls::{self, Material, TlsError};
use unibus_proto::id::{ClusterId, NodeId};

use super::congestion::TolerantCubicFactory;
use super::incoming::GUEST_STREAMS_MAX;
use crate::env::listen;

/// Maximum unread bytes on the connection of a node that is not a member.
const GUEST_RECEIVE_WINDOW: u32 = 16 << 20;
/// Maximum number of unread bytes on one QUIC stream. It allows 200 Mbit/s at a round trip of 300 ms.
const STREAM_RECEIVE_WINDOW: u32 = 8 << 20;
const UNI_STREAMS_MAX: u32 = 8;
/// Number of concurrent QUIC streams that a connection may have per Raft group. It covers appends, snapshots and
/// overlapping small requests, even when a leader change doubles their number.
const BIDI_STREAMS_PER_GROUP: u32 = 20;
/// Concurrent streams allowed in addition to those of the Raft groups, for forwarding and cluster formation.
const BIDI_STREAMS_EXTRA: u32 = 64;
const PENDING_CONNECTIONS_MAX: usize = 64;
const PENDING_CONNECTION_BYTES_MAX: u64 = 1 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of later datagrams after which a missing one counts as lost. The value is high because reordering, if it
/// counted as loss, would shrink the congestion window to nothing. Real losses on a LAN are detected by time, within a
/// millisecond.
const LOSS_THRESHOLD_PACKETS: u32 = 256;
const LOSS_THRESHOLD_RTTS: f32 = 2.0;
/// Round-trip time that is assumed before the first measurement. A more distant peer gets the first packet twice, which
/// does no harm. With quinn's default (333 ms), a lost first packet would cost a second.
const INITIAL_RTT: Duration = Duration::from_millis(60);
/// Initial congestion window in datagrams, the same number as in quinn's default window.
const INITIAL_WINDOW_DATAGRAMS: u64 = 10;
/// Maximum number of datagrams that quinn passes to the kernel in one call, with segmentation offload.
const OFFLOAD_DATAGRAMS_MAX: usize = 10;
/// Maximum size in bytes of a connection's first datagrams. The length of a handshake packet has only 14 bits (RFC
/// 9000, section 17.2; quinn writes it in two bytes).
const FIRST_DATAGRAM_BYTES_MAX: u16 = 16_000;
/// Maximum size in bytes of a UDP payload in one IP packet.
const UDP_BYTES_MAX: usize = 65_507;
/// Requested size of the socket's send and receive buffers. The kernel may grant less (net.core.rmem_max).
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Settings of a node's peer port.
pub struct QuicSettings {
    /// Address to listen on.
    pub listen: SocketAddr,
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The id of this node.
    pub node: NodeId,
    /// Addresses (host:port) of the other nodes, until `set_peers` replaces them.
    pub peers: BTreeMap<NodeId, String>,
    /// The node's peer certificate and key, and the certificate authority of the peers.
    pub tls: Material,
    /// Number of Raft groups, which determines how many streams a connection may have.
    pub groups: u32,
    /// Initial datagram size in bytes. Set it above the default only if the path is known to carry such datagrams.
    pub initial_mtu: Option<u16>,
}

/// The reason why the peer port could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum QuicError {
    /// The address is in use, or does not belong to this host.
    #[error("open the peer port {address} (UDP): {cause}")]
    Bind {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// A certificate or key was refused.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A setting is out of range.
    #[error("peer port: {0}")]
    Setting(String),
}

/// Builds quinn's configurations for incoming and outgoing connections. A connection survives a change of its
/// initiator's address.
pub(super) fn build_connection_configs(
    tls: &Material,
    transport: &Arc<quinn::TransportConfig>,
) -> Result<(quinn::ServerConfig, quinn::ClientConfig), QuicError> {
    let setting = |error: &dyn std::fmt::Display| QuicError::Setting(error.to_string());
    let crypto = QuicServerConfig::try_from(tls::peer_server(tls)?).map_err(|e| setting(&e))?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server.transport_config(transport.clone()).max_incoming(PENDING_CONNECTIONS_MAX);
    server
        .incoming_buffer_size(PENDING_CONNECTION_BYTES_MAX / 4)
        .incoming_buffer_size_total(PENDING_CONNECTION_BYTES_MAX);
    let crypto = QuicClientConfig::try_from(tls::peer_client(tls)?).map_err(|e| setting(&e))?;
    let mut client = quinn::ClientConfig::new(Arc::new(crypto));
    client.transport_config(transport.clone());
    Ok((server, client))
}

/// Returns the maximum number of concurrent streams on a member's connection, in a cluster with `groups` Raft groups.
pub(super) fn member_streams_max(groups: u32) -> u32 {
    groups.saturating_mul(BIDI_STREAMS_PER_GROUP).saturating_add(BIDI_STREAMS_EXTRA)
}

/// Returns the maximum number of unread bytes on a member's connection. It leaves room for heartbeats even if the
/// streams of every group's log, of forwarded publishes and of ephemeral messages are full.
pub(super) fn member_window_bytes(groups: u32) -> u32 {
    groups.saturating_add(3).saturating_mul(STREAM_RECEIVE_WINDOW)
}

/// Builds the transport settings that incoming and outgoing connections share: flow-control windows, congestion control
/// and the idle timeout.
pub(super) fn build_transport_config(settings: &QuicSettings) -> Result<quinn::TransportConfig, QuicError> {
    let idle = IdleTimeout::try_from(IDLE_TIMEOUT).map_err(|error| QuicError::Setting(error.to_string()))?;
    let mut transport = quinn::TransportConfig::default();
    transport
        // Every connection begins as a guest's: granted streams cannot be taken back.
        .max_concurrent_bidi_streams(GUEST_STREAMS_MAX.into())
        .max_concurrent_uni_streams(UNI_STREAMS_MAX.into())
        .receive_window(GUEST_RECEIVE_WINDOW.into())
        .stream_receive_window(STREAM_RECEIVE_WINDOW.into())
        .send_window(member_window_bytes(settings.groups).into())
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .initial_rtt(INITIAL_RTT)
        .packet_threshold(LOSS_THRESHOLD_PACKETS)
        .time_threshold(LOSS_THRESHOLD_RTTS)
        .datagram_receive_buffer_size(None);
    let mut congestion = CubicConfig::default();
    if let Some(mtu) = settings.initial_mtu {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(mtu);
        let first = mtu.min(FIRST_DATAGRAM_BYTES_MAX);
        if settings.listen.ip().is_loopback() {
            // The path is known to carry datagrams of this size: losses come from full buffers, and smaller datagrams
            // do not help.
            transport.min_mtu(first);
        }
        // The kernel takes 64 KiB at once. quinn hands it ten datagrams; it would take a refusal for a loss, then for
        // a path that carries no large datagrams, and send only 1,200 bytes at a time from then on.
        transport.enable_segmentation_offload(usize::from(mtu) * OFFLOAD_DATAGRAMS_MAX <= UDP_BYTES_MAX);
        // A window below one datagram would never send it.
        congestion.initial_window(INITIAL_WINDOW_DATAGRAMS * u64::from(mtu));
        transport.initial_mtu(first).mtu_discovery_config(Some(discovery));
    }
    transport.congestion_controller_factory(Arc::new(TolerantCubicFactory(Arc::new(congestion))));
    Ok(transport)
}

/// Builds the endpoint's settings. The keys for stateless resets and connection ids are derived from the node's own
/// key, so they survive a restart. A peer therefore learns at once that its connection is gone, instead of after the
/// idle timeout.
pub(super) fn build_endpoint_config(settings: &QuicSettings) -> Result<quinn::EndpointConfig, QuicError> {
    let derive = |what: &[u8]| Sha256::new().chain_update(what).chain_update(settings.tls.key.secret_der()).finalize();
    let reset = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &derive(b"unibus quic reset v1\0"));
    let mut config = quinn::EndpointConfig::new(Arc::new(reset));
    let key = derive(b"unibus quic connection id v1\0");
    let key = u64::from_le_bytes(*key.first_chunk().expect("32 bytes hold 8"));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(key)));
    if let Some(mtu) = settings.initial_mtu {
        config.max_udp_payload_size(mtu).map_err(|error| QuicError::Setting(format!("initial_mtu: {error}")))?;
    }
    Ok(config)
}

/// Opens the UDP socket of the peer port, with larger buffers where the kernel grants them.
pub(super) fn open_peer_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = listen::udp(address)?;
    // The kernel's default is enough to work; a larger buffer only loses fewer packets in a burst.
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES).ok();
    rustix::net::sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES).ok();
    Ok(socket)
}
