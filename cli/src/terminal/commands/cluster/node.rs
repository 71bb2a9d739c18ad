//! The `node` commands, which list and change the cluster's nodes, and show the progress of changes.

use serde_json::{Value, json};
use unibus_proto::v1::{ListNodesResponse, NodeInfo, NodeState};

use super::{node_move, node_spares};
use crate::base::exit::Result;
use crate::base::output::{Column, Output, hex};
use crate::base::time::rfc3339;
use crate::operations::Context;
use crate::operations::cluster::node::{self, Change, ChangedNode, state_name};
use crate::session::During;
use crate::terminal::args::{Global, NodeArgs, NodeCommand};
use crate::terminal::context;

const COLUMNS: [Column<'_>; 10] = [
    ("node", 0),
    ("id", 5),
    ("state", 0),
    ("groups moved", 2),
    ("leads", 3),
    ("reachable", 1),
    ("replaces", 6),
    ("clients", 4),
    ("peers", 7),
    ("spares", 3),
];

/// Runs a `node` subcommand, which lists, adds, drains, moves, removes or replaces nodes.
pub async fn run(command: &NodeCommand, global: &Global, out: Output) -> Result<()> {
    let cx = &context(global, out)?;
    let Context { client, credentials, .. } = cx;
    match command {
        NodeCommand::List { all } => print_node_list(&client.list_nodes().await.during("list nodes")?, *all, out),
        NodeCommand::Add(args) => apply_node_change(cx, args, Change::Add, out).await,
        NodeCommand::Drain(args) => apply_node_change(cx, args, Change::Drain, out).await,
        NodeCommand::Undrain(args) => apply_node_change(cx, args, Change::Undrain, out).await,
        NodeCommand::Move(args) => {
            let moved = node_move::run(client, args, credentials, global, out).await?;
            print_changed_node(&ChangedNode { node: moved, outcome: "it is ready at its new addresses" }, out)?;
            out.notify(
                "note: credential bundles keep the former addresses; update them with `unibusctl service refresh`",
            );
            out.hint("next: unibusctl status");
            Ok(())
        }
        NodeCommand::Spares(args) => node_spares::run(client, args, out).await,
        NodeCommand::Remove { node, force } => {
            apply_node_change(cx, node, Change::Remove { is_forced: *force }, out).await
        }
        NodeCommand::Replace { node, with } => apply_node_change(cx, node, Change::ReplaceWith(with), out).await,
    }
}

fn print_node_list(nodes: &ListNodesResponse, all: bool, out: Output) -> Result<()> {
    let shown = nodes.nodes.iter().filter(|node| all || node.state() != NodeState::Removed);
    if out.json {
        let list: Vec<Value> = shown.map(node_json).collect();
        return out.object("node_list", json!({ "nodes": list, "moving": nodes.moving }));
    }
    let row = |node: &NodeInfo| {
        let id = |id: u64| if id == 0 { "-".to_owned() } else { id.to_string() };
        let mut row = vec![
            node.name.clone(),
            node.node_id.to_string(),
            state_name(node.state()).into(),
            format!("{} of {}", node.groups_moved, node.groups),
            node.leads.to_string(),
            if node.reachable { "yes" } else { "no" }.into(),
            id(node.replaces),
            node.client_address.clone(),
            node.peer_address.clone(),
        ];
        // Scripts rely on the number of fields in a record, and find the spares in the JSON.
        row.extend(out.out_tty.then(|| node.spares.len().to_string()));
        row
    };
    out.table(&COLUMNS, &shown.map(row).collect::<Vec<_>>())?;
    nodes.moving.iter().for_each(|what| out.notify(what));
    for asking in nodes.nodes.iter().filter(|node| node.state() == NodeState::Waiting) {
        out.notify(format!(
            "node {0} asks to join the cluster; to add it, run `unibusctl node add {0}`; to replace an existing node \
             with it, run `unibusctl node replace OLD --with {0}`",
            asking.name
        ));
    }
    Ok(())
}

async fn apply_node_change(cx: &Context, args: &NodeArgs, change: Change<'_>, out: Output) -> Result<()> {
    let recorded = node::record(cx, &args.which, change).await?;
    let changed = if args.no_wait { recorded } else { node::wait(cx, recorded.node).await? };
    print_changed_node(&changed, out)?;
    if matches!(change, Change::Remove { .. } | Change::ReplaceWith(_)) {
        out.notify(
            "note: a service cannot start once all addresses in its credential bundle are gone; update the bundles with \
             `unibusctl service refresh *.credentials`, and deploy them",
        );
    }
    Ok(())
}

/// Prints the state of a node that a command has just changed, as text or JSON.
pub fn print_changed_node(changed: &ChangedNode, out: Output) -> Result<()> {
    out.report("node", || node_json(&changed.node), &changed.summary())
}

/// Converts a node's state and addresses to the JSON object that `--json` prints.
pub fn node_json(node: &NodeInfo) -> Value {
    let id = |id: u64| (id != 0).then_some(id);
    json!({
        "name": node.name,
        "node_id": node.node_id,
        "state": state_name(node.state()),
        "groups_moved": node.groups_moved,
        "groups": node.groups,
        "leads": node.leads,
        "reachable": node.reachable,
        "replaces": id(node.replaces),
        "replaced_by": id(node.replaced_by),
        "changed": (node.changed_ms != 0).then(|| rfc3339(node.changed_ms)),
        "client_address": node.client_address,
        "peer_address": node.peer_address,
        "spares": node.spares.len(),
        "spare_ids": node.spares,
        "spares_from": node_spares::first_usable_id(node),
        "expects_spares": node.expects_spares,
        "healing_off": !node.expects_spares && !node.withdrawn_spares.is_empty(),
        "directory_id": hex(&node.directory_id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_described_with_its_state() {
        let leaving = NodeInfo { state: NodeState::Removing.into(), ..NodeInfo::default() };
        assert_eq!(node_json(&leaving)["state"], "removing");
        assert_eq!(node_json(&leaving)["replaces"], Value::Null);
    }
}
