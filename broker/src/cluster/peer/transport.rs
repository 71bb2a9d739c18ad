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
use unibus_proto::id::{ClusterId, NodeId};

use super::congestion::LossTolerance;
use super::incoming::GUEST_STREAMS_MAX;
use crate::env::listen;
use crate::setup::tls::{self, Material, TlsError};

/// Maximum unread bytes on the connection of a node that is not a member.
const GUEST_RECEIVE_WINDOW: u32 = 16 << 20;
/// Maximum unread bytes on a stream: 200 Mbit/s at a round trip of 300 ms.
const STREAM_RECEIVE_WINDOW: u32 = 8 << 20;
const UNI_STREAMS_MAX: u32 = 8;
/// Streams per group: append, snapshot, and small requests that overlap; twice that while a leader changes.
const BIDI_STREAMS_PER_GROUP: u32 = 20;
/// Streams beside those of the groups: forwarding and formation.
const BIDI_STREAMS_EXTRA: u32 = 64;
const INCOMING_MAX: usize = 64;
const INCOMING_BYTES_MAX: u64 = 1 << 20;
const IDLE: Duration = Duration::from_secs(10);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Number of later datagrams after which a missing one counts as lost. Reordered datagrams are no loss: counted as
/// one, they would shrink the window to nothing. Real losses on a LAN are detected by time, within a millisecond.
const REORDERED_MAX: u32 = 256;
const REORDERED_RTTS: f32 = 2.0;
/// A distant peer gets the first packet twice, which does no harm. With quinn's default (333 ms), a lost first packet costs a second.
const INITIAL_RTT: Duration = Duration::from_millis(60);
/// The same number of datagrams as in quinn's default window.
const INITIAL_WINDOW_DATAGRAMS: u64 = 10;
/// Most datagrams that quinn hands to the kernel at once.
const OFFLOADED_MAX: usize = 10;
/// The length of a handshake packet has 14 bits (RFC 9000, section 17.2; quinn writes it in two bytes).
const FIRST_DATAGRAM_MAX: u16 = 16_000;
/// Most UDP bytes in one IP packet.
const UDP_BYTES_MAX: usize = 65_507;
/// The kernel may grant less (net.core.rmem_max).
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
    /// Certificate, key and peer authority.
    pub tls: Material,
    /// Raft groups, for the number of streams.
    pub groups: u32,
    /// Size of datagrams in bytes; larger than the default where the path is known to carry them.
    pub initial_mtu: Option<u16>,
}

/// The reason why the peer port could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum QuicError {
    /// The address is in use, or not one of this host.
    #[error("open the peer port {address} (UDP): {cause}")]
    Bind {
        /// The address.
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

/// The configurations for incoming and outgoing connections. A connection survives a change of its initiator's
/// address.
pub(super) fn configs(
    tls: &Material,
    transport: &Arc<quinn::TransportConfig>,
) -> Result<(quinn::ServerConfig, quinn::ClientConfig), QuicError> {
    let setting = |error: &dyn std::fmt::Display| QuicError::Setting(error.to_string());
    let crypto = QuicServerConfig::try_from(tls::peer_server(tls)?).map_err(|e| setting(&e))?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server.transport_config(transport.clone()).max_incoming(INCOMING_MAX);
    server.incoming_buffer_size(INCOMING_BYTES_MAX / 4).incoming_buffer_size_total(INCOMING_BYTES_MAX);
    let crypto = QuicClientConfig::try_from(tls::peer_client(tls)?).map_err(|e| setting(&e))?;
    let mut client = quinn::ClientConfig::new(Arc::new(crypto));
    client.transport_config(transport.clone());
    Ok((server, client))
}

/// Most concurrent streams of a member.
pub(super) fn member_streams(groups: u32) -> u32 {
    groups.saturating_mul(BIDI_STREAMS_PER_GROUP).saturating_add(BIDI_STREAMS_EXTRA)
}

/// Maximum unread bytes on a member's connection. Every group's log, the forwarded publishes and the ephemeral
/// messages may fill their streams, and heartbeats still find room.
pub(super) fn member_window(groups: u32) -> u32 {
    groups.saturating_add(3).saturating_mul(STREAM_RECEIVE_WINDOW)
}

/// Settings for both directions: data in flight, and the time after which a peer counts as gone.
pub(super) fn transport(settings: &QuicSettings) -> Result<quinn::TransportConfig, QuicError> {
    let idle = IdleTimeout::try_from(IDLE).map_err(|error| QuicError::Setting(error.to_string()))?;
    let mut transport = quinn::TransportConfig::default();
    transport
        // Every connection begins as a guest's: granted streams cannot be taken back.
        .max_concurrent_bidi_streams(GUEST_STREAMS_MAX.into())
        .max_concurrent_uni_streams(UNI_STREAMS_MAX.into())
        .receive_window(GUEST_RECEIVE_WINDOW.into())
        .stream_receive_window(STREAM_RECEIVE_WINDOW.into())
        .send_window(member_window(settings.groups).into())
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_rtt(INITIAL_RTT)
        .packet_threshold(REORDERED_MAX)
        .time_threshold(REORDERED_RTTS)
        .datagram_receive_buffer_size(None);
    let mut congestion = CubicConfig::default();
    if let Some(mtu) = settings.initial_mtu {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(mtu);
        let first = mtu.min(FIRST_DATAGRAM_MAX);
        if settings.listen.ip().is_loopback() {
            // The path is known to carry datagrams of this size: losses come from full buffers, and smaller datagrams
            // do not help.
            transport.min_mtu(first);
        }
        // The kernel takes 64 KiB at once. quinn hands it ten datagrams; it would take a refusal for a loss, then for
        // a path that carries no large datagrams, and send only 1,200 bytes at a time from then on.
        transport.enable_segmentation_offload(usize::from(mtu) * OFFLOADED_MAX <= UDP_BYTES_MAX);
        // A window below one datagram would never send it.
        congestion.initial_window(INITIAL_WINDOW_DATAGRAMS * u64::from(mtu));
        transport.initial_mtu(first).mtu_discovery_config(Some(discovery));
    }
    transport.congestion_controller_factory(Arc::new(LossTolerance(Arc::new(congestion))));
    Ok(transport)
}

/// Stateless resets and connection ids are keyed by the node's own key, so that a peer of a restarted node learns at
/// once, and not after the idle timeout, that its connection is gone.
pub(super) fn endpoint(settings: &QuicSettings) -> Result<quinn::EndpointConfig, QuicError> {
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
pub(super) fn socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = listen::udp(address)?;
    // The kernel's default is enough to work; a larger buffer only loses fewer packets in a burst.
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES).ok();
    rustix::net::sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES).ok();
    Ok(socket)
}
