//! Confirms that the other voters still follow this leader, as a linearizable read requires. Each voter gets an empty
//! append request, and its answer counts only for that request. A voter that accepts the request has not voted for
//! another leader since the read began (Ongaro, Consensus: Bridging Theory and Practice, section 6.4).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use openraft::raft::AppendError;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use unibus_proto::id::NodeId;
use unibus_proto::peer;
use unibus_proto::peer::raft_request::Request;

use super::message::decode_append_response;
use super::{GroupPeers, LazyFollowers};
use crate::codec::encode_vote;
use crate::env::{Env, spawn};
use crate::rounds::Rounds;
use crate::types::{Member, StoredMembership, Vote};

/// A leader's handle for asking its followers directly, without openraft, to confirm that it still leads the group.
pub(crate) struct Followers<E: Env> {
    peers: Arc<GroupPeers<E>>,
    /// For each other voter, the reads that wait for that voter to confirm this node's leadership. Waiting reads share
    /// one request, so few requests are in flight however many reads there are.
    waiters_by_voter: Mutex<BTreeMap<NodeId, Arc<Rounds<ConfirmationWaiter>>>>,
    /// This node's vote when it last began a leadership transfer.
    vote_at_leadership_transfer: Mutex<Option<Vote>>,
}

/// A caller that waits for the voters to confirm this node's leadership.
struct ConfirmationWaiter {
    /// The leader's vote, which the voters are asked to confirm.
    vote: Vote,
    /// Receives each voter's current vote, or `None` for a voter that did not answer.
    answers: mpsc::Sender<(NodeId, Option<Vote>)>,
}

impl<E: Env> Deref for Followers<E> {
    type Target = LazyFollowers;

    fn deref(&self) -> &LazyFollowers {
        &self.peers.lazy_followers
    }
}

impl<E: Env> Followers<E> {
    pub(super) fn new(peers: Arc<GroupPeers<E>>) -> Self {
        Self { peers, waiters_by_voter: Mutex::default(), vote_at_leadership_transfer: Mutex::default() }
    }

    /// Records that a leadership transfer has begun, and stops confirming the leadership of `vote`. The leader then
    /// sends nothing, so another node is elected even if the transfer request is lost.
    pub fn record_leadership_transfer(&self, vote: Vote) {
        *self.vote_at_leadership_transfer.lock() = Some(vote);
    }

    /// Confirms that a majority of the voters followed this node under `vote` at some time after the call began. During
    /// a joint membership, this needs a majority of both sets of voters. `follower` has already confirmed, and counts
    /// without being asked. The error is the new leader, if a voter knows it.
    pub async fn confirm_leadership(
        self: &Arc<Self>,
        vote: Vote,
        membership: &StoredMembership,
        follower: Option<NodeId>,
    ) -> Result<(), Option<NodeId>> {
        let own = self.peers.transport.identity.node;
        let sets = membership.get_joint_config();
        let mut following = BTreeSet::from([own]);
        following.extend(follower);
        if is_majority(sets, &following) {
            return Ok(());
        }
        let is_handed_over = *self.vote_at_leadership_transfer.lock() == Some(vote);
        if self.is_silent() || is_handed_over {
            // Even an empty append would keep them from electing another leader.
            return Err(None);
        }

        let others = membership.nodes().filter(|(node, _)| **node != own && sets.iter().any(|set| set.contains(node)));
        let others: Vec<(NodeId, Member)> = others.map(|(node, member)| (*node, *member)).collect();
        let (to, mut answers) = mpsc::channel(others.len().max(1));
        for (node, member) in others {
            self.request_confirmation(node, member, ConfirmationWaiter { vote, answers: to.clone() });
        }
        drop(to);

        while let Some((node, holds)) = answers.recv().await {
            match holds {
                Some(holds) if holds == vote => following.insert(node),
                Some(other) => return Err(Some(other.leader_id.node_id).filter(|_| other.committed)),
                None => continue,
            };
            if is_majority(sets, &following) {
                return Ok(());
            }
        }
        Err(None)
    }

    /// Adds `caller` to the next round of confirmation requests to the voter `node`.
    fn request_confirmation(self: &Arc<Self>, node: NodeId, member: Member, caller: ConfirmationWaiter) {
        let voter = self.waiters_by_voter.lock().entry(node).or_default().clone();
        if !voter.join(caller) {
            return;
        }
        let followers = self.clone();
        spawn::<E>(async move {
            let round_trip = || followers.peers.transport.round_trip(node);
            let round = |callers| followers.clone().run_confirmation_round((node, member), callers);
            voter.run::<E, _>(round_trip, |caller| !caller.answers.is_closed(), round).await;
        });
    }

    async fn run_confirmation_round(
        self: Arc<Self>,
        (node, member): (NodeId, Member),
        callers: Vec<ConfirmationWaiter>,
    ) {
        // All callers ask for this node. If it was elected again meanwhile, the older ones have to ask again.
        let Some(vote) = callers.iter().map(|caller| caller.vote).max_by_key(|vote| vote.leader_id) else { return };
        let holds = self.query_vote((node, member), vote).await;
        for caller in callers {
            // The channel has room for one answer of each voter.
            let _ = caller.answers.try_send((node, holds));
        }
    }

    /// Sends a voter an empty append request under `vote`. Returns the vote that the voter then holds, or `None` if it
    /// does not answer.
    async fn query_vote(&self, (node, member): (NodeId, Member), vote: Vote) -> Option<Vote> {
        let sent_ms = Some(self.peers.transport.delays.timestamp_ms());
        let append = peer::AppendRequest { vote: Some(encode_vote(&vote)), sent_ms, ..peer::AppendRequest::default() };
        let answer = self.peers.call((node, member), Request::Append(append)).await;
        match answer.and_then(|answer| decode_append_response::<E>(answer, None, None)) {
            Ok(Err(AppendError::HigherVote(higher))) => Some(higher),
            Ok(_) => Some(vote),
            Err(why) => {
                tracing::debug!(%node, why, "a voter did not confirm its leader");
                None
            }
        }
    }
}

fn is_majority(sets: &[BTreeSet<NodeId>], nodes: &BTreeSet<NodeId>) -> bool {
    sets.iter().all(|set| 2 * set.intersection(nodes).count() > set.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn while_the_membership_changes_both_sets_of_voters_decide() {
        let nodes = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        assert!(is_majority(&[nodes(&[1])], &nodes(&[1])));
        assert!(!is_majority(&[nodes(&[1, 2])], &nodes(&[1])));
        assert!(is_majority(&[nodes(&[1, 2, 3])], &nodes(&[1, 3])));
        assert!(!is_majority(&[nodes(&[2, 3])], &nodes(&[1, 3])), "a leader that leaves does not count");
        let joint = [nodes(&[1, 2, 3]), nodes(&[1, 4, 5])];
        assert!(!is_majority(&joint, &nodes(&[1, 2])));
        assert!(is_majority(&joint, &nodes(&[1, 2, 5])));
    }
}
