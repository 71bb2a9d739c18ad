//! Distance, bandwidth, queues and packet loss between nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft_rt::Instant;
use serde::{Deserialize, Serialize};
use unibus_proto::id::NodeId;
use unibus_raft_store::env::PathStats;
use unibus_raft_store::meter::Meter;

use super::random::Random;
use super::timer::SimInstant;

/// Round trips after which QUIC sends a lost packet again.
const RESEND_ROUND_TRIPS: u32 = 2;

/// The path between two nodes, the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The ids of the two nodes.
    pub between: (u64, u64),
    /// Round trip without load, in milliseconds.
    pub round_trip_ms: u64,
    /// Bandwidth in bytes per second.
    pub bytes_per_second: u64,
    /// Length of the queue that bulk data builds up, in milliseconds.
    pub queue_ms: u64,
    /// Packets per million that are lost and sent again.
    pub loss_per_million: u32,
}

/// One direction of a route.
struct Line {
    route: Route,
    /// Time at which everything queued so far has left.
    free_at: SimInstant,
    sent: Meter<SimInstant>,
    /// The lives of the two processes that last shook hands.
    connected: Option<(u64, u64)>,
}

impl Line {
    fn round_trip(&self) -> Duration {
        Duration::from_millis(self.route.round_trip_ms)
    }
}

/// The routes of a cluster. Nodes without one share a local network.
pub struct Geography {
    lines: BTreeMap<(NodeId, NodeId), Line>,
    random: Random,
}

impl Geography {
    pub(crate) fn new(seed: u64) -> Self {
        Self { lines: BTreeMap::new(), random: Random::stream(seed, "geography", 0) }
    }

    /// Adds the routes that are not there yet.
    pub fn lay(&mut self, routes: &[Route]) {
        for route in routes {
            let (one, other) = route.between;
            for pair in [(NodeId(one), NodeId(other)), (NodeId(other), NodeId(one))] {
                let line = Line { route: *route, free_at: SimInstant::now(), sent: Meter::default(), connected: None };
                self.lines.entry(pair).or_insert(line);
            }
        }
    }

    /// All routes that have been laid.
    pub fn routes(&self) -> Vec<Route> {
        self.lines.values().map(|line| line.route).collect()
    }

    /// The duration of a handshake, unless the processes of these `lives` are connected or local.
    pub fn handshake(&mut self, pair: (NodeId, NodeId), lives: (u64, u64)) -> Option<Duration> {
        let line = self.lines.get_mut(&pair)?;
        (line.connected.replace(lives) != Some(lives)).then(|| 2 * line.round_trip())
    }

    /// The time until the queue has room for bulk data; `None` on a local network.
    pub fn backlog(&self, pair: (NodeId, NodeId)) -> Option<Duration> {
        let line = self.lines.get(&pair)?;
        Some(line.free_at.saturating_duration_since(SimInstant::now() + Duration::from_millis(line.route.queue_ms)))
    }

    /// Queues a packet, and returns the time until it arrives.
    pub fn transmit(&mut self, pair: (NodeId, NodeId), bytes: usize) -> Duration {
        let Some(line) = self.lines.get_mut(&pair) else { return Duration::ZERO };
        let now = SimInstant::now();
        let on_the_wire = Duration::from_nanos(bytes as u64 * 1_000_000_000 / line.route.bytes_per_second.max(1));
        line.free_at = line.free_at.max(now) + on_the_wire;
        line.sent.add(bytes as u64);

        let resends = u32::from(self.random.chance(line.route.loss_per_million));
        line.free_at - now + line.round_trip() / 2 + resends * RESEND_ROUND_TRIPS * line.round_trip()
    }

    /// The measurements that a transport would report. They leave the queue out, which is the worst case for timeouts.
    pub fn stats(&self, pair: (NodeId, NodeId)) -> Option<PathStats> {
        let line = self.lines.get(&pair)?;
        let loss = f64::from(line.route.loss_per_million) / 1e6;
        Some(PathStats::new(line.round_trip(), loss, line.sent.rate(Duration::from_secs(1))))
    }
}
