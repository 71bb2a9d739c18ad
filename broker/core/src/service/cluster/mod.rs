//! The API for the cluster's status and topology, this node's configuration, and snapshots on request.

pub(super) mod agreement;
pub(super) mod backup;
pub(super) mod bundle;
pub(super) mod feature_level;
pub(super) mod groups;
pub(super) mod nodes;
mod pace;
mod policy;
pub(super) mod problems;
mod sign_key;
mod spares;
pub(super) mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{GroupId, Handle, NodeId};
use unibus_proto::log::PlannedNode;
use unibus_proto::peer::{node_request::Request, node_response::Response};
use unibus_proto::v1::{
    ConnectedUser, GetConfigResponse, GetStatusResponse, GetTopologyResponse, GroupLeader, NodeEndpoint, NodeStatus,
    ReplicaStatus, SnapshotResponse,
};
use unibus_raft_store::env::{Env, Instant, now, sleep};
use unibus_raft_store::{Group, Role};

use super::{Caller, Failure, Outcome, Service};
use crate::cluster::members::has_left;
use crate::cluster::peer::exchange::SILENCE_MAX;

/// Time limit for a peer's answer. A running node answers within milliseconds, and sends its status each second.
const STATUS_REQUEST_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Interval at which a peer's status is checked.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl<E: Env> Service<E> {
    /// Returns the nodes' addresses and the leader of each Raft group.
    pub fn topology(&self) -> GetTopologyResponse {
        let shards = self.shards();
        let leader = |group: GroupId| self.working_leader(shards.group(group).ok()?);
        GetTopologyResponse {
            cluster_id: self.inner.parts.identity.cluster.to_bytes(),
            nodes: self.nodes().into_values().map(to_node_endpoint).collect(),
            leaders: shards
                .ids()
                .map(|group| GroupLeader { group: group.0, leader: leader(group).map_or(0, |leader| leader.0) })
                .collect(),
            node_id: self.node().0,
        }
    }

    /// The state of the nodes and groups, from the last status of each peer.
    pub fn status(&self) -> GetStatusResponse {
        self.cluster_status_with_unreachable(&BTreeSet::new())
    }

    /// Like [`status`](Self::status), but first asks each peer for its current status.
    pub async fn status_now(&self) -> GetStatusResponse {
        let silent = self.ask_peers().await;
        self.cluster_status_with_unreachable(&silent)
    }

    /// Like [`status_now`](Self::status_now), but for an admin also lists the users who are connected to this node.
    /// `connections` has each user's number of connections to the client port.
    pub async fn status_for(&self, caller: &Caller, connections: &BTreeMap<Handle, usize>) -> GetStatusResponse {
        let mut status = self.status_now().await;
        let own = status.nodes.iter_mut().find(|node| node.node_id == self.node().0);
        if let Some(own) = own
            && self.admin_permit(caller, "list connected users").await.is_ok()
        {
            let subscriptions = self.inner.registry.users();
            let users: BTreeSet<&Handle> = connections.keys().chain(subscriptions.keys()).collect();
            let count =
                |counts: &BTreeMap<Handle, usize>, user: &Handle| counts.get(user).map_or(0, |&count| count as u32);
            let describe = |user: &Handle| ConnectedUser {
                user: user.to_string(),
                connections: count(connections, user),
                subscriptions: count(&subscriptions, user),
            };
            own.users = users.into_iter().map(describe).collect();
        }
        status
    }

    /// Asks each peer for its current status; returns those that did not answer.
    pub async fn ask_peers(&self) -> BTreeSet<NodeId> {
        let peers = self.shards().peers();
        // The others are already known to be silent.
        let heard = peers.ids().into_iter().filter(|&peer| peers.is_reachable(peer));
        let asked = heard.map(|peer| async move { (peer, self.request_peer_status(peer).await) });
        let answered = futures::future::join_all(asked).await;
        answered.into_iter().filter(|(_, answers)| !answers).map(|(peer, _)| peer).collect()
    }

    /// Asks a peer for its status. Returns true if the peer answers, or sends its status by itself meanwhile, since
    /// this node's requests may not reach it.
    async fn request_peer_status(&self, peer: NodeId) -> bool {
        let (peers, asked) = (self.shards().peers(), now::<E>());
        if let Some(link) = peers.link(peer)
            && let Ok(Response::Exchange(said)) =
                link.request::<E>(Request::Exchange(self.exchange_message()), STATUS_REQUEST_TIMEOUT).await
        {
            peers.heard_from(peer, said);
            return true;
        }
        loop {
            let since = asked.elapsed();
            if peers.is_heard(peer, since) {
                return true;
            }
            if since >= STATUS_REQUEST_TIMEOUT {
                return false;
            }
            sleep::<E>(STATUS_POLL_INTERVAL).await;
        }
    }

    fn cluster_status_with_unreachable(&self, silent: &BTreeSet<NodeId>) -> GetStatusResponse {
        let nodes = self.statuses_with_unreachable(silent);
        let problems = problems::list_problems(&nodes, self.shards().ids());
        GetStatusResponse {
            cluster_id: self.inner.parts.identity.cluster.to_bytes(),
            nodes,
            node_id: self.node().0,
            problems,
            policy: self.shards().meta().view(|machine| machine.cluster()?.policy),
        }
    }

    /// Returns the last reported status of each node. The nodes in `silent` are marked as unreachable.
    pub(super) fn statuses_with_unreachable(&self, silent: &BTreeSet<NodeId>) -> Vec<NodeStatus> {
        let status = |node: PlannedNode| {
            let status = self.status_of(node);
            let reachable = status.reachable && !silent.contains(&NodeId(status.node_id));
            NodeStatus { reachable, ..status }
        };
        self.nodes().into_values().map(status).collect()
    }

    /// Brings this node's view of the cluster up to date: the list of nodes, the groups' members and leaders, and the
    /// peers' statuses. Afterwards the view includes all changes made before the call, except in groups without a
    /// leader.
    pub async fn see_changes(&self) {
        let barriers = self.shards().ids().map(|group| self.shards().barrier(group));
        futures::future::join(self.ask_peers(), futures::future::join_all(barriers)).await;
    }

    /// The configuration of this node, for admins.
    pub async fn config(&self, caller: &Caller) -> Outcome<GetConfigResponse> {
        self.admin_permit(caller, "get config").await?;
        let values = self.inner.config.get().cloned().unwrap_or_default();
        Ok(GetConfigResponse { node_id: self.node().0, name: self.shards().name_of(self.node()), values })
    }

    /// Builds a snapshot of each group on this node.
    pub async fn snapshot(&self, caller: &Caller) -> Outcome<SnapshotResponse> {
        self.admin_permit(caller, "snapshot").await?;
        for group in self.shards().ids() {
            let failed = |why: String| {
                Failure::new(unibus_proto::code::ErrorCode::Internal, format!("snapshot of group {group}: {why}"))
            };
            self.shards().group(group)?.snapshot().await.map_err(|error| failed(error.to_string()))?;
        }
        Ok(SnapshotResponse { replicas: self.local_status().replicas })
    }

    /// Builds the status report of this node and its replicas.
    pub fn local_status(&self) -> NodeStatus {
        let parts = &self.inner.parts;
        let node = self.nodes().remove(&self.node()).unwrap_or_default();
        let counted = self.counters().now();
        let feature_level = self.accepted_feature_level();
        NodeStatus {
            node_id: self.node().0,
            name: node.name,
            client_address: node.client_address,
            peer_address: node.peer_address,
            reachable: true,
            version: parts.version.clone(),
            feature_level,
            holds_feature_level: feature_level < FEATURE_LEVEL,
            bundle: self.bundle_status(),
            uptime_ms: self.inner.started.elapsed().as_millis() as u64,
            disk_used_bytes: parts.vitals.disk_used_bytes(),
            disk_free_bytes: parts.vitals.disk_free_bytes(),
            replicas: self.shards().ids().filter_map(|group| self.local_replica_status(group)).collect(),
            not_ready: parts.vitals.not_ready(),
            subscriptions: self.subscriptions() as u64,
            last_fsync_us: parts.vitals.last_fsync_us(),
            disk_full: parts.store.space().refuses_writes().unwrap_or_default(),
            refuses_entries: parts.store.space().refuses_entries().is_some(),
            lacks_descriptors: parts.store.space().lacks_descriptors(),
            moving: parts.members.moving(),
            certificates: self.inner.certificates.get(),
            published: Some(counted.published),
            delivered: Some(counted.delivered),
            firings: self.state_sizes().iter().map(|(_, state)| state.firings).sum(),
            links: self.shards().peers().links(),
            placement: self.shards().placement().into(),
            ..NodeStatus::default()
        }
    }

    pub(super) fn status_of(&self, node: PlannedNode) -> NodeStatus {
        if node.node_id == self.node().0 {
            return self.local_status();
        }
        let said = self.shards().peers().status_of(NodeId(node.node_id)).unwrap_or_default();
        let PlannedNode { node_id, name, client_address, peer_address, .. } = node;
        NodeStatus { node_id, name, client_address, peer_address, ..said }
    }

    fn local_replica_status(&self, group: GroupId) -> Option<ReplicaStatus> {
        let replica = self.shards().group(group).ok()?;
        let (status, leader) = (replica.status(), self.working_leader(replica));
        let role = if status.role == Role::Leader && leader.is_none() { Role::Candidate } else { status.role };
        let (state_hash_index, state_hash) = status.state_hash;
        let ReplicaStatus { stale_ms, mut followers, .. } = self.inner.parts.vitals.replica(group);
        for follower in &mut followers {
            follower.matched_index = status.matched.get(&NodeId(follower.node_id)).copied().unwrap_or(0);
        }
        Some(ReplicaStatus {
            group: group.0,
            role: role_name(role).into(),
            term: status.term,
            leader: leader.map_or(0, |leader| leader.0),
            last_index: status.last_index,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            state_hash: hex::encode(state_hash),
            state_hash_index,
            purged_index: status.purged_index,
            rooms: replica.view(|machine| machine.room_count()),
            snapshot_index: status.snapshot_index,
            log_time_ahead_ms: self.shards().log_time_ahead_ms(group),
            stale_ms,
            followers,
            log_bytes: replica.log_bytes(),
        })
    }

    /// Returns the group's leader if it is working: this node while it has a majority, or another node while that is
    /// reachable. Raft alone would keep naming the last leader until a new one is elected.
    pub(super) fn working_leader(&self, replica: &Group<E>) -> Option<NodeId> {
        replica.leader().filter(|&leader| match leader == self.node() {
            true => replica.leads_majority(SILENCE_MAX + self.shards().peers().allowance()),
            false => self.shards().peers().is_reachable(leader),
        })
    }

    /// Returns the cluster's nodes by id: the registered ones, or the planned ones while the cluster is still forming.
    /// Each name occurs once, because a node that has rejoined under a new id is listed only under that id.
    pub(super) fn nodes(&self) -> BTreeMap<NodeId, PlannedNode> {
        let rows = self.shards().meta().view(|machine| machine.node_rows());
        let registered: Vec<_> =
            rows.iter().filter(|row| !has_left(&rows, row)).filter_map(|row| row.node.clone()).collect();
        let by_id = |node: PlannedNode| (NodeId(node.node_id), node);
        match registered.is_empty() {
            true => self.inner.parts.nodes.iter().cloned().map(by_id).collect(),
            false => registered.into_iter().map(by_id).collect(),
        }
    }
}

fn to_node_endpoint(node: PlannedNode) -> NodeEndpoint {
    NodeEndpoint { node_id: node.node_id, name: node.name, client_address: node.client_address }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "stopped",
    }
}
