//! The state that the networks of all groups of a node share.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::id::NodeId;
use unibus_proto::peer::stream_open::Purpose;

use super::delays::Delays;
use super::heartbeats::Outboxes;
use super::progress::LinkMeters;
use crate::distance;
use crate::env::{Clock, Env, Lane};
use crate::identity::Identity;
use crate::pace::Pace;
use crate::store::RaftTiming;
use crate::stream::{EagerDuplex, StreamError, open_eagerly};
use crate::types::Member;

/// A node's access to its peers.
pub(crate) struct Transport<E: Env> {
    pub env: E,
    pub identity: Identity,
    pub timing: RaftTiming,
    /// Limits the rate of all snapshots that this node sends.
    pub(super) pace: Pace<E>,
    pub(super) delays: Arc<Delays<E>>,
    pub(super) heartbeats: Outboxes<E>,
    pub(super) meters: Arc<LinkMeters<E>>,
}

impl<E: Env> Transport<E> {
    /// Creates it without opening any stream.
    pub fn new(env: E, identity: Identity, timing: RaftTiming, snapshot_bytes_per_second: u64) -> Self {
        // After two heartbeats, a follower may stand for election.
        let delays = Arc::new(Delays::new(env.clock().now_ms(), 2 * timing.heartbeat));
        let pace = Pace::new(snapshot_bytes_per_second);
        Self { env, identity, timing, pace, delays, heartbeats: Outboxes::default(), meters: Arc::default() }
    }

    /// The measured round trip to a peer.
    pub fn round_trip(&self, peer: NodeId) -> Duration {
        distance::round_trip(&self.env, peer)
    }

    /// The time to add to timeouts for a peer.
    pub fn allowance(&self, peer: NodeId) -> Duration {
        distance::allowance(self.round_trip(peer))
    }

    /// Opens a stream on which requests may be sent at once.
    pub(super) async fn open(
        &self,
        (peer, member): (NodeId, Member),
        purpose: Purpose,
        lane: Lane,
    ) -> Result<EagerDuplex<E>, StreamError> {
        open_eagerly(&self.env, &self.identity, (peer, Some(member.directory)), purpose, lane).await
    }

    /// Waits for the answer to a small request, for as long as a leader's lease lasts at the peer's distance.
    pub(super) async fn answered<T>(
        &self,
        peer: NodeId,
        request: impl Future<Output = Result<T, String>> + Send,
    ) -> Result<T, String> {
        let local = self.timing.election_max;
        let answer = distance::peer_timeout(&self.env, peer, local, request).await;
        answer.ok_or_else(|| format!("no answer within {} ms", (local + self.allowance(peer)).as_millis()))?
    }
}
