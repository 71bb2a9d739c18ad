//! Initialises the cluster from its plan, raises its feature level, and records the time of its last backup.

use std::collections::BTreeSet;

use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{FEATURE_LEVEL, FIRST_LEVEL};
use unibus_proto::fields::{invalid, reject, require, require_at_most};
use unibus_proto::id::{ClusterId, DirectoryId, NodeId};
use unibus_proto::limits::{NODES_MAX, SHARDS_MAX};
use unibus_proto::log::{BackupStored, ClusterInit, FeatureLevel, PlannedNode};
use unibus_proto::row::{ClusterRow, NodeRow};
use unibus_proto::v1::{NodeState, Reject};
use unibus_trust::parse_public_key;

use crate::deletion::wipe;
use crate::key::{Key, ordinal, range_of_kind};
use crate::level::{FILE_COUNTS_LEVEL, KEYRINGS_LEVEL, RUNS_LEVEL};
use crate::meta::{invitation, node};
use crate::room::{files, retention};
use crate::rows;
use crate::step::{CommandReply, Step, done};

/// Maximum length of a node's name or address, in bytes. A longer value can only be a mistake.
const NAME_BYTES_MAX: usize = 255;

pub(crate) fn init_cluster(step: &mut Step<'_>, init: ClusterInit) -> Result<CommandReply, Reject> {
    validate_cluster_init(step.cluster, &init)?;
    if let Some(cluster) = rows::get::<ClusterRow>(step.rows, &Key::Cluster) {
        return check_repeated_init(step, &cluster, init);
    }
    let ClusterInit { cluster_id, shards, nodes } = init;
    let cluster = ClusterRow { cluster_id, shards, feature_level: FIRST_LEVEL, ..ClusterRow::default() };
    rows::put(step.rows, &Key::Cluster, &cluster);
    for planned in nodes {
        node::store_node(step, NodeState::Voter, NodeRow { node: Some(planned), ..NodeRow::default() });
    }
    Ok(done())
}

/// Raises the feature level, which enables newer commands. The command is proposed only once every node supports that
/// level.
pub(crate) fn raise_feature_level(step: &mut Step<'_>, raise: FeatureLevel) -> Result<CommandReply, Reject> {
    let known = (FIRST_LEVEL..=FEATURE_LEVEL).contains(&raise.level);
    require(known, || invalid(format!("level {}: this version knows {FIRST_LEVEL} to {FEATURE_LEVEL}", raise.level)))?;
    if !step.group_id.is_meta() {
        require(raise.level >= KEYRINGS_LEVEL, || {
            invalid(format!("FeatureLevel in group {}: it belongs to meta", step.group_id))
        })?;
        wipe::schedule_wipe_for_upgrade(step, raise.level);
        let knew_wipes = step.has_wipes_level();
        let knew_gaps = step.has_gaps_level();
        if step.group.feature_level < FILE_COUNTS_LEVEL && raise.level >= FILE_COUNTS_LEVEL {
            files::count_stored_files_once(step);
        }
        step.group.feature_level = step.group.feature_level.max(raise.level);
        if !knew_wipes && (step.group.segment > 0 || step.group.segment_bytes > 0) {
            // Earlier deletions were not recorded.
            wipe::schedule_wipe_for_deletion(step, step.now());
        }
        if !knew_gaps && step.has_gaps_level() {
            retention::schedule_all_queue_checks(step);
        }
        return Ok(done());
    }
    let cluster: ClusterRow = rows::get(step.rows, &Key::Cluster).ok_or_else(|| invalid("there is no cluster yet"))?;
    let feature_level = cluster.feature_level.max(raise.level);
    let begins_record = cluster.feature_level < RUNS_LEVEL && feature_level >= RUNS_LEVEL;
    let older_clients_since_ms = if begins_record { step.now() } else { cluster.older_clients_since_ms };
    rows::put(step.rows, &Key::Cluster, &ClusterRow { feature_level, older_clients_since_ms, ..cluster });
    invitation::delete_void_invitations(step.rows);
    Ok(done())
}

/// Records the time of a complete backup, unless a newer one is recorded.
pub(crate) fn record_backup(step: &mut Step<'_>, stored: BackupStored) -> Result<CommandReply, Reject> {
    let cluster: ClusterRow = rows::get(step.rows, &Key::Cluster).ok_or_else(|| invalid("there is no cluster yet"))?;
    let backup_ms = cluster.backup_ms.max(stored.time_ms).min(stored.now_ms);
    rows::put(step.rows, &Key::Cluster, &ClusterRow { backup_ms, ..cluster });
    Ok(done())
}

/// Handles a `ClusterInit` for a cluster that is already initialised: accepts the same plan as a retry, and refuses any
/// other.
fn check_repeated_init(step: &Step<'_>, cluster: &ClusterRow, init: ClusterInit) -> Result<CommandReply, Reject> {
    let (from, to) = range_of_kind(ordinal::NODE);
    let count = step.rows.scan(&from, &to, usize::MAX).len();
    // Nodes that joined later have changed the registry since.
    let is_changed = cluster.nodes_version != init.nodes.len() as u64;
    let same = cluster.shards == init.shards
        && (count == init.nodes.len() || is_changed)
        && init.nodes.into_iter().all(|node| {
            let key = Key::Node(NodeId(node.node_id));
            rows::get::<NodeRow>(step.rows, &key).and_then(|row| row.node) == Some(node)
        });
    require(same, || {
        reject(
            ErrorCode::AlreadyExists,
            format!(
                "cannot initialize cluster {}: it was already initialized from a different plan (the output of \
                 `unibus-node plan`); start the nodes with the folders of the original plan",
                step.cluster
            ),
        )
    })?;
    Ok(done())
}

fn validate_cluster_init(cluster: ClusterId, init: &ClusterInit) -> Result<(), Reject> {
    let found = ClusterId::from_bytes(&init.cluster_id).map_err(invalid)?;
    require(found == cluster, || invalid(format!("cluster id: found {found}, expected {cluster}")))?;
    require((1..=SHARDS_MAX).contains(&init.shards), || {
        invalid(format!("shards: found {}, expected 1 to {SHARDS_MAX}", init.shards))
    })?;
    require(!init.nodes.is_empty(), || invalid("a plan without nodes"))?;
    require_at_most(init.nodes.len(), NODES_MAX, "nodes of the plan")?;
    let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
    for node in &init.nodes {
        validate_node(node)?;
        let unique = ids.insert(node.node_id) && names.insert(&node.name);
        require(unique, || invalid(format!("node {} {:?}: id or name is planned twice", node.node_id, node.name)))?;
    }
    Ok(())
}

pub(crate) fn validate_node(node: &PlannedNode) -> Result<(), Reject> {
    require(node.node_id != 0, || invalid(format!("node {:?}: id 0 is no node", node.name)))?;
    for (what, text) in
        [("name", &node.name), ("peer address", &node.peer_address), ("client address", &node.client_address)]
    {
        require(!text.is_empty(), || invalid(format!("node {}: its {what} is empty", node.node_id)))?;
        require_at_most(text.len(), NAME_BYTES_MAX, &format!("bytes of the {what} of node {}", node.node_id))?;
    }
    parse_public_key(&node.sign_key, &format!("sign key of node {}", node.node_id))?;
    DirectoryId::from_bytes(&node.directory_id).map_err(invalid)?;
    Ok(())
}
