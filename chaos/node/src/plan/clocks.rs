//! Steps of single nodes' clocks by seconds, hours and days, forward and back, each set right again.

use unibus_proto::id::NodeId;

use super::{Fault, Plan, Target, Timed};
use crate::sim::random::Random;

/// Errors of a clock in milliseconds, in either direction.
const ERRORS_MS: [i64; 4] = [5_000, 60_000, 2 * 3_600_000, 3 * 24 * 3_600_000];
/// The largest error of a majority: by most clocks, the nodes rightly forget after some minutes who has published what.
const MOST_ERROR_MS: i64 = 60_000;
/// Shortest and longest time between two wrong clocks. The nodes read each other's clocks each second: when the next
/// clock steps, they know that the last one is right again, so all of them see one wrong clock at a time.
const BETWEEN_MS: (u64, u64) = (3_500, 6_000);

/// Clock faults for a third of the seeds, and for none of the few that have no other faults.
pub(super) fn faults(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    if plan.faults.is_empty() || !random.chance(400_000) {
        return Vec::new();
    }
    let mut faults = Vec::new();
    let mut from = random.below(plan.load_ms / 4 + 1);
    while from < plan.load_ms {
        let to = from + random.between(500, 5_000);
        let error_ms = ERRORS_MS[random.below(4) as usize] * if random.chance(700_000) { 1 } else { -1 };
        let first = random.below(plan.nodes);
        let wrong = if random.chance(50_000) { 2 } else { 1 };
        let error_ms = if wrong > 1 { error_ms.clamp(-MOST_ERROR_MS, MOST_ERROR_MS) } else { error_ms };
        for node in (first..first + wrong).map(|node| Target::Node(NodeId(node % plan.nodes + 1))) {
            faults.push(Timed { at_ms: from, fault: Fault::Clock { target: node, error_ms } });
            faults.push(Timed { at_ms: to, fault: Fault::Clock { target: node, error_ms: 0 } });
        }
        from = to + random.between(BETWEEN_MS.0, BETWEEN_MS.1);
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_third_of_the_seeds_have_a_clock_that_is_hours_off_and_some_a_majority_that_is_a_minute_off() {
        let errors = |plan: &Plan| -> Vec<(u64, i64)> {
            let error = |timed: &Timed| match timed.fault {
                Fault::Clock { error_ms, .. } if error_ms != 0 => Some((timed.at_ms, error_ms.abs())),
                _ => None,
            };
            plan.faults.iter().filter_map(error).collect()
        };
        let plans: Vec<_> = (0..200).map(|seed| errors(&Plan::of_seed(seed))).collect();
        let are_far = plans.iter().filter(|errors| errors.iter().any(|(_, error)| *error > 3_600_000)).count();
        let several = plans.iter().flat_map(|errors| errors.windows(2)).filter(|two| two[0].0 == two[1].0);
        let several: Vec<_> = several.map(|two| two[0].1).collect();
        assert!((35..90).contains(&are_far), "{are_far}");
        assert!((1..40).contains(&several.len()) && several.iter().all(|error| *error <= MOST_ERROR_MS), "{several:?}");
    }
}
