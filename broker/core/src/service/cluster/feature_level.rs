//! Feature levels. An older node refuses unknown commands in its log while newer nodes apply them, and their states
//! would differ. New kinds of commands are therefore proposed only when the cluster's level, stored in meta, says
//! that every node knows them (P14).

use std::time::Duration;

use futures::future::try_join_all;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{
    FEATURE_LEVEL, FIRST_LEVEL, KEYRINGS_LEVEL, PRODUCER_EXPIRY_LEVEL, PRODUCER_LIMITS_LEVEL, WORK_QUEUES_LEVEL,
};
use unibus_proto::id::GroupId;
use unibus_proto::limits::PRODUCERS_PER_USER_MAX;
use unibus_proto::log::{FeatureLevel, proposal::Command};
use unibus_proto::v1::NodeStatus;
use unibus_raft_store::env::{Env, Instant, now, sleep};

use crate::service::{Failure, Outcome, Service};

/// Time within which a cluster that was just formed or upgraded raises its level.
const PATIENCE: Duration = Duration::from_secs(8);
/// Time within which a node that was just upgraded has reported its level. Nodes exchange their status each second.
const REPORT_PATIENCE: Duration = Duration::from_secs(2);
/// Interval at which the level is checked.
const LOOK: Duration = Duration::from_millis(100);

impl<E: Env> Service<E> {
    /// Raises the cluster's level to the newest one that every node knows. Called on the leader of meta, and by
    /// requests that would otherwise wait for it.
    pub(in crate::service) async fn raise_level(&self) {
        let level = self.shards().feature_level();
        if level >= FEATURE_LEVEL {
            return;
        }
        let known = known_to_all(&self.status().nodes);
        if known <= level {
            return;
        }
        let raise = Command::FeatureLevel(FeatureLevel { level: known });
        match self.shards().propose(GroupId::META, raise).await {
            Ok(_) => {
                tracing::info!(
                    level = known,
                    "raised the cluster's feature level, which every node supports; older versions can no longer join"
                )
            }
            Err(failure) => tracing::warn!(%failure, "the cluster's feature level could not be raised yet"),
        }
    }

    /// Records the cluster's level in the shards that lack it, from the level on at which they have one.
    pub(in crate::service) async fn raise_shards(&self) -> Outcome<()> {
        let level = self.shards().feature_level();
        if level < KEYRINGS_LEVEL {
            return Ok(());
        }
        let is_behind = |shard: &GroupId| {
            self.shards().group(*shard).is_ok_and(|it| it.view(|machine| machine.group_row().feature_level) < level)
        };
        let behind = self.shards().ids().filter(|group| !group.is_meta()).filter(is_behind);
        let raise = |shard| self.shards().propose_and_see(shard, Command::FeatureLevel(FeatureLevel { level }));
        try_join_all(behind.map(raise)).await.map(drop)
    }

    /// Raises all groups to the newest level that every node knows, without waiting for the next round of meta's
    /// leader. Returns when this node has applied that level.
    #[doc(hidden)]
    pub async fn settle_level(&self) -> Outcome<()> {
        self.shards().barrier(GroupId::META).await?;
        let known = known_to_all(&self.status().nodes);
        self.enable_level("raise the feature level", known).await
    }

    /// Returns whether keyrings can be used, after enabling them in all groups if every node supports them. Callers
    /// fall back to letters otherwise, so that a cluster keeps working during its upgrade.
    pub(in crate::service) async fn enable_keyrings(&self) -> Outcome<bool> {
        while self.shards().feature_level() < KEYRINGS_LEVEL {
            let nodes = self.status().nodes;
            if known_to_all(&nodes) >= KEYRINGS_LEVEL {
                self.raise_level().await;
                self.needs_level("keyrings", KEYRINGS_LEVEL).await?;
            } else if self.inner.started.elapsed() < PATIENCE && nodes.iter().all(may_know_keyrings) {
                // A node that has just started has not heard from all others yet.
                sleep::<E>(LOOK).await;
            } else {
                self.shards().barrier(GroupId::META).await?;
                break;
            }
        }
        self.raise_shards().await?;
        Ok(self.shards().feature_level() >= KEYRINGS_LEVEL)
    }

    /// Fails unless every node knows work queues, and enables them in all shards.
    pub(in crate::service) async fn enable_work_queues(&self, what: &str) -> Outcome<()> {
        self.enable_level(what, WORK_QUEUES_LEVEL).await
    }

    /// Fails unless every node knows a level, and enables it in all shards.
    pub(in crate::service) async fn enable_level(&self, what: &str, level: u32) -> Outcome<()> {
        self.raise_level().await;
        self.needs_level(what, level).await?;
        self.raise_shards().await
    }

    /// The limit of producers per user for an entry that opens one; 0 if an older node would not read it.
    pub(in crate::service) fn producers_max(&self) -> u32 {
        if self.shards().feature_level() >= PRODUCER_LIMITS_LEVEL { PRODUCERS_PER_USER_MAX } else { 0 }
    }

    /// Time in milliseconds for which a producer is remembered, for its entry; 0, which means a day, if an older node
    /// would not read it.
    pub(in crate::service) fn producer_kept_ms(&self, asked_ms: u64) -> u64 {
        if self.shards().feature_level() >= PRODUCER_EXPIRY_LEVEL { asked_ms } else { 0 }
    }

    /// Fails unless every node knows a feature; waits up to 8 s for a cluster that is about to raise its level, but
    /// only 2 s while an outdated node is running.
    pub(in crate::service) async fn needs_level(&self, what: &str, level: u32) -> Outcome<()> {
        let began = now::<E>();
        while self.shards().feature_level() < level {
            let old: Vec<_> = self.status().nodes.into_iter().filter(|node| knows(node) < level).collect();
            let patience = if old.iter().any(|node| node.reachable) { REPORT_PATIENCE } else { PATIENCE };
            if began.elapsed() > patience {
                let old: Vec<_> = old.iter().map(|node| format!("{} ({})", node.name, state(node))).collect();
                if old.is_empty() {
                    let message =
                        format!("{what}: every node supports this feature, but it is not enabled yet; try again");
                    return Err(Failure::new(ErrorCode::NoLeader, message));
                }
                let message = format!(
                    "{what}: every node must support this feature, but these nodes are outdated or unreachable: {}; \
                     upgrade or start them",
                    old.join(", ")
                );
                return Err(Failure::new(ErrorCode::VersionSkew, message));
            }
            sleep::<E>(LOOK).await;
        }
        Ok(())
    }
}

/// The newest level known to every node; 0 while one is not heard.
fn known_to_all(nodes: &[NodeStatus]) -> u32 {
    nodes.iter().map(knows).min().unwrap_or(0).min(FEATURE_LEVEL)
}

/// The level of a node; 0 if it is not reachable, and 1 for versions that report none.
fn knows(node: &NodeStatus) -> u32 {
    if node.reachable { node.feature_level.max(FIRST_LEVEL) } else { 0 }
}

fn may_know_keyrings(node: &NodeStatus) -> bool {
    !node.reachable || knows(node) >= KEYRINGS_LEVEL
}

fn state(node: &NodeStatus) -> String {
    if node.reachable { format!("version {}", node.version) } else { "not reachable".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p14_a_level_counts_when_every_node_has_said_that_it_knows_it() {
        let node = |reachable, feature_level| NodeStatus { reachable, feature_level, ..NodeStatus::default() };
        let (new, old, gone) = (node(true, FEATURE_LEVEL), node(true, 0), node(false, FEATURE_LEVEL));
        assert_eq!(known_to_all(&[new.clone(), new.clone()]), FEATURE_LEVEL);
        assert_eq!(known_to_all(&[new.clone(), old]), 1, "a version from before levels");
        assert_eq!(known_to_all(&[new.clone(), gone]), 0, "it may come back as another version");
        assert_eq!(known_to_all(&[new, node(true, FEATURE_LEVEL + 1)]), FEATURE_LEVEL, "a newer one");
        assert_eq!(known_to_all(&[]), 0);
    }
}
