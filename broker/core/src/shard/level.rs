//! A node proposes nothing to a group that is below [`BASE_LEVEL`], or below the level that clients are told.
//!
//! A new cluster is below it for its first second, and so is one whose nodes have just opened older data. All other code
//! of the node can therefore rely on the features of that level.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{BASE_LEVEL, FEATURE_LEVEL};
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::proposal::Command;
use unibus_raft_store::env::{Env, Instant, now, sleep};

use super::Shards;
use crate::failure::Failure;

/// Interval at which a waiting proposal checks the feature level.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns whether a command leads to the base level. The raise waits for all nodes, so an admin must be able to sign in
/// and remove a dead one.
pub(super) fn is_allowed_below_base_level(command: &Command) -> bool {
    matches!(
        command,
        Command::ClusterInit(_)
            | Command::FeatureLevel(_)
            | Command::NodeRekey(_)
            | Command::NodeHeal(_)
            | Command::NodeRemove(_)
            | Command::NodeGone(_)
    )
}

impl<E: Env> Shards<E> {
    /// Returns the cluster's feature level, according to this node's copy of the metadata.
    pub fn feature_level(&self) -> u32 {
        self.level_of(GroupId::META)
    }

    /// Returns the feature level that clients can rely on. Below the base level, their writes wait for the
    /// raise, which goes straight to this version's level.
    pub fn served_level(&self) -> u32 {
        Some(self.feature_level()).filter(|level| *level >= BASE_LEVEL).unwrap_or(FEATURE_LEVEL)
    }

    /// Returns the feature level that this node's replica of a group has applied; 0 if it has none.
    pub(crate) fn level_of(&self, group: GroupId) -> u32 {
        let Ok(replica) = self.group(group) else { return 0 };
        match group.is_meta() {
            true => replica.view(|machine| machine.cluster()).map_or(0, |cluster| cluster.feature_level),
            false => replica.view(|machine| machine.group_row().feature_level),
        }
    }

    /// Returns whether this node may propose to a group.
    pub(crate) fn is_at_base_level(&self, group: GroupId) -> bool {
        let Ok(slot) = self.slot(group) else { return false };
        if slot.is_at_newest_level.load(Relaxed) {
            return true;
        }

        // Meta is raised first. A shard that has not followed yet would ignore what new clients send.
        let cluster_level = self.feature_level();
        let is_served = cluster_level >= BASE_LEVEL && self.level_of(group) >= cluster_level;
        slot.is_at_newest_level.fetch_or(is_served && cluster_level >= FEATURE_LEVEL, Relaxed);
        is_served
    }

    /// Waits until this node may propose to a group. Fails with `NO_LEADER` if that takes longer than a proposal may.
    pub(super) async fn wait_for_base_level(&self, group: GroupId) -> Result<(), Failure> {
        let replica = self.group(group)?;
        let began = now::<E>();
        while !self.is_at_base_level(group) {
            if began.elapsed() < PROPOSE_PATIENCE {
                sleep::<E>(POLL_INTERVAL).await;
            } else if replica.leader().is_none() {
                return Err(self.no_leader(group));
            } else {
                let message = format!("group {group}: {}; nothing was written", self.describe_wait_for_base_level());
                return Err(Failure::new(ErrorCode::NoLeader, message));
            }
        }
        Ok(())
    }

    /// Describes why a group is below the base level, with the remedy.
    pub(crate) fn describe_wait_for_base_level(&self) -> String {
        let nodes = self.meta().view(|machine| machine.nodes());
        let is_silent = |id| id != self.node() && !self.peers().is_reachable(id);
        let silent = nodes.iter().filter(|node| is_silent(NodeId(node.node_id)));
        let names: Vec<&str> = silent.map(|node| node.name.as_str()).collect();
        if names.is_empty() || self.feature_level() >= BASE_LEVEL {
            return "the cluster is raising its feature level, which takes a few seconds".into();
        }
        format!(
            "found feature level {}, expected {BASE_LEVEL}, which the cluster reaches once all nodes run this version; \
             start {}, or remove a lost node with `unibusctl node remove`",
            self.feature_level(),
            names.join(", ")
        )
    }
}
