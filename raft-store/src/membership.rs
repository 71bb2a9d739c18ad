//! The membership of a Raft group, and changes to it in single compare-and-swap steps.
//!
//! openraft changes the voters through a joint membership, which takes two log entries. A crash between the two leaves
//! the joint membership, which is valid but must be ended ([`MembershipStep::FinishJoint`]). Each step names the
//! membership for which it was planned, and is refused if the membership has changed since.

use std::collections::{BTreeMap, BTreeSet};

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Precondition};
use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::peer;

use crate::codec::{self, CodecError};
use crate::env::{Env, WatchReceiver};
use crate::group::{Group, known_leader_of};
use crate::types::{LogId, Member, StoredMembership};

/// The membership of a group, as its leader knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMembership {
    /// The log id of the entry that set this membership, or `None` before the group is formed.
    pub at: Option<LogId>,
    /// One set of voters, or two sets during a joint membership: the old voters and the new ones.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All voters and learners, with the ids of their data directories.
    pub members: BTreeMap<NodeId, DirectoryId>,
    /// True if the entry that set this membership is committed.
    pub committed: bool,
    /// Index of the last entry in the reporting node's log.
    pub last_index: u64,
    /// For each other member, the index up to which its log is known to match the leader's. The map is empty unless the
    /// reporting node is the leader.
    pub matched: BTreeMap<NodeId, u64>,
}

/// One step from a membership to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Adds a learner.
    AddLearner(NodeId, DirectoryId),
    /// Turns learners into voters and removes voters from the group, in one change.
    ChangeVoters {
        /// The learners that become voters.
        add: BTreeSet<NodeId>,
        /// The voters that leave.
        remove: BTreeSet<NodeId>,
    },
    /// Completes a change of voters that a crash interrupted while both the old and the new voters were in effect
    /// (Raft's joint consensus).
    FinishJoint,
    /// Removes a learner.
    RemoveLearner(NodeId),
}

/// The reason why a membership change failed.
///
/// No variant says that the membership is unchanged. openraft reports the refusal of the second log entry of
/// [`MembershipStep::ChangeVoters`] like that of the first, so the joint membership may be committed. The caller reads
/// the membership again before it plans the next step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This node does not lead the group, or has stopped leading it during the step.
    #[error("this node does not lead the group; the leader is {leader:?}")]
    NotLeader {
        /// The current leader, if this node knows it for certain.
        leader: Option<NodeId>,
    },
    /// The membership has changed since the step was planned, or another change is in progress.
    #[error("the membership has changed since this step was planned: {0}")]
    Changed(String),
    /// The answer was lost. The membership may or may not have changed.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

impl<E: Env> Group<E> {
    /// The membership as this node knows it.
    pub fn membership(&self) -> GroupMembership {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let stored = &metrics.membership_config;
        let replication = metrics.replication.iter().flatten();
        GroupMembership {
            committed: metrics.membership_config == metrics.committed_membership_config,
            last_index: metrics.last_log_index.unwrap_or(0),
            matched: replication.map(|(id, matched)| (*id, matched.map_or(0, |id| id.index))).collect(),
            ..GroupMembership::from_stored(stored)
        }
    }

    /// Returns whether this node is a voter of the group, or is becoming one, according to the membership that it
    /// knows.
    pub fn votes(&self) -> bool {
        self.membership().target_voters().contains(&self.0.node)
    }

    /// Applies one step to the membership, provided that the log id of the current membership is `expected`. Returns
    /// once the change is committed.
    pub async fn change_membership(
        &self,
        expected: Option<LogId>,
        step: MembershipStep,
    ) -> Result<(), MembershipError> {
        // Adding a learner must not remove voters.
        let retain = matches!(step, MembershipStep::AddLearner(..));
        let still = Precondition::LastMembershipLogId { last_membership_log_id: expected };
        match self.0.raft.change_membership_if(to_openraft_change(step), retain, [still]).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(MembershipError::NotLeader { leader: known_leader_of(&forward) })
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(
                why,
            )))) => Err(MembershipError::Changed(why.to_string())),
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(why))) => {
                Err(MembershipError::Changed(why.to_string()))
            }
            Err(other) => Err(MembershipError::Unknown(other.to_string())),
        }
    }
}

fn to_openraft_change(step: MembershipStep) -> ChangeMembers<NodeId, Member> {
    match step {
        MembershipStep::AddLearner(node, directory) => ChangeMembers::AddNodes([(node, Member { directory })].into()),
        MembershipStep::ChangeVoters { add, remove } => {
            ChangeMembers::Batch(vec![ChangeMembers::AddVoterIds(add), ChangeMembers::RemoveVoters(remove)])
        }
        MembershipStep::FinishJoint => ChangeMembers::AddVoterIds(BTreeSet::new()),
        MembershipStep::RemoveLearner(node) => ChangeMembers::RemoveNodes([node].into()),
    }
}

impl GroupMembership {
    fn from_stored(stored: &StoredMembership) -> Self {
        Self {
            at: *stored.log_id(),
            voters: stored.membership().get_joint_config().clone(),
            members: stored.nodes().map(|(id, member)| (*id, member.directory)).collect(),
            committed: false,
            last_index: 0,
            matched: BTreeMap::new(),
        }
    }

    /// Returns the voters that the group will have once any change in progress is complete.
    pub fn target_voters(&self) -> BTreeSet<NodeId> {
        self.voters.last().cloned().unwrap_or_default()
    }

    /// Returns whether the membership is committed and no change is in progress.
    pub fn is_settled(&self) -> bool {
        self.committed && self.voters.len() == 1
    }

    /// Encodes the membership as a report for a peer.
    pub fn encode(&self) -> peer::MembershipReport {
        let voters = |set: &BTreeSet<NodeId>| peer::VoterSet { node_ids: set.iter().map(|id| id.0).collect() };
        let member = |(id, directory): (&NodeId, &DirectoryId)| peer::Member {
            node_id: id.0,
            directory_id: directory.to_bytes(),
        };
        let membership = peer::Membership {
            configs: self.voters.iter().map(voters).collect(),
            nodes: self.members.iter().map(member).collect(),
        };
        let matched = self.matched.iter().map(|(id, index)| peer::MatchedIndex { node_id: id.0, index: *index });
        let log_id = self.at.as_ref().map(codec::encode_log_id);
        peer::MembershipReport {
            membership: Some(peer::StoredMembership { log_id, membership: Some(membership) }),
            committed: self.committed,
            last_index: self.last_index,
            matched: matched.collect(),
        }
    }

    /// Decodes a membership from a peer's report.
    pub fn decode(report: &peer::MembershipReport) -> Result<Self, CodecError> {
        let stored = codec::required(report.membership.as_ref(), "membership of a report")?;
        let matched = report.matched.iter().map(|matched| (NodeId(matched.node_id), matched.index));
        Ok(Self {
            committed: report.committed,
            last_index: report.last_index,
            matched: matched.collect(),
            ..Self::from_stored(&codec::decode_stored_membership(stored)?)
        })
    }
}

impl MembershipStep {
    /// Encodes the step as a request to the group's leader. `expected` is the log id of the membership for which the
    /// step was planned.
    pub fn encode(&self, group: u32, expected: Option<LogId>) -> peer::MembershipChange {
        use peer::membership_change::Step;
        let ids = |set: &BTreeSet<NodeId>| set.iter().map(|id| id.0).collect();
        let step = match self {
            Self::AddLearner(node, directory) => {
                Step::AddLearner(peer::Member { node_id: node.0, directory_id: directory.to_bytes() })
            }
            Self::ChangeVoters { add, remove } => {
                Step::ChangeVoters(peer::VoterChange { add: ids(add), remove: ids(remove) })
            }
            Self::FinishJoint => Step::FinishJoint(peer::FinishJoint {}),
            Self::RemoveLearner(node) => Step::RemoveLearner(node.0),
        };
        peer::MembershipChange { group, expected: expected.as_ref().map(codec::encode_log_id), step: Some(step) }
    }

    /// Decodes a request into the log id of the membership for which the step was planned, and the step.
    pub fn decode(change: &peer::MembershipChange) -> Result<(Option<LogId>, Self), CodecError> {
        use peer::membership_change::Step;
        let ids = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect();
        let step = match codec::required(change.step.as_ref(), "step of a membership change")? {
            Step::AddLearner(member) => {
                let (node, member) = codec::decode_member(member)?;
                Self::AddLearner(node, member.directory)
            }
            Step::ChangeVoters(change) => Self::ChangeVoters { add: ids(&change.add), remove: ids(&change.remove) },
            Step::FinishJoint(_) => Self::FinishJoint,
            Step::RemoveLearner(node) => Self::RemoveLearner(NodeId(*node)),
        };
        Ok((change.expected.as_ref().map(codec::decode_log_id), step))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn steps_and_memberships_come_back_as_they_went() {
        let at = Some(log_id(3, NodeId(2), 7));
        let directory = DirectoryId([4; 16]);
        let steps = [
            MembershipStep::AddLearner(NodeId(4), directory),
            MembershipStep::ChangeVoters { add: [NodeId(4)].into(), remove: [NodeId(3)].into() },
            MembershipStep::FinishJoint,
            MembershipStep::RemoveLearner(NodeId(4)),
        ];
        for step in steps {
            assert_eq!(MembershipStep::decode(&step.encode(5, at)).expect("decodes"), (at, step));
        }
        let membership = GroupMembership {
            at,
            voters: vec![[1, 2].map(NodeId).into(), [1, 4].map(NodeId).into()],
            members: [1, 2, 4].map(|id| (NodeId(id), directory)).into(),
            committed: true,
            last_index: 9,
            matched: [(NodeId(4), 8)].into(),
        };
        assert_eq!(GroupMembership::decode(&membership.encode()).expect("decodes"), membership);
        assert!(!membership.is_settled());
        assert_eq!(membership.target_voters(), [1, 4].map(NodeId).into());
        assert!(MembershipStep::decode(&peer::MembershipChange::default()).is_err());
    }
}
