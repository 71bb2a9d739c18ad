//! Congestion control between distant nodes: quinn's Cubic, which is not told of stray losses.
//!
//! Cubic takes every loss for congestion. With 1 % of random loss its window stays near ten packets, and shrinks to
//! two while the cluster is idle. quinn's BBR does not mind such losses, but overruns thin links, where it sends most
//! bytes several times. Here a loss counts as congestion if a queue has built up, or if losses are frequent.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;
use unibus_raft_store::distance::extra_depth;

/// Share of lost packets from which losses are congestion even without a queue, as behind a rate limiter.
const LOSS_SHARE_MAX: f64 = 0.025;
/// Number of packets over which that share is averaged.
const LOSS_PACKETS: f64 = 400.0;
/// A queue has built up when the round trip exceeds its minimum by a sixteenth plus this jitter.
const JITTER: Duration = Duration::from_millis(2);
/// Time after which a minimum is replaced, since routes change. The last two such periods count.
const MINIMUM_PERIOD: Duration = Duration::from_secs(10);

/// Creates the controller of each connection.
pub(super) struct LossTolerance(pub Arc<CubicConfig>);

impl ControllerFactory for LossTolerance {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(TolerantCubic { cubic: self.0.clone().build(now, mtu), signs: Signs::new(now), mtu })
    }
}

struct TolerantCubic {
    cubic: Box<dyn Controller>,
    signs: Signs,
    mtu: u16,
}

/// The signs of congestion on a path.
#[derive(Clone, Copy)]
struct Signs {
    round_trip: Duration,
    /// The shortest round trips of the current period and of the last one.
    minima: [Duration; 2],
    period_began: Instant,
    loss_share: f64,
}

impl Signs {
    fn new(now: Instant) -> Self {
        Self { round_trip: Duration::ZERO, minima: [Duration::MAX; 2], period_began: now, loss_share: 0.0 }
    }

    /// Records a packet that was acknowledged after `took`, and the smoothed `round_trip`.
    fn acknowledged(&mut self, now: Instant, took: Duration, round_trip: Duration) {
        if now.saturating_duration_since(self.period_began) >= MINIMUM_PERIOD {
            self.minima = [took, self.minima[0]];
            self.period_began = now;
        }
        self.minima[0] = self.minima[0].min(took);
        self.round_trip = round_trip;
        self.loss_share *= 1.0 - 1.0 / LOSS_PACKETS;
    }

    /// Records lost packets; returns true if they are stray losses.
    fn lost(&mut self, packets: u64) -> bool {
        self.loss_share = (self.loss_share + packets as f64 / LOSS_PACKETS).min(1.0);
        let minimum = self.minima[0].min(self.minima[1]).min(self.round_trip);
        // Queues on a local network are too short to measure, and Cubic recovers quickly there.
        let is_distant = extra_depth(minimum) > 0;
        is_distant && self.loss_share < LOSS_SHARE_MAX && self.round_trip <= minimum + minimum / 16 + JITTER
    }
}

impl Controller for TolerantCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.signs.acknowledged(now, now.saturating_duration_since(sent), rtt.get());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        // An event without lost bytes is a router's explicit notification.
        let is_stray = lost_bytes > 0 && self.signs.lost(lost_bytes.div_ceil(self.mtu.into()));
        if is_persistent || !is_stray {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), ..*self })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "quinn's controllers take the system's instants")]
mod tests {
    use super::*;

    /// Judges the last loss on a path that loses one packet in `period`.
    fn is_stray(distance_ms: u64, queue_ms: u64, period: u64) -> bool {
        let now = Instant::now();
        let distance = Duration::from_millis(distance_ms);
        let round_trip = distance + Duration::from_millis(queue_ms);
        let mut signs = Signs::new(now);
        signs.acknowledged(now, distance, distance);
        for _ in 0..50 {
            signs.lost(1);
            (1..period).for_each(|_| signs.acknowledged(now, round_trip, round_trip));
        }
        signs.lost(1)
    }

    #[test]
    fn only_rare_losses_on_a_long_path_without_a_queue_are_ignored() {
        assert!(is_stray(200, 3, 100));
        assert!(!is_stray(200, 30, 100), "a queue");
        assert!(!is_stray(200, 0, 20), "frequent losses");
        assert!(!is_stray(1, 0, 100), "a local network");
    }
}
