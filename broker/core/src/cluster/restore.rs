//! Fills the data directories of new nodes from a backup, so that the cluster continues on those nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use unibus_proto::id::NodeId;
use unibus_proto::log::{PlannedNode, Recovery};
use unibus_raft_store::env::{Clock, Env};
use unibus_raft_store::identity::Promise;
use unibus_raft_store::store::restore::{Restored, SavedSnapshot};
use unibus_raft_store::{Identity, StoreConfig};

use crate::cluster::plan::Plan;

/// The destination of a restore for one new node: its environment and its data directory, which must be blank.
pub struct Place<E: Env> {
    /// The environment that has the node's disk.
    pub env: E,
    /// The node's data directory, which must be blank.
    pub dir: PathBuf,
}

/// Known facts about the changes that were made after a backup. A restore loses those changes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lost {
    /// The time at which the backup began, in milliseconds since the Unix epoch.
    pub backup_ms: u64,
    /// An upper bound for the revisions that keys, locks and schedules reached after the backup; 0 if the time of the
    /// restore is itself such a bound.
    pub revisions_from: u64,
}

/// Fills the data directories of all nodes of `plan` from a backup's snapshots, so that the nodes start as if they had
/// all stopped at the same moment. The cluster starts closed.
pub async fn fill<E: Env>(
    plan: &Plan,
    places: BTreeMap<NodeId, Place<E>>,
    config: &StoreConfig,
    snapshots: Vec<SavedSnapshot>,
    lost: Lost,
) -> Result<(), String> {
    fill_at(None, plan, places, config, snapshots, lost).await
}

/// Fills the nodes' data directories from a backup, like [`fill`]. If `history` is set, it replaces the current time as
/// the time of the restore, in Unix milliseconds. That time is also the id of the restore.
#[doc(hidden)]
pub async fn fill_at<E: Env>(
    history: Option<u64>,
    plan: &Plan,
    places: BTreeMap<NodeId, Place<E>>,
    config: &StoreConfig,
    snapshots: Vec<SavedSnapshot>,
    Lost { backup_ms, revisions_from }: Lost,
) -> Result<(), String> {
    let mut minted = BTreeMap::new();
    let mut at_ms = 0;
    for (node, Place { env, dir }) in places {
        let opened = Identity::open(&env, &dir, plan.cluster, node).await.map_err(|error| error.to_string())?;
        at_ms = env.clock().now_ms().max(at_ms);
        minted.insert(node, (env, dir, opened));
    }
    let at_ms = history.unwrap_or(at_ms);
    let members: BTreeMap<_, _> = minted.iter().map(|(node, (.., opened))| (*node, opened.0.directory)).collect();
    let planned = plan.planned_nodes().into_iter().map(|node| {
        let directory_id = members[&NodeId(node.node_id)].to_bytes();
        PlannedNode { directory_id, ..node }
    });
    let recovery = Recovery {
        node_id: plan.initializer().0,
        nodes: planned.collect(),
        history: at_ms,
        notice: None,
        revisions_from,
        is_closed: true,
        lost_from_ms: backup_ms,
    };
    let restored = Restored { snapshots, members: members.clone(), recovery, at_ms };
    let promise = Promise { plan_hash: plan.hash(), initializer: members[&plan.initializer()], formed: Some(members) };
    for (env, dir, (identity, _lock)) in minted.values() {
        let config = StoreConfig { dir: dir.clone(), ..config.clone() };
        restored.fill(env, identity, &config).await.map_err(|error| error.to_string())?;
        promise.save(env, dir).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
