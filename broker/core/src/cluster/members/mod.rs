//! Membership of the cluster: the registry of nodes as this node knows it, the nodes that may open streams, and the
//! steps that make every group's membership match the registry.
//!
//! The registry is stored in meta. A node that was away may have an old one, which does not contain the node that now
//! leads meta. Nodes therefore exchange the newest registry that they know, and the newest one applies
//! ([`Members::registry`]).
//!
//! - [`decide`] computes the next step of a group, without I/O. The leader of meta carries it out in
//!   `shard/reconcile.rs`;
//! - [`join`] handles the requests of nodes that are not members yet;
//! - [`watch`] reacts to a new registry: connects to new nodes, cuts off removed ones, and stops leading while
//!   drained.

pub mod decide;
pub mod join;
mod names;
pub mod watch;

use std::collections::BTreeMap;

use parking_lot::{Mutex, RwLock};
use unibus_machine::is_superseded;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::log::PlannedNode;
use unibus_proto::peer::Registry;
use unibus_proto::peer::stream_open::Purpose;
use unibus_proto::row::NodeRow;
use unibus_proto::v1::NodeState;
use unibus_raft_store::env::Env;
use unibus_raft_store::obstacle::REMOVED;
use unibus_raft_store::{Group, Identity, Store};

use join::JoinRequests;
pub(crate) use names::NodeNames;

/// This node's view of the cluster's membership: the registry of nodes, and the nodes that ask to join.
pub struct Members<E: Env> {
    identity: Identity,
    store: Store<E>,
    meta: Group<E>,
    planned: Vec<PlannedNode>,
    /// The peer addresses of the other nodes from this node's bundle, under each node id that they may use.
    bundled_addresses: BTreeMap<NodeId, String>,
    /// The newest list of the cluster's nodes that another node has sent.
    registry_from_peers: RwLock<Registry>,
    join_requests: Mutex<JoinRequests<E>>,
    /// The reason why this node no longer takes part in the cluster; `None` while it does.
    removal_reason: RwLock<Option<String>>,
    /// Descriptions of the pending membership changes, and of what they wait for. The list is empty unless this node
    /// leads the metadata group.
    pending_changes: RwLock<Vec<String>>,
}

/// Whether the registry of nodes allows a peer to open a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The stream is allowed: the peer is a member with its registered data directory, or the stream needs no
    /// membership.
    Member,
    /// The stream is refused. The reason begins with a stable lower-case word, which the peer can match.
    Refused(String),
    /// The cluster has no registry of nodes yet, so the code that forms the cluster decides whether the stream is
    /// allowed.
    Unformed,
}

impl<E: Env> Members<E> {
    /// Creates the membership view of a node that is starting. Returns `None` if the store has no Raft groups.
    pub fn new(identity: Identity, store: &Store<E>, planned: Vec<PlannedNode>) -> Option<Self> {
        Some(Self {
            identity,
            store: store.clone(),
            meta: store.group(GroupId::META)?,
            planned,
            bundled_addresses: BTreeMap::new(),
            registry_from_peers: RwLock::default(),
            join_requests: Mutex::default(),
            removal_reason: RwLock::default(),
            pending_changes: RwLock::default(),
        })
    }

    /// Sets the other nodes' addresses from the node bundle, so that this node can connect to node ids that it does not
    /// yet know as members.
    pub(crate) fn with_bundled_addresses(self, bundled_addresses: BTreeMap<NodeId, String>) -> Self {
        Self { bundled_addresses, ..self }
    }

    /// Returns the newest list of the cluster's nodes that this node knows, from its own metadata or from a peer. The
    /// list's version is 0 while none is known.
    pub fn registry(&self) -> Registry {
        let told = self.registry_from_peers.read();
        let version = self.meta.view(|machine| machine.nodes_version());
        if told.version > version {
            return told.clone();
        }
        drop(told);
        self.meta.view(|machine| Registry { version: machine.nodes_version(), nodes: machine.node_rows() })
    }

    /// Returns the version number of the newest known [registry of nodes](Self::registry), without copying the
    /// registry.
    pub fn version(&self) -> u64 {
        let told = self.registry_from_peers.read().version;
        told.max(self.meta.view(|machine| machine.nodes_version()))
    }

    /// Stores the registry of nodes that another member has sent, if it is newer than the known one.
    pub fn learn(&self, registry: Option<&Registry>) {
        let Some(registry) = registry else { return };
        let mut told = self.registry_from_peers.write();
        if registry.version > told.version {
            *told = registry.clone();
        }
    }

    /// Returns the target state of `node`, such as voting or draining; `None` if the node is not registered.
    pub fn state_of(&self, node: NodeId) -> Option<NodeState> {
        self.registry().nodes.iter().find(|row| id_of(row) == node).map(state)
    }

    /// Returns true if the registry of nodes lists this node as a member, with its current data directory.
    pub fn has_us(&self) -> bool {
        let is_us =
            |row: &NodeRow| id_of(row) == self.identity.node && directory_of(row) == Some(self.identity.directory);
        self.registry().nodes.iter().any(is_us)
    }

    /// Returns the cluster's current nodes, to which this node keeps connections: the registered nodes that have not
    /// left, and the planned nodes that are not in the registry.
    pub fn present(&self) -> BTreeMap<NodeId, PlannedNode> {
        let mut present: BTreeMap<_, _> =
            self.planned.iter().map(|node| (NodeId(node.node_id), node.clone())).collect();
        let rows = self.registry().nodes;
        for row in &rows {
            match (has_left(&rows, row), row.node.clone()) {
                (true, Some(node)) => drop(present.remove(&NodeId(node.node_id))),
                (_, Some(node)) => drop(present.insert(NodeId(node.node_id), node)),
                (_, None) => {}
            }
        }
        present
    }

    /// Decides from the registry of nodes whether `peer`, whose data directory has the id `directory`, may open a
    /// stream for `purpose`.
    pub fn judge(&self, peer: NodeId, directory: DirectoryId, purpose: &Purpose) -> Standing {
        if matches!(purpose, Purpose::Join(_) | Purpose::Formation(_) | Purpose::Inquiry(_)) {
            return Standing::Member;
        }
        let registry = self.registry();
        if registry.version == 0 {
            return Standing::Unformed;
        }
        let row = registry.nodes.iter().find(|row| id_of(row) == peer);
        match row {
            None => Standing::Refused(format!("unknown: node {peer} is not a member of this cluster")),
            Some(row) if has_left(&registry.nodes, row) => {
                Standing::Refused(format!("{REMOVED}{}", removal_message(&registry.nodes, row)))
            }
            Some(row) if directory_of(row) == Some(directory) => Standing::Member,
            Some(_) => Standing::Refused(format!(
                "directory: node {peer} uses the data directory with id {directory}, but the cluster has recorded a \
                 different id for that node's data directory, so the directory was wiped or replaced; put the \
                 original directory back, or replace the node with `unibusctl node replace`"
            )),
        }
    }

    /// Returns the reason why this node no longer takes part in the cluster; `None` while it does. The node may have
    /// been removed, its data directory may be an old copy, or its committed log may differ from that of the other
    /// nodes.
    pub fn removed(&self) -> Option<String> {
        self.removal_reason.read().clone()
    }

    /// Returns descriptions of the pending membership changes, and of what they wait for. The list is empty unless this
    /// node leads the metadata group.
    pub fn moving(&self) -> Vec<String> {
        self.pending_changes.read().clone()
    }

    /// Returns true if this node was started from a node bundle (one file with all nodes' settings and keys) that lists
    /// other nodes too.
    pub(crate) fn is_bundled(&self) -> bool {
        !self.bundled_addresses.is_empty()
    }

    pub(crate) fn set_pending_changes(&self, pending_changes: Vec<String>) {
        *self.pending_changes.write() = pending_changes;
    }
}

/// Describes the removal of the node in `row`, which is one of the registry's `rows`.
fn removal_message(rows: &[NodeRow], row: &NodeRow) -> String {
    let names = NodeNames::new(rows, &[]);
    let label = |node: NodeId| format!("{} (node {node})", names.of(node));
    let by = match row.replaced_by {
        0 => String::new(),
        successor => format!("; {} has replaced it", label(NodeId(successor))),
    };
    format!("{} was removed from the cluster{by}; its id is never used again", label(id_of(row)))
}

/// Returns the id of the node that a row of the registry of nodes describes.
pub fn id_of(row: &NodeRow) -> NodeId {
    NodeId(row.node.as_ref().map_or(0, |node| node.node_id))
}

/// Returns the target state of the node in `row`, such as voting or draining. An unspecified state means `Voter`.
pub fn state(row: &NodeRow) -> NodeState {
    match row.state() {
        NodeState::Unspecified => NodeState::Voter,
        state => state,
    }
}

/// Returns true if the node in `row` no longer belongs to the cluster: it was removed, or a spare identity has replaced
/// it.
pub(crate) fn has_left(rows: &[NodeRow], row: &NodeRow) -> bool {
    state(row) == NodeState::Removed || is_superseded(rows, row)
}

fn directory_of(row: &NodeRow) -> Option<DirectoryId> {
    DirectoryId::from_bytes(&row.node.as_ref()?.directory_id).ok()
}
