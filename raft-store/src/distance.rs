//! Timeouts and pipeline depths that follow the measured round trip. They affect only liveness and speed.

use std::time::Duration;

use unibus_proto::id::NodeId;

use crate::env::{Env, Instant, Net, now, timeout};

/// Round trips that are added to a timeout: one for the request, and three to notice and resend a lost packet.
const ALLOWED_ROUND_TRIPS: u32 = 4;
/// Longest round trip that limits follow. Anything longer comes from a queue, not from distance.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The largest [`allowance`].
pub const ALLOWANCE_MAX: Duration = ROUND_TRIP_MAX.saturating_mul(ALLOWED_ROUND_TRIPS);
/// Round trip up to which nodes count as local. There, fewer and larger requests are faster than a deep pipeline.
const LOCAL: Duration = Duration::from_millis(5);
/// A deep pipeline has room for one request per this interval.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);

/// The round trip to a peer; zero while it is unknown.
pub fn round_trip<E: Env>(env: &E, peer: NodeId) -> Duration {
    env.net().path(peer).map_or(Duration::ZERO, |path| path.round_trip.min(ROUND_TRIP_MAX))
}

/// The time to add to a timeout that suits a local network.
pub fn allowance(round_trip: Duration) -> Duration {
    round_trip * ALLOWED_ROUND_TRIPS
}

/// The number of requests in flight to add to a pipeline that suits a local network.
pub fn extra_depth(round_trip: Duration) -> usize {
    (round_trip.saturating_sub(LOCAL).as_micros() / REQUEST_INTERVAL.as_micros()) as usize
}

/// Runs `future` for at most `local` plus the [`allowance`] for a peer; `None` if the time ran out. The round trip
/// may become known while the future runs.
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
