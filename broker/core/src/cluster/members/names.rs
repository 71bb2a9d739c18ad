//! Names nodes in messages as `unibusctl status` does. An operator knows a node by its name, whereas its id changes
//! with every healing and every restore.

use std::collections::BTreeMap;

use unibus_machine::is_superseded;
use unibus_proto::id::NodeId;
use unibus_proto::log::PlannedNode;
use unibus_proto::row::NodeRow;

/// The names of all nodes that a cluster has or had.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeNames(BTreeMap<NodeId, String>);

impl NodeNames {
    /// Takes the names from the registry's `rows`, and from the plan for nodes that are not registered.
    pub fn new(rows: &[NodeRow], planned: &[PlannedNode]) -> Self {
        let registered = rows.iter().filter_map(|row| {
            let node = row.node.as_ref()?;
            let name = if is_superseded(rows, row) { format!("the former {}", node.name) } else { node.name.clone() };
            Some((NodeId(node.node_id), name))
        });
        let planned = planned.iter().map(|node| (NodeId(node.node_id), node.name.clone()));
        Self(planned.chain(registered).collect())
    }

    /// Returns the name of `node`, or "node ID" if it is unknown.
    pub fn of(&self, node: NodeId) -> String {
        self.0.get(&node).cloned().unwrap_or_else(|| format!("node {node}"))
    }

    /// Returns the names of `nodes` as a list.
    pub fn join<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
        nodes.into_iter().map(|node| self.of(*node)).collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_healed_node_has_its_name_and_its_predecessor_is_told_apart() {
        let node = |node_id, name: &str| PlannedNode { node_id, name: name.into(), ..PlannedNode::default() };
        let lost = NodeRow { node: Some(node(3, "n3")), replaced_by: 25, ..NodeRow::default() };
        let healed = NodeRow { node: Some(node(25, "n3")), replaces: 3, ..NodeRow::default() };

        let names = NodeNames::new(&[lost, healed], &[node(3, "n3"), node(4, "n4")]);

        assert_eq!(names.join(&[25, 3, 4, 9].map(NodeId)), "n3, the former n3, n4, node 9");
    }
}
