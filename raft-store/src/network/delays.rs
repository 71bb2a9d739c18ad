//! Detection of appends that were delayed on a slow link. Such a link delivers for seconds what was sent
//! before it became slow. The leader has long given these requests up, but each of them would count as a sign
//! of life and keep the followers from electing another leader.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::id::NodeId;

use crate::env::{Env, Instant, InstantOf, now};
use crate::meter::Meter;

/// Largest believable delay. No path holds a datagram for longer, so a larger difference means that a clock
/// was set.
const ON_THE_WAY_MAX: Duration = Duration::from_secs(10);

/// Bytes per second from which on a link counts as busy and not slow; what waits for its turn there is not
/// late.
const BUSY_BYTES: u64 = 256 << 10;

/// Measures how long requests from the other nodes take, compared with their usual time. The clocks need not
/// agree.
pub(crate) struct Delays<E: Env> {
    began: InstantOf<E>,
    began_ms: u64,
    /// Delay beyond the usual time from which on a request is refused.
    patience: Duration,
    peers: Mutex<BTreeMap<NodeId, PeerDelay<InstantOf<E>>>>,
}

/// Differences between a peer's clock and ours, in ms: the smallest of the current period and of the last
/// one. Older ones do not count, since clocks drift and stand still in a suspended machine, and a link may
/// stay slow.
struct PeerDelay<I> {
    since: I,
    least: i64,
    before: i64,
    received: Meter<I>,
    /// Arrival of the last request that was not late.
    punctual: I,
}

impl<E: Env> Delays<E> {
    /// Creates it for a node that starts at `now_ms` of the wall clock.
    pub fn new(now_ms: u64, patience: Duration) -> Self {
        Self { began: now::<E>(), began_ms: now_ms, patience, peers: Mutex::default() }
    }

    /// The sending time that goes into a request, in ms. It continues after a restart, and does not jump when
    /// the clock is set.
    pub fn stamp(&self) -> u64 {
        self.began_ms + self.began.elapsed().as_millis() as u64
    }

    /// Refuses a request of `bytes` bytes that has just arrived from `peer` too late, with the reason.
    /// Requests of an earlier version carry no sending time and are never refused.
    pub fn refuses(&self, peer: NodeId, sent_ms: Option<u64>, bytes: usize, allowance: Duration) -> Option<String> {
        let took = (self.stamp() as i64).saturating_sub_unsigned(sent_ms?);
        // While delayed requests arrive, each is later than the one before, within one period by more than is
        // allowed.
        let patience = self.patience + allowance;
        let period = 2 * patience;
        let mut peers = self.peers.lock();
        let new = || PeerDelay {
            since: now::<E>(),
            least: took,
            before: took,
            received: Meter::default(),
            punctual: now::<E>(),
        };
        let usual = peers.entry(peer).or_insert_with(new);
        usual.received.add(bytes as u64);
        let age = usual.since.elapsed();
        if age >= period {
            let before = if age < 2 * period { usual.least } else { took };
            (usual.since, usual.least, usual.before) = (now::<E>(), took, before);
        }
        usual.least = usual.least.min(took);
        let late = took.saturating_sub(usual.least.min(usual.before));
        if late > ON_THE_WAY_MAX.as_millis() as i64 {
            (usual.least, usual.before) = (took, took);
            return None;
        }
        let late = Duration::from_millis(late.max(0) as u64);
        if late <= patience {
            usual.punctual = now::<E>();
            return None;
        }
        (usual.received.rate(late) < BUSY_BYTES).then(|| format!("the message arrived {} ms late", late.as_millis()))
    }

    /// True if requests of `peer` have recently arrived in time. Its late entries have then only waited behind other
    /// entries, which heartbeats pass.
    pub fn is_punctual(&self, peer: NodeId, allowance: Duration) -> bool {
        self.peers.lock().get(&peer).is_some_and(|usual| usual.punctual.elapsed() <= self.patience + allowance)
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
        let delays = Delays::<TestEnv>::new(0, Duration::from_millis(500));
        let mut refused = Vec::new();
        for &(sent, comes) in requests {
            sleep::<TestEnv>(Duration::from_millis(comes).saturating_sub(delays.began.elapsed())).await;
            refused.push(delays.refuses(PEER, Some(sent), 1_000, Duration::ZERO).is_some());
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
        let delays = Delays::<TestEnv>::new(0, Duration::from_millis(500));
        for sent in 0..20 {
            sleep::<TestEnv>(Duration::from_millis(800)).await;
            assert_eq!(delays.refuses(PEER, Some(delays.stamp()), 50, Duration::ZERO), None);
            let sent_ms = delays.stamp().saturating_sub(3_200);
            assert_eq!(delays.refuses(PEER, Some(sent_ms), 1 << 20, Duration::ZERO), None, "request {sent}");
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
        let delays = Delays::<TestEnv>::new(0, Duration::ZERO);
        for _ in 0..3 {
            sleep::<TestEnv>(Duration::from_secs(1)).await;
            assert_eq!(delays.refuses(PEER, None, 0, Duration::ZERO), None);
        }
    }
}
