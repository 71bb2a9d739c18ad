//! Nodes that run from a bundle: a node that has lost its disk rejoins its cluster under a spare identity.
//!
//! - `search` finds the other nodes, under whichever ids they have by now;
//! - `blank` decides which id a blank directory gets, before anything is written to it.
//!
//! The other nodes answer in `node/admission.rs`, where the leader of meta offers and admits spares. The reconciler then
//! replaces the node like any other. `docs/internals/network.md` has the safety argument.

mod blank;
mod search;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::id::NodeId;
use unibus_proto::v1::{NodeSpares, Spare};

pub(crate) use blank::BlankNode;
pub use search::is_blank;
pub(crate) use search::{INQUIRY_INTERVAL, NO_MAJORITY_REMEDY, PeerSearch};

use crate::cluster::plan::{Plan, PlanNode};

/// Minimum time for which a node must have been unreachable before a node with a blank disk may replace it. The time
/// outlasts an election or a restart, so that a second process with the same name does not displace a node that still
/// has its data.
pub const SILENCE_MIN: Duration = Duration::from_secs(10);

/// The settings that a node bundle adds to the cluster's plan: the spare node ids for replacing lost disks, the first
/// admin, and the deadline for forming a cluster. They contain no secrets.
#[derive(Clone, Debug, Default)]
pub struct Provisions {
    /// The spare identities of all nodes, including used ones, ordered by id. A spare is a new id under which a node
    /// rejoins after losing its disk, and has that node's name and addresses.
    pub spares: Vec<PlanNode>,
    /// The first admin, who is added if the cluster has no user yet. The nodes' spare identities are registered in the
    /// same step.
    pub admin: Option<FirstAdmin>,
    /// The time until which nodes with empty data directories may form a new cluster, in milliseconds since the Unix
    /// epoch; 0 if they may never do so.
    pub form_until_ms: u64,
}

/// The first user of a cluster.
#[derive(Clone, Debug)]
pub struct FirstAdmin {
    /// The user's handle.
    pub handle: String,
    /// The user's public key.
    pub user_key: [u8; 32],
}

impl Provisions {
    /// Returns the peer addresses of the other nodes, by node id. Each node is listed under its planned id and under
    /// all its spare ids. `own` is any id of this node.
    pub fn addresses(&self, plan: &Plan, own: NodeId) -> BTreeMap<NodeId, String> {
        let name = self.name_of(plan, own);
        let others = plan.nodes.iter().chain(&self.spares).filter(|node| node.name != name);
        others.map(|node| (node.id, node.peer_address.clone())).collect()
    }

    /// Returns a copy of `plan` for a node that runs under the spare id `own`: the spare takes the place of the node's
    /// original entry. Returns `None` if `own` is not a spare id.
    pub(crate) fn plan_of_spare(&self, plan: &Plan, own: NodeId) -> Option<Plan> {
        let spare = self.spares.iter().find(|spare| spare.id == own)?;
        let mut plan = plan.clone();
        plan.nodes.retain(|node| node.name != spare.name);
        plan.nodes.push(spare.clone());
        plan.nodes.sort_by_key(|node| node.id);
        Some(plan)
    }

    /// Returns the spare identities grouped by the name of their node, in the form in which the cluster registers them.
    pub(crate) fn spares_by_node(&self) -> Vec<NodeSpares> {
        let mut lists: BTreeMap<&str, Vec<Spare>> = BTreeMap::new();
        for node in &self.spares {
            let spare = Spare { node_id: node.id.0, sign_key: Bytes::copy_from_slice(&node.sign_key) };
            lists.entry(&node.name).or_default().push(spare);
        }
        lists.into_iter().map(|(name, spares)| NodeSpares { name: name.into(), spares }).collect()
    }

    fn name_of(&self, plan: &Plan, id: NodeId) -> String {
        let found = plan.nodes.iter().chain(&self.spares).find(|node| node.id == id);
        found.map(|node| node.name.clone()).unwrap_or_default()
    }
}
