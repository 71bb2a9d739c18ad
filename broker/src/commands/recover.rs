//! `unibus-node recover`: turns the node on this host into a single-node cluster, after a majority of the nodes was
//! lost permanently.
#![allow(clippy::disallowed_methods)] // A tool for operators: sockets and time.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use jiff::Timestamp;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::PlannedNode;
use unibus_proto::row::NodeRow;
use unibus_proto::v1::NodeState;
use unibus_raft_store::env::{Env, Lane, Net};
use unibus_raft_store::identity::Agreed;
use unibus_raft_store::{Identity, Store, StoreConfig};

use super::bundled::BundleContents;
use crate::cluster::healing;
use crate::cluster::members::{id_of, state};
use crate::node::{ProductionEnv, formation};
use crate::setup::bundle;
use crate::setup::resolve::Resolved;

/// Time within which a running node answers, even if it is 300 ms away and several packets of the handshake are lost.
const PEER_ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause between connection attempts. It prevents a busy loop if an attempt fails at once, as with an unknown host
/// name.
const REDIAL_PAUSE: Duration = Duration::from_millis(250);
/// Time limit for the node to become the only member of all its Raft groups. It elects itself within a second, and then
/// applies the entries that no majority had confirmed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `recover`: permanently removes the other nodes, if `others_are_lost` is set and none of them answers. Otherwise
/// it reports this node's state, changes nothing and returns an error.
pub async fn run(resolved: Resolved, others_are_lost: bool) -> Result<(), String> {
    let (net, plan) = resolved.bind_peer_port()?;
    let env = ProductionEnv::new(net.clone()).map_err(|error| format!("start the I/O threads: {error}"))?;
    let dir = resolved.data_dir;
    let blank = || {
        format!(
            "data directory {}: it is blank (no node has stored data in it), so there is nothing to recover; check \
             that data_dir in node.toml names the directory of a node that was a member of the cluster",
            dir.display()
        )
    };
    Identity::load(&env, &dir).await.map_err(|error| error.to_string())?.ok_or_else(blank)?;
    let opened = Identity::open(&env, &dir, plan.cluster, resolved.node).await;
    let (identity, _lock) = opened.map_err(|error| error.to_string())?;
    let config = StoreConfig { dir, groups: plan.groups(), peers: vec![], ..resolved.store };
    let identity = identity.agreeing(Agreed::of(&config));

    let name = &resolved.name;
    let bundled = load_bundled_identities(&resolved.certificate_source.dir)?;
    let KnownCluster { others, without_spare, candidates, groups } =
        read_known_cluster(&env, identity, &config, bundled).await?;
    let names: Vec<&str> = others.iter().map(|node| node.name.as_str()).collect();
    let names = names.join(", ");
    println!("{}\nthe other nodes of its cluster are {names}", describe_groups(name, &groups));
    if formation::is_edited(&env, &config.dir, &plan).await {
        net.keep_peers_as_fallbacks();
    }
    let alive = find_running_nodes(&env, &identity, &candidates).await;
    if !alive.is_empty() {
        return Err(format!(
            "recover {name}: {} is not lost: it still answers over the network, so nothing was changed. If a \
             majority of the nodes is running, no data is lost and you need no recovery: start this node as usual. \
             If you do want to give up the other node, stop it permanently, then run this command again",
            alive.join(", ")
        ));
    }
    if !others_are_lost {
        return Err(format!(
            "nothing was changed, because --others-are-lost was not given. With that option, {name} continues as the \
             cluster's only node: messages that only the other nodes had are lost, even if they were acknowledged, \
             and {names} can never rejoin with their data. If one of those nodes can still be started, start it \
             instead. If several nodes have survived, run `recover` on each without the option, compare their groups, \
             and recover the one with the most log entries"
        ));
    }
    become_only_node(env, identity, StoreConfig { lost_from_ms: newest_change_ms(&groups), ..config }).await?;
    net.close().await;
    println!("{name} is now the only node of the cluster, without {names}");
    eprintln!("{}", describe_next_steps(&without_spare, without_spare.len() < others.len()));
    Ok(())
}

/// Describes what the node `name` has of each group, so that an operator can compare survivors.
fn describe_groups(name: &str, groups: &[GroupContents]) -> String {
    let time = |ms: u64| match Timestamp::from_millisecond(ms as i64) {
        Ok(time) if ms > 0 => format!("{time:.3}"),
        _ => "never".to_owned(),
    };
    let entries: u64 = groups.iter().map(|group| group.entries).sum();
    let mut lines = vec![
        format!("{name} has {entries} log entries, and its last change is from {}", time(newest_change_ms(groups))),
        format!("  {:<5}  {:>7}  {:>11}  last change", "group", "rooms", "log entries"),
    ];
    for GroupContents { id, rooms, entries, last_change_ms } in groups {
        lines.push(format!("  {:<5}  {rooms:>7}  {entries:>11}  {}", id.to_string(), time(*last_change_ms)));
    }
    lines.push("  meta counts the existing rooms; a shard also counts removed rooms that it still remembers".into());
    lines.join("\n")
}

/// Returns the time of the newest change in any group. The node lost contact with the others after that.
fn newest_change_ms(groups: &[GroupContents]) -> u64 {
    groups.iter().map(|group| group.last_change_ms).max().unwrap_or_default()
}

/// Returns the instructions to print after a recovery. `lost` has the lost nodes without a spare identity.
fn describe_next_steps(lost: &[PlannedNode], some_have_spares: bool) -> String {
    let mut steps =
        "Next: start the node (under systemd: systemctl start unibus-node). It serves nobody until you open \
                     the cluster, on the machine that has the plan:\n  \
                     unibusctl trust open --plan plan\n\
                     If the plan is lost too, `unibusctl trust open --help` has another way."
            .to_owned();
    if some_have_spares {
        steps.push_str(
            "\nStart the lost nodes from the bundle, with blank data directories. Those with a spare \
             rejoin by themselves.",
        );
    }
    if !lost.is_empty() {
        let names: Vec<&str> = lost.iter().map(|node| node.name.as_str()).collect();
        steps.push_str(&format!(
            "\nTo add {} again, empty their data directories, list their hosts in cluster.toml, and run:\n  \
             unibus-node install cluster.toml",
            names.join(", ")
        ));
    }
    steps
}

/// The cluster as recorded in the surviving node's data directory.
struct KnownCluster {
    /// The other nodes of the cluster, except removed ones.
    others: Vec<PlannedNode>,
    /// The other nodes that have no spare identity, and so cannot rejoin by themselves.
    without_spare: Vec<PlannedNode>,
    /// Every identity under which another node may be running. This includes spare identities, because a node may have
    /// lost its disk and taken one while this node was down.
    candidates: Vec<PlannedNode>,
    groups: Vec<GroupContents>,
}

/// The part of one Raft group that the surviving node has.
struct GroupContents {
    id: GroupId,
    rooms: u64,
    /// Index of the last entry in the node's log.
    entries: u64,
    /// Log time of the newest entry that the node has applied, in Unix milliseconds; 0 if there is none.
    last_change_ms: u64,
}

/// Returns all nodes and spares of the bundle that contains the node's `folder`, or nothing if the folder is not in a
/// bundle.
fn load_bundled_identities(folder: &Path) -> Result<Vec<PlannedNode>, String> {
    if bundle::containing(folder).is_none() {
        return Ok(Vec::new());
    }
    let roster = BundleContents::load(folder)?;
    let mut plan = roster.plan.clone();
    plan.nodes.extend(roster.provisions(0)?.spares);
    Ok(plan.planned_nodes())
}

/// Merges the nodes and spares from the cluster's `rows` with those from the bundle. Leaves out this node and removed
/// nodes.
fn collect_peer_identities(rows: &[NodeRow], bundled: Vec<PlannedNode>, own: NodeId) -> Vec<PlannedNode> {
    let mut by_id: BTreeMap<u64, PlannedNode> = bundled.into_iter().map(|node| (node.node_id, node)).collect();
    for row in rows {
        let Some(node) = &row.node else { continue };
        for node_id in row.spares.iter().map(|spare| spare.node_id).chain([node.node_id]) {
            by_id.insert(node_id, PlannedNode { node_id, ..node.clone() });
        }
    }
    let is_removed = |id: u64| rows.iter().any(|row| id_of(row).0 == id && state(row) == NodeState::Removed);
    by_id.into_values().filter(|node| node.node_id != own.0 && !is_removed(node.node_id)).collect()
}

async fn read_known_cluster(
    env: &ProductionEnv,
    identity: Identity,
    config: &StoreConfig,
    bundled: Vec<PlannedNode>,
) -> Result<KnownCluster, String> {
    let store = Store::open(env.clone(), identity, config.clone()).await.map_err(|error| error.to_string())?;
    let rows = store.group(GroupId::META).map(|meta| meta.view(|machine| machine.node_rows())).unwrap_or_default();
    let groups = Vec::from_iter(store.groups().map(|group| GroupContents {
        id: group.id(),
        rooms: group.view(|machine| machine.room_count()),
        entries: group.status().last_index,
        last_change_ms: group.view(|machine| machine.log_time()),
    }));
    store.shutdown().await;
    if rows.iter().any(|row| id_of(row) == identity.node && state(row) == NodeState::Removed) {
        return Err(format!("node {} was removed from the cluster; its id is never used again", identity.node));
    }
    let candidates = collect_peer_identities(&rows, bundled, identity.node);
    let others = rows.into_iter().filter(|row| id_of(row) != identity.node && state(row) != NodeState::Removed);
    let without_spare = others.clone().filter(|row| row.spares.is_empty()).filter_map(|row| row.node).collect();
    let others: Vec<PlannedNode> = others.filter_map(|row| row.node).collect();
    match others.is_empty() {
        true => Err("this node knows of no other nodes, so there is nothing to recover from; start it as usual".into()),
        false => Ok(KnownCluster { others, without_spare, candidates, groups }),
    }
}

/// Returns the name and address of each of `others` that is running. Nodes that are only waiting with a blank data
/// directory do not count.
async fn find_running_nodes(env: &ProductionEnv, identity: &Identity, others: &[PlannedNode]) -> Vec<String> {
    let net = env.net();
    net.set_peers(others.iter().map(|node| (NodeId(node.node_id), node.peer_address.clone())).collect());
    for unresolved in net.look_up_peers().await {
        eprintln!("warning: cannot check whether this node is still running: {unresolved}");
    }
    let asked = others.iter().map(async |node| {
        // One failed dial does not show that a node is lost.
        let connect = async {
            while net.connect(NodeId(node.node_id), Lane::Control).await.is_err() {
                tokio::time::sleep(REDIAL_PAUSE).await;
            }
        };
        let connected = tokio::time::timeout(PEER_ANSWER_TIMEOUT, connect).await;
        let is_alive = connected.is_ok() && !healing::is_blank(env, identity, NodeId(node.node_id)).await;
        is_alive.then(|| format!("{} ({})", node.name, node.peer_address))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn become_only_node(env: ProductionEnv, identity: Identity, config: StoreConfig) -> Result<(), String> {
    let config = StoreConfig { recover: true, ..config };
    let store = Store::open(env, identity, config).await.map_err(|error| error.to_string())?;
    let begun = Instant::now();
    for group in store.groups() {
        let last = group.status().last_index;
        while !group.is_leader() || group.applied_index() < last {
            if begun.elapsed() > RECOVERY_TIMEOUT {
                let status = group.status();
                return Err(format!(
                    "recover {}: timed out while waiting for this node to take over this Raft group as its only \
                     member; run the command again. The group's status was: {status:?}",
                    group.id()
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    store.shutdown().await;
    Ok(())
}
