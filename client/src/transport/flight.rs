//! Limits the bytes that a transfer keeps in flight. The limit is enough to saturate the network path and little more,
//! because queued bytes delay other callers' small messages.

use std::time::Duration;

use unibus_proto::limits::REQUEST_BYTES_TARGET;

use crate::transport::link::LONG_ROUND_TRIP;

/// The lower bound of the adaptive limit on bytes that are sent but not yet acknowledged. It fits two full requests
/// with their overhead, so that one can travel while a node stores the other.
const IN_FLIGHT_BYTES_MIN: usize = 5 * REQUEST_BYTES_TARGET / 2;
/// The upper bound of the adaptive limit on bytes that are sent but not yet acknowledged. It equals a connection's
/// flow-control window, and allows 220 Mbit/s at a round trip of 300 ms.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// The extra latency that is tolerated as jitter of disks and schedulers, before a slow answer counts as a sign of
/// queueing in the network.
const LATENCY_JITTER: Duration = Duration::from_millis(50);

/// An adaptive limit of the bytes in flight. It is the measured throughput times twice the shortest latency, so it
/// doubles with each round trip until requests begin to queue.
#[derive(Debug)]
pub(crate) struct FlightLimit {
    bytes: usize,
    latency_min: Option<Duration>,
}

impl Default for FlightLimit {
    fn default() -> Self {
        Self { bytes: IN_FLIGHT_BYTES_MIN, latency_min: None }
    }
}

impl FlightLimit {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the node is far away: even the fastest answer took at least [`LONG_ROUND_TRIP`].
    pub fn is_long_path(&self) -> bool {
        self.latency_min.is_some_and(|latency| latency >= LONG_ROUND_TRIP)
    }

    /// Adjusts the limit to the latency of a request. `in_flight` is the number of unanswered bytes when the request
    /// was sent, including its own.
    pub fn note_answer(&mut self, in_flight: usize, latency: Duration) {
        let latency_min = self.latency_min.map_or(latency, |known| known.min(latency));
        self.latency_min = Some(latency_min);
        let target = 2 * latency_min + LATENCY_JITTER;
        let fitting = (in_flight as f64 * target.div_duration_f64(latency)) as usize;
        // A prompt answer with little in flight shows only that the caller had little to send.
        let bytes = if latency <= target { fitting.max(self.bytes) } else { fitting };
        self.bytes = bytes.clamp(IN_FLIGHT_BYTES_MIN, IN_FLIGHT_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn a_transfer_fills_the_path_and_queues_little() {
        const REQUESTS: u32 = 400;
        for (mbit, round_trip_ms) in [(1.0, 30), (3.0, 600), (20.0, 50), (100.0, 230), (1_000.0, 2)] {
            let each = Duration::from_secs_f64(8.0 * REQUEST_BYTES_TARGET as f64 / (mbit * 1e6));
            let round_trip = Duration::from_millis(round_trip_ms);
            let mut limit = FlightLimit::default();
            let mut sent = VecDeque::new();
            let mut now = Duration::ZERO;
            let mut line_free_at = Duration::ZERO;
            for _ in 0..REQUESTS {
                while (sent.len() + 1) * REQUEST_BYTES_TARGET <= limit.bytes() {
                    line_free_at = line_free_at.max(now) + each;
                    sent.push_back((now, line_free_at + round_trip, (sent.len() + 1) * REQUEST_BYTES_TARGET));
                }
                let (sent_at, answered_at, in_flight) = sent.pop_front().expect("a request is in flight");
                now = answered_at;
                limit.note_answer(in_flight, now - sent_at);
                assert!(
                    now - sent_at <= 3 * (each + round_trip) + LATENCY_JITTER,
                    "{mbit} Mbit/s: {:?}",
                    now - sent_at
                );
            }
            assert!((REQUESTS * each).div_duration_f64(now) > 0.85, "{mbit} Mbit/s: {now:?}");
        }
    }
}
