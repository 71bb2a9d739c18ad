//! The network state that all groups of a node share.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::id::NodeId;
use unibus_proto::peer::stream_open::Purpose;

use super::delays::DelayDetector;
use super::heartbeats::Outboxes;
use super::progress::LinkMeters;
use crate::distance;
use crate::env::{Clock, Env, Lane};
use crate::identity::Identity;
use crate::pace::RateLimiter;
use crate::store::RaftTiming;
use crate::stream::{EagerDuplex, StreamError, open_eagerly};
use crate::types::Member;

/// Opens streams to peers, and holds the network state that all groups of a node share.
pub(crate) struct Transport<E: Env> {
    pub env: E,
    pub identity: Identity,
    pub timing: RaftTiming,
    /// Limits the rate of all snapshots that this node sends.
    pub(super) rate_limiter: RateLimiter<E>,
    pub(super) delays: Arc<DelayDetector<E>>,
    pub(super) heartbeats: Outboxes<E>,
    pub(super) meters: Arc<LinkMeters<E>>,
}

impl<E: Env> Transport<E> {
    /// Creates the network state that a node's groups share. `snapshot_bytes_per_second` limits all outgoing snapshots
    /// together. No stream is opened yet.
    pub fn new(env: E, identity: Identity, timing: RaftTiming, snapshot_bytes_per_second: u64) -> Self {
        // After two heartbeats, a follower may stand for election.
        let delays = Arc::new(DelayDetector::new(env.clock().now_ms(), 2 * timing.heartbeat));
        let rate_limiter = RateLimiter::new(snapshot_bytes_per_second);
        Self { env, identity, timing, rate_limiter, delays, heartbeats: Outboxes::default(), meters: Arc::default() }
    }

    /// The measured round trip to a peer.
    pub fn round_trip(&self, peer: NodeId) -> Duration {
        distance::round_trip(&self.env, peer)
    }

    /// Returns the time to add to timeouts for `peer`, to allow for its round-trip time.
    pub fn allowance(&self, peer: NodeId) -> Duration {
        distance::allowance(self.round_trip(peer))
    }

    /// Opens a stream without waiting for the peer to accept it, so that the first request can be sent at once.
    pub(super) async fn open(
        &self,
        (peer, member): (NodeId, Member),
        purpose: Purpose,
        lane: Lane,
    ) -> Result<EagerDuplex<E>, StreamError> {
        open_eagerly(&self.env, &self.identity, (peer, Some(member.directory)), purpose, lane).await
    }

    /// Waits for the answer to a small request. Times out after the length of a leader's lease plus the allowance for
    /// the peer's round-trip time.
    pub(super) async fn with_request_timeout<T>(
        &self,
        peer: NodeId,
        request: impl Future<Output = Result<T, String>> + Send,
    ) -> Result<T, String> {
        let local = self.timing.election_max;
        let answer = distance::peer_timeout(&self.env, peer, local, request).await;
        answer.ok_or_else(|| format!("no answer within {} ms", (local + self.allowance(peer)).as_millis()))?
    }
}
