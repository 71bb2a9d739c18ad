//! Judges this node's place in the network, so that leaderships settle where a majority is nearest and every node is
//! reachable. Each node judges only itself and tells the others, so all of them rank the nodes alike.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_proto::id::NodeId;
use unibus_proto::v1::{LinkStatus, NodeStatus, Placement};
use unibus_raft_store::env::{Env, Instant, InstantOf, now};

use super::Shards;

/// A node changes its reported place in the network (near a majority, far from it, or partly cut off) only after the
/// measurements have differed for this long. Nodes notice the start or death of a peer up to 3 s apart.
const PLACEMENT_CHANGE_DELAY: Duration = Duration::from_secs(4);
/// A node counts as too far away to lead when its round trip to a majority is longer than 1.5 times that of the best
/// node, plus this many microseconds.
///
/// Below that, spreading the leaderships over the nodes matters more. A far node counts as near again at half the
/// difference.
const FAR_NODE_LATENCY_MARGIN_US: u64 = 20_000;

/// The measurements of its links to the other nodes, such as round-trip times, that each reachable node has reported.
type LinkReports = BTreeMap<NodeId, Vec<LinkStatus>>;

/// This node's place in the network (near a majority, far from it, or partly cut off), and the last time at which the
/// measurements confirmed it.
pub(super) struct OwnPlacement<E: Env>(Mutex<(Placement, InstantOf<E>)>);

impl<E: Env> OwnPlacement<E> {
    pub fn new() -> Self {
        Self(Mutex::new((Placement::Near, now::<E>())))
    }
}

impl<E: Env> Shards<E> {
    /// Returns this node's position in the network relative to the others: near a majority, far from it, or partly cut
    /// off.
    pub fn placement(&self) -> Placement {
        self.inner.placement.0.lock().0
    }

    /// Updates whether this node counts as near a majority, far from it, or partly cut off, by comparing its link
    /// measurements with those of the other nodes.
    pub(super) fn update_own_placement(&self) {
        let mut reports = self.peers().reports(|status| status.links.clone());
        reports.insert(self.node(), self.peers().links());
        let (placement, confirmed) = &mut *self.inner.placement.0.lock();
        let found = compute_placement(self.node(), *placement, &reports);
        if found != *placement {
            if confirmed.elapsed() < PLACEMENT_CHANGE_DELAY {
                return;
            }
            tracing::info!(placement = ?found, "this node's network position relative to the others has changed");
        }
        *placement = found;
        *confirmed = now::<E>();
    }

    /// Moves nodes that are far from a majority or partly cut off to the end of a ranking of leaders.
    pub(super) fn rank_well_placed_nodes_first(&self, ranking: &mut [NodeId]) {
        let mut placements = self.peers().reports(NodeStatus::placement);
        placements.insert(self.node(), self.placement());
        ranking.sort_by_key(|node| placements.get(node).copied().unwrap_or(Placement::Near));
    }
}

fn compute_placement(node: NodeId, current: Placement, reports: &LinkReports) -> Placement {
    let reached = |links: &Vec<LinkStatus>| links.iter().filter(|link| link.silent_seconds == 0).count();
    if reports.get(&node).map(reached) < reports.values().map(reached).max() {
        return Placement::PartlyCutOff;
    }

    let best = reports.keys().filter_map(|node| majority_round_trip_us(*node, reports)).min();
    let Some((own, best)) = majority_round_trip_us(node, reports).zip(best) else { return Placement::Near };
    let margin = best / 2 + FAR_NODE_LATENCY_MARGIN_US;
    let margin = if current == Placement::Far { margin / 2 } else { margin };
    if own - best > margin { Placement::Far } else { Placement::Near }
}

/// Returns the round-trip time within which `node` reaches a majority, in microseconds. Unreachable nodes count with
/// their last measured time, so that the failure of one node does not move the leaderships of the others.
fn majority_round_trip_us(node: NodeId, reports: &LinkReports) -> Option<u64> {
    let distance = |link: &LinkStatus| {
        let back = reports.get(&NodeId(link.node_id)).into_iter().flatten().filter(|back| back.node_id == node.0);
        back.chain([link]).map(|link| link.round_trip_us).filter(|measured| *measured > 0).min()
    };
    let links = reports.get(&node)?;
    let mut distances: Vec<u64> = links.iter().filter_map(distance).collect();
    distances.sort_unstable();
    distances.get(links.len().saturating_sub(1) / 2).copied()
}

#[cfg(test)]
mod tests {
    use Placement::{Far, Near, PartlyCutOff};

    use super::*;

    /// Judges three nodes by the milliseconds between 1 and 2, 1 and 3, and 2 and 3; 0 is a cut.
    fn judged(current: Placement, millis: [u64; 3]) -> [Placement; 3] {
        let link = |from: u64, to: u64| {
            let millis = millis[(from + to - 3) as usize];
            LinkStatus {
                node_id: to,
                silent_seconds: u64::from(millis == 0),
                round_trip_us: millis * 1_000,
                loss_per_thousand: 0,
            }
        };
        let report = |from| (NodeId(from), (1..=3).filter(|to| *to != from).map(|to| link(from, to)).collect());
        let reports = (1..=3).map(report).collect();
        [1, 2, 3].map(|node| compute_placement(NodeId(node), current, &reports))
    }

    #[test]
    fn only_a_clearly_worse_place_counts() {
        assert_eq!(judged(Near, [20, 200, 200]), [Near, Near, Far]);
        assert_eq!(judged(Near, [200, 280, 300]), [Near; 3]);
        assert_eq!(judged(Near, [1, 15, 15]), [Near; 3]);
        assert_eq!(judged(Near, [20, 0, 20]), [PartlyCutOff, Near, PartlyCutOff]);
    }

    #[test]
    fn a_distance_at_the_threshold_changes_nothing() {
        assert_eq!(judged(Near, [20, 49, 49])[2], Near);
        assert_eq!(judged(Far, [20, 49, 49])[2], Far);
        assert_eq!(judged(Far, [20, 30, 30])[2], Near);
    }
}
