//! The state of the groups as this node sees it, and leadership transfers on request.

use std::collections::BTreeSet;
use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::{
    GroupInfo, GroupMember, ListGroupsResponse, NodeStatus, ReplicaStatus, TransferLeaderRequest,
    TransferLeaderResponse,
};
use unibus_raft_store::env::{Env, Instant, now};

use crate::service::{Caller, Outcome, Service};

/// Time for which a group's leadership stays on the node to which an admin has moved it. It then returns to the
/// preferred leader.
const MANUAL_TRANSFER_DURATION: Duration = Duration::from_secs(600);

impl<E: Env> Service<E> {
    /// The current and preferred leader of each group, and the progress of its members, from the last status of each
    /// peer.
    pub fn list_groups(&self) -> ListGroupsResponse {
        self.build_group_list(&self.statuses_with_unreachable(&BTreeSet::new()))
    }

    /// Like [`list_groups`](Self::list_groups), but first asks each peer for its current status.
    pub async fn list_groups_now(&self) -> ListGroupsResponse {
        let silent = self.ask_peers().await;
        self.build_group_list(&self.statuses_with_unreachable(&silent))
    }

    fn build_group_list(&self, nodes: &[NodeStatus]) -> ListGroupsResponse {
        let groups = self.shards().ids().filter_map(|group| self.group_info(group, nodes)).collect();
        ListGroupsResponse { groups, node_id: self.node().0 }
    }

    fn group_info(&self, group: GroupId, nodes: &[NodeStatus]) -> Option<GroupInfo> {
        let replica = self.shards().group(group).ok()?;
        let status = replica.status();
        let replica_of = |node: &NodeStatus| node.replicas.iter().find(|replica| replica.group == group.0).cloned();
        let voters: Vec<(&NodeStatus, ReplicaStatus)> = nodes
            .iter()
            .filter(|node| status.voters.contains(&NodeId(node.node_id)))
            .map(|node| (node, replica_of(node).unwrap_or_default()))
            .collect();
        let newest = voters.iter().map(|(_, replica)| replica.committed_index).max().unwrap_or(0);
        let preferred = self.shards().ranking(group).and_then(|ranking| ranking.first().copied());
        Some(GroupInfo {
            group: group.0,
            leader: self.working_leader(replica).map_or(0, |leader| leader.0),
            preferred: preferred.map_or(0, |node| node.0),
            term: status.term,
            members: voters.into_iter().map(|(node, replica)| build_group_member(node, replica, newest)).collect(),
        })
    }

    /// Moves the leadership of a group that this node leads, and waits until a majority has confirmed it.
    pub async fn transfer_leader(
        &self,
        caller: &Caller,
        request: TransferLeaderRequest,
    ) -> Outcome<TransferLeaderResponse> {
        self.admin_permit(caller, "transfer leader").await?;
        let (group, to, begun) = (GroupId(request.group), NodeId(request.to), now::<E>());
        self.shards().transfer_on_request(group, to, MANUAL_TRANSFER_DURATION).await?;
        self.shards().barrier(group).await?;
        let leader = self.shards().group(group)?.leader().map_or(0, |leader| leader.0);
        if leader != to.0 {
            let why = "the leadership has moved on meanwhile; try again";
            return Err(self.shards().transfer_failure(ErrorCode::Overloaded, group, to, why));
        }
        tracing::info!(actor = caller.actor(), %group, %to, "leadership moved on request");
        Ok(TransferLeaderResponse { leader, took_us: begun.elapsed().as_micros() as u64 })
    }
}

fn build_group_member(node: &NodeStatus, replica: ReplicaStatus, newest: u64) -> GroupMember {
    GroupMember {
        node_id: node.node_id,
        name: node.name.clone(),
        reachable: node.reachable,
        role: replica.role,
        applied_index: replica.applied_index,
        lag: newest.saturating_sub(replica.applied_index),
        log_bytes: replica.log_bytes,
        snapshot_index: replica.snapshot_index,
    }
}
