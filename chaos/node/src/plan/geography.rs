//! In some seeds, nodes at different providers.

use super::{Fault, Plan, Timed};
use crate::sim::geography::Route;
use crate::sim::random::Random;

/// Unequal routes with round trips of up to 300 ms. Most are there from the start; some appear under load.
pub(super) fn faults(random: &mut Random, plan: &Plan) -> Option<Timed> {
    if !random.chance(330_000) || sets_back_without_witness(plan) {
        return None;
    }
    let at_ms = if random.chance(750_000) { 0 } else { random.below(plan.load_ms) };
    let pairs = (1..=plan.nodes).flat_map(|one| (one + 1..=plan.nodes).map(move |other| (one, other)));
    let route = |between| Route {
        between,
        round_trip_ms: [20, 100, 200, 300][random.below(4) as usize],
        // 1, 10 and 100 Mbit/s.
        bytes_per_second: [125_000, 1_250_000, 12_500_000][random.below(3) as usize],
        queue_ms: random.between(10, 100),
        loss_per_million: [0, 10_000][random.below(2) as usize],
    };
    Some(Timed { at_ms, fault: Fault::Distance { routes: pairs.map(route).collect() } })
}

/// True if a node is set back to an older copy at the moment at which another one dies. No node can detect the loss of
/// an entry whose commit was still on its way to the dying one (docs/operating/failures.md), and at a distance some
/// commit usually is.
fn sets_back_without_witness(plan: &Plan) -> bool {
    let kills_at =
        |at_ms| plan.faults.iter().any(|timed| timed.at_ms == at_ms && matches!(timed.fault, Fault::Kill { .. }));
    plan.faults
        .iter()
        .any(|timed| matches!(timed.fault, Fault::SetBack { age_ms, .. } if kills_at(timed.at_ms + age_ms - 1)))
}
