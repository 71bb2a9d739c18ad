//! `unibus-walk`: random sequences of what users do, on a simulated cluster, against a model of what they expect.
//!
//! `draw` makes a `route` from a seed, and `walk` takes its `steps`. These act on a `world`: the cluster (`site`), the
//! users' programs and the `model`. Calls pass the `wire`, where nodes may lie and the `witness` judges what devices
//! send. `verdict` has the rules.

mod coverage;
mod draw;
mod model;
mod route;
mod site;
mod steps;
mod sweep;
mod verdict;
mod walk;
mod wire;
mod witness;
mod world;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;

use crate::route::Route;

/// The planted bugs that walks must catch.
const MUTANTS: [&str; 25] = [
    "stale-result-accepted",
    "outage-ends-leases",
    "finished-jobs-kept",
    "parts-counted-early",
    "reader-deletes-jobs",
    "last-ignores-retention",
    "late-room-ignored",
    "work-not-indexed",
    "revived-dropped",
    "ids-forgotten-early",
    "run-stored-whole",
    "other-room-signed",
    "ended-key-certifies",
    "ended-key-reads",
    "ended-device-signs",
    "ended-key-returns",
    "unsealed-tail-counts",
    "revocation-not-derived",
    "ended-device-served",
    "restore-left-open",
    "bar-ignored",
    "node-time-signed",
    "expired-delivered",
    "slower-clock-starts",
    "span-crosses-outage",
];

/// Lets simulated users call the Rust SDK at random, and checks what they expect.
///
/// Exit code 0: passed, 1: an expectation is broken, 2: wrong arguments.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Walks this seed only, and prints its steps.
    #[arg(long, group = "one")]
    seed: Option<u64>,
    /// Walks the route in this file.
    #[arg(long, group = "one", value_name = "FILE")]
    route: Option<PathBuf>,
    /// Searches for the fewest steps that break the same rule, and writes them to this file, for `--route`.
    #[arg(long, requires = "one", value_name = "FILE")]
    shrink: Option<PathBuf>,
    /// Prints the report as JSON.
    #[arg(long, requires = "one")]
    json: bool,
    /// Number of seeds to walk.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..), conflicts_with = "one")]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0, conflicts_with = "one")]
    first_seed: u64,
    /// Number of walks at a time.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Plants a bug, and stops at the first walk that catches it. Needs the Cargo feature `mutants`.
    #[arg(long, value_parser = MUTANTS)]
    mutant: Option<String>,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(has_passed) => ExitCode::from(u8::from(!has_passed)),
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> Result<bool, String> {
    let mutant = arguments.mutant.as_deref();
    mutant.map_or(Ok(()), plant)?;
    let mut route = match (arguments.seed, &arguments.route) {
        (Some(seed), _) => draw::route(seed),
        (None, Some(path)) => read(path).map_err(|why| format!("read the route {}: {why}", path.display()))?,
        (None, None) => {
            let seeds = arguments.first_seed..arguments.first_seed.saturating_add(arguments.seeds);
            return Ok(sweep::run(seeds, arguments.jobs, mutant));
        }
    };
    if let Some(path) = &arguments.shrink {
        route = shrink(route)?;
        std::fs::write(path, route.to_string()).map_err(|why| format!("write {}: {why}", path.display()))?;
    }

    let report = walk::run(&route);
    if arguments.json {
        println!("{}", serde_json::json!(report));
    } else {
        println!("{:?}\n{}", route.setting, report.log.join("\n"));
        match &report.broken {
            Some(broken) => println!("breaks {:?}: {}", broken.rule, broken.what),
            None => println!("passed, trace {:016x}", report.digest),
        }
    }
    Ok(report.broken.is_none())
}

fn read(path: &Path) -> Result<Route, String> {
    std::fs::read_to_string(path).map_err(|why| why.to_string())?.parse()
}

fn shrink(route: Route) -> Result<Route, String> {
    let first = walk::run(&route);
    let fails = |report: &walk::Report| {
        report.broken.as_ref().zip(first.broken.as_ref()).is_some_and(|(now, first)| now.rule == first.rule)
    };
    if !fails(&first) {
        return Err("--shrink: this walk does not show the failure, so there is nothing to shrink".into());
    }
    Ok(walk::shrink(route, fails))
}

#[cfg(feature = "mutants")]
fn plant(name: &str) -> Result<(), String> {
    unibus_trust::mutants::enable(name);
    Ok(())
}

#[cfg(not(feature = "mutants"))]
fn plant(_name: &str) -> Result<(), String> {
    Err("--mutant: this build has no planted bugs; build with `--features unibus-walk/mutants`".into())
}
