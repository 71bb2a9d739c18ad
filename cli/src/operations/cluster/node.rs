//! Adds, drains, removes and replaces nodes, and waits for these changes to complete.

use std::time::{Duration, Instant};

use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::v1::{GetStatusResponse, ListNodesResponse, NodeInfo, NodeState, NodeStatus};

use super::status::is_ready;
use crate::base::exit::{Failure, Result};
use crate::base::stop::interrupted;
use crate::operations::{Context, Summary};
use crate::session::During;

/// Interval at which the progress of a node change is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Minimum interval between progress messages. Without it, every log entry that a node copies would print a message.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Time within which a starting node must become reachable. After that, it counts as down.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const IN_BACKGROUND_NOTE: &str =
    "the change is recorded, and the cluster completes it in the background\nnext: unibusctl node list";

/// A change to a node's membership or role in the cluster.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// Admits a node that asks to join.
    Add,
    /// Moves the leadership of the node's Raft groups to the other nodes.
    Drain,
    /// Allows a drained node to lead Raft groups again.
    Undrain,
    /// Removes the node from the cluster permanently. Unless that is forced, it is refused if a credential bundle knows
    /// no other node.
    Remove { is_forced: bool },
    /// Removes the node permanently, once the named replacement has received the data.
    ReplaceWith(&'a str),
}

/// The result of adding, draining, removing or replacing a node.
pub struct ChangedNode {
    /// The changed node. After a replacement, this is the new node.
    pub node: NodeInfo,
    /// A message with the outcome and the next step. `NODE` in it stands for the node's name.
    pub outcome: &'static str,
}

impl ChangedNode {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let NodeInfo { name, node_id, groups_moved, groups, .. } = &self.node;
        let state = state_name(self.node.state());
        Summary::line(format!("{name}\t{node_id}\t{state}\t{groups_moved} of {groups}"))
            .hint(self.outcome.replace("NODE", name))
    }
}

/// Asks the cluster to change the node with the name or id `node`, and returns without waiting for completion. The user
/// must confirm a removal.
pub async fn record(cx: &Context, node: &str, change: Change<'_>) -> Result<ChangedNode> {
    let client = &cx.client;
    if matches!(change, Change::Remove { .. } | Change::ReplaceWith(_)) {
        cx.confirm(&format!("node {node} will be permanently removed from the cluster"), node)?;
    }
    let changed = match change {
        Change::Add => client.add_node(node).await.during(format!("add node {node}")),
        Change::Drain => client.drain_node(node).await.during(format!("drain node {node}")),
        Change::Undrain => client.undrain_node(node).await.during(format!("undrain node {node}")),
        Change::Remove { is_forced } => {
            let removed = if is_forced { client.force_remove_node(node).await } else { client.remove_node(node).await };
            removed.during(format!("remove node {node}"))
        }
        Change::ReplaceWith(new) => {
            client.replace_node(node, new).await.during(format!("replace node {node} with {new}"))
        }
    };
    // Each refusal names its own remedy, and most are no matter of permissions.
    let node = changed.map_err(|failure| match failure.code == ErrorCode::Forbidden.as_str() {
        true => Failure { remedy: None, ..failure },
        false => failure,
    })?;
    Ok(ChangedNode { node, outcome: IN_BACKGROUND_NOTE })
}

/// Waits until the cluster has finished adding, draining or removing a node, and reports the progress. `recorded` is
/// the node as the request for that change returned it.
pub async fn wait(cx: &Context, recorded: NodeInfo) -> Result<ChangedNode> {
    let client = &cx.client;
    let watch = async {
        let (mut told, mut down): (Option<(Instant, String)>, Option<Instant>) = (None, None);
        loop {
            let step = format!("wait for node {}", recorded.name);
            let nodes = client.list_nodes().await.during(&step)?;
            let now = find_current_entry(&recorded, &nodes);
            let progress = match is_change_complete(now, &nodes) {
                false => describe_progress(now, &nodes),
                true => {
                    let status = client.status(None).await.during(&step)?;
                    let Some(blocker) = find_blocker(now, &status) else {
                        return Ok((now.clone(), status.nodes.len()));
                    };
                    down = blocker.is_down.then(|| down.unwrap_or_else(Instant::now));
                    if down.is_some_and(|since| since.elapsed() > START_TIMEOUT) {
                        return Err(Failure::local(format!("{step}: {}", blocker.description)).remedy(blocker.remedy));
                    }
                    blocker.description
                }
            };
            let is_due =
                |(at, description): &(Instant, String)| *description != progress && at.elapsed() >= PROGRESS_INTERVAL;
            if told.as_ref().is_none_or(is_due) {
                cx.hint(&progress);
                told = Some((Instant::now(), progress));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let (done, count): (NodeInfo, usize) = tokio::select! {
        done = watch => done.map_err(Failure::partly)?,
        () = interrupted() => {
            cx.hint(IN_BACKGROUND_NOTE);
            return Err(Failure::interrupted());
        }
    };
    Ok(ChangedNode { outcome: completion_message(&done, count), node: done })
}

/// Returns the current description of the node `recorded` from the list `all`. A member is matched by name, because a
/// node that has lost its disk rejoins under a new id.
fn find_current_entry<'a>(recorded: &'a NodeInfo, all: &'a ListNodesResponse) -> &'a NodeInfo {
    let member = all.nodes.iter().find(|node| is_member(recorded) && is_member(node) && node.name == recorded.name);
    member.or_else(|| all.nodes.iter().find(|node| node.node_id == recorded.node_id)).unwrap_or(recorded)
}

/// Returns whether a node belongs to the cluster and is meant to stay.
pub fn is_member(node: &NodeInfo) -> bool {
    matches!(node.state(), NodeState::Voter | NodeState::Draining)
}

/// The reason why adding or draining a node is not complete yet, although all Raft groups have applied the change.
#[derive(Debug, PartialEq)]
struct Blocker {
    description: String,
    remedy: String,
    /// True if the nodes that are being waited for are unreachable, so that an operator may have to start them.
    is_down: bool,
}

/// Returns what a change of `node` still waits for, if anything. A voting node must be ready. For a drained node, the
/// other ready nodes must form a majority so that it is safe to stop, unless the cluster is too small for that.
fn find_blocker(node: &NodeInfo, status: &GetStatusResponse) -> Option<Blocker> {
    let is_it = |other: &&NodeStatus| other.node_id == node.node_id;
    let remedy = |names: &[&str]| format!("start {}, then check: unibusctl status", names.join(", "));
    let why_not = |node: &NodeStatus| match node.reachable {
        true => node.not_ready.join("; "),
        false => "not reachable".into(),
    };
    match node.state() {
        NodeState::Unspecified | NodeState::Voter => {
            let heard = status.nodes.iter().find(is_it).filter(|heard| !is_ready(heard))?;
            let description = format!("{} is not ready yet: {}", node.name, why_not(heard));
            Some(Blocker { description, remedy: remedy(&[&node.name]), is_down: !heard.reachable })
        }
        NodeState::Draining => {
            let needed = status.nodes.len() / 2 + 1;
            let others: Vec<&NodeStatus> = status.nodes.iter().filter(|other| !is_it(other)).collect();
            let missing: Vec<&NodeStatus> = others.iter().copied().filter(|other| !is_ready(other)).collect();
            if others.len() < needed || others.len() - missing.len() >= needed {
                return None;
            }
            let names: Vec<&str> = missing.iter().map(|other| other.name.as_str()).collect();
            let told: Vec<String> =
                missing.iter().map(|other| format!("{} is not ready: {}", other.name, why_not(other))).collect();
            let description = format!(
                "{} no longer leads any Raft group, but must not be stopped yet: the cluster needs {needed} other \
                 ready nodes for a quorum, and {}",
                node.name,
                told.join(", ")
            );
            Some(Blocker { description, remedy: remedy(&names), is_down: missing.iter().all(|other| !other.reachable) })
        }
        _ => None,
    }
}

/// Returns whether every Raft group has applied the requested change to `node`, and any node that it replaces has left.
fn is_change_complete(node: &NodeInfo, all: &ListNodesResponse) -> bool {
    let replaced = all.nodes.iter().find(|other| other.node_id == node.replaces && node.replaces != 0);
    let has_left = replaced.is_none_or(|replaced| replaced.state() == NodeState::Removed);
    match node.state() {
        NodeState::Removing => false,
        NodeState::Removed => true,
        _ => node.groups_moved == node.groups && has_left,
    }
}

fn describe_progress(node: &NodeInfo, all: &ListNodesResponse) -> String {
    let waits = all.moving.first().map(|why| format!("; {why}")).unwrap_or_default();
    let NodeInfo { name, groups_moved, groups, .. } = node;
    format!("{name} {}: groups {groups_moved} of {groups} moved{waits}", state_name(node.state()))
}

/// Returns the message for a completed node change, with the next step, in a cluster of `count` nodes.
fn completion_message(node: &NodeInfo, count: usize) -> &'static str {
    match node.state() {
        // With fewer than three nodes there is no majority without one of them.
        NodeState::Draining if count < 3 => {
            "it leads nothing but still votes; while it is stopped, nothing can be published, because a two-node \
             cluster needs both nodes\nnext: after restarting it, run: unibusctl node undrain NODE"
        }
        NodeState::Draining => {
            "it leads nothing but still votes, and is safe to stop\nnext: after restarting it, run: unibusctl node \
             undrain NODE"
        }
        NodeState::Removed => "the node has left every group and is disconnected; its id will never be used again",
        _ => "it votes in every group and is ready\nnext: unibusctl status",
    }
}

/// Returns the display name of a node's state.
pub fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unspecified | NodeState::Voter => "voter",
        NodeState::Draining => "draining",
        NodeState::Removing => "removing",
        NodeState::Removed => "removed",
        NodeState::Waiting => "waiting",
    }
}

/// Returns the name that `status` shows for the node `id`, or "node ID" if the cluster does not tell it.
pub async fn fetch_node_name(client: &Client, id: u64) -> String {
    let nodes = client.topology().await.map(|topology| topology.nodes).unwrap_or_default();
    nodes.into_iter().find(|node| node.node_id == id).map_or_else(|| format!("node {id}"), |node| node.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u64, state: NodeState, groups_moved: u32, replaces: u64) -> NodeInfo {
        let name = format!("n{node_id}");
        NodeInfo { node_id, name, state: state.into(), groups_moved, groups: 9, replaces, ..NodeInfo::default() }
    }

    fn all(nodes: &[NodeInfo]) -> ListNodesResponse {
        ListNodesResponse { nodes: nodes.to_vec(), moving: vec!["group s1: node 4 learns".into()] }
    }

    #[test]
    fn a_replacement_is_done_when_the_old_node_has_left() {
        let (new, old) = (node(4, NodeState::Voter, 9, 3), node(3, NodeState::Removing, 9, 0));
        assert!(!is_change_complete(&new, &all(&[new.clone(), old])));
        assert!(is_change_complete(&new, &all(&[new.clone(), node(3, NodeState::Removed, 9, 0)])));
        let behind = node(4, NodeState::Voter, 5, 3);
        assert!(!is_change_complete(&behind, &all(&[behind.clone(), node(3, NodeState::Removed, 9, 0)])));
        let text = describe_progress(&behind, &all(&[]));
        assert_eq!(text, "n4 voter: groups 5 of 9 moved; group s1: node 4 learns");
    }

    #[test]
    fn a_wait_follows_a_node_that_heals() {
        let healed = NodeInfo { name: "n3".into(), ..node(7, NodeState::Voter, 2, 3) };
        let nodes = all(&[node(3, NodeState::Removed, 9, 0), healed]);
        assert_eq!(find_current_entry(&node(3, NodeState::Voter, 9, 0), &nodes).node_id, 7);
        assert_eq!(find_current_entry(&node(3, NodeState::Removing, 9, 0), &nodes).node_id, 3);
    }

    fn status(nodes: &[(bool, &str)]) -> GetStatusResponse {
        let node = |(node_id, (reachable, why)): (u64, &(bool, &str))| NodeStatus {
            node_id,
            name: format!("n{node_id}"),
            reachable: *reachable,
            not_ready: Some(why.to_string()).into_iter().filter(|why| !why.is_empty()).collect(),
            ..NodeStatus::default()
        };
        GetStatusResponse { nodes: (1..).zip(nodes).map(node).collect(), ..GetStatusResponse::default() }
    }

    #[test]
    fn a_drained_node_is_safe_to_stop_when_the_others_are_ready() {
        let drained = node(2, NodeState::Draining, 9, 0);
        let (up, behind, down) = ((true, ""), (true, "catches up"), (false, ""));
        assert_eq!(find_blocker(&drained, &status(&[up, up, up])), None);
        assert_eq!(find_blocker(&drained, &status(&[up, behind, up])), None, "its own state does not matter");
        let waits = find_blocker(&drained, &status(&[up, up, behind])).expect("publishing would stop");
        assert!(
            waits.description.contains("must not be stopped yet")
                && waits.description.contains("n3 is not ready: catches up"),
            "{waits:?}"
        );
        assert!(!waits.is_down);
        assert!(find_blocker(&drained, &status(&[down, up, up])).is_some_and(|blocker| blocker.is_down));
        assert_eq!(find_blocker(&drained, &status(&[down, up, up, up, up])), None, "three of five are left");
        assert_eq!(find_blocker(&drained, &status(&[up, up])), None, "it cannot get better");
        assert!(completion_message(&drained, 2).contains("nothing can be published"));
    }

    #[test]
    fn a_node_that_is_back_is_waited_for_until_it_is_ready() {
        let back = node(2, NodeState::Voter, 9, 0);
        let (up, behind, down) = ((true, ""), (true, "catches up"), (false, ""));
        assert_eq!(find_blocker(&back, &status(&[down, up, up])), None);
        assert!(find_blocker(&back, &status(&[up, behind, up])).is_some_and(|blocker| !blocker.is_down));
        assert!(
            find_blocker(&back, &status(&[up, down, up])).is_some_and(|blocker| blocker.remedy.contains("start n2"))
        );
    }

    #[test]
    fn a_removal_is_done_when_it_is_recorded_as_such() {
        let leaving = node(3, NodeState::Removing, 9, 0);
        assert!(!is_change_complete(&leaving, &all(&[])));
        assert!(is_change_complete(&node(3, NodeState::Removed, 9, 0), &all(&[])));
    }
}
