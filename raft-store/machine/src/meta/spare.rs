//! Spare identities, under which a node that has lost its disk rejoins the cluster without an admin.
//!
//! A node's unused spares are stored in its row. When a spare is used, it gets a row of its own, which is never
//! deleted, and the remaining spares move to that row.

use std::collections::BTreeMap;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, require_at_most};
use unibus_proto::id::Handle;
use unibus_proto::limits::{NODES_MAX, SPARES_MAX};
use unibus_proto::log::{ClusterFound, NodeHeal, PlannedNode, SparesSet};
use unibus_proto::row::NodeRow;
use unibus_proto::v1::{NodeSpares, NodeState, Reject, UserRole};
use unibus_trust::parse_public_key;

use crate::key::{ordinal, range_of_kind};
use crate::meta::cluster::validate_node;
use crate::meta::node::{self, desired_state, id_of, is_wanted_member, name_of, without_spares};
use crate::meta::{audit, user};
use crate::request::run_audited_once;
use crate::step::{CommandReply, Step, done};

/// Adds a new cluster's first admin, and registers the spare identities with which its nodes can rejoin after losing a
/// disk. Users are never deleted, so this takes effect at most once.
pub(crate) fn add_first_admin(step: &mut Step<'_>, found: &ClusterFound) -> Result<CommandReply, Reject> {
    let (from, to) = range_of_kind(ordinal::USER);
    if !step.rows.scan(&from, &to, 1).is_empty() {
        return Ok(done());
    }
    require(!node::read_all_nodes(step.rows).is_empty(), || invalid("there is no cluster yet"))?;
    let handle: Handle = parse(&found.handle)?;
    user::check_handle_not_reserved(&handle)?;
    parse_public_key(&found.user_key, "user key")?;

    register_spares(step, &found.nodes)?;
    let added = user::insert_active_user(step, handle, found.user_key.clone(), UserRole::Admin);
    for line in audit::describe_cluster_founding(found) {
        audit::append_entry(step, line, &added);
    }
    Ok(added)
}

pub(crate) fn set_spares(step: &mut Step<'_>, set: &SparesSet) -> Result<CommandReply, Reject> {
    run_audited_once(step, set, |step| {
        user::require_admin_actor(step.rows, &set.actor)?;
        register_spares(step, &set.nodes)?;
        Ok(done())
    })
}

/// Replaces the spare identities of the nodes in `lists`. If any list is invalid, nothing changes.
fn register_spares(step: &mut Step<'_>, lists: &[NodeSpares]) -> Result<(), Reject> {
    let before = node::read_all_nodes(step.rows);
    let is_spent = |id: u64| before.iter().any(|row| id_of(row) == id || row.withdrawn_spares.contains(&id));
    let mut changed = BTreeMap::new();
    for NodeSpares { name, spares } in lists {
        let Some(holder) = spare_holder(&before, name) else { continue };
        let mut unused = spares.clone();
        unused.retain(|spare| !is_spent(spare.node_id));
        require_at_most(unused.len(), SPARES_MAX, &format!("unused spares of {name}"))?;
        for spare in &unused {
            require(spare.node_id != 0, || invalid(format!("spare of {name}: found the id 0, expected 1 or more")))?;
            parse_public_key(&spare.sign_key, &format!("sign key of spare {}", spare.node_id))?;
        }
        let mut row = NodeRow { spares: unused, expects_spares: !spares.is_empty(), ..holder.clone() };
        let registered = holder.spares.iter().map(|spare| spare.node_id);
        row.withdrawn_spares.extend(registered.filter(|id| spares.iter().all(|spare| spare.node_id != *id)));
        let is_first = changed.insert(id_of(holder), row).is_none();
        require(is_first, || invalid(format!("spares of {name}: found two lists, expected one")))?;
    }

    let mut owners = BTreeMap::new();
    for row in before.iter().map(|row| changed.get(&id_of(row)).unwrap_or(row)) {
        for id in row.spares.iter().map(|spare| spare.node_id) {
            if let Some(other) = owners.insert(id, name_of(row)) {
                let name = name_of(row);
                return Err(invalid(format!("spare {id}: listed for {other} and again for {name}; list each id once")));
            }
        }
    }

    for row in changed.into_values().filter(|row| !before.contains(row)) {
        node::store_node(step, desired_state(&row), row);
    }
    Ok(())
}

/// Replaces a node that has lost its disk with one of its spare identities (a new node id and new keys). The audit log
/// does not record refusals, because the node retries until it succeeds.
pub(crate) fn replace_node_with_spare(step: &mut Step<'_>, heal: &NodeHeal) -> Result<CommandReply, Reject> {
    let spare = heal.spare.clone().unwrap_or_default();
    let id = spare.node_id;
    let rows = node::read_all_nodes(step.rows);
    if let Some(used) = rows.iter().find(|row| id_of(row) == id) {
        let is_retry =
            is_wanted_member(used) && used.node.as_ref().is_some_and(|node| node.directory_id == heal.directory_id);
        require(is_retry, || reject(ErrorCode::AlreadyExists, format!("spare {id} has been used already")))?;
        return Ok(done());
    }
    let unregistered = || reject(ErrorCode::Forbidden, format!("node {id} is no spare of node {}", heal.replaces));
    let lost = rows.iter().find(|row| id_of(row) == heal.replaces && row.spares.contains(&spare));
    let lost = lost.ok_or_else(unregistered)?;
    if let Some(obstacle) = healing_obstacle(&rows, lost) {
        return Err(reject(ErrorCode::Forbidden, format!("spare {id} has to wait for {obstacle}")));
    }
    let healed = PlannedNode {
        node_id: id,
        sign_key: spare.sign_key,
        directory_id: heal.directory_id.clone(),
        ..lost.node.clone().unwrap_or_default()
    };
    validate_node(&healed)?;

    let mut row = NodeRow { node: Some(healed), replaces: heal.replaces, withdrawn_spares: Vec::new(), ..lost.clone() };
    row.spares.retain(|spare| spare.node_id != id);
    let leaves = if is_wanted_member(lost) { NodeState::Removing } else { NodeState::Removed };
    let joins = if is_wanted_member(lost) { desired_state(lost) } else { NodeState::Voter };
    node::store_node(step, leaves, NodeRow { replaced_by: id, ..without_spares(lost.clone()) });
    node::store_node(step, joins, row);
    audit::append_entry(step, audit::describe_node_heal(heal, name_of(lost), id), &done());
    Ok(done())
}

/// Returns the registry row with the unused spare identities of the node called `name`. That node is either a member of
/// the cluster, or was removed by a recovery.
pub fn spare_holder<'a>(rows: &'a [NodeRow], name: &str) -> Option<&'a NodeRow> {
    rows.iter().find(|row| name_of(row) == name && (is_wanted_member(row) || row.expects_spares))
}

/// Describes what must happen before the node `lost`, which has lost its disk, can rejoin under a spare identity.
/// Returns `None` if it can do so now. The text is worded to follow "waiting for".
pub fn healing_obstacle(rows: &[NodeRow], lost: &NodeRow) -> Option<String> {
    // A node can lose its disk while it is still replacing others.
    let chain = std::iter::successors(Some(lost), |later| rows.iter().find(|row| id_of(row) == later.replaces));
    let predecessors: Vec<u64> = chain.take(rows.len()).map(id_of).collect();
    let others = || rows.iter().filter(|row| !predecessors.contains(&id_of(row)));
    if let Some(leaving) = others().find(|row| desired_state(row) == NodeState::Removing) {
        return Some(format!("node {} ({}) to leave the cluster", id_of(leaving), name_of(leaving)));
    }

    // After a recovery, an admin may have given the place to another node.
    let address = |row: &NodeRow| row.node.as_ref().map(|node| node.peer_address.clone());
    if let Some(other) =
        others().find(|row| !is_wanted_member(lost) && is_wanted_member(row) && address(row) == address(lost))
    {
        return Some(format!("an admin to remove {}, which has the address of {}", name_of(other), name_of(lost)));
    }
    let is_full = others().filter(|row| is_wanted_member(row)).count() >= NODES_MAX;
    is_full.then(|| format!("an admin to remove a node, because the cluster has the maximum of {NODES_MAX}"))
}

/// Returns whether the node in `row` has rejoined under a spare identity, which has taken over its name and addresses.
/// The Raft groups may still list the old node id, but no node contacts it.
pub fn is_superseded(rows: &[NodeRow], row: &NodeRow) -> bool {
    row.replaced_by != 0 && rows.iter().any(|by| id_of(by) == row.replaced_by && name_of(by) == name_of(row))
}
