//! Measures the round-trip time, packet loss and send rate to each peer, from the statistics of this node's outgoing
//! connections.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::RwLock;
use quinn::{Connection, ConnectionStats};
use unibus_proto::id::NodeId;
use unibus_raft_store::env::PathStats;

/// Interval at which the round-trip times and packet losses of the connections to other nodes are sampled.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of recent samples whose minimum is reported as the round-trip time. Timeouts grow with the reported time, so
/// using the minimum lets them still fire on a link that suddenly becomes congested.
const ROUND_TRIP_SAMPLES: usize = 4;
/// Factor by which the packet counts decay with each sample. The loss rate thus covers about two minutes, in which an
/// idle link carries 1,000 packets.
const LOSS_DECAY: f64 = 0.99;
/// Minimum denominator of the loss rate, in packets, so that the first lost packet does not produce an alarming rate.
const LOSS_PACKETS_MIN: f64 = 200.0;

/// The measurements of the network path to each peer.
#[derive(Default)]
pub(super) struct PeerPaths(RwLock<BTreeMap<NodeId, PathMeasurements>>);

#[derive(Default)]
struct PathMeasurements {
    /// The open connections to the peer, each with its statistics at the time of the last sample.
    connections: Vec<(Connection, ConnectionStats)>,
    round_trips: VecDeque<Duration>,
    sent_packets: f64,
    lost_packets: f64,
    send_rate: u64,
}

impl PeerPaths {
    /// Begins to measure a connection whose handshake has just ended.
    pub fn add(&self, peer: NodeId, connection: &Connection) {
        let mut paths = self.0.write();
        let path = paths.entry(peer).or_default();
        path.record_round_trip(connection.rtt());
        path.connections.push((connection.clone(), connection.stats()));
    }

    /// Records the round-trip time of a handshake that the peer has not confirmed yet.
    pub fn record_handshake(&self, peer: NodeId, round_trip: Duration) {
        self.0.write().entry(peer).or_default().record_round_trip(round_trip);
    }

    /// Samples all connections; call it once per [`SAMPLE_INTERVAL`].
    pub fn sample(&self) {
        self.0.write().values_mut().for_each(PathMeasurements::sample);
    }

    /// Forgets the nodes that are no longer peers.
    pub fn retain(&self, is_peer: impl Fn(NodeId) -> bool) {
        self.0.write().retain(|node, _| is_peer(*node));
    }

    /// Returns the outgoing connections to all peers.
    pub fn connections(&self) -> Vec<Connection> {
        let paths = self.0.read();
        paths.values().flat_map(|path| &path.connections).map(|(connection, _)| connection.clone()).collect()
    }

    /// Returns the latest measurements of the path to `peer`. They stay available after its connections have closed.
    pub fn stats(&self, peer: NodeId) -> Option<PathStats> {
        let paths = self.0.read();
        let path = paths.get(&peer)?;
        let loss = (path.lost_packets / path.sent_packets.max(LOSS_PACKETS_MIN)).min(1.0);
        Some(PathStats::new(*path.round_trips.iter().min()?, loss, path.send_rate))
    }
}

impl PathMeasurements {
    fn sample(&mut self) {
        self.connections.retain(|(connection, _)| connection.close_reason().is_none());
        self.sent_packets *= LOSS_DECAY;
        self.lost_packets *= LOSS_DECAY;
        self.send_rate = 0;
        for (connection, last) in &mut self.connections {
            let before = std::mem::replace(last, connection.stats());
            self.sent_packets += last.path.sent_packets.saturating_sub(before.path.sent_packets) as f64;
            self.lost_packets += last.path.lost_packets.saturating_sub(before.path.lost_packets) as f64;
            self.send_rate += last.udp_tx.bytes.saturating_sub(before.udp_tx.bytes) / SAMPLE_INTERVAL.as_secs();
        }
        // The connection for snapshots is mostly idle, and slow to notice that the path has become longer.
        if let Some(round_trip) = self.connections.iter().map(|(_, last)| last.path.rtt).max() {
            self.record_round_trip(round_trip);
        }
    }

    fn record_round_trip(&mut self, round_trip: Duration) {
        if self.round_trips.len() == ROUND_TRIP_SAMPLES {
            self.round_trips.pop_front();
        }
        self.round_trips.push_back(round_trip);
    }
}
