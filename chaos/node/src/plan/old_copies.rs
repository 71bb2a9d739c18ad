//! Nodes whose directories are set back to older copies.

use unibus_proto::id::NodeId;

use super::{Fault, Plan, Target, Timed};
use crate::sim::random::Random;

/// Duration of these faults in milliseconds, with the time for the repair.
const TAKES_MS: u64 = 11_000;

/// In some seeds: one node, several in turn, or one while the nodes with newer data are down.
pub(super) fn faults(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    if !random.chance(150_000) || plan.load_ms < TAKES_MS || plan.nodes != 3 {
        return Vec::new();
    }
    let mut nodes: Vec<_> = (1..=plan.nodes).map(NodeId).collect();
    random.shuffle(&mut nodes);
    let [one, other, third] = [nodes[0], nodes[1], nodes[2]];
    let (at_ms, age_ms) = (random.between(300, 1_500), random.between(300, 1_800));
    let set_back = |nodes: &[NodeId]| Timed {
        at_ms,
        fault: Fault::SetBack { targets: nodes.iter().copied().map(Target::Node).collect(), age_ms },
    };
    let kill = |node, at_ms, down_ms| Timed { at_ms, fault: Fault::Kill { target: Target::Node(node), down_ms } };
    match random.below(3) {
        0 => vec![set_back(&[one])],
        1 => vec![set_back(&[one, other])],
        // Only two nodes have what is acknowledged meanwhile. Then one of them is down, and the other one has lost it.
        _ => vec![
            kill(third, at_ms - 1, age_ms),
            set_back(&[one]),
            kill(other, at_ms + age_ms - 1, random.between(2_500, 4_000)),
        ],
    }
}
