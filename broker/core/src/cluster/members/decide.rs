//! Decides the next change of a group's membership. The decision is a pure function of the registry, the group as its
//! leader sees it, and the live nodes. It is one step to take, a reason to wait, or that nothing is left to do.
//!
//! The order of the steps keeps a group safe at each point: a new node first becomes a learner and then a voter, and
//! the node that it replaces leaves only once the new one votes. Voters change only if both the old and the new voters
//! have a live majority, so that the change can be committed and the group keeps serving.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::row::NodeRow;
use unibus_proto::v1::NodeState;
use unibus_raft_store::membership::{GroupMembership, MembershipStep};

use super::{NodeNames, directory_of, id_of, state};

/// Maximum number of entries by which a learner may lag when it becomes a voter. Replicating them takes milliseconds.
const PROMOTION_LAG_MAX: u64 = 256;

/// The next step in changing a group's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The group's membership already matches the registry of nodes.
    Settled,
    /// The group's leader should make this change to the membership.
    Step(MembershipStep),
    /// No change is possible now, for the given reason.
    Wait(String),
}

/// The target membership of every Raft group, according to the cluster's list of nodes: the nodes that stay, and those
/// that leave.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    members: BTreeMap<NodeId, DirectoryId>,
    leaving: BTreeMap<NodeId, Option<NodeId>>,
    names: NodeNames,
}

impl Wanted {
    /// Builds the target membership from the rows of the registry of nodes.
    pub fn new(rows: &[NodeRow]) -> Self {
        let by_id: BTreeMap<NodeId, &NodeRow> = rows.iter().map(|row| (id_of(row), row)).collect();
        let mut wanted = Self { names: NodeNames::new(rows, &[]), ..Self::default() };
        for (&id, row) in &by_id {
            match (state(row), directory_of(row)) {
                (NodeState::Voter | NodeState::Draining, Some(directory)) => {
                    wanted.members.insert(id, directory);
                }
                (NodeState::Removing, _) => drop(wanted.leaving.insert(id, find_replacement_node(&by_id, row))),
                _ => {}
            }
        }
        wanted
    }

    /// Returns the nodes that are being removed from the cluster.
    pub fn leaving(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.leaving.keys().copied()
    }

    /// Returns true if a group's membership equals this target, and no change is in progress.
    pub fn is_met(&self, group: &GroupMembership) -> bool {
        group.is_settled() && group.target_voters().iter().eq(self.members.keys()) && group.members == self.members
    }
}

/// Returns the node that replaces the node in `row`, which is leaving the cluster. If the replacement is leaving too,
/// follows the chain of replacements.
fn find_replacement_node(rows: &BTreeMap<NodeId, &NodeRow>, row: &NodeRow) -> Option<NodeId> {
    let mut next = row.replaced_by;
    for _ in 0..rows.len() {
        let row = rows.get(&NodeId(next))?;
        if matches!(state(row), NodeState::Voter | NodeState::Draining) {
            return Some(NodeId(next));
        }
        next = row.replaced_by;
    }
    None
}

/// Decides the next step that brings the membership of a group closer to `wanted`. `leader` is the group's leader.
pub fn next(wanted: &Wanted, group: &GroupMembership, leader: NodeId, alive: &BTreeSet<NodeId>) -> Decision {
    if !group.committed {
        return Decision::Wait("a change of its membership is being committed".into());
    }
    if group.voters.len() > 1 {
        return Decision::Step(MembershipStep::FinishJoint);
    }
    if wanted.is_met(group) {
        return Decision::Settled;
    }
    let steps = [
        decide_add_learner(wanted, group),
        decide_promotion(wanted, group, alive),
        decide_removal(wanted, group, leader, alive),
    ];
    // Possible steps go before waits.
    let (can, wait): (Vec<_>, Vec<_>) =
        steps.into_iter().flatten().partition(|decision| matches!(decision, Decision::Step(_)));
    can.into_iter().chain(wait).next().unwrap_or(Decision::Settled)
}

/// Returns the step that adds a missing node to the group as a learner; `None` if no node is missing.
fn decide_add_learner(wanted: &Wanted, group: &GroupMembership) -> Option<Decision> {
    let (node, directory) = wanted.members.iter().find(|(node, _)| !group.members.contains_key(*node))?;
    Some(Decision::Step(MembershipStep::AddLearner(*node, *directory)))
}

/// Returns the step that promotes a learner to a voter, or the reason to wait; `None` if no learner should vote.
fn decide_promotion(wanted: &Wanted, group: &GroupMembership, alive: &BTreeSet<NodeId>) -> Option<Decision> {
    let voters = group.target_voters();
    let mut waits = None;
    for &node in wanted.members.keys().filter(|node| group.members.contains_key(*node) && !voters.contains(*node)) {
        let matched = group.matched.get(&node).copied().unwrap_or(0);
        if matched + PROMOTION_LAG_MAX < group.last_index || !alive.contains(&node) {
            let away = if alive.contains(&node) { "" } else { ", and it is not reachable" };
            let name = wanted.names.of(node);
            let text = format!("{name} has only reached entry {matched} of {}{away}", group.last_index);
            waits.get_or_insert(Decision::Wait(text));
            continue;
        }
        let replaces = |(&leaves, by): (&NodeId, &Option<NodeId>)| {
            (*by == Some(node) && voters.contains(&leaves)).then_some(leaves)
        };
        let remove: BTreeSet<NodeId> = wanted.leaving.iter().filter_map(replaces).collect();
        return Some(decide_voter_change(&wanted.names, &voters, [node].into(), remove, alive));
    }
    waits
}

/// Returns the step that removes a leaving node from the group, or the reason to wait; `None` if no node should leave.
fn decide_removal(
    wanted: &Wanted,
    group: &GroupMembership,
    leader: NodeId,
    alive: &BTreeSet<NodeId>,
) -> Option<Decision> {
    let voters = group.target_voters();
    let mut waits = None;
    for node in group.members.keys().filter(|node| !wanted.members.contains_key(*node)) {
        if !voters.contains(node) {
            return Some(Decision::Step(MembershipStep::RemoveLearner(*node)));
        }
        let successor = wanted.leaving.get(node).copied().flatten();
        if let Some(successor) = successor.filter(|successor| !voters.contains(successor)) {
            waits.get_or_insert(Decision::Wait(format!(
                "the removal of {} is waiting until its replacement, {}, has caught up and become a voter",
                wanted.names.of(*node),
                wanted.names.of(successor)
            )));
            continue;
        }
        if *node == leader && alive.len() > 1 {
            waits.get_or_insert(Decision::Wait(format!(
                "{} still leads the group, and will be removed once it has handed the leadership to another node",
                wanted.names.of(*node)
            )));
            continue;
        }
        return Some(decide_voter_change(&wanted.names, &voters, BTreeSet::new(), [*node].into(), alive));
    }
    waits
}

/// Returns the step that changes the voters if both the old and the new voters have a live majority, and otherwise the
/// reason to wait.
fn decide_voter_change(
    names: &NodeNames,
    voters: &BTreeSet<NodeId>,
    add: BTreeSet<NodeId>,
    remove: BTreeSet<NodeId>,
    alive: &BTreeSet<NodeId>,
) -> Decision {
    let after: BTreeSet<NodeId> = voters.union(&add).filter(|node| !remove.contains(*node)).copied().collect();
    for set in [voters, &after] {
        let live = set.intersection(alive).count();
        if !has_live_majority(set, alive) {
            let text = format!(
                "only {live} of the voters {} are reachable, but {} are needed to change the group's members; start \
                 the nodes that are down",
                names.join(set),
                set.len() / 2 + 1
            );
            return Decision::Wait(text);
        }
    }
    Decision::Step(MembershipStep::ChangeVoters { add, remove })
}

/// Returns true if enough of the voters are alive to commit.
pub fn has_live_majority(voters: &BTreeSet<NodeId>, alive: &BTreeSet<NodeId>) -> bool {
    2 * voters.intersection(alive).count() > voters.len()
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;
