//! The cluster: its plan and its feature level.

use std::collections::BTreeSet;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ClusterId, DirectoryId, NodeId};
use unibus_proto::limits::{NODES_MAX, SHARDS_MAX};
use unibus_proto::log::{BackupStored, ClusterInit, FeatureLevel, PlannedNode};
use unibus_proto::row::{ClusterRow, NodeRow};
use unibus_proto::v1::{NodeState, Reject};

use crate::deletion::wipe;
use crate::fields::{at_most, invalid, public_key, reject, require};
use crate::key::{Key, ordinal, range_of_kind};
use crate::meta::node;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// The newest feature level that this version knows. 1: all commands up to `Recovery`. 2: consumers. 3:
/// encrypted ephemeral rooms, and rooms that share their history. 4: the limit on a user's producers. 5: log
/// time in doubt, producers that are remembered for less than a day, consumers that are changed in part or
/// moved, rooms that are removed or purged. 6: consumers that keep an order by key,
/// rooms that keep entries until they are acknowledged, messages with a time to live. 7: fetches with an id. 8: keyrings,
/// and a size limit that does not count a message's seal. 9: message ids, consumers over filters, shared
/// consumers, and dead letters in rows of their own. 10: guests in encrypted rooms. 11: the cluster's policy,
/// invitations, and signed rooms. 12: keys, locks and schedules. 13: work queues keep skipped jobs, ids for batches
/// and schedules, and checks of replies and of the rosters of letters. 14: a delivery keeps its ack wait when the
/// consumer's is lowered.
pub const FEATURE_LEVEL: u32 = 14;
/// The feature level from which a delivery keeps its ack wait when the consumer's is lowered.
pub(crate) const KEPT_ACK_WAITS_LEVEL: u32 = 14;
/// The feature level from which no job holds up the others, consumers have rates, and a work queue keeps the jobs that a
/// consumer skips without the right to purge.
pub const JOBS_LEVEL: u32 = 13;
/// The feature level of ids for batches and schedules, and of the digests, aliases and lookups of ids.
pub const BATCH_IDS_LEVEL: u32 = 13;
/// The feature level from which a reply to a message that a restore has lost is refused.
pub const REPLIES_LEVEL: u32 = 13;
/// The feature level from which a message is refused if its letters were sent before a member joined.
pub(crate) const LETTER_ROSTERS_LEVEL: u32 = 13;
/// The feature level from which the held locks of a removed room are paused in the next room with its subject.
pub(crate) const ORPHANED_LOCKS_LEVEL: u32 = 13;
/// The feature level from which repeating schedules follow clocks that are set back.
pub(crate) const REWINDS_LEVEL: u32 = 13;
/// The feature level of quotas, and of purges by the admins of the cluster.
pub const QUOTAS_LEVEL: u32 = 13;
/// The feature level from which schedules resume by themselves, consumers can be handed over, rooms without a working
/// admin can be removed, and the audit log records removals of rooms.
pub const SUCCESSION_LEVEL: u32 = 13;
/// The feature level from which keyrings are wrapped for open invitations.
pub const INVITEES_LEVEL: u32 = 13;
/// The feature level of the root and its certificates.
pub const CERTIFICATES_LEVEL: u32 = 13;
/// The feature level of keys, locks and schedules.
pub const STATE_LEVEL: u32 = 12;
/// The feature level of guests, who write to an encrypted room with a publish grant.
pub const GUESTS_LEVEL: u32 = 10;
/// The feature level of keyrings. It is the first level that shards record too, because it changes the effect of
/// commands that older nodes know.
pub const KEYRINGS_LEVEL: u32 = 8;
/// The feature level of message ids.
pub const IDS_LEVEL: u32 = 9;
/// The feature level of consumers over filters, shared consumers, and dead letters in rows of their own.
pub const WORK_QUEUES_LEVEL: u32 = 9;
/// The level from which segments are rewritten, deleted bytes are wiped, and messages can be erased.
pub const WIPES_LEVEL: u32 = 9;
/// The feature level from which the addresses of a node can be changed.
pub const NODE_MOVES_LEVEL: u32 = 9;
/// The feature level from which on groups record their restores.
pub(crate) const RESTORES_LEVEL: u32 = 9;
/// The feature level of the cluster's policy.
pub const POLICY_LEVEL: u32 = 11;
/// The feature level of invitations.
pub const INVITATIONS_LEVEL: u32 = 11;
/// The feature level of signed rooms.
pub const SIGNED_ROOMS_LEVEL: u32 = 11;
/// The feature level from which the cluster records the time of its last backup.
pub const BACKUP_TIMES_LEVEL: u32 = 13;
/// The level of a new cluster, whatever version its nodes have.
const FIRST_LEVEL: u32 = 1;
/// Longest name or address, in bytes; a longer one is a mistake.
const NAME_BYTES_MAX: usize = 255;

pub(crate) fn init<R: Rows>(step: &mut Step<'_, R>, init: ClusterInit) -> Result<CommandReply, Reject> {
    validate(step.cluster, &init)?;
    if let Some(cluster) = rows::get::<ClusterRow>(step.rows, &Key::Cluster) {
        return again(step, &cluster, init);
    }
    let ClusterInit { cluster_id, shards, nodes } = init;
    let cluster = ClusterRow { cluster_id, shards, feature_level: FIRST_LEVEL, ..ClusterRow::default() };
    rows::put(step.rows, &Key::Cluster, &cluster);
    for planned in nodes {
        node::put(step, NodeState::Voter, NodeRow { node: Some(planned), ..NodeRow::default() });
    }
    Ok(done())
}

/// Raises the feature level. Proposed once every node knows the commands of that level.
pub(crate) fn raise_level<R: Rows>(step: &mut Step<'_, R>, raise: FeatureLevel) -> Result<CommandReply, Reject> {
    let known = (1..=FEATURE_LEVEL).contains(&raise.level);
    require(known, || invalid(format!("level {}: this version knows 1 to {FEATURE_LEVEL}", raise.level)))?;
    if !step.id.is_meta() {
        require(raise.level >= KEYRINGS_LEVEL, || {
            invalid(format!("FeatureLevel in group {}: it belongs to meta", step.id))
        })?;
        wipe::note_level(step, raise.level);
        let knew_wipes = step.knows_wipes();
        step.group.feature_level = step.group.feature_level.max(raise.level);
        if !knew_wipes && (step.group.segment > 0 || step.group.segment_bytes > 0) {
            // Earlier deletions were not recorded.
            wipe::note_deletion(step, step.now());
        }
        return Ok(done());
    }
    let cluster: ClusterRow = rows::get(step.rows, &Key::Cluster).ok_or_else(|| invalid("there is no cluster yet"))?;
    let feature_level = cluster.feature_level.max(raise.level);
    rows::put(step.rows, &Key::Cluster, &ClusterRow { feature_level, ..cluster });
    Ok(done())
}

/// Records the time of a complete backup, unless a newer one is recorded.
pub(crate) fn record_backup<R: Rows>(step: &mut Step<'_, R>, stored: BackupStored) -> Result<CommandReply, Reject> {
    let cluster: ClusterRow = rows::get(step.rows, &Key::Cluster).ok_or_else(|| invalid("there is no cluster yet"))?;
    let backup_ms = cluster.backup_ms.max(stored.time_ms).min(stored.now_ms);
    rows::put(step.rows, &Key::Cluster, &ClusterRow { backup_ms, ..cluster });
    Ok(done())
}

/// Accepts a retry of the same plan and refuses any other.
fn again<R: Rows>(step: &Step<'_, R>, cluster: &ClusterRow, init: ClusterInit) -> Result<CommandReply, Reject> {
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

fn validate(cluster: ClusterId, init: &ClusterInit) -> Result<(), Reject> {
    let found = ClusterId::from_bytes(&init.cluster_id).map_err(invalid)?;
    require(found == cluster, || invalid(format!("cluster id: found {found}, expected {cluster}")))?;
    require((1..=SHARDS_MAX).contains(&init.shards), || {
        invalid(format!("shards: found {}, expected 1 to {SHARDS_MAX}", init.shards))
    })?;
    require(!init.nodes.is_empty(), || invalid("a plan without nodes"))?;
    at_most(init.nodes.len(), NODES_MAX, "nodes of the plan")?;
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
        at_most(text.len(), NAME_BYTES_MAX, &format!("bytes of the {what} of node {}", node.node_id))?;
    }
    public_key(&node.sign_key, &format!("sign key of node {}", node.node_id))?;
    DirectoryId::from_bytes(&node.directory_id).map_err(invalid)?;
    Ok(())
}
