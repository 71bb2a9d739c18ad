//! Many seeds, one child process each: a panic, a leak or a static of one run touches no other.
#![allow(clippy::disallowed_methods, reason = "the sweep is outside the simulation: real processes, real time")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use unibus_sim::run::inflict::KINDS;
use unibus_sim_node::plan::healing::Step;

use super::sim::Sim;

/// Longest run of one seed: it takes seconds, so one that takes longer hangs.
const PATIENCE: Duration = Duration::from_secs(600);
/// Number of seeds that must hold every kind of fault, or the mix is wrong.
const COVERING_SEEDS: u64 = 200;

#[derive(Default)]
struct Tally {
    passed: u64,
    failed: Vec<u64>,
    unknown: Vec<u64>,
    errors: Vec<(u64, String)>,
    /// Number of faults that hit, by kind.
    faults: BTreeMap<String, u64>,
}

/// Runs all seeds of `sim`, prints a summary, and returns the exit code.
pub fn run(sim: &Sim) -> u8 {
    let began = Instant::now();
    let next = AtomicU64::new(0);
    let tally = Mutex::new(Tally::default());
    std::thread::scope(|scope| {
        for _ in 0..sim.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= sim.seeds {
                        return;
                    }
                    let seed = sim.first_seed.wrapping_add(number);
                    let outcome = child(seed, sim).and_then(|first| again(seed, sim, first));
                    let mut tally = tally.lock();
                    count(&mut tally, seed, outcome);
                }
            });
        }
    });
    let tally = tally.into_inner();
    let seconds = began.elapsed().as_secs_f64();
    println!(
        "{} seeds in {seconds:.0} s, {:.0} an hour: {} passed, {} failed {:x?}, {} unknown {:x?}, {} harness errors {:x?}",
        sim.seeds,
        sim.seeds as f64 / seconds * 3_600.0,
        tally.passed,
        tally.failed.len(),
        tally.failed,
        tally.unknown.len(),
        tally.unknown,
        tally.errors.len(),
        tally.errors,
    );
    let hits = |kind: &&str| tally.faults.get(*kind).copied().unwrap_or_default();
    println!("faults: {}", KINDS.map(|kind| format!("{kind} {}", hits(&kind))).join(", "));
    let mut missing: Vec<&str> = KINDS.into_iter().filter(|kind| hits(kind) == 0).collect();
    if hits(&"lost-disk") > 0 {
        println!("{} seeds healed a lost disk, with these mishaps:", hits(&"lost-disk"));
        for counters in Step::ALL.map(Step::counters) {
            println!("  {}", counters.map(|kind| format!("{kind} {}", hits(&kind))).join(", "));
            let [node_crash, leader_crash, ..] = counters;
            if hits(&node_crash) + hits(&leader_crash) == 0 {
                missing.extend([node_crash, leader_crash]);
            }
        }
    }
    let covers = sim.seeds < COVERING_SEEDS || sim.scenario.is_some() || missing.is_empty();
    if !covers {
        println!("unknown: no seed had {}", missing.join(", "));
    }
    // A harness error never hides a broken promise, and is never green.
    match tally {
        _ if !tally.failed.is_empty() => 1,
        _ if !tally.errors.is_empty() => 3,
        _ if !tally.unknown.is_empty() || !covers => 2,
        _ => 0,
    }
}

/// Runs seeds until one breaks a promise. Returns the number of seeds that it took, and the broken promises.
pub fn until_caught(sim: &Sim) -> Result<Option<(u64, String)>, String> {
    for number in 0..sim.seeds {
        let output = child(sim.first_seed.wrapping_add(number), sim)?;
        match output.status.code() {
            Some(1) => return Ok(Some((number + 1, promises(&output).into_iter().collect::<Vec<_>>().join(", ")))),
            Some(0 | 2) => {}
            _ => return Err(format!("seed {number}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr))),
        }
    }
    Ok(None)
}

/// The broken promises that a run has printed.
pub fn promises(output: &Output) -> BTreeSet<String> {
    // A line is "  broken: I1 name of the promise: found and expected facts".
    let text = String::from_utf8_lossy(&output.stdout);
    let broken = text.lines().filter_map(|line| line.trim().strip_prefix("broken: "));
    broken.filter_map(|line| Some(line.split(':').next()?.to_owned())).collect()
}

/// The number of faults that a run has printed, by kind.
fn faults(output: &Output) -> BTreeMap<String, u64> {
    let text = String::from_utf8_lossy(&output.stdout);
    let said = text.lines().next().and_then(|line| line.split_once("faults: ")).map_or("", |(_, faults)| faults);
    said.split(", ")
        .filter_map(|one| one.rsplit_once(' '))
        .filter_map(|(kind, hits)| Some((kind.into(), hits.parse().ok()?)))
        .collect()
}

fn count(tally: &mut Tally, seed: u64, outcome: Result<Output, String>) {
    let output = match outcome {
        Ok(output) => output,
        Err(why) => return tally.errors.push((seed, why)),
    };
    print!("{}", String::from_utf8_lossy(&output.stdout));
    faults(&output).into_iter().for_each(|(kind, hits)| *tally.faults.entry(kind).or_default() += hits);
    match output.status.code() {
        Some(0) => tally.passed += 1,
        Some(1) => tally.failed.push(seed),
        Some(2) => tally.unknown.push(seed),
        _ => {
            print!("{}", String::from_utf8_lossy(&output.stderr));
            tally.errors.push((seed, format!("the run ended with {}", output.status)));
        }
    }
}

/// Runs the seed once more if the sweep asks for it. The output must be the same, trace hash included, or the run
/// proves nothing.
fn again(seed: u64, sim: &Sim, first: Output) -> Result<Output, String> {
    if !sim.twice {
        return Ok(first);
    }
    let second = child(seed, sim)?;
    if first.stdout == second.stdout {
        return Ok(first);
    }
    let line = |output: &Output| String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned();
    Err(format!("two runs differ: {} | {}", line(&first), line(&second)))
}

fn child(seed: u64, sim: &Sim) -> Result<Output, String> {
    run_one(["--seed", &seed.to_string()], sim)
}

/// Runs `which` with the arguments of `sim`, in a process of its own.
pub fn run_one(which: [&str; 2], sim: &Sim) -> Result<Output, String> {
    let program = std::env::current_exe().map_err(|error| format!("find this program: {error}"))?;
    let mut command = Command::new(program);
    command.arg("sim").args(which).args(sim.arguments().split_whitespace());
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| format!("start a child: {error}"))?;
    // Both pipes are read meanwhile: a child that logs much would wait for ever on a full one.
    let stdout = read_aside(child.stdout.take());
    let stderr = read_aside(child.stderr.take());
    let began = Instant::now();
    loop {
        if let Some(status) = child.try_wait().map_err(|error| format!("wait for a child: {error}"))? {
            return Ok(Output { status, stdout: stdout()?, stderr: stderr()? });
        }
        if began.elapsed() > PATIENCE {
            child.kill().map_err(|error| format!("kill a child: {error}"))?;
            let _ = child.wait();
            return Err(format!("no end after {PATIENCE:?}"));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Reads a pipe to its end on another thread. The returned function waits for the bytes.
fn read_aside(pipe: Option<impl Read + Send + 'static>) -> impl FnOnce() -> Result<Vec<u8>, String> {
    let reader = std::thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.map_or(Ok(0), |mut pipe| pipe.read_to_end(&mut bytes)).map(|_| bytes)
    });
    move || reader.join().expect("reading does not panic").map_err(|error| format!("read a child's output: {error}"))
}
