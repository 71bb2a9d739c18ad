//! Advises busy requesters and repliers of an ephemeral room to move to the node that leads its shard. Once all of them
//! are there, a request crosses no link between nodes.
//!
//! The leader does nothing for these messages that another node could not do. It serves as the meeting place because all
//! nodes agree on it, it is alive, and the leaderships are spread over the nodes.

use std::time::Duration;

use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::{Heartbeat, subscribe_response};
use unibus_raft_store::env::{Env, Instant, InstantOf, now};

use super::Subscription;
use super::stream::to_subscribe_response;

/// Number of delivered messages after which a subscription looks for a better node, and again after each further such
/// number. A program that sends only a few requests would not regain the cost of another connection.
const MESSAGES_PER_CHECK: u32 = 8;
/// Time after which the same node is considered again. A subscriber that has stayed may be unable to reach it.
const ADVICE_INTERVAL: Duration = Duration::from_secs(5);

/// The state that paces the advice of one subscription.
pub(super) struct Advice<E: Env> {
    messages_since_check: u32,
    /// The leader that was considered last, and the time of that.
    last_considered: Option<(NodeId, InstantOf<E>)>,
}

impl<E: Env> Advice<E> {
    pub fn new() -> Self {
        Self { messages_since_check: 0, last_considered: None }
    }
}

impl<E: Env> Subscription<E> {
    /// Counts delivered messages of an ephemeral room in `shard`, and queues the advice to move if it is due.
    pub(super) fn advise_after(&mut self, messages: u32, shard: GroupId) {
        if self.selector.is_none() || self.single_room.is_none() {
            return;
        }
        let advice = &mut self.advice;
        advice.messages_since_check += messages;
        if advice.messages_since_check < MESSAGES_PER_CHECK {
            return;
        }
        advice.messages_since_check = 0;

        let shards = self.service.shards();
        let leader = shards.group(shard).ok().and_then(|replica| replica.leader());
        let Some(leader) = leader.filter(|leader| *leader != shards.node()) else { return };
        if advice.last_considered.is_some_and(|(node, at)| node == leader && at.elapsed() < ADVICE_INTERVAL) {
            return;
        }
        advice.last_considered = Some((leader, now::<E>()));

        if self.service.inner.ephemeral.may_gather_requests_at(leader) {
            let heartbeat = Heartbeat { request_node: leader.0, ..Heartbeat::default() };
            self.pending_responses.push_back(to_subscribe_response(subscribe_response::Item::Heartbeat(heartbeat)));
        }
    }
}
