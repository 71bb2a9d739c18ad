//! Brings a plan up to date with its running cluster, which is the source of the nodes, their ids and their addresses.

use std::path::Path;

use serde::Deserialize;
use unibus_proto::id::NodeId;

use super::error::PlanError;
use super::ledger::Ledger;
use super::staging::Staging;

/// A node that the cluster has, has had, or that asks to join it, as `unibusctl node list --all --json` describes it.
#[derive(Debug, Deserialize)]
pub(crate) struct Member {
    pub name: String,
    pub node_id: u64,
    pub state: String,
    pub peer_address: String,
    pub client_address: String,
    pub spare_ids: Vec<u64>,
    /// The lowest id of a spare that the node can still use.
    pub spares_from: u64,
    pub expects_spares: bool,
    /// True if an admin has withdrawn all its spares, and registered no others.
    pub healing_off: bool,
}

impl Member {
    /// Returns true if the node belongs to the cluster, and is meant to stay.
    pub fn is_present(&self) -> bool {
        matches!(&*self.state, "voter" | "draining")
    }

    /// Returns true if the node only asks to join.
    pub fn is_waiting(&self) -> bool {
        self.state == "waiting"
    }

    /// Returns true if the node belongs to the cluster, or may come back to it after a recovery.
    pub fn keeps_its_name(&self) -> bool {
        self.is_present() || self.expects_spares || !self.spare_ids.is_empty()
    }
}

/// Records the addresses of `members` in the plan in `out`, and drops the nodes that have left the cluster. Returns a
/// description of each change. Fails without a change if the cluster has an id that the plan lacks.
pub(crate) fn follow_cluster(members: &[Member], out: &Path) -> Result<Vec<String>, PlanError> {
    let _staging = Staging::within(out)?;
    let mut ledger = Ledger::load(out)?;
    for member in members.iter().filter(|member| member.is_present()) {
        let mut ids = std::iter::once(&member.node_id).chain(&member.spare_ids);
        if let Some(id) = ids.find(|id| ledger.name_of(NodeId(**id)) != Some(&member.name)) {
            let why = format!(
                "it lacks the id {id}, which the cluster has for {}; expected the newest copy of the plan, which after \
                 a restore is the folder that `restore` wrote. Nothing was changed",
                member.name
            );
            return Err(PlanError::Invalid { what: format!("the plan in {}", out.display()), why });
        }
    }

    let before = ledger.clone();
    let mut changes = Vec::new();
    for node in ledger.node.iter_mut().filter(|node| !node.replaced) {
        let is_own = |member: &&Member| !member.is_waiting() && before.is_id_of(&node.name, member.node_id);
        let own: Vec<&Member> = members.iter().filter(is_own).collect();
        match own.iter().find(|member| member.keeps_its_name()) {
            Some(member) if (&member.peer_address, &member.client_address) != (&node.peer, &node.client) => {
                node.peer.clone_from(&member.peer_address);
                node.client.clone_from(&member.client_address);
                changes.push(format!("the cluster has {} at {}", node.name, node.client));
            }
            None if !own.is_empty() => {
                node.replaced = true;
                changes.push(format!("{} has left the cluster", node.name));
            }
            _ => {}
        }
    }
    if !changes.is_empty() {
        ledger.save(out)?;
    }
    Ok(changes)
}
