//! Feature levels. An older node refuses unknown commands in its log while newer nodes apply them, and their states
//! would differ. New kinds of commands are therefore proposed only when the cluster's level, stored in meta, says
//! that every node knows them (P14).
//!
//! An operator can hold the level, so that an upgrade can be undone. The log cannot record that, because the older
//! version would have to read the record. A node that holds the level therefore reports the cluster's current level as
//! its own, which nodes of every version respect.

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

/// Timeout for waiting until a cluster that was just formed or upgraded raises its feature level.
const LEVEL_RAISE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for waiting until a node that was just upgraded reports its feature level. Nodes exchange their status each
/// second.
const LEVEL_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a waiting request checks the cluster's feature level.
const LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The advice for a cluster whose feature level is held.
pub(in crate::service) const END_HOLD_REMEDY: &str = "to finish the upgrade for good, restart those nodes one at a \
    time without UNIBUS_HOLD_FEATURE_LEVEL or --hold-feature-level";

impl<E: Env> Service<E> {
    /// Returns the feature level that this node reports to the others.
    pub(super) fn accepted_feature_level(&self) -> u32 {
        match self.inner.holds_feature_level {
            true => self.shards().feature_level().clamp(FIRST_LEVEL, FEATURE_LEVEL),
            false => FEATURE_LEVEL,
        }
    }

    /// Raises the cluster's feature level to the newest one that every node supports. The leader of the metadata group
    /// calls this periodically. A request that needs a new feature calls it too, to avoid waiting.
    pub(in crate::service) async fn raise_feature_level(&self) {
        let level = self.shards().feature_level();
        if level >= FEATURE_LEVEL {
            return;
        }
        let known = level_supported_by_all(&self.status().nodes);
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

    /// Writes the cluster's feature level to the log of each shard that has a lower one. Does nothing below
    /// `KEYRINGS_LEVEL`, the first level that shards record.
    pub(in crate::service) async fn raise_shard_feature_levels(&self) -> Outcome<()> {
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

    /// Raises the feature levels as far as all nodes support, if `shard` is below `level`. A shard lags behind the
    /// cluster when it is new, or restored with the level of its backup.
    pub(in crate::service) async fn raise_shard_if_below(&self, shard: GroupId, level: u32) -> Outcome<()> {
        if self.shards().group(shard)?.view(|machine| machine.group_row().feature_level) >= level {
            return Ok(());
        }
        self.raise_feature_level().await;
        self.raise_shard_feature_levels().await
    }

    /// Raises all Raft groups to the newest feature level that every node supports, without waiting for the periodic
    /// check. Returns when this node has applied that level.
    #[doc(hidden)]
    pub async fn settle_level(&self) -> Outcome<()> {
        self.shards().barrier(GroupId::META).await?;
        let known = level_supported_by_all(&self.status().nodes);
        self.enable_feature_level("raise the feature level", known).await
    }

    /// Enables keyrings, the stored keys of encrypted rooms, in all groups if every node supports them. Returns true if
    /// they can be used.
    ///
    /// If the result is false, publishers send their session keys to each device separately, so that a cluster keeps
    /// working during its upgrade.
    pub(in crate::service) async fn enable_keyrings(&self) -> Outcome<bool> {
        while self.shards().feature_level() < KEYRINGS_LEVEL {
            let nodes = self.status().nodes;
            if level_supported_by_all(&nodes) >= KEYRINGS_LEVEL {
                self.raise_feature_level().await;
                self.require_feature_level("keyrings", KEYRINGS_LEVEL).await?;
            } else if self.inner.started.elapsed() < LEVEL_RAISE_TIMEOUT && nodes.iter().all(may_know_keyrings) {
                // A node that has just started has not heard from all others yet.
                sleep::<E>(LEVEL_POLL_INTERVAL).await;
            } else {
                self.shards().barrier(GroupId::META).await?;
                break;
            }
        }
        self.raise_shard_feature_levels().await?;
        Ok(self.shards().feature_level() >= KEYRINGS_LEVEL)
    }

    /// Enables work queues in all shards. Fails unless every node supports them.
    pub(in crate::service) async fn enable_work_queues(&self, what: &str) -> Outcome<()> {
        self.enable_feature_level(what, WORK_QUEUES_LEVEL).await
    }

    /// Enables the feature level `level` in all Raft groups. Fails unless every node supports it. `what` names the
    /// feature in the error.
    pub(in crate::service) async fn enable_feature_level(&self, what: &str, level: u32) -> Outcome<()> {
        self.raise_feature_level().await;
        self.require_feature_level(what, level).await?;
        self.raise_shard_feature_levels().await
    }

    /// Returns the maximum number of producers per user, for the log entry that opens a producer. Returns 0 while the
    /// cluster may have a node that is too old to enforce this limit.
    pub(in crate::service) fn producers_max(&self) -> u32 {
        if self.shards().feature_level() >= PRODUCER_LIMITS_LEVEL { PRODUCERS_PER_USER_MAX } else { 0 }
    }

    /// Returns how long the cluster should remember a producer, in milliseconds, for the log entry that opens it. The
    /// result is `asked_ms`, unless the cluster may have a node that is too old to support the setting. It is then 0,
    /// which means one day.
    pub(in crate::service) fn producer_kept_ms(&self, asked_ms: u64) -> u64 {
        if self.shards().feature_level() >= PRODUCER_EXPIRY_LEVEL { asked_ms } else { 0 }
    }

    /// Fails unless the cluster has reached the feature level `level`. Waits up to 8 s for a cluster that is about to
    /// raise its level, but only 2 s while an outdated node is running.
    pub(in crate::service) async fn require_feature_level(&self, what: &str, level: u32) -> Outcome<()> {
        let began = now::<E>();
        while self.shards().feature_level() < level {
            let old: Vec<_> = self.status().nodes.into_iter().filter(|node| supported_level(node) < level).collect();
            let patience =
                if old.iter().any(|node| node.reachable) { LEVEL_REPORT_TIMEOUT } else { LEVEL_RAISE_TIMEOUT };
            if began.elapsed() > patience {
                if let Some(holding) = describe_hold(&old) {
                    let message = format!("{what}: this needs feature level {level}, but {holding}; {END_HOLD_REMEDY}");
                    return Err(Failure::new(ErrorCode::VersionSkew, message));
                }
                let old: Vec<_> =
                    old.iter().map(|node| format!("{} ({})", node.name, describe_version(node))).collect();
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
            sleep::<E>(LEVEL_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Names those of `nodes` that hold the feature level; `None` if there are none.
pub(in crate::service) fn describe_hold(nodes: &[NodeStatus]) -> Option<String> {
    let holding = nodes.iter().filter(|node| node.holds_feature_level);
    let level = holding.clone().map(|node| node.feature_level).max()?;
    let names: Vec<&str> = holding.map(|node| node.name.as_str()).collect();
    Some(format!("the feature level is held at {level} by {}", names.join(", ")))
}

/// Returns the newest feature level that all `nodes` support; 0 while any of them is unreachable.
fn level_supported_by_all(nodes: &[NodeStatus]) -> u32 {
    nodes.iter().map(supported_level).min().unwrap_or(0).min(FEATURE_LEVEL)
}

/// Returns the feature level that a node supports; 0 if the node is unreachable, and 1 for versions that report none.
fn supported_level(node: &NodeStatus) -> u32 {
    if node.reachable { node.feature_level.max(FIRST_LEVEL) } else { 0 }
}

fn may_know_keyrings(node: &NodeStatus) -> bool {
    !node.reachable || supported_level(node) >= KEYRINGS_LEVEL
}

fn describe_version(node: &NodeStatus) -> String {
    if node.reachable { format!("version {}", node.version) } else { "not reachable".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p14_a_level_counts_when_every_node_has_said_that_it_knows_it() {
        let node = |reachable, feature_level| NodeStatus { reachable, feature_level, ..NodeStatus::default() };
        let (new, old, gone) = (node(true, FEATURE_LEVEL), node(true, 0), node(false, FEATURE_LEVEL));
        assert_eq!(level_supported_by_all(&[new.clone(), new.clone()]), FEATURE_LEVEL);
        assert_eq!(level_supported_by_all(&[new.clone(), old]), 1, "a version from before levels");
        assert_eq!(level_supported_by_all(&[new.clone(), gone]), 0, "it may come back as another version");
        assert_eq!(level_supported_by_all(&[new, node(true, FEATURE_LEVEL + 1)]), FEATURE_LEVEL, "a newer one");
        assert_eq!(level_supported_by_all(&[]), 0);
    }
}
