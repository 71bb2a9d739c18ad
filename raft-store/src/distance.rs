//! Scales timeouts and pipeline depths with the measured round-trip time to a peer. This affects only liveness and
//! speed.

use std::time::Duration;

use unibus_proto::id::NodeId;

use crate::env::{Env, Instant, Net, now, timeout};

/// Number of round trips added to a timeout: one for the request, and three to notice and resend a lost packet.
const TIMEOUT_ROUND_TRIPS: u32 = 4;
/// Cap on the measured round-trip time. A longer time is caused by queueing, not by distance.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The maximum time that is added to a timeout to allow for a distant peer's round-trip time; see [`allowance`].
pub const ALLOWANCE_MAX: Duration = ROUND_TRIP_MAX.saturating_mul(TIMEOUT_ROUND_TRIPS);
/// Round-trip time up to which a peer counts as local. For local peers, few large requests are faster than a deep
/// pipeline.
const LOCAL_ROUND_TRIP_MAX: Duration = Duration::from_millis(5);
/// A distant peer may have one more request in flight for each multiple of this duration by which its round-trip time
/// exceeds that of a local peer.
const ROUND_TRIP_PER_EXTRA_REQUEST: Duration = Duration::from_millis(2);

/// Returns the measured round-trip time to a peer, capped at 500 ms, or zero if it is not known yet.
pub fn round_trip<E: Env>(env: &E, peer: NodeId) -> Duration {
    env.net().path(peer).map_or(Duration::ZERO, |path| path.round_trip.min(ROUND_TRIP_MAX))
}

/// Returns the extra time to add to a timeout, which was chosen for a local network, when the peer has this round-trip
/// time.
pub fn allowance(round_trip: Duration) -> Duration {
    round_trip * TIMEOUT_ROUND_TRIPS
}

/// Returns the number of additional requests that may be in flight to a peer with this round-trip time, beyond the
/// limit for a peer on the local network.
pub fn extra_depth(round_trip: Duration) -> usize {
    (round_trip.saturating_sub(LOCAL_ROUND_TRIP_MAX).as_micros() / ROUND_TRIP_PER_EXTRA_REQUEST.as_micros()) as usize
}

/// Runs `future` with a timeout of `local` plus the [`allowance`] for the peer's round-trip time, which may become
/// known while the future runs. Returns `None` on timeout.
pub async fn peer_timeout<E: Env, T>(
    env: &E,
    peer: NodeId,
    local: Duration,
    future: impl Future<Output = T> + Send,
) -> Option<T> {
    let began = now::<E>();
    let mut future = Box::pin(future);
    let mut remaining = local;
    while !remaining.is_zero() {
        if let Some(done) = timeout::<E, _>(remaining, future.as_mut()).await {
            return Some(done);
        }
        remaining = (local + allowance(round_trip(env, peer))).saturating_sub(began.elapsed());
    }
    None
}
