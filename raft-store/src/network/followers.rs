//! Confirms that the other voters still follow this leader. Each of them gets an empty append, and an answer
//! counts for that request alone: a voter that accepts it had granted no other vote since the question was
//! asked (Ongaro, Consensus: Bridging Theory and Practice, section 6.4).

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

/// The leader's own requests to the other members of its group, besides those of openraft.
pub(crate) struct Followers<E: Env> {
    peers: Arc<GroupPeers<E>>,
    /// The callers that wait for each other voter. Few questions are in flight, however many reads there are.
    voters: Mutex<BTreeMap<NodeId, Arc<Rounds<Caller>>>>,
    /// The vote under which this node has begun to hand the leadership over.
    handed_over: Mutex<Option<Vote>>,
}

/// A caller that asks all voters.
struct Caller {
    /// The vote that the voters should follow.
    vote: Vote,
    /// Gets the vote of each voter; `None` if it did not answer.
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
        Self { peers, voters: Mutex::default(), handed_over: Mutex::default() }
    }

    /// Confirms nothing more under this vote: its leader hands over, proposes nothing and sends no heartbeats, so
    /// that somebody else is elected even if the request to take over is lost.
    pub fn hand_over(&self, vote: Vote) {
        *self.handed_over.lock() = Some(vote);
    }

    /// Confirms that a majority of the voters followed this node under `vote` at some time after the call.
    /// While the membership changes, this takes a majority of both sets of voters. The error names the new
    /// leader, if a voter knows it. A `follower` that has confirmed it already counts without being asked.
    pub async fn confirm(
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
        let is_handed_over = *self.handed_over.lock() == Some(vote);
        if self.is_silent() || is_handed_over {
            // Even an empty append would keep them from electing another leader.
            return Err(None);
        }

        let others = membership.nodes().filter(|(node, _)| **node != own && sets.iter().any(|set| set.contains(node)));
        let others: Vec<(NodeId, Member)> = others.map(|(node, member)| (*node, *member)).collect();
        let (to, mut answers) = mpsc::channel(others.len().max(1));
        for (node, member) in others {
            self.ask(node, member, Caller { vote, answers: to.clone() });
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

    /// Adds the caller to the next round of questions to a voter.
    fn ask(self: &Arc<Self>, node: NodeId, member: Member, caller: Caller) {
        let voter = self.voters.lock().entry(node).or_default().clone();
        if !voter.join(caller) {
            return;
        }
        let followers = self.clone();
        spawn::<E>(async move {
            let round_trip = || followers.peers.transport.round_trip(node);
            let round = |callers| followers.clone().round((node, member), callers);
            voter.run::<E, _>(round_trip, |caller| !caller.answers.is_closed(), round).await;
        });
    }

    async fn round(self: Arc<Self>, (node, member): (NodeId, Member), callers: Vec<Caller>) {
        // All callers ask for this node. If it was elected again meanwhile, the older ones have to ask again.
        let Some(vote) = callers.iter().map(|caller| caller.vote).max_by_key(|vote| vote.leader_id) else { return };
        let holds = self.vote_of((node, member), vote).await;
        for caller in callers {
            // The channel has room for one answer of each voter.
            let _ = caller.answers.try_send((node, holds));
        }
    }

    /// Sends an empty append under `vote`, and returns the vote that the voter holds after it.
    async fn vote_of(&self, (node, member): (NodeId, Member), vote: Vote) -> Option<Vote> {
        let sent_ms = Some(self.peers.transport.delays.stamp());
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
