//! Answers the inquiries of nodes that look for their cluster. The leader of meta offers a spare identity to a node
//! with a blank disk, and admits the spare once the node has written that id into its directory. The leader checks the
//! same conditions both times, and keeps no state in between.

use prost::Message;
use unibus_machine::{healing_obstacle, spare_holder};
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::log::{NodeHeal, proposal::Command};
use unibus_proto::peer::inquiry_response::Stage;
use unibus_proto::peer::{Inquiry, InquiryResponse};
use unibus_proto::row::NodeRow;
use unibus_proto::v1::{NodeState, Spare};
use unibus_raft_store::env::{Duplex, Env, FrameRx, FrameTx};

use crate::cluster::healing::{INQUIRY_INTERVAL, NO_MAJORITY_REMEDY, SILENCE_MIN};
use crate::cluster::members::decide::has_live_majority;
use crate::cluster::members::{Members, id_of, state};
use crate::shard::Shards;

/// Answers `peer`, which asks for the state of the cluster, or for a new node id because it has lost its disk.
/// `directory` is the id of the peer's data directory, and `stage` is this node's own progress in forming the cluster.
pub(crate) async fn serve<E: Env>(
    members: &Members<E>,
    shards: &Shards<E>,
    stage: Stage,
    (peer, directory): (NodeId, DirectoryId),
    (mut tx, mut rx): Duplex<E::Net>,
) {
    let Ok(Some(frame)) = rx.recv().await else { return };
    let Ok(inquiry) = Inquiry::decode(frame) else { return };

    let mut response = InquiryResponse { stage: stage.into(), ..InquiryResponse::default() };
    if !inquiry.name.is_empty()
        && let Some(rows) = node_rows_if_meta_leader(shards).await
    {
        let outcome = match &inquiry.taken {
            Some(spare) if spare.node_id != peer.0 => return,
            Some(spare) => admit_spare(shards, &rows, &inquiry.name, spare, directory).await,
            None if rows.iter().all(|row| id_of(row) != peer) => {
                response.offer = peer.0;
                Err(format!("the bundle of the running cluster, which has never had a node {peer}"))
            }
            None => choose_spare(shards, &rows, &inquiry).map(|spare| response.offer = spare),
        };
        response.waiting_for = outcome.err().unwrap_or_default();
    } else if let Some(holder) = spare_holder(&members.registry().nodes, &inquiry.name).map(id_of)
        && shards.peers().is_reachable(holder)
    {
        // A second process with the leader's name cannot ask the leader.
        response.waiting_for = still_running_message(holder, &inquiry.name);
    }
    response.registry = Some(members.registry());

    if tx.send(vec![response.encode_to_vec().into()]).await.is_ok() {
        tx.finish().await.ok();
    }
}

/// Returns the up-to-date list of registered nodes; `None` unless this node leads the metadata group and a majority
/// confirms that.
async fn node_rows_if_meta_leader<E: Env>(shards: &Shards<E>) -> Option<Vec<NodeRow>> {
    if !shards.meta().is_leader() {
        return None;
    }
    // The log may hold an uncommitted admission of the next spare, whose disk was lost at once.
    let last_index = shards.meta().status().last_index;
    shards.barrier(GroupId::META).await.ok()?;
    shards.wait_applied(GroupId::META, last_index, INQUIRY_INTERVAL).await.ok()?;
    Some(shards.meta().view(|machine| machine.node_rows())).filter(|rows| !rows.is_empty())
}

/// Chooses the unused node id (a spare identity) under which a node that has lost its disk may rejoin. The error
/// describes what that node must wait for.
fn choose_spare<E: Env>(
    shards: &Shards<E>,
    rows: &[NodeRow],
    Inquiry { name, held, .. }: &Inquiry,
) -> Result<u64, String> {
    let lost = find_replaceable_node(shards, rows, name)?;
    if let Some(spare) = lost.spares.iter().find(|spare| held.contains(spare)) {
        return Ok(spare.node_id);
    }
    if shards.meta().view(|machine| machine.users(None, 1).is_empty()) {
        return Err(format!(
            "a spare, but {name} lost its disk before the cluster had its first admin and its spares. The cluster \
             holds no data yet: empty the data directories of all nodes, and start them again"
        ));
    }
    Err(format!(
        "a spare: {name} has lost its data, and its bundle has no unused spare that the cluster has registered. Run \
         `unibus-node install cluster.toml`, with --bundle FILE if you deploy the bundle yourself. If you have \
         withdrawn the spares, then run `unibusctl node spares`"
    ))
}

async fn admit_spare<E: Env>(
    shards: &Shards<E>,
    rows: &[NodeRow],
    name: &str,
    spare: &Spare,
    directory: DirectoryId,
) -> Result<(), String> {
    let id = spare.node_id;
    if rows.iter().any(|row| id_of(row).0 == id) {
        // The registry in the response tells the spare which directory was admitted.
        return Ok(());
    }
    let lost = find_replaceable_node(shards, rows, name)?;
    if !lost.spares.contains(spare) {
        return Err(format!(
            "another spare, because spare {id} was withdrawn; empty this node's data directory, which holds no data \
             yet, and start the node again"
        ));
    }

    let replaces = id_of(lost).0;
    let origin = format!("{} as the leader", shards.name_of(shards.node()));
    let heal = NodeHeal { replaces, spare: Some(spare.clone()), directory_id: directory.to_bytes(), origin };
    let proposed = shards.propose_and_see(GroupId::META, Command::NodeHeal(heal)).await;
    proposed.map_err(|failure| format!("the cluster to admit spare {id}: {failure}"))?;
    tracing::warn!(node = name, replaces, spare = id, "a node has lost its disk, and rejoins as a spare");
    Ok(())
}

/// Returns the registered node called `name`, if a node with a blank disk may replace it now. The error describes what
/// the replacement must wait for.
fn find_replaceable_node<'a, E: Env>(
    shards: &Shards<E>,
    rows: &'a [NodeRow],
    name: &str,
) -> Result<&'a NodeRow, String> {
    let lost = spare_holder(rows, name).ok_or_else(|| {
        format!(
            "an admin: {name} was removed from the cluster, and its spares are void. Stop this node, or add it \
             again with `unibus-node install cluster.toml`"
        )
    })?;
    if state(lost) != NodeState::Removed {
        require_node_silent(shards, id_of(lost), name)?;
    }

    let alive = shards.live_nodes();
    let memberships: Vec<_> = shards.ids().filter_map(|id| Some(shards.group(id).ok()?.membership())).collect();
    if !memberships.iter().flat_map(|group| &group.voters).all(|voters| has_live_majority(voters, &alive)) {
        return Err(format!("a majority in every Raft group. {NO_MAJORITY_REMEDY}"));
    }
    if let Some(obstacle) = healing_obstacle(rows, lost) {
        return Err(format!("{obstacle}; see `unibusctl node list`"));
    }
    let others = rows.iter().filter(|row| matches!(state(row), NodeState::Voter | NodeState::Draining) && *row != lost);
    let is_joining = |node: &NodeId| memberships.iter().any(|group| !group.target_voters().contains(node));
    match others.map(id_of).find(is_joining) {
        Some(joining) => {
            Err(format!("{} to finish joining the cluster; see `unibusctl node list`", shards.name_of(joining)))
        }
        None => Ok(lost),
    }
}

fn require_node_silent<E: Env>(shards: &Shards<E>, node: NodeId, name: &str) -> Result<(), String> {
    let peers = shards.peers();
    let links = peers.links();
    let mut reported = peers.reports(|status| status.links.clone()).into_values().flatten();
    let is_heard = peers.is_reachable(node) || reported.any(|link| link.node_id == node.0 && link.silent_seconds == 0);
    if node == shards.node() || is_heard {
        return Err(still_running_message(node, name));
    }
    let seconds = SILENCE_MIN.as_secs();
    match links.iter().any(|link| link.node_id == node.0 && link.silent_seconds >= seconds) {
        true => Ok(()),
        false => Err(format!("{name} (node {node}) to stay silent for {seconds} s, before a spare replaces it")),
    }
}

fn still_running_message(node: NodeId, name: &str) -> String {
    format!(
        "{name} (node {node}) to fall silent: it is still running, or was a moment ago. If this process is a second \
         {name}, stop it"
    )
}
