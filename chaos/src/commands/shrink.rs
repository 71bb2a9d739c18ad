//! Finds the smallest plan that still breaks what a seed breaks: fewer faults first (`ddmin` of Zeller and Hildebrandt,
//! "Simplifying and Isolating Failure-Inducing Input", 2002), then a shorter load, fewer clients and a calmer network.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;

use unibus_sim_node::plan::{Plan, Timed};
use unibus_sim_node::sim::hub::LinkTiming;

use super::live::HARNESS_ERROR;
use super::sim::{Sim, name};
use super::sweep;

/// Most runs. The smallest plan found by then is good enough.
const RUNS_MAX: u32 = 200;

/// Runs `sim --shrink`.
pub fn run(seed: u64, sim: &Sim) -> ExitCode {
    let Some(path) = &sim.shrink else { return ExitCode::SUCCESS };
    match Shrink::begin(sim.plan_of(seed), path, sim).and_then(Shrink::all) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(HARNESS_ERROR)
        }
    }
}

struct Shrink<'a> {
    sim: &'a Sim,
    path: &'a Path,
    /// The smallest plan that fails so far.
    plan: Plan,
    /// The promises that it breaks.
    broken: BTreeSet<String>,
    runs: u32,
}

impl<'a> Shrink<'a> {
    fn begin(plan: Plan, path: &'a Path, sim: &'a Sim) -> Result<Self, String> {
        let mut shrink = Self { sim, path, plan, broken: BTreeSet::new(), runs: 0 };
        shrink.broken = shrink.breaks(&shrink.plan.clone())?;
        match shrink.broken.is_empty() {
            true => Err(format!("seed {:#x} breaks nothing: there is nothing to shrink", shrink.plan.seed)),
            false => Ok(shrink),
        }
    }

    fn all(mut self) -> Result<(), String> {
        let faults = self.plan.faults.clone();
        let least = minimise(faults, &mut |faults: &[Timed]| self.takes(|plan| plan.faults = faults.to_vec()))?;
        assert_eq!(least, self.plan.faults);
        while self.plan.load_ms > 1_000 && self.takes(|plan| plan.load_ms /= 2)? {}
        let calm = LinkTiming::default();
        let simpler: [fn(&mut Plan, LinkTiming); 7] = [
            |plan, calm| plan.link = calm,
            |plan, _| plan.state = false,
            |plan, _| plan.producers = 1,
            |plan, _| plan.rooms = 1,
            |plan, _| plan.shards = 1,
            |plan, _| plan.sync_nanos = (100_000, 100_000),
            |plan, _| plan.pause_ms_max = 200,
        ];
        for simplify in simpler {
            self.takes(|plan| simplify(plan, calm))?;
        }
        let broken: Vec<_> = self.broken.iter().map(String::as_str).collect();
        let planted = self.sim.mutant.map_or(String::new(), |mutant| format!(" with the planted bug {}", name(mutant)));
        let about = format!("From seed {:#x}{planted}, which broke {}.", self.plan.seed, broken.join(", "));
        self.plan.write(self.path, &about)?;
        println!(
            "{}: {} faults in {} ms, after {} runs",
            self.path.display(),
            self.plan.faults.len(),
            self.plan.load_ms,
            self.runs
        );
        Ok(())
    }

    /// Replaces the smallest plan by a simpler one, if that still breaks one of the same promises.
    fn takes(&mut self, simplify: impl FnOnce(&mut Plan)) -> Result<bool, String> {
        let mut simpler = self.plan.clone();
        simplify(&mut simpler);
        if self.runs >= RUNS_MAX || simpler == self.plan {
            return Ok(false);
        }
        let fails = !self.breaks(&simpler)?.is_disjoint(&self.broken);
        if fails {
            self.plan = simpler;
        }
        eprintln!(
            "run {}: {} faults in {} ms{}",
            self.runs,
            self.plan.faults.len(),
            self.plan.load_ms,
            if fails { "" } else { "; without more it passes" }
        );
        Ok(fails)
    }

    fn breaks(&mut self, plan: &Plan) -> Result<BTreeSet<String>, String> {
        self.runs += 1;
        plan.write(self.path, "Being shrunk.")?;
        let output = sweep::run_one(
            ["--plan", &self.path.to_string_lossy()],
            &Sim { load_ms: unibus_sim_node::plan::LOAD_MS, ..self.sim.clone() },
        )?;
        match output.status.code() {
            Some(0..=2) => Ok(sweep::promises(&output)),
            _ => Err(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr))),
        }
    }
}

/// Returns a part of `items` that fails, and from which none can be left out.
fn minimise<T: Clone>(
    mut items: Vec<T>,
    fails: &mut impl FnMut(&[T]) -> Result<bool, String>,
) -> Result<Vec<T>, String> {
    let mut parts = 1;
    while !items.is_empty() {
        let size = items.len().div_ceil(parts);
        let without = |at: usize| [&items[..at], &items[(at + size).min(items.len())..]].concat();
        let candidates: Vec<_> = (0..items.len()).step_by(size).map(without).collect();
        let mut smaller = None;
        for candidate in candidates {
            if fails(&candidate)? {
                smaller = Some(candidate);
                break;
            }
        }
        match smaller {
            Some(smaller) => {
                items = smaller;
                parts = parts.saturating_sub(1).max(1);
            }
            None if size == 1 => break,
            None => parts = (2 * parts).min(items.len()),
        }
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_all_that_it_takes() {
        for culprits in [vec![], vec![0], vec![7], vec![2, 3], vec![0, 5, 9]] {
            let mut runs = 0;
            let mut fails = |left: &[i32]| {
                runs += 1;
                Ok(culprits.iter().all(|culprit| left.contains(culprit)))
            };
            assert_eq!(minimise((0..10).collect(), &mut fails).unwrap(), culprits);
            assert!(runs < 60, "{runs} runs for {culprits:?}");
        }
    }
}
