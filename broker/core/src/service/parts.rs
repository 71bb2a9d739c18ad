//! The dependencies that a node passes to its service.

use std::sync::Arc;

use ed25519_dalek::SigningKey;
use unibus_proto::id::GroupId;
use unibus_proto::log::PlannedNode;
use unibus_proto::v1::ReplicaStatus;
use unibus_raft_store::env::Env;
use unibus_raft_store::obstacle::is_storage_shortage;
use unibus_raft_store::{Identity, Store};

use crate::cluster::members::Members;
use crate::cluster::peer::exchange::Urgent;

/// The dependencies from which a [`Service`](super::Service) is built.
pub struct ServiceParts<E: Env> {
    /// The environment that provides the clock, randomness, tasks and network.
    pub env: E,
    /// The opened store, with all Raft groups of this node.
    pub store: Store<E>,
    /// The ids of the cluster, this node and its data directory.
    pub identity: Identity,
    /// The planned nodes, including this one. Until the cluster has registered its nodes, this node connects to these
    /// and reports them to clients.
    pub nodes: Vec<PlannedNode>,
    /// The key with which this node signs sign-in tokens. It is used for as long as the registry of nodes has the
    /// matching public key.
    pub sign_key: SigningKey,
    /// Version of the program, for `GetStatus`.
    pub version: String,
    /// This node's view of which nodes belong to the cluster.
    pub members: Arc<Members<E>>,
    /// The source of the node's readiness and disk usage.
    pub vitals: Arc<dyn Vitals>,
}

impl<E: Env> ServiceParts<E> {
    pub(super) fn urgent(&self) -> Urgent {
        let not_ready = self.vitals.not_ready();
        let keeps_up = not_ready.iter().all(|why| is_storage_shortage(why));
        Urgent { space: self.store.space().level(), is_ready: not_ready.is_empty(), keeps_up }
    }
}

/// Measurements that the service reports but does not take itself.
pub trait Vitals: Send + Sync + 'static {
    /// Size of the data directory in bytes.
    fn disk_used_bytes(&self) -> u64;
    /// Free space on the disk of the data directory, in bytes.
    fn disk_free_bytes(&self) -> u64;
    /// Duration of the last fsync of the log, in microseconds.
    fn last_fsync_us(&self) -> u64;
    /// The reasons why the node is not ready; empty when it is.
    fn not_ready(&self) -> Vec<String>;
    /// Returns a partial status of this node's replica of a group. Only two things are filled in: how long the replica
    /// has been out of date, and the state of its followers.
    fn replica(&self, _group: GroupId) -> ReplicaStatus {
        ReplicaStatus::default()
    }
}
