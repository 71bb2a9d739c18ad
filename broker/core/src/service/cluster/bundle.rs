//! Compares the node bundle that this node runs from with the cluster's registry of nodes. A node with a blank disk has
//! only its bundle to find the others, so it may be unable to heal from an outdated one.

use unibus_machine::spare_holder;
use unibus_proto::row::NodeRow;
use unibus_proto::v1::{NodeBundleStatus, NodeState};
use unibus_raft_store::env::Env;

use crate::cluster::members::{id_of, state};
use crate::cluster::plan::PlanNode;
use crate::service::Service;

/// The parts of a node bundle that the node reports on.
pub(in crate::service) struct LoadedBundle {
    edition: String,
    identities: Vec<PlanNode>,
}

impl<E: Env> Service<E> {
    /// Records the node bundle that this node has loaded. `identities` are all nodes and spares that the bundle lists.
    #[doc(hidden)]
    pub fn set_bundle(&self, edition: String, identities: Vec<PlanNode>) {
        *self.inner.bundle.lock() = Some(LoadedBundle { edition, identities });
    }

    pub(super) fn bundle_status(&self) -> Option<NodeBundleStatus> {
        let bundle = self.inner.bundle.lock();
        let LoadedBundle { edition, identities } = bundle.as_ref()?;
        let rows = self.shards().meta().view(|machine| machine.node_rows());
        let difference = describe_difference(identities, &rows).unwrap_or_default();
        Some(NodeBundleStatus { edition: edition.clone(), difference })
    }
}

/// Describes the first difference. A node that is in the bundle and has yet to join is no difference.
fn describe_difference(bundled: &[PlanNode], rows: &[NodeRow]) -> Option<String> {
    let find = |id: u64| bundled.iter().find(|node| node.id.0 == id);
    for row in rows.iter().filter(|row| matches!(state(row), NodeState::Voter | NodeState::Draining)) {
        let Some(member) = &row.node else { continue };
        let name = &member.name;
        let Some(listed) = find(member.node_id) else { return Some(format!("lacks node {name}")) };
        if listed.peer_address != member.peer_address {
            return Some(format!(
                "has {name} at {}, but the cluster has it at {}",
                listed.peer_address, member.peer_address
            ));
        }
        if row.spares.iter().any(|spare| find(spare.node_id).is_none()) {
            return Some(format!("lacks spares of {name}"));
        }
    }
    let mut joined = rows.iter().filter_map(|row| find(id_of(row).0));
    let removed = joined.find(|node| spare_holder(rows, &node.name).is_none())?;
    Some(format!("still has node {}, which was removed", removed.name))
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::NodeId;
    use unibus_proto::log::PlannedNode;
    use unibus_proto::v1::Spare;

    use super::*;

    fn bundled(id: u64, name: &str) -> PlanNode {
        let address = format!("{name}:1");
        PlanNode {
            id: NodeId(id),
            name: name.into(),
            peer_address: address.clone(),
            client_address: address,
            sign_key: [0; 32],
        }
    }

    fn row(node_id: u64, name: &str, peer: &str, state: NodeState) -> NodeRow {
        let node = PlannedNode { node_id, name: name.into(), peer_address: peer.into(), ..PlannedNode::default() };
        NodeRow { node: Some(node), state: state.into(), ..NodeRow::default() }
    }

    #[test]
    fn a_bundle_differs_after_each_change_of_the_nodes_except_for_a_healing() {
        let bundle = [bundled(1, "n1"), bundled(2, "n2"), bundled(3, "n2")];
        let difference = |rows: &[NodeRow]| describe_difference(&bundle, rows).unwrap_or_default();
        let n1 = row(1, "n1", "n1:1", NodeState::Voter);
        let gone = row(2, "n2", "n2:1", NodeState::Removed);
        let spare = Spare { node_id: 9, ..Spare::default() };

        assert_eq!(difference(std::slice::from_ref(&n1)), "", "n2 has yet to join");
        assert_eq!(difference(&[n1.clone(), gone.clone(), row(3, "n2", "n2:1", NodeState::Voter)]), "", "healed");
        assert_eq!(difference(&[n1.clone(), NodeRow { expects_spares: true, ..gone.clone() }]), "", "recovered");
        assert_eq!(difference(&[n1.clone(), gone]), "still has node n2, which was removed");
        assert_eq!(difference(&[n1.clone(), row(4, "n4", "n4:1", NodeState::Voter)]), "lacks node n4");
        assert_eq!(difference(&[NodeRow { spares: vec![spare], ..n1 }]), "lacks spares of n1");
        assert_eq!(
            difference(&[row(1, "n1", "x:1", NodeState::Draining)]),
            "has n1 at n1:1, but the cluster has it at x:1"
        );
    }
}
