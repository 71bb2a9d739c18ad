//! Detects append requests that a slow link has delayed. Such a link keeps delivering old requests for seconds. The
//! leader has long given up on them, but each would count as a sign of life and keep the followers from electing
//! another leader.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::id::NodeId;

use crate::env::{Env, Instant, InstantOf, now};
use crate::meter::Meter;

/// Maximum plausible network delay. No path holds a datagram for longer, so a larger value means that a clock was
/// changed.
const PLAUSIBLE_DELAY_MAX: Duration = Duration::from_secs(10);

/// Throughput in bytes per second from which a link counts as busy rather than slow. Requests that queue on a busy link
/// are not refused as late.
const BUSY_LINK_BYTES_PER_SECOND: u64 = 256 << 10;

/// Measures how much longer than usual each peer's requests take to arrive. The nodes' clocks need not agree.
pub(crate) struct DelayDetector<E: Env> {
    started_at: InstantOf<E>,
    started_ms: u64,
    /// Maximum delay beyond the usual transit time. A request that arrives later is refused.
    tolerated_delay: Duration,
    peers: Mutex<BTreeMap<NodeId, PeerDelay<InstantOf<E>>>>,
}

/// Tracks how long one peer's requests usually take to arrive. The usual time is the smallest difference in ms between
/// arrival and sending, over the current and the previous measuring period. Older periods are dropped, since clocks
/// drift or stop in a suspended machine, and a link may stay slow.
struct PeerDelay<I> {
    period_start: I,
    period_min_ms: i64,
    previous_period_min_ms: i64,
    throughput: Meter<I>,
    /// Arrival time of the last request that was not late.
    last_on_time_at: I,
}

impl<E: Env> DelayDetector<E> {
    /// Creates the detector. `now_ms` is the current wall-clock time. A request counts as late if it takes
    /// `tolerated_delay` longer than usual.
    pub fn new(now_ms: u64, tolerated_delay: Duration) -> Self {
        Self { started_at: now::<E>(), started_ms: now_ms, tolerated_delay, peers: Mutex::default() }
    }

    /// Returns the timestamp in ms for an outgoing request. It starts from the wall clock, so it continues after a
    /// restart, but it does not jump when that clock is changed.
    pub fn timestamp_ms(&self) -> u64 {
        self.started_ms + self.started_at.elapsed().as_millis() as u64
    }

    /// Records a request of `bytes` bytes that has just arrived from `peer`. Returns a reason to refuse it if it is too
    /// late. Requests from older versions have no `sent_ms` and are never refused.
    pub fn refusal_if_late(
        &self,
        peer: NodeId,
        sent_ms: Option<u64>,
        bytes: usize,
        allowance: Duration,
    ) -> Option<String> {
        let took = (self.timestamp_ms() as i64).saturating_sub_unsigned(sent_ms?);
        // While delayed requests arrive, each is later than the one before, within one period by more than is
        // allowed.
        let tolerated_delay = self.tolerated_delay + allowance;
        let period = 2 * tolerated_delay;
        let mut peers = self.peers.lock();
        let new = || PeerDelay {
            period_start: now::<E>(),
            period_min_ms: took,
            previous_period_min_ms: took,
            throughput: Meter::default(),
            last_on_time_at: now::<E>(),
        };
        let usual = peers.entry(peer).or_insert_with(new);
        usual.throughput.add(bytes as u64);
        let age = usual.period_start.elapsed();
        if age >= period {
            let previous_period_min_ms = if age < 2 * period { usual.period_min_ms } else { took };
            (usual.period_start, usual.period_min_ms, usual.previous_period_min_ms) =
                (now::<E>(), took, previous_period_min_ms);
        }
        usual.period_min_ms = usual.period_min_ms.min(took);
        let late = took.saturating_sub(usual.period_min_ms.min(usual.previous_period_min_ms));
        if late > PLAUSIBLE_DELAY_MAX.as_millis() as i64 {
            (usual.period_min_ms, usual.previous_period_min_ms) = (took, took);
            return None;
        }
        let late = Duration::from_millis(late.max(0) as u64);
        if late <= tolerated_delay {
            usual.last_on_time_at = now::<E>();
            return None;
        }
        (usual.throughput.rate(late) < BUSY_LINK_BYTES_PER_SECOND)
            .then(|| format!("the message arrived {} ms late", late.as_millis()))
    }

    /// Returns whether any request from `peer` has recently arrived on time. If so, the link works, and the peer's late
    /// log entries were merely queued behind other entries, which heartbeats overtake.
    pub fn peer_was_recently_on_time(&self, peer: NodeId, allowance: Duration) -> bool {
        self.peers
            .lock()
            .get(&peer)
            .is_some_and(|usual| usual.last_on_time_at.elapsed() <= self.tolerated_delay + allowance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::sleep;
    use crate::testing::TestEnv;

    const PEER: NodeId = NodeId(2);

    /// Takes requests with the times, in ms, at which a peer sent them and at which they arrived. Returns
    /// which are refused.
    async fn refused(requests: &[(u64, u64)]) -> Vec<bool> {
        let delays = DelayDetector::<TestEnv>::new(0, Duration::from_millis(500));
        let mut refused = Vec::new();
        for &(sent, comes) in requests {
            sleep::<TestEnv>(Duration::from_millis(comes).saturating_sub(delays.started_at.elapsed())).await;
            refused.push(delays.refusal_if_late(PEER, Some(sent), 1_000, Duration::ZERO).is_some());
        }
        refused
    }

    #[tokio::test(start_paused = true)]
    async fn p11_what_a_slow_link_kept_back_is_refused() {
        let requests = [(7_000, 10), (7_010, 20), (7_020, 500), (7_030, 600), (7_040, 1_550), (10_000, 1_600)];
        assert_eq!(refused(&requests).await, [false, false, false, true, true, false]);
    }

    /// For example when a follower catches up over 10 Mbit/s, with small heartbeats in between.
    #[tokio::test(start_paused = true)]
    async fn p11_what_waits_for_its_turn_on_a_busy_link_is_not_refused() {
        let delays = DelayDetector::<TestEnv>::new(0, Duration::from_millis(500));
        for sent in 0..20 {
            sleep::<TestEnv>(Duration::from_millis(800)).await;
            assert_eq!(delays.refusal_if_late(PEER, Some(delays.timestamp_ms()), 50, Duration::ZERO), None);
            let sent_ms = delays.timestamp_ms().saturating_sub(3_200);
            assert_eq!(delays.refusal_if_late(PEER, Some(sent_ms), 1 << 20, Duration::ZERO), None, "request {sent}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_that_stays_slow_becomes_usual() {
        let takes = |tenth| if tenth == 0 { 1 } else { 900 };
        let requests: Vec<_> = (0..50).map(|tenth| (100 * tenth, 100 * tenth + takes(tenth))).collect();
        let refused = refused(&requests).await;
        assert_eq!(refused.iter().position(|refused| *refused), Some(1));
        assert_eq!(refused.iter().rposition(|refused| *refused), Some(11));
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_was_set_is_no_delay() {
        assert_eq!(refused(&[(3_600_000, 10), (20, 30), (520, 530), (530, 1_200)]).await, [false, false, false, true]);
        assert_eq!(refused(&[(20, 30), (3_600_000, 40), (3_600_100, 140)]).await, [false, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_was_suspended_is_heard_again_at_once() {
        assert_eq!(refused(&[(0, 1), (1_000, 3_100), (1_010, 3_110)]).await, [false, false, false]);
        assert_eq!(refused(&[(0, 1), (u64::MAX, 2), (0, 3)]).await, [false, false, false], "nonsense breaks nothing");
    }

    #[tokio::test(start_paused = true)]
    async fn p14_an_earlier_version_says_no_time_and_is_never_late() {
        let delays = DelayDetector::<TestEnv>::new(0, Duration::ZERO);
        for _ in 0..3 {
            sleep::<TestEnv>(Duration::from_secs(1)).await;
            assert_eq!(delays.refusal_if_late(PEER, None, 0, Duration::ZERO), None);
        }
    }
}
