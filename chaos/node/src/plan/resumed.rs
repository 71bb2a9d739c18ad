//! Leaders that are paused and resumed while others read, in every seed that has faults and lasts long enough.

use super::{Fault, Plan, Target, Timed};
use crate::sim::random::Random;

/// Shortest and longest pause in milliseconds. Another leader is elected after one to two seconds, and has time to
/// answer writes.
const FOR_MS: (u64, u64) = (2_000, 4_000);

pub(super) fn faults(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    let for_ms = random.between(FOR_MS.0, FOR_MS.1);
    if plan.faults.is_empty() || plan.load_ms <= for_ms {
        return Vec::new();
    }
    // Most reads go to meta.
    let group = if random.chance(700_000) { 0 } else { random.between(1, u64::from(plan.shards)) as u32 };
    let at_ms = random.below(plan.load_ms - for_ms);
    vec![Timed { at_ms, fault: Fault::Pause { target: Target::Leader(group), for_ms } }]
}
