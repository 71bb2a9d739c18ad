//! Lost disks that heal under a spare identity, and the mishaps on the way.

use serde::{Deserialize, Serialize};

use super::{Fault, LOAD_MS, Plan, Timed, target};
use crate::sim::random::Random;

/// The time for which a lost node must be silent before it is replaced, in milliseconds.
pub const SILENCE_MS: u64 = unibus_broker_core::cluster::healing::SILENCE_MIN.as_millis() as u64;

/// The progress of a node that has lost its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// The node waits with a blank directory.
    Blank,
    /// The node was offered a spare, and sets its directory up.
    Offered,
    /// The node runs as the spare, and asks to be admitted.
    Asking,
    /// The registry has the spare, but no group does.
    Admitted,
    /// The spare is a learner in some group.
    Learner,
    /// Some group has a joint membership of the old and the new voters.
    Joint,
    /// The spare votes in some group, and the old id is still to be removed.
    Voter,
    /// The old id is removed.
    Healed,
}

impl Step {
    /// All steps, in order.
    pub const ALL: [Self; 8] = [
        Self::Blank,
        Self::Offered,
        Self::Asking,
        Self::Admitted,
        Self::Learner,
        Self::Joint,
        Self::Voter,
        Self::Healed,
    ];

    /// The names under which runs count the mishaps at this step: crashes of the node, crashes of meta's leader, second
    /// losses, and returns of the old disk.
    pub fn counters(self) -> [&'static str; 4] {
        macro_rules! at {
            ($step:literal) => {
                [
                    concat!("node-crash@", $step),
                    concat!("leader-crash@", $step),
                    concat!("second-loss@", $step),
                    concat!("old-disk@", $step),
                ]
            };
        }
        match self {
            Self::Blank => at!("blank"),
            Self::Offered => at!("offered"),
            Self::Asking => at!("asking"),
            Self::Admitted => at!("admitted"),
            Self::Learner => at!("learner"),
            Self::Joint => at!("joint"),
            Self::Voter => at!("voter"),
            Self::Healed => at!("healed"),
        }
    }
}

/// A fault that interrupts healing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mishap {
    /// A process dies.
    Crash {
        /// True for the leader of meta, false for the node that heals.
        leader: bool,
        /// True if its host loses power.
        power: bool,
        /// Time until its restart, in milliseconds.
        down_ms: u64,
    },
    /// The new disk is lost too.
    SecondLoss,
    /// The node runs with its old disk until the cluster has accepted or refused it. Then that disk is lost again.
    OldDisk {
        /// True if the node gets the new disk back afterwards, false if it gets a blank one.
        keeps_new: bool,
    },
}

/// A mishap and its moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interruption {
    /// The step to wait for.
    pub step: Step,
    /// Microseconds since the start of the step. If the step ends sooner, the mishap occurs then.
    pub after_micros: u64,
    /// The mishap.
    pub mishap: Mishap,
}

/// A lost disk for half of the seeds that have faults and a full load. Seeds with flipped bits or older copies have
/// none, because three nodes do not survive damage to two copies of an entry.
pub(super) fn faults(random: &mut Random, plan: &Plan) -> Option<Timed> {
    let damages = |timed: &Timed| matches!(timed.fault, Fault::Rot { .. } | Fault::SetBack { .. });
    if plan.load_ms < LOAD_MS || plan.faults.is_empty() || plan.faults.iter().any(damages) || random.chance(500_000) {
        return None;
    }

    let crash = |random: &mut Random| Mishap::Crash {
        leader: random.chance(500_000),
        power: random.chance(500_000),
        down_ms: random.between(0, 2_000),
    };
    let mut mishaps: Vec<_> = (0..random.between(1, 4)).map(|_| crash(random)).collect();
    if random.chance(300_000) {
        mishaps.push(Mishap::SecondLoss);
    }
    if random.chance(500_000) {
        mishaps.push(Mishap::OldDisk { keeps_new: random.chance(700_000) });
    }

    let mut steps = Step::ALL;
    random.shuffle(&mut steps);
    let interruption = |(mishap, step)| {
        // Apart from the first step, each takes a few syncs.
        let longest = if step == Step::Blank { SILENCE_MS * 1_000 } else { 4 * plan.sync_nanos.1 / 1_000 };
        let after_micros = if random.chance(500_000) { 0 } else { random.below(longest) };
        Interruption { step, after_micros, mishap }
    };
    let mut interruptions: Vec<_> = mishaps.into_iter().zip(steps).map(interruption).collect();
    interruptions.sort_by_key(|interruption| interruption.step);

    let fault = Fault::LostDisk { target: target(random, plan), interruptions };
    Some(Timed { at_ms: random.below(plan.load_ms / 2), fault })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_of_the_seeds_lose_a_disk_with_both_crashes_and_an_old_disk_at_every_step() {
        let of_fault = |timed: Timed| match timed.fault {
            Fault::LostDisk { interruptions, .. } => Some(interruptions),
            _ => None,
        };
        let losses: Vec<_> = (0..500).flat_map(|seed| Plan::of_seed(seed).faults).filter_map(of_fault).collect();
        assert!((100..170).contains(&losses.len()), "{}", losses.len());
        for step in Step::ALL {
            let has =
                |wanted: fn(Mishap) -> bool| losses.iter().flatten().any(|it| it.step == step && wanted(it.mishap));
            assert!(has(|mishap| matches!(mishap, Mishap::Crash { leader: true, .. })), "{step:?}");
            assert!(has(|mishap| matches!(mishap, Mishap::Crash { leader: false, .. })), "{step:?}");
            assert!(has(|mishap| matches!(mishap, Mishap::OldDisk { .. })), "{step:?}");
        }
    }
}
