//! The command `node spares`, which registers the nodes' spare identities with the cluster. A node that loses its disk
//! rejoins under a spare identity.

use std::collections::BTreeMap;

use serde_json::json;
use unibus_client::Client;
use unibus_proto::v1::{NodeInfo, NodeSpares, NodeState, Spare};

use super::plan_folder;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::operations::cluster::node::is_member;
use crate::session::During;
use crate::terminal::args::NodeSparesArgs;

const STEP: &str = "register the spares";

/// Runs `node spares`: registers the spare identities under which nodes rejoin after losing a disk, and prints how many
/// each node has left.
pub async fn run(client: &Client, args: &NodeSparesArgs, out: Output) -> Result<()> {
    // Withdrawing is urgent after a leak, and the plan may be offline.
    let inventory = (args.newest != Some(0)).then(|| plan_folder::read_inventory(&args.plan)).transpose()?;
    let nodes = latest_node_per_name(client.list_nodes().await.during(STEP)?.nodes);
    let lists = match &inventory {
        Some(inventory) => spares_to_register(client, inventory, &nodes, args)?,
        // A node that a recovery has removed must remain able to get new spares.
        None => nodes.iter().map(|node| build_spare_list(node, Vec::new(), !is_member(node))).collect(),
    };
    let registered = client.set_spares(lists).await.during(STEP)?.nodes;

    if out.json {
        let nodes: Vec<_> = registered.iter().map(|it| json!({ "name": it.name, "spares": it.spares.len() })).collect();
        out.object("node_spares", json!({ "nodes": nodes }))?;
    } else {
        let rows: Vec<_> = registered.iter().map(|it| vec![it.name.clone(), it.spares.len().to_string()]).collect();
        out.table(&[("node", 0), ("unused spares", 0)], &rows)?;
    }
    if inventory.is_none() {
        out.hint("no node heals a lost disk until you register new spares, and `status` does not remind you");
    }
    for planned in inventory.iter().flat_map(|inventory| &inventory.nodes) {
        if registered.iter().any(|node| node.name == planned.name && node.spares.is_empty()) {
            out.hint(format!(
                "{} has no unused spare; {}",
                planned.name,
                more_spares_remedy(args, planned.spares.len())
            ));
        }
    }
    Ok(())
}

/// Returns the lowest id of a spare that `node` may still get. Older spares are used or withdrawn, or were left out
/// with `--newest` because they have leaked.
pub fn first_usable_id(node: &NodeInfo) -> u64 {
    let last_spent = node.withdrawn_spares.iter().fold(node.node_id, |last, id| last.max(*id));
    node.spares.iter().min().copied().unwrap_or(last_spent + 1)
}

/// Returns the most recent record for each node name, including those of removed nodes.
///
/// Recovering a cluster from one surviving node removes the others, and they need spare identities to rejoin. The
/// cluster ignores spare identities for nodes that were removed in any other way.
fn latest_node_per_name(mut nodes: Vec<NodeInfo>) -> Vec<NodeInfo> {
    nodes.retain(|node| node.state() != NodeState::Waiting && node.replaced_by == 0);
    nodes.sort_by_key(|node| (is_member(node), node.node_id));
    let by_name: BTreeMap<_, _> = nodes.into_iter().map(|node| (node.name.clone(), node)).collect();
    by_name.into_values().collect()
}

/// Returns each node's spare identities (for rejoining after the loss of a disk), as listed in the folder that
/// `unibus-node plan` has written. Fails if that folder is outdated, belongs to another cluster, or lists no spares.
fn spares_to_register(
    client: &Client,
    inventory: &plan_folder::PlanInventory,
    nodes: &[NodeInfo],
    args: &NodeSparesArgs,
) -> Result<Vec<NodeSpares>> {
    let cluster = client.cluster_id().to_string();
    let refused = |why: String| Failure::local(format!("{STEP}: {} {why}; nothing was changed", args.plan.display()));
    let wrong_plan = |why| refused(why).remedy("give the latest copy of this cluster's plan with --plan DIR");
    if inventory.cluster != cluster {
        return Err(wrong_plan(format!("is the plan of cluster {}, expected {cluster}", inventory.cluster)));
    }

    let mut lists = Vec::new();
    for node in nodes {
        let Some(planned) = inventory.nodes.iter().find(|planned| planned.name == node.name) else { continue };
        if let Some(id) =
            is_member(node).then_some(&node.node_id).into_iter().chain(&node.spares).find(|id| !planned.has_id(**id))
        {
            return Err(wrong_plan(format!("lacks the id {id}, which the cluster has for {}", node.name)));
        }
        if !planned.spares.is_empty() {
            let older = args.newest.map_or(0, |newest| planned.spares.len().saturating_sub(newest));
            let usable = planned.spares[older..].iter().filter(|spare| spare.node_id >= first_usable_id(node));
            lists.push(build_spare_list(node, usable.cloned().collect(), true));
        }
    }
    if lists.is_empty() {
        return Err(refused("has no spares for the cluster's nodes".into()).remedy(more_spares_remedy(args, 0)));
    }
    Ok(lists)
}

/// Builds the list of spare identities (for rejoining after the loss of a disk) to register for `node`.
///
/// If `spares` is empty although `expects_spares` is set, the list gets the node's current id as an already used spare.
/// The cluster then knows that the node has run out of spares; an empty list would mean that it needs none.
fn build_spare_list(node: &NodeInfo, mut spares: Vec<Spare>, expects_spares: bool) -> NodeSpares {
    if spares.is_empty() && expects_spares {
        spares.push(Spare { node_id: node.node_id, ..Spare::default() });
    }
    NodeSpares { name: node.name.clone(), spares }
}

fn more_spares_remedy(args: &NodeSparesArgs, present: usize) -> String {
    /// The default number of spare identities per node in a node bundle.
    const DEFAULT_SPARES: usize = 3;
    format!(
        "run `unibus-node plan --out {} --bundle FILE --spares {}`, deploy the bundle, and run this command again",
        args.plan.display(),
        present + DEFAULT_SPARES
    )
}
