//! The reconciler. On the leader of meta it compares the registry with each group's membership, and has the groups'
//! leaders take one step at a time. It keeps no essential state in memory: the next leader of meta goes on from the
//! registry and the memberships.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::{NodeGone, proposal::Command};
use unibus_proto::peer::{
    MembershipChange, MembershipChanged, MembershipQuery, node_request::Request, node_response::Response,
};
use unibus_raft_store::env::{Env, Instant, InstantOf, now, pause, timeout};
use unibus_raft_store::membership::{GroupMembership, MembershipError, MembershipStep};

use super::Shards;
use super::propose::{not_leader, to_peer_error_response};
use crate::cluster::members::decide::{Decision, Wanted, next};
use crate::cluster::members::{Members, NodeNames};
use crate::failure::Failure;

/// Pause between two rounds of the reconciler while a membership change is in progress.
const RECONCILE_INTERVAL_WHILE_CHANGING: Duration = Duration::from_millis(100);
/// Pause between two rounds of the reconciler while no membership change is in progress.
const RECONCILE_INTERVAL_WHILE_IDLE: Duration = Duration::from_millis(500);
/// Minimum interval between two log messages about pending changes. Their description changes with every entry that a
/// learner receives. Completed steps are always logged.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for asking a group's leader for its membership. After a timeout, the leader is asked again in the next
/// round.
const MEMBERSHIP_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one membership change, which commits two entries. After a timeout, the next round reads the outcome from
/// the group.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes the members of each Raft group match the cluster's list of nodes, whenever this node leads the metadata group.
/// Never returns.
pub async fn run<E: Env>(members: Arc<Members<E>>, shards: Shards<E>) {
    let mut told: Option<(InstantOf<E>, Vec<String>)> = None;
    loop {
        let moving = reconcile_once(&members, &shards).await;
        let period = if moving.is_empty() { RECONCILE_INTERVAL_WHILE_IDLE } else { RECONCILE_INTERVAL_WHILE_CHANGING };
        if moving.is_empty() {
            told = None;
        } else if told.as_ref().is_none_or(|(at, what)| at.elapsed() >= PROGRESS_LOG_INTERVAL && *what != moving) {
            moving.iter().for_each(|what| tracing::info!(what, "membership changes are still pending"));
            told = Some((now::<E>(), moving.clone()));
        }
        if members.moving() != moving {
            members.set_pending_changes(moving);
        }
        pause::<E>(period).await;
    }
}

/// Makes one membership change in each Raft group whose members differ from the cluster's list of nodes. Returns
/// descriptions of the remaining work.
async fn reconcile_once<E: Env>(members: &Members<E>, shards: &Shards<E>) -> Vec<String> {
    let meta = shards.meta();
    if meta.leader() != Some(shards.node()) || members.registry().version == 0 || is_reconciled_locally(members, shards)
    {
        return Vec::new();
    }
    // The decision must not rest on older state than that of another leader of meta.
    if let Err(failure) = shards.barrier(GroupId::META).await {
        return vec![format!("meta: {failure}")];
    }
    let wanted = Wanted::new(&meta.view(|machine| machine.node_rows()));
    let alive = shards.live_nodes();
    let steps = shards.ids().map(|group| reconcile_group(shards, group, &wanted, &alive));
    let outcomes = futures::future::join_all(steps).await;
    let mut moving: Vec<String> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err().cloned()).collect();
    let present: BTreeSet<NodeId> = outcomes.into_iter().filter_map(Result::ok).flatten().collect();
    let left: Vec<NodeId> = wanted.leaving().filter(|node| moving.is_empty() && !present.contains(node)).collect();
    for node in left {
        let gone = Command::NodeGone(NodeGone { node_id: node.0 });
        match shards.propose_and_see(GroupId::META, gone).await {
            Ok(_) => tracing::info!(%node, "the node has been removed from all groups"),
            Err(failure) => moving.push(format!(
                "meta: {} has left all Raft groups, but the cluster could not record its removal yet, and will retry \
                 automatically: {failure}",
                shards.name_of(node)
            )),
        }
    }
    moving
}

/// Returns true if all local replicas already have the membership that the registry prescribes. This check needs no
/// network request.
fn is_reconciled_locally<E: Env>(members: &Members<E>, shards: &Shards<E>) -> bool {
    let wanted = Wanted::new(&members.registry().nodes);
    let met = |group: GroupId| shards.group(group).is_ok_and(|replica| wanted.is_met(&replica.membership()));
    wanted.leaving().next().is_none() && shards.ids().all(met)
}

/// Takes one step towards the membership `wanted` in a group. Returns the group's members if it already has that
/// membership, and otherwise a description of the remaining work as the error.
async fn reconcile_group<E: Env>(
    shards: &Shards<E>,
    group: GroupId,
    wanted: &Wanted,
    alive: &BTreeSet<NodeId>,
) -> Result<Vec<NodeId>, String> {
    let leader = shards.find_group_leader(group, alive).ok_or_else(|| format!("group {group}: no leader"))?;
    let membership =
        shards.query_group_membership(group, leader).await.map_err(|why| format!("group {group}: {why}"))?;
    match next(wanted, &membership, leader, alive) {
        Decision::Settled => Ok(membership.members.into_keys().collect()),
        Decision::Wait(why) => Err(format!("group {group}: {why}")),
        Decision::Step(step) => {
            let told = describe_membership_step(&step, &shards.names());
            match shards.change_membership(group, leader, &membership, step).await {
                Ok(()) => tracing::info!(%group, told, "membership changed"),
                Err(why) => return Err(format!("group {group}: {told}: {why}")),
            }
            Err(format!("group {group}: {told}"))
        }
    }
}

fn describe_membership_step(step: &MembershipStep, names: &NodeNames) -> String {
    match step {
        MembershipStep::AddLearner(node, _) => format!("adding {} as a learner", names.of(*node)),
        MembershipStep::ChangeVoters { add, remove } if remove.is_empty() => format!("{} votes", names.join(add)),
        MembershipStep::ChangeVoters { add, remove } if add.is_empty() => format!("{} leaves", names.join(remove)),
        MembershipStep::ChangeVoters { add, remove } => {
            format!("replacing voters: adding {}, removing {}", names.join(add), names.join(remove))
        }
        MembershipStep::FinishJoint => "finishing an interrupted membership change".into(),
        MembershipStep::RemoveLearner(node) => format!("{} leaves", names.of(*node)),
    }
}

impl<E: Env> Shards<E> {
    /// Returns the ids of this node and of the peers that it has heard recently.
    pub(crate) fn live_nodes(&self) -> BTreeSet<NodeId> {
        let others = self.peers().ids().into_iter().filter(|&node| self.peers().is_reachable(node));
        others.chain([self.node()]).collect()
    }

    /// Returns the leader of `group`, if it is known. Falls back on the peers' reports, because a new node may lead the
    /// metadata group before it has joined `group`.
    fn find_group_leader(&self, group: GroupId, alive: &BTreeSet<NodeId>) -> Option<NodeId> {
        let own = self.group(group).ok().and_then(|replica| replica.leader());
        own.or_else(|| {
            let said = alive.iter().filter_map(|&node| Some((node, self.peers().status_of(node)?)));
            let led = said.flat_map(|(node, status)| status.replicas.into_iter().map(move |replica| (node, replica)));
            let leads = led.filter(|(node, replica)| replica.group == group.0 && replica.leader == node.0);
            leads.max_by_key(|(_, replica)| replica.term).map(|(node, _)| node)
        })
    }

    async fn query_group_membership(&self, group: GroupId, leader: NodeId) -> Result<GroupMembership, String> {
        let query = Request::MembershipQuery(MembershipQuery { group: group.0 });
        let answer = match leader == self.node() {
            true => self.serve_membership_query(group),
            false => self
                .ask_leader(group, leader, query, MEMBERSHIP_QUERY_TIMEOUT)
                .await
                .map_err(|error| error.to_string())?,
        };
        match answer {
            Response::MembershipReport(report) => GroupMembership::decode(&report).map_err(|error| error.to_string()),
            other => Err(describe_unexpected_response(&self.name_of(leader), other)),
        }
    }

    async fn change_membership(
        &self,
        group: GroupId,
        leader: NodeId,
        decided_on: &GroupMembership,
        step: MembershipStep,
    ) -> Result<(), String> {
        let change = step.encode(group.0, decided_on.at);
        let answer = match leader == self.node() {
            true => self.serve_membership_change(change).await,
            false => {
                let request = Request::MembershipChange(change);
                self.ask_leader(group, leader, request, MEMBERSHIP_CHANGE_TIMEOUT)
                    .await
                    .map_err(|error| error.to_string())?
            }
        };
        match answer {
            Response::MembershipChanged(_) => Ok(()),
            other => Err(describe_unexpected_response(&self.name_of(leader), other)),
        }
    }

    /// Reports the membership of a group that this node leads.
    pub(crate) fn serve_membership_query(&self, group: GroupId) -> Response {
        match self.group(group) {
            Ok(replica) if replica.is_leader() => Response::MembershipReport(replica.membership().encode()),
            Ok(replica) => not_leader(replica.leader()),
            Err(failure) => to_peer_error_response(&failure),
        }
    }

    /// Changes the membership of a group that this node leads, by one step.
    pub(crate) async fn serve_membership_change(&self, change: MembershipChange) -> Response {
        let (expected, step) = match MembershipStep::decode(&change) {
            Ok(decoded) => decoded,
            Err(error) => return to_peer_error_response(&Failure::new(ErrorCode::Invalid, error.to_string())),
        };
        let replica = match self.group(GroupId(change.group)) {
            Ok(replica) => replica,
            Err(failure) => return to_peer_error_response(&failure),
        };
        let unknown = |why: String| to_peer_error_response(&Failure::new(ErrorCode::OutcomeUnknown, why));
        match timeout::<E, _>(MEMBERSHIP_CHANGE_TIMEOUT, replica.change_membership(expected, step)).await {
            Some(Ok(())) => Response::MembershipChanged(MembershipChanged {}),
            Some(Err(MembershipError::NotLeader { leader })) => not_leader(leader),
            Some(Err(error @ MembershipError::Changed(_))) => {
                to_peer_error_response(&Failure::new(ErrorCode::SequenceMismatch, error.to_string()))
            }
            Some(Err(error @ MembershipError::Unknown(_))) => unknown(error.to_string()),
            None => unknown(format!("not committed within {MEMBERSHIP_CHANGE_TIMEOUT:?}")),
        }
    }
}

fn describe_unexpected_response(node: &str, answer: Response) -> String {
    match answer {
        Response::Error(error) => format!("{node}: {}", error.message),
        _ => format!("{node} sent a response of an unexpected type"),
    }
}
