//! Continuous comparison of the nodes' replicas (promise P10). A node whose state differs from that of the majority
//! stops, and takes the majority's state at its next start. If no state has a majority, all nodes that differ stop,
//! as none of them is known to be right.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_proto::v1::ReplicaContent;
use unibus_raft_store::env::{Env, Instant, InstantOf, now, pause};

use crate::service::Service;

/// Interval at which this node compares its state hashes with those that its peers report.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// If replicas differ and no state has a majority, this node stops after this long. Meanwhile, a node that is down may
/// return and break the tie.
const NO_MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of comparing this node's state of a group with that of the other voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StateComparison {
    /// A majority of the voters has the same state as this node.
    OwnStateWins,
    /// A majority of the voters has a different state than this node.
    OtherStateWins,
    /// Voters differ, and no state has a majority.
    Undecided,
    /// Too few voters have answered to show a difference. This node keeps running, even if a peer that is now down last
    /// reported a different state.
    Unknown,
}

/// The Raft groups whose replicas disagree while no state has a majority. Each has the time at which that was first
/// seen, and a description of the difference.
type UndecidedGroups<E> = BTreeMap<GroupId, (InstantOf<E>, String)>;

impl<E: Env> Service<E> {
    /// Compares this node's replicas with the reports of the others, until the node stops.
    pub(in crate::service) async fn compare_replicas(self) {
        let mut undecided = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                () = self.stopped() => return,
                () = pause::<E>(COMPARE_INTERVAL) => {}
            }
            let differing = self.differing_groups();
            undecided.retain(|group, _| differing.contains(group));
            for group in differing {
                self.resolve_state_difference(group, &mut undecided).await;
            }
        }
    }

    /// Returns the groups for which a peer has reported a different state hash than this node had at the same log
    /// index.
    fn differing_groups(&self) -> BTreeSet<GroupId> {
        let peers = self.shards().peers();
        let said = peers.ids().into_iter().filter_map(|peer| peers.status_of(peer)).flat_map(|status| status.replicas);
        let differs = |group: GroupId, index, hash: &str| {
            let own = self.shards().group(group).ok().and_then(|replica| replica.state_hash_at(index));
            own.is_some_and(|own| hex::encode(own.0) != hash)
        };
        said.filter(|replica| differs(GroupId(replica.group), replica.state_hash_index, &replica.state_hash))
            .map(|replica| GroupId(replica.group))
            .collect()
    }

    /// Asks all voters of a group for their state hash at one index. Stops this node if a majority has a different
    /// state, or if no state has had a majority for too long.
    async fn resolve_state_difference(&self, group: GroupId, undecided: &mut UndecidedGroups<E>) {
        let Ok(replica) = self.shards().group(group) else { return };
        let found = self.verify_group(group).await;
        let own = self.replica_content(group, found.index).await;
        let differences = found.differences.join("; ");
        match compare_with_voters(&own, &found.replicas) {
            StateComparison::OwnStateWins => {
                undecided.remove(&group);
                if !differences.is_empty() {
                    tracing::error!(%group, differences, "another node's replica differs; that node will stop");
                }
            }
            StateComparison::OtherStateWins => {
                let why = format!(
                    "{differences}: this node's state differs from the majority's, so the node is stopping; start it \
                     again, and it will replace its copy of the data with the majority's"
                );
                return replica.distrust(why, true).await;
            }
            StateComparison::Undecided => {
                tracing::error!(%group, differences, "replicas differ, and no state has a majority");
                undecided.entry(group).or_insert_with(|| (now::<E>(), differences));
            }
            StateComparison::Unknown => {}
        }
        // Also when the other node has stopped meanwhile.
        if let Some((since, differences)) = undecided.get(&group)
            && since.elapsed() >= NO_MAJORITY_TIMEOUT
        {
            let why = format!(
                "{differences}: the nodes' copies of the data differ, and no state has a majority among the nodes \
                 that are running; start all nodes so that a majority can decide which copy is correct"
            );
            replica.distrust(why, false).await;
        }
    }
}

fn compare_with_voters(own: &ReplicaContent, voters: &[ReplicaContent]) -> StateComparison {
    if !own.missing.is_empty() {
        return StateComparison::Unknown;
    }
    let mut holders = BTreeMap::<_, usize>::new();
    for voter in voters.iter().filter(|voter| voter.missing.is_empty()) {
        *holders.entry(&voter.state_hash).or_default() += 1;
    }
    let differ = holders.keys().any(|hash| **hash != own.state_hash);
    match holders.into_iter().find(|(_, holders)| 2 * holders > voters.len()) {
        Some((right, _)) if *right == own.state_hash => StateComparison::OwnStateWins,
        Some(_) => StateComparison::OtherStateWins,
        None if differ => StateComparison::Undecided,
        None => StateComparison::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(hash: u8) -> ReplicaContent {
        ReplicaContent { state_hash: vec![hash; 32].into(), ..ReplicaContent::default() }
    }

    fn silent() -> ReplicaContent {
        ReplicaContent { missing: "it could not be asked".into(), ..ReplicaContent::default() }
    }

    #[test]
    fn a_majority_of_all_voters_decides_and_nothing_less() {
        assert_eq!(compare_with_voters(&holds(1), &[holds(1), holds(1), holds(2)]), StateComparison::OwnStateWins);
        assert_eq!(compare_with_voters(&holds(2), &[holds(1), holds(1), holds(2)]), StateComparison::OtherStateWins);
        assert_eq!(
            compare_with_voters(&holds(2), &[holds(1), holds(1), silent()]),
            StateComparison::OtherStateWins,
            "who does not vote differs too"
        );
        for voters in [[holds(1), holds(2), silent()], [holds(1), holds(2), holds(3)]] {
            assert_eq!(compare_with_voters(&holds(1), &voters), StateComparison::Undecided);
        }
    }

    #[test]
    fn who_is_slow_or_alone_has_no_reason_to_stop() {
        assert_eq!(compare_with_voters(&silent(), &[holds(1), holds(1), silent()]), StateComparison::Unknown);
        assert_eq!(compare_with_voters(&holds(1), &[holds(1), silent(), silent()]), StateComparison::Unknown);
        assert_eq!(compare_with_voters(&holds(1), &[]), StateComparison::Unknown, "no index to compare at");
    }
}
