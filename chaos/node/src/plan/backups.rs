//! Backups that are taken while other faults go on.

use unibus_proto::id::NodeId;

use super::{Fault, Plan, Target, Timed};
use crate::sim::random::Random;

/// In some seeds: one backup, or two. New nodes continue from the last one that is complete. Half of the backups are
/// asked of a node that has heard nothing for a moment, and lacks what the others have acknowledged.
pub(super) fn faults(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    let count = if random.chance(300_000) { random.between(1, 2) } else { 0 };
    let mut faults = Vec::new();
    for _ in 0..count {
        let (node, at_ms) = (Target::Node(NodeId(random.between(1, plan.nodes))), random.below(plan.load_ms));
        if random.chance(500_000) {
            faults.push(Timed { at_ms, fault: Fault::Deaf { target: node, for_ms: random.between(300, 2_000) } });
        }
        faults.push(Timed { at_ms: at_ms + random.below(300), fault: Fault::Backup { through: node } });
    }
    faults
}
