//! Feature levels. An older node refuses unknown commands in its log while newer nodes apply them, and their states
//! would differ. New kinds of commands are therefore proposed only when the cluster's level, stored in meta, says
//! that every node knows them (P14).
//!
//! An operator can hold the level, so that an upgrade can be undone. The log cannot record that, because the older
//! version would have to read the record. A node that holds the level therefore reports the cluster's current level as
//! its own, which nodes of every version respect.

use std::time::Duration;

use futures::future::join_all;
use unibus_proto::feature::{BASE_LEVEL, FEATURE_LEVEL, FIRST_LEVEL};
use unibus_proto::id::GroupId;
use unibus_proto::log::{FeatureLevel, proposal::Command};
use unibus_proto::v1::NodeStatus;
use unibus_raft_store::env::{Env, Instant, now, sleep};

use crate::service::Service;

/// Pause between two attempts to reach the base level, for which clients are waiting.
const BASE_RAISE_PAUSE: Duration = Duration::from_millis(50);
/// Pause between two attempts to reach a later level. Nodes exchange their status each second.
const RAISE_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time for which a sign-in waits for a raise. It covers an exchange of statuses and two attempts.
const RAISE_WAIT_MAX: Duration = Duration::from_secs(4);

/// The advice for a cluster whose feature level is held.
pub(in crate::service) const END_HOLD_REMEDY: &str = "to finish the upgrade for good, restart those nodes one at a \
    time without UNIBUS_HOLD_FEATURE_LEVEL or --hold-feature-level";

impl<E: Env> Service<E> {
    /// Returns the feature level that this node reports to the others.
    pub(super) fn accepted_feature_level(&self) -> u32 {
        match self.inner.holds_feature_level {
            true => self.shards().feature_level().clamp(BASE_LEVEL, FEATURE_LEVEL),
            false => FEATURE_LEVEL,
        }
    }

    /// Raises all groups to the newest feature level that every node supports, while this node leads meta. Returns once
    /// they are at this version's level, or with the reason why this node must not run on the cluster's older data.
    pub(crate) async fn raise_feature_levels(&self) -> Result<(), String> {
        let shards = self.shards();
        while shards.ids().any(|group| shards.level_of(group) < FEATURE_LEVEL) {
            let nodes = self.status().nodes;
            let obstacle = || find_obstacle(shards.feature_level(), self.inner.holds_feature_level, &nodes);
            // Only after a barrier is the level the cluster's, and not that of a log which is still being replayed.
            if obstacle().is_some() {
                if shards.barrier(GroupId::META).await.is_ok() {
                    obstacle().map_or(Ok(()), Err)?;
                }
            } else if shards.meta().is_leader() && shards.feature_level() >= FIRST_LEVEL {
                self.raise_to(level_supported_by_all(shards.feature_level(), &nodes)).await;
            }
            let is_serving = shards.ids().all(|group| shards.is_at_base_level(group));
            sleep::<E>(if is_serving { RAISE_PAUSE } else { BASE_RAISE_PAUSE }).await;
        }
        Ok(())
    }

    /// Waits while the cluster is about to reach this version's level, without which new clients refuse it. A node that
    /// has only just started expects that from the peers that it has not heard yet.
    pub(in crate::service) async fn wait_for_imminent_raise(&self) {
        let began = now::<E>();
        while self.shards().served_level() < FEATURE_LEVEL && began.elapsed() < RAISE_WAIT_MAX {
            let is_starting = self.inner.started.elapsed() < RAISE_WAIT_MAX;
            let agrees =
                |node: &NodeStatus| if node.reachable { node.feature_level >= FEATURE_LEVEL } else { is_starting };
            if !self.status().nodes.iter().all(agrees) {
                return;
            }
            sleep::<E>(BASE_RAISE_PAUSE).await;
        }
    }

    /// Raises meta to `supported`, and then each shard to the level of meta.
    async fn raise_to(&self, supported: u32) {
        let shards = self.shards();
        let raise = async |group, level| {
            let raised = shards.propose_and_see(group, Command::FeatureLevel(FeatureLevel { level })).await;
            raised.inspect_err(|failure| tracing::debug!(%group, %failure, "the feature level is not raised yet"))
        };
        if supported > shards.feature_level() && raise(GroupId::META, supported).await.is_ok() {
            tracing::info!(
                level = supported,
                "raised the cluster's feature level, which every node supports; older versions can no longer join"
            );
        }

        let level = shards.feature_level();
        let behind = shards.ids().filter(|group| level >= BASE_LEVEL && shards.level_of(*group) < level);
        join_all(behind.map(|shard| raise(shard, level))).await;
    }
}

/// Returns why a cluster at `level` must stay below the base level, at which this version cannot serve it.
fn find_obstacle(level: u32, is_held: bool, nodes: &[NodeStatus]) -> Option<String> {
    let is_older = |node: &&NodeStatus| node.reachable && node.feature_level < BASE_LEVEL;
    let obstacle = match nodes.iter().find(is_older) {
        _ if level >= BASE_LEVEL => return None,
        Some(node) => format!("{} runs version {} at level {}", node.name, node.version, node.feature_level),
        None if is_held && level > FIRST_LEVEL => "this node is told to hold it".into(),
        None => return None,
    };
    Some(format!(
        "found feature level {level} in the cluster, expected {BASE_LEVEL}, and {obstacle}; either run version \
             0.4.0 on all nodes first, or stop all nodes and start this version on all of them, in both cases without \
             UNIBUS_HOLD_FEATURE_LEVEL"
    ))
}

/// Names those of `nodes` that hold the feature level; `None` if there are none.
pub(in crate::service) fn describe_hold(nodes: &[NodeStatus]) -> Option<String> {
    let holding = nodes.iter().filter(|node| node.holds_feature_level);
    let level = holding.clone().map(|node| node.feature_level).max()?;
    let names: Vec<&str> = holding.map(|node| node.name.as_str()).collect();
    Some(format!("the feature level is held at {level} by {}", names.join(", ")))
}

/// Returns the newest feature level that all `nodes` of a cluster at `level` support. An unreachable node may have any
/// version, unless the cluster is new: it must come to serve even if a node fails in its first second.
fn level_supported_by_all(level: u32, nodes: &[NodeStatus]) -> u32 {
    let assumed = if level == FIRST_LEVEL { FEATURE_LEVEL } else { 0 };
    let supported = |node: &NodeStatus| if node.reachable { node.feature_level } else { assumed };
    nodes.iter().map(supported).min().unwrap_or(0).min(FEATURE_LEVEL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p14_a_level_counts_when_every_node_has_said_that_it_knows_it() {
        let node = |reachable, feature_level| NodeStatus { reachable, feature_level, ..NodeStatus::default() };
        let (new, old, gone) = (node(true, FEATURE_LEVEL), node(true, 13), node(false, FEATURE_LEVEL));
        assert_eq!(level_supported_by_all(13, &[new.clone(), new.clone()]), FEATURE_LEVEL);
        assert_eq!(level_supported_by_all(13, &[new.clone(), old]), 13);
        assert_eq!(level_supported_by_all(FIRST_LEVEL, &[new.clone(), gone.clone()]), FEATURE_LEVEL, "a new cluster");
        assert_eq!(level_supported_by_all(13, &[new.clone(), gone]), 0, "it may come back as another version");
        assert_eq!(level_supported_by_all(13, &[new, node(true, FEATURE_LEVEL + 1)]), FEATURE_LEVEL, "a newer one");
        assert_eq!(level_supported_by_all(13, &[]), 0);
    }

    #[test]
    fn a_node_refuses_older_data_only_if_nothing_would_raise_its_level() {
        let node = |reachable, feature_level| NodeStatus { reachable, feature_level, ..NodeStatus::default() };
        let refuses = |level, is_held, other| find_obstacle(level, is_held, &[other]).is_some();
        assert!(refuses(13, false, node(true, 13)), "an older node, or one that holds the level");
        assert!(refuses(13, true, node(true, FEATURE_LEVEL)), "its own hold");
        assert!(!refuses(13, false, node(false, 0)), "all nodes are upgraded together, and one starts later");
        assert!(!refuses(FIRST_LEVEL, true, node(true, FEATURE_LEVEL)), "a new cluster");
        assert!(!refuses(BASE_LEVEL, true, node(true, BASE_LEVEL)), "an upgrade with a way back");
    }
}
