//! Administration of the nodes: admins record the wanted state of each node in meta, and the reconciler carries it
//! out.

use std::collections::BTreeSet;

use bytes::Bytes;
use unibus_host::input::address;
use unibus_machine::{is_superseded, spare_holder};
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::{AddressesPut, NodeAdd, NodeDrain, NodeMove, NodeRemove, PlannedNode, proposal::Command};
use unibus_proto::row::NodeRow;
use unibus_proto::v1::{
    AddNodeRequest, ListNodesResponse, MoveNodeRequest, NodeInfo, NodeState, RecordAddressesRequest, RemoveNodeRequest,
    ReplaceNodeRequest,
};
use unibus_raft_store::env::{Env, sleep};

use crate::cluster::members::decide::has_live_majority;
use crate::cluster::members::{has_left, id_of, state};
use crate::cluster::peer::exchange::SILENCE_MAX;
use crate::service::permit::AdminPermit;
use crate::service::{Caller, Failure, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Lists the cluster's current nodes, the nodes that ask to join, and the removed nodes.
    pub async fn list_nodes(&self, caller: &Caller) -> Outcome<ListNodesResponse> {
        self.admin_permit(caller, "list nodes").await?;
        self.see_changes().await;
        self.shards().barrier(GroupId::META).await?;
        let rows = self.node_rows();
        let known: BTreeSet<NodeId> = rows.iter().map(id_of).collect();
        let waiting = self.askers().into_iter().filter(|node| !known.contains(&NodeId(node.node_id)));
        let waiting = waiting.map(|node| NodeInfo { state: NodeState::Waiting.into(), ..self.basic_node_info(node) });
        let mut nodes: Vec<NodeInfo> = rows.into_iter().map(|row| self.node_info(row)).collect();
        nodes.extend(waiting.collect::<Vec<_>>());
        Ok(ListNodesResponse { nodes, moving: self.pending_membership_changes() })
    }

    /// Adds a node that has asked to join the cluster.
    pub async fn add_node(&self, caller: &Caller, request: AddNodeRequest) -> Outcome<NodeInfo> {
        let admin = self.admin_permit(caller, "add node").await?;
        self.admit_node(admin, "add node", request.request_id, &request.node, 0).await
    }

    /// Replaces a node of the cluster with one that has asked to join.
    pub async fn replace_node(&self, caller: &Caller, request: ReplaceNodeRequest) -> Outcome<NodeInfo> {
        let what = "replace node";
        let admin = self.admin_permit(caller, what).await?;
        self.shards().barrier(GroupId::META).await?;
        let replaced = self.find_node_row(what, &request.node)?;
        self.admit_node(admin, what, request.request_id, &request.with, id_of(&replaced).0).await
    }

    /// Drains a node, so that it leads no group, or undrains it if `draining` is false.
    pub async fn drain_node(
        &self,
        caller: &Caller,
        request_id: Bytes,
        node: &str,
        draining: bool,
    ) -> Outcome<NodeInfo> {
        let what = if draining { "drain node" } else { "undrain node" };
        let admin = self.admin_permit(caller, what).await?;
        check::parse_request_id(&request_id)?;
        self.shards().barrier(GroupId::META).await?;
        let row = self.find_node_row(what, node)?;
        let node_id = id_of(&row).0;
        let drain = NodeDrain { request_id, node_id, draining, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.propose_node_change(Command::NodeDrain(drain), node_id).await
    }

    /// Changes the addresses of a node.
    pub async fn move_node(&self, caller: &Caller, request: MoveNodeRequest) -> Outcome<NodeInfo> {
        let what = "move node";
        let admin = self.admin_permit(caller, what).await?;
        check::parse_request_id(&request.request_id)?;
        let checked = |field: &str, text: &str| {
            address::host_port(text).map_err(|why| Failure::invalid(format!("{what}: {field}: {why}")))
        };
        let peer_address = checked("peer_address", &request.peer_address)?;
        let client_address = checked("client_address", &request.client_address)?;
        self.shards().barrier(GroupId::META).await?;
        let node_id = id_of(&self.find_node_row(what, &request.node)?).0;

        let moved = NodeMove {
            request_id: request.request_id,
            node_id,
            peer_address,
            client_address,
            actor: admin.actor(),
            origin: self.audit_origin(admin),
        };
        self.propose_node_change(Command::NodeMove(moved), node_id).await
    }

    /// Removes a node for good.
    pub async fn remove_node(&self, caller: &Caller, request: RemoveNodeRequest) -> Outcome<NodeInfo> {
        let what = "remove node";
        let admin = self.admin_permit(caller, what).await?;
        check::parse_request_id(&request.request_id)?;
        self.shards().barrier(GroupId::META).await?;
        let row = self.find_node_row(what, &request.node)?;
        if self.check_quorum_without(id_of(&row)).is_err() {
            // A node that has just started or joined has not heard the others yet.
            sleep::<E>(SILENCE_MAX).await;
            self.check_quorum_without(id_of(&row))?;
        }
        let node_id = id_of(&row).0;
        let remove = NodeRemove {
            request_id: request.request_id,
            node_id,
            actor: admin.actor(),
            origin: self.audit_origin(admin),
            // Older nodes would drop the field, and remember another hash of the command.
            force: request.force && self.shards().feature_level() >= FEATURE_LEVEL,
        };
        self.propose_node_change(Command::NodeRemove(remove), node_id).await
    }

    /// Records which of the cluster's nodes the caller's newest credential bundle knows.
    pub async fn record_addresses(&self, caller: &Caller, request: RecordAddressesRequest) -> Outcome<()> {
        let (user, _) = caller.user()?;
        self.shards().barrier(GroupId::META).await?;
        if self.shards().served_level() < FEATURE_LEVEL {
            let message =
                format!("record addresses: the cluster is below feature level {FEATURE_LEVEL}; upgrade all nodes");
            return Err(Failure::new(ErrorCode::VersionSkew, message));
        }

        let members = self.node_rows().into_iter().filter(is_staying).filter_map(|row| row.node);
        let addresses = members.map(|node| node.client_address).filter(|address| request.addresses.contains(address));
        let put = AddressesPut { user: user.to_string(), addresses: addresses.collect() };
        self.shards().propose(GroupId::META, Command::AddressesPut(put)).await.map(drop)
    }

    async fn admit_node(
        &self,
        admin: AdminPermit<'_>,
        what: &str,
        request_id: Bytes,
        node: &str,
        replaces: u64,
    ) -> Outcome<NodeInfo> {
        check::parse_request_id(&request_id)?;
        self.shards().barrier(GroupId::META).await?;
        let named = |found: &PlannedNode| matches_name_or_id(found, node);
        // On a retry, the node is already a member.
        let known = self.find_node_row(what, node).ok().and_then(|row| row.node);
        let found = self.askers().into_iter().find(named).or(known);
        let found = found.ok_or_else(|| self.no_join_request_failure(what, node))?;
        let node_id = found.node_id;
        let add =
            NodeAdd { request_id, node: Some(found), replaces, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.propose_node_change(Command::NodeAdd(add), node_id).await
    }

    async fn propose_node_change(&self, command: Command, node: u64) -> Outcome<NodeInfo> {
        // The audit log hashes the state machine's refusals, so their remedies and their ids cannot change there.
        let reword = |failure: Failure| {
            let name = self.shards().name_of(NodeId(node));
            let message = failure
                .message
                .replace("unibus-node plan --add", "unibus-node install")
                .replace(&format!("node {node}:"), &format!("{name}:"))
                .replace(&format!("node {node} "), &format!("{name} "));
            Failure { message, ..failure }
        };
        self.shards().propose_and_see(GroupId::META, command).await.map_err(reword)?;
        let row = self.node_rows().into_iter().find(|row| id_of(row) == NodeId(node));
        Ok(row.map(|row| self.node_info(row)).unwrap_or_default())
    }

    /// Fails if the nodes that would remain without `leaving` have no live majority. The reconciler would never carry
    /// out such a removal.
    fn check_quorum_without(&self, leaving: NodeId) -> Outcome<()> {
        let stays = |row: &&NodeRow| is_staying(row) && id_of(row) != leaving;
        let after: BTreeSet<NodeId> = self.node_rows().iter().filter(stays).map(id_of).collect();
        let alive = |node: &NodeId| *node == self.node() || self.shards().peers().is_reachable(*node);
        let alive: BTreeSet<NodeId> = after.iter().copied().filter(alive).collect();
        if after.is_empty() || has_live_majority(&after, &alive) {
            return Ok(());
        }
        let names = self.shards().names();
        let leaving = names.of(leaving);
        Err(Failure::forbidden(format!(
            "remove {leaving}: {} would remain, but only {} of them are reachable, and a majority is needed; start the \
             nodes that are down first, or use `unibusctl node replace` to replace {leaving} instead",
            names.join(&after),
            alive.len()
        )))
    }

    fn find_node_row(&self, what: &str, node: &str) -> Outcome<NodeRow> {
        let rows = self.node_rows();
        let named = |row: &&NodeRow| row.node.as_ref().is_some_and(|found| matches_name_or_id(found, node));
        // A removed node may have had the same name; a present one takes precedence.
        let present = rows.iter().filter(named).find(|row| !has_left(&rows, row));
        let found = present.or_else(|| spare_holder(&rows, node)).or_else(|| rows.iter().rfind(named)).cloned();
        found.ok_or_else(|| {
            let distinct = rows.iter().filter(|row| !is_superseded(&rows, row));
            let names: Vec<&str> = distinct.filter_map(|row| Some(row.node.as_ref()?.name.as_str())).collect();
            Failure::invalid(format!("{what}: there is no node {node:?}; the cluster has {}", names.join(", ")))
        })
    }

    fn no_join_request_failure(&self, what: &str, node: &str) -> Failure {
        let names: Vec<String> = self.askers().into_iter().map(|node| node.name).collect();
        let asking = if names.is_empty() { "no node has".into() } else { format!("these have: {}", names.join(", ")) };
        Failure::new(
            ErrorCode::Invalid,
            format!(
                "{what}: node {node:?} has not asked to join the cluster ({asking}). A new node asks to join when it \
                 starts. To add one, append it to cluster.toml and run `unibus-node install cluster.toml`. If it runs \
                 already, check its log and that the firewalls pass UDP, and run this command again"
            ),
        )
    }

    fn node_rows(&self) -> Vec<NodeRow> {
        self.shards().meta().view(|machine| machine.node_rows())
    }

    fn askers(&self) -> Vec<PlannedNode> {
        self.inner.parts.members.askers()
    }

    /// Returns descriptions of the pending membership changes, as the leader of the metadata group last reported them.
    fn pending_membership_changes(&self) -> Vec<String> {
        match self.shards().meta().leader() {
            Some(leader) if leader != self.node() => {
                self.shards().peers().status_of(leader).map(|status| status.moving).unwrap_or_default()
            }
            _ => self.inner.parts.members.moving(),
        }
    }

    fn basic_node_info(&self, node: PlannedNode) -> NodeInfo {
        let id = NodeId(node.node_id);
        NodeInfo {
            node_id: node.node_id,
            name: node.name,
            client_address: node.client_address,
            peer_address: node.peer_address,
            directory_id: node.directory_id,
            reachable: id == self.node() || self.shards().peers().is_reachable(id),
            groups: self.shards().count() + 1,
            ..NodeInfo::default()
        }
    }

    fn node_info(&self, row: NodeRow) -> NodeInfo {
        let (id, wanted) = (id_of(&row), state(&row));
        let (replaces, replaced_by, changed_ms) = (row.replaces, row.replaced_by, row.changed_ms);
        let count = |holds: &dyn Fn(GroupId) -> bool| self.shards().ids().filter(|&group| holds(group)).count() as u32;
        let leads = |group: GroupId| self.shards().group(group).is_ok_and(|replica| replica.leader() == Some(id));
        let moved = |group: GroupId| self.has_node_reached_state(group, id, wanted);
        NodeInfo {
            state: wanted.into(),
            replaces,
            replaced_by,
            changed_ms,
            groups_moved: count(&moved),
            leads: count(&leads),
            spares: row.spares.iter().map(|spare| spare.node_id).collect(),
            expects_spares: row.expects_spares,
            withdrawn_spares: row.withdrawn_spares,
            ..self.basic_node_info(row.node.unwrap_or_default())
        }
    }

    /// Returns true if `node` has reached the state `wanted` (voting, drained or removed) in `group`, according to the
    /// local replica.
    fn has_node_reached_state(&self, group: GroupId, node: NodeId, wanted: NodeState) -> bool {
        let Ok(replica) = self.shards().group(group) else { return false };
        let membership = replica.membership();
        let votes = membership.is_settled() && membership.target_voters().contains(&node);
        match wanted {
            NodeState::Draining => votes && replica.leader().is_some_and(|leader| leader != node),
            NodeState::Removing | NodeState::Removed => membership.committed && !membership.members.contains_key(&node),
            _ => votes,
        }
    }
}

fn is_staying(row: &NodeRow) -> bool {
    matches!(state(row), NodeState::Voter | NodeState::Draining)
}

fn matches_name_or_id(node: &PlannedNode, wanted: &str) -> bool {
    node.name == wanted || wanted.parse() == Ok(node.node_id)
}
