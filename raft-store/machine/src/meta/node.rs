//! The registry of nodes and their desired states. A node id stays registered for ever, so that no other disk can vote
//! under it. A replacement records the new node and the old node's departure in one step, and the reconciler then
//! carries out both.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require};
use unibus_proto::id::NodeId;
use unibus_proto::limits::NODES_MAX;
use unibus_proto::log::{NodeAdd, NodeDrain, NodeGone, NodeMove, NodeRekey, NodeRemove, PlannedNode};
use unibus_proto::row::{ClusterRow, NodeRow};
use unibus_proto::v1::{NodeState, Reject};

use crate::key::{Key, ordinal, range_of_kind};
use crate::meta::addresses::check_bundles_know_another_node;
use crate::meta::cluster::validate_node;
use crate::meta::recovery::LOST_CHANGES_MAX;
use crate::meta::user::require_admin_actor;
use crate::request::run_audited_once;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

pub(crate) fn add_node(step: &mut Step<'_>, add: NodeAdd) -> Result<CommandReply, Reject> {
    run_audited_once(step, &add, |step| register_new_node(step, &add))
}

fn register_new_node(step: &mut Step<'_>, add: &NodeAdd) -> Result<CommandReply, Reject> {
    require_admin_actor(step.rows, &add.actor)?;
    let node = add.node.as_ref().ok_or_else(|| invalid("node: not set, expected the node to take in"))?;
    validate_node(node)?;
    if let Some(known) = find_node(step.rows, node.node_id) {
        return check_repeated_add(&known, add, node);
    }
    let is_spare =
        read_all_nodes(step.rows).iter().flat_map(|row| &row.spares).any(|spare| spare.node_id == node.node_id);
    require(!is_spare, || {
        let remedy = "create another node with `unibus-node plan --add`, from the plan that has the spares";
        reject(ErrorCode::AlreadyExists, format!("node {}: a spare has this id; {remedy}", node.node_id))
    })?;
    let names_taken = read_all_nodes(step.rows).into_iter().filter(|row| desired_state(row) != NodeState::Removed);
    let mut named = names_taken.filter_map(|row| row.node).filter(|known| known.name == node.name);
    require(named.next().is_none(), || {
        let why = format!("another node is named {:?}; give the new one another name, or remove that one", node.name);
        reject(ErrorCode::AlreadyExists, format!("node {}: {why}", node.node_id))
    })?;
    let replaced = if add.replaces == 0 { None } else { Some(require_replaceable(step.rows, add.replaces)?) };
    let staying =
        read_all_nodes(step.rows).iter().filter(|row| is_wanted_member(row) && id_of(row) != add.replaces).count();
    require(staying < NODES_MAX, || {
        reject(
            ErrorCode::QuotaExceeded,
            format!("node {:?}: the cluster has {staying} nodes, at most {NODES_MAX}; remove one first", node.name),
        )
    })?;
    if let Some(mut replaced) = replaced {
        check_bundles_know_another_node(step.rows, &replaced, Some(node))?;
        replaced.replaced_by = node.node_id;
        store_node(step, NodeState::Removing, without_spares(replaced));
    }
    withdraw_spares(step, |row| name_of(row) == node.name);
    let row = NodeRow { node: Some(node.clone()), replaces: add.replaces, ..NodeRow::default() };
    store_node(step, NodeState::Voter, row);
    Ok(done())
}

/// Handles a `NodeAdd` whose id is already registered: accepts a retry for the same node, and refuses anything else.
fn check_repeated_add(known: &NodeRow, add: &NodeAdd, node: &PlannedNode) -> Result<CommandReply, Reject> {
    let id = node.node_id;
    require(is_wanted_member(known), || {
        let remedy = "a node id is never used again: mint another node with `unibus-node plan --add`";
        reject(ErrorCode::AlreadyExists, format!("node {id} was removed from the cluster; {remedy}"))
    })?;
    require(known.node.as_ref() == Some(node) && known.replaces == add.replaces, || {
        let remedy = "to put another disk in its place, mint a new node and replace this one";
        reject(ErrorCode::AlreadyExists, format!("node {id} is a member already, and otherwise; {remedy}"))
    })?;
    Ok(done())
}

fn require_replaceable(rows: &dyn Rows, id: u64) -> Result<NodeRow, Reject> {
    let row = require_node(rows, id)?;
    require(desired_state(&row) != NodeState::Removed && row.replaced_by == 0, || {
        let what = if row.replaced_by == 0 { "was removed" } else { "is being replaced" };
        reject(ErrorCode::AlreadyExists, format!("node {id} {what} already; add the new node without replacing one"))
    })?;
    Ok(row)
}

pub(crate) fn drain_node(step: &mut Step<'_>, drain: NodeDrain) -> Result<CommandReply, Reject> {
    run_audited_once(step, &drain, |step| {
        require_admin_actor(step.rows, &drain.actor)?;
        let row = require_node(step.rows, drain.node_id)?;
        require(is_wanted_member(&row), || node_leaving_error(drain.node_id))?;
        let wanted = if drain.draining { NodeState::Draining } else { NodeState::Voter };
        require(!drain.draining || has_other_voter(step.rows, drain.node_id), || {
            let why = "no other node would be left to lead; undrain or add one first";
            reject(ErrorCode::Forbidden, format!("drain node {}: {why}", drain.node_id))
        })?;
        if desired_state(&row) != wanted {
            store_node(step, wanted, row);
        }
        Ok(done())
    })
}

/// Changes the addresses of a node, unless another node has one of them.
pub(crate) fn change_addresses(step: &mut Step<'_>, moved: NodeMove) -> Result<CommandReply, Reject> {
    run_audited_once(step, &moved, |step| {
        require_admin_actor(step.rows, &moved.actor)?;
        let row = require_node(step.rows, moved.node_id)?;
        require(desired_state(&row) != NodeState::Removed, || node_leaving_error(moved.node_id))?;
        let node = PlannedNode {
            peer_address: moved.peer_address.clone(),
            client_address: moved.client_address.clone(),
            ..row.node.clone().unwrap_or_default()
        };
        validate_node(&node)?;

        let others = read_all_nodes(step.rows)
            .into_iter()
            .filter(|other| is_wanted_member(other) && id_of(other) != moved.node_id);
        for other in others.filter_map(|other| other.node) {
            let pairs = [(&node.peer_address, &other.peer_address), (&node.client_address, &other.client_address)];
            if let Some((taken, _)) = pairs.into_iter().find(|(wanted, used)| wanted == used) {
                let why =
                    format!("{} has the address {taken}; choose another one, or move that node first", other.name);
                return Err(reject(ErrorCode::AlreadyExists, format!("move node {}: {why}", moved.node_id)));
            }
        }

        if row.node.as_ref() != Some(&node) {
            store_node(step, desired_state(&row), NodeRow { node: Some(node), ..row });
        }
        Ok(done())
    })
}

/// Replaces the key with which a node signs the sign-in tokens of devices.
pub(crate) fn replace_node_key(step: &mut Step<'_>, rekey: &NodeRekey) -> Result<CommandReply, Reject> {
    run_audited_once(step, rekey, |step| {
        require_admin_actor(step.rows, &rekey.actor)?;
        let row = require_node(step.rows, rekey.node_id)?;
        require(desired_state(&row) != NodeState::Removed, || node_leaving_error(rekey.node_id))?;
        let node = PlannedNode { sign_key: rekey.sign_key.clone(), ..row.node.clone().unwrap_or_default() };
        validate_node(&node)?;
        store_node(step, desired_state(&row), NodeRow { node: Some(node), ..row });
        Ok(done())
    })
}

pub(crate) fn remove_node(step: &mut Step<'_>, remove: NodeRemove) -> Result<CommandReply, Reject> {
    run_audited_once(step, &remove, |step| {
        require_admin_actor(step.rows, &remove.actor)?;
        let row = require_node(step.rows, remove.node_id)?;
        if !is_wanted_member(&row) {
            withdraw_spares(step, |row| id_of(row) == remove.node_id);
            return Ok(done());
        }
        let others = read_all_nodes(step.rows)
            .iter()
            .filter(|row| is_wanted_member(row) && id_of(row) != remove.node_id)
            .count();
        require(others > 0, || {
            let why = "it is the last node of the cluster; add another one first";
            reject(ErrorCode::Forbidden, format!("remove node {}: {why}", remove.node_id))
        })?;
        require(has_other_voter(step.rows, remove.node_id), || {
            let why = "every other node is drained, none could lead in its place; undrain or add one first";
            reject(ErrorCode::Forbidden, format!("remove node {}: {why}", remove.node_id))
        })?;
        if !remove.force {
            check_bundles_know_another_node(step.rows, &row, None)?;
        }
        store_node(step, NodeState::Removing, without_spares(row));
        Ok(done())
    })
}

/// Marks a node as removed in the node registry. The command is proposed once the node is no longer a member of any
/// Raft group.
pub(crate) fn mark_removed(step: &mut Step<'_>, gone: &NodeGone) -> Result<CommandReply, Reject> {
    let row = require_node(step.rows, gone.node_id)?;
    require(!is_wanted_member(&row), || invalid(format!("node {}: it is wanted, it cannot be gone", gone.node_id)))?;
    if desired_state(&row) != NodeState::Removed {
        store_node(step, NodeState::Removed, row);
    }
    Ok(done())
}

/// Marks all nodes except the survivor `left` as removed, and returns their ids. The node registry's version jumps
/// ahead, so that it is newer than the copy of any lost node that comes back. The lost nodes keep their spare
/// identities, and can rejoin with them.
pub(crate) fn remove_all_nodes_except(step: &mut Step<'_>, left: u64) -> Result<Vec<u64>, Reject> {
    let left = require_node(step.rows, left)?;
    require(desired_state(&left) != NodeState::Removed, || node_leaving_error(id_of(&left)))?;
    let others = read_all_nodes(step.rows)
        .into_iter()
        .filter(|row| id_of(row) != id_of(&left) && desired_state(row) != NodeState::Removed);
    let others: Vec<NodeRow> = others.collect();
    let lost = others.iter().map(id_of).collect();
    others.into_iter().for_each(|row| store_node(step, NodeState::Removed, row));
    withdraw_spares(step, |row| name_of(row) == name_of(&left) && id_of(row) != id_of(&left));
    store_node(step, NodeState::Voter, NodeRow { replaced_by: 0, ..left });
    jump_registry_version(step);
    Ok(lost)
}

/// Marks all nodes as removed, and registers the `new` nodes on which a backup is restored.
pub(crate) fn replace_all_nodes(step: &mut Step<'_>, new: &[PlannedNode]) -> Result<(), Reject> {
    for node in new {
        validate_node(node)?;
        let id = node.node_id;
        require(find_node(step.rows, id).is_none(), || {
            invalid(format!("node {id}: its id was used before the backup"))
        })?;
    }
    let before = read_all_nodes(step.rows);
    withdraw_spares(step, |_| true);
    let lost = read_all_nodes(step.rows).into_iter().filter(|row| desired_state(row) != NodeState::Removed);
    lost.collect::<Vec<_>>().into_iter().for_each(|row| store_node(step, NodeState::Removed, row));
    for node in new {
        let expects_spares = before.iter().any(|row| row.expects_spares && name_of(row) == node.name);
        store_node(step, NodeState::Voter, NodeRow { node: Some(node.clone()), expects_spares, ..NodeRow::default() });
    }
    jump_registry_version(step);
    Ok(())
}

/// Removes the unused spare identities of the nodes that `is_selected` accepts.
fn withdraw_spares(step: &mut Step<'_>, is_selected: impl Fn(&NodeRow) -> bool) {
    for row in read_all_nodes(step.rows).into_iter().filter(|row| row.expects_spares && is_selected(row)) {
        store_node(step, desired_state(&row), without_spares(row));
    }
}

pub(crate) fn without_spares(row: NodeRow) -> NodeRow {
    NodeRow { spares: Vec::new(), expects_spares: false, ..row }
}

/// Raises the node registry's version above any version that a node lost in a recovery or restore may have seen.
fn jump_registry_version(step: &mut Step<'_>) {
    let cluster: ClusterRow = rows::get(step.rows, &Key::Cluster).unwrap_or_default();
    let nodes_version = cluster.nodes_version + LOST_CHANGES_MAX;
    rows::put(step.rows, &Key::Cluster, &ClusterRow { nodes_version, ..cluster });
}

fn has_other_voter(rows: &dyn Rows, but: u64) -> bool {
    read_all_nodes(rows).iter().any(|row| desired_state(row) == NodeState::Voter && id_of(row) != but)
}

fn require_node(rows: &dyn Rows, id: u64) -> Result<NodeRow, Reject> {
    let unknown = || invalid(format!("node {id}: not known; list the nodes with `unibusctl node list`"));
    find_node(rows, id).ok_or_else(unknown)
}

fn node_leaving_error(id: u64) -> Reject {
    reject(ErrorCode::Forbidden, format!("node {id} leaves or has left the cluster; that cannot be undone"))
}

fn find_node(rows: &dyn Rows, id: u64) -> Option<NodeRow> {
    rows::get(rows, &Key::Node(NodeId(id)))
}

/// Reads the rows of all nodes in the registry, including removed nodes.
pub(crate) fn read_all_nodes(rows: &dyn Rows) -> Vec<NodeRow> {
    let (from, to) = range_of_kind(ordinal::NODE);
    rows.scan(&from, &to, usize::MAX).into_iter().map(|(key, value)| rows::decode(&key, value)).collect()
}

/// Returns the desired state of a node. An unset state means `Voter`.
pub(crate) fn desired_state(row: &NodeRow) -> NodeState {
    match row.state() {
        NodeState::Unspecified => NodeState::Voter,
        state => state,
    }
}

/// Returns whether the node should be a member of the cluster: it is neither being removed nor removed.
pub(crate) fn is_wanted_member(row: &NodeRow) -> bool {
    matches!(desired_state(row), NodeState::Voter | NodeState::Draining)
}

pub(crate) fn name_of(row: &NodeRow) -> &str {
    row.node.as_ref().map_or("", |node| &node.name)
}

pub(crate) fn id_of(row: &NodeRow) -> u64 {
    row.node.as_ref().map_or(0, |node| node.node_id)
}

/// Writes a node's row and raises the registry's version.
pub(crate) fn store_node(step: &mut Step<'_>, state: NodeState, row: NodeRow) {
    let row = NodeRow { state: state.into(), changed_ms: step.now(), ..row };
    rows::put(step.rows, &Key::Node(NodeId(id_of(&row))), &row);
    let cluster: ClusterRow = rows::get(step.rows, &Key::Cluster).unwrap_or_default();
    let nodes_version = cluster.nodes_version + 1;
    rows::put(step.rows, &Key::Cluster, &ClusterRow { nodes_version, ..cluster });
}
