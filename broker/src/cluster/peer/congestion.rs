//! Congestion control between distant nodes: quinn's Cubic, with random packet losses hidden from it.
//!
//! Cubic treats every loss as congestion. With 1 % of random loss its window stays near ten packets, and shrinks to two
//! while the cluster is idle. quinn's BBR tolerates such losses, but overloads slow links, where it sends most bytes
//! several times. Here a loss counts as congestion only if a queue has built up, or if losses are frequent.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;
use unibus_raft_store::distance::extra_depth;

/// Highest packet loss rate that may be put down to random loss. From this rate on, losses count as congestion even if
/// the round-trip time has not grown, as happens behind a rate limiter.
const RANDOM_LOSS_RATE_MAX: f64 = 0.025;
/// Number of packets over which the loss rate is averaged.
const LOSS_WINDOW_PACKETS: f64 = 400.0;
/// Variation of the round-trip time that does not count as congestion. The path counts as congested if the round trip
/// exceeds its minimum by more than a sixteenth of that minimum plus this jitter.
const ROUND_TRIP_JITTER: Duration = Duration::from_millis(2);
/// Length of a period over which the minimum round-trip time is tracked. Only the last two periods count, because
/// routes change.
const MIN_ROUND_TRIP_PERIOD: Duration = Duration::from_secs(10);

/// A factory of congestion controllers that tolerate random losses, one for each connection.
pub(super) struct TolerantCubicFactory(pub Arc<CubicConfig>);

impl ControllerFactory for TolerantCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(TolerantCubic { cubic: self.0.clone().build(now, mtu), signals: CongestionSignals::new(now), mtu })
    }
}

struct TolerantCubic {
    cubic: Box<dyn Controller>,
    signals: CongestionSignals,
    mtu: u16,
}

/// The measurements that tell congestion from random loss on a path: round-trip times and the loss rate.
#[derive(Clone, Copy)]
struct CongestionSignals {
    round_trip: Duration,
    /// The shortest round-trip time in each of the two latest measuring periods (see [`MIN_ROUND_TRIP_PERIOD`]).
    min_round_trips: [Duration; 2],
    period_started_at: Instant,
    loss_rate: f64,
}

impl CongestionSignals {
    fn new(now: Instant) -> Self {
        Self { round_trip: Duration::ZERO, min_round_trips: [Duration::MAX; 2], period_started_at: now, loss_rate: 0.0 }
    }

    /// Records a packet whose acknowledgement arrived after `took`, and the connection's smoothed `round_trip`.
    fn record_ack(&mut self, now: Instant, took: Duration, round_trip: Duration) {
        if now.saturating_duration_since(self.period_started_at) >= MIN_ROUND_TRIP_PERIOD {
            self.min_round_trips = [took, self.min_round_trips[0]];
            self.period_started_at = now;
        }
        self.min_round_trips[0] = self.min_round_trips[0].min(took);
        self.round_trip = round_trip;
        self.loss_rate *= 1.0 - 1.0 / LOSS_WINDOW_PACKETS;
    }

    /// Records lost packets. Returns true if they look like random losses and not like congestion.
    fn record_loss(&mut self, packets: u64) -> bool {
        self.loss_rate = (self.loss_rate + packets as f64 / LOSS_WINDOW_PACKETS).min(1.0);
        let minimum = self.min_round_trips[0].min(self.min_round_trips[1]).min(self.round_trip);
        // Queues on a local network are too short to measure, and Cubic recovers quickly there.
        let is_distant = extra_depth(minimum) > 0;
        is_distant
            && self.loss_rate < RANDOM_LOSS_RATE_MAX
            && self.round_trip <= minimum + minimum / 16 + ROUND_TRIP_JITTER
    }
}

impl Controller for TolerantCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.signals.record_ack(now, now.saturating_duration_since(sent), rtt.get());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        // An event without lost bytes is a router's explicit notification.
        let is_stray = lost_bytes > 0 && self.signals.record_loss(lost_bytes.div_ceil(self.mtu.into()));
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

    /// Returns whether the last loss counts as random, on a path that loses one packet in every `period`.
    fn is_stray(distance_ms: u64, queue_ms: u64, period: u64) -> bool {
        let now = Instant::now();
        let distance = Duration::from_millis(distance_ms);
        let round_trip = distance + Duration::from_millis(queue_ms);
        let mut signals = CongestionSignals::new(now);
        signals.record_ack(now, distance, distance);
        for _ in 0..50 {
            signals.record_loss(1);
            (1..period).for_each(|_| signals.record_ack(now, round_trip, round_trip));
        }
        signals.record_loss(1)
    }

    #[test]
    fn only_rare_losses_on_a_long_path_without_a_queue_are_ignored() {
        assert!(is_stray(200, 3, 100));
        assert!(!is_stray(200, 30, 100), "a queue");
        assert!(!is_stray(200, 0, 20), "frequent losses");
        assert!(!is_stray(1, 0, 100), "a local network");
    }
}
