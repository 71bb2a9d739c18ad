//! Membership of the cluster: the registry of nodes as this node knows it, the nodes that may open streams, and the
//! single reconciler that makes every group's membership match the registry.
//!
//! The registry is stored in meta. A node that was away may have an old one, which does not contain the node that now
//! leads meta. Nodes therefore exchange the newest registry that they know, and the newest one applies
//! ([`Members::registry`]).
//!
//! - [`decide`] computes the next step of a group, without I/O;
//! - [`reconcile`] carries the steps out, on the leader of meta;
//! - [`join`] handles the requests of nodes that are not members yet;
//! - [`watch`] reacts to a new registry: connects to new nodes, cuts off removed ones, and stops leading while
//!   drained.

pub mod decide;
pub mod join;
pub mod reconcile;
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

use join::Askers;

/// The known state of the cluster's nodes.
pub struct Members<E: Env> {
    identity: Identity,
    store: Store<E>,
    meta: Group<E>,
    planned: Vec<PlannedNode>,
    /// The addresses of all ids that the other nodes have in this node's bundle.
    bundled: BTreeMap<NodeId, String>,
    /// The newest registry received from another node.
    told: RwLock<Registry>,
    askers: Mutex<Askers<E>>,
    /// The reason why this node no longer takes part.
    removed: RwLock<Option<String>>,
    /// On the leader of meta: the reasons for which the current changes wait.
    moving: RwLock<Vec<String>>,
}

/// The standing of a node that opens a stream, according to the registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// A member, on its own disk.
    Member,
    /// Must not take part; the reason begins with a stable lower-case word.
    Refused(String),
    /// There is no registry yet.
    Unformed,
}

impl<E: Env> Members<E> {
    /// Creates the state of a node that has just been opened. `None` when the store has no groups.
    pub fn new(identity: Identity, store: &Store<E>, planned: Vec<PlannedNode>) -> Option<Self> {
        Some(Self {
            identity,
            store: store.clone(),
            meta: store.group(GroupId::META)?,
            planned,
            bundled: BTreeMap::new(),
            told: RwLock::default(),
            askers: Mutex::default(),
            removed: RwLock::default(),
            moving: RwLock::default(),
        })
    }

    /// Lets this node dial these ids even while its registry lacks them.
    pub(crate) fn with_bundled(self, bundled: BTreeMap<NodeId, String>) -> Self {
        Self { bundled, ..self }
    }

    /// The newest registry that this node knows; of version 0 while it knows none.
    pub fn registry(&self) -> Registry {
        let told = self.told.read();
        let version = self.meta.view(|machine| machine.nodes_version());
        if told.version > version {
            return told.clone();
        }
        drop(told);
        self.meta.view(|machine| Registry { version: machine.nodes_version(), nodes: machine.node_rows() })
    }

    /// The version of [`registry`](Self::registry), without copying it.
    pub fn version(&self) -> u64 {
        let told = self.told.read().version;
        told.max(self.meta.view(|machine| machine.nodes_version()))
    }

    /// Stores the registry that a member sent, if it is newer.
    pub fn learn(&self, registry: Option<&Registry>) {
        let Some(registry) = registry else { return };
        let mut told = self.told.write();
        if registry.version > told.version {
            *told = registry.clone();
        }
    }

    /// The wanted state of a node; `None` when the node is not known.
    pub fn state_of(&self, node: NodeId) -> Option<NodeState> {
        self.registry().nodes.iter().find(|row| id_of(row) == node).map(state)
    }

    /// Returns true if this node is a member with its current directory.
    pub fn has_us(&self) -> bool {
        let is_us =
            |row: &NodeRow| id_of(row) == self.identity.node && directory_of(row) == Some(self.identity.directory);
        self.registry().nodes.iter().any(is_us)
    }

    /// The nodes to connect to, including those of the plan that the registry does not contain.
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

    /// Judges by the registry whether to accept a stream of `peer`, whose data directory is `directory`, for
    /// `purpose`.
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
                Standing::Refused(format!("{REMOVED}{}", removed_text(peer, row)))
            }
            Some(row) if directory_of(row) == Some(directory) => Standing::Member,
            Some(_) => Standing::Refused(format!(
                "directory: node {peer} uses the data directory with id {directory}, but the cluster has recorded a \
                 different id for that node's data directory, so the directory was wiped or replaced; put the \
                 original directory back, or replace the node with `unibusctl node replace`"
            )),
        }
    }

    /// The reason why this node no longer takes part: it was removed, has an older copy of its directory, or has
    /// committed other entries than the others.
    pub fn removed(&self) -> Option<String> {
        self.removed.read().clone()
    }

    /// The reasons for which the current changes wait; filled on the leader of meta only.
    pub fn moving(&self) -> Vec<String> {
        self.moving.read().clone()
    }

    /// Returns true if this node runs from a bundle that has other nodes.
    pub(crate) fn is_bundled(&self) -> bool {
        !self.bundled.is_empty()
    }

    fn set_moving(&self, moving: Vec<String>) {
        *self.moving.write() = moving;
    }
}

fn removed_text(node: NodeId, row: &NodeRow) -> String {
    let by = if row.replaced_by == 0 { String::new() } else { format!("; node {} has replaced it", row.replaced_by) };
    format!("node {node} was removed from the cluster{by}; its id is never used again")
}

/// The id of the row's node.
pub fn id_of(row: &NodeRow) -> NodeId {
    NodeId(row.node.as_ref().map_or(0, |node| node.node_id))
}

/// The wanted state of the row's node; a voter where none is set.
pub fn state(row: &NodeRow) -> NodeState {
    match row.state() {
        NodeState::Unspecified => NodeState::Voter,
        state => state,
    }
}

/// Returns true if the row's node takes no part any more: it was removed, or a spare has its place.
pub(crate) fn has_left(rows: &[NodeRow], row: &NodeRow) -> bool {
    state(row) == NodeState::Removed || is_superseded(rows, row)
}

fn directory_of(row: &NodeRow) -> Option<DirectoryId> {
    DirectoryId::from_bytes(&row.node.as_ref()?.directory_id).ok()
}
