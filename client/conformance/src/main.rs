//! The runner of the conformance suite. It owns the cluster, the faults and the assertions, and tests each SDK through
//! a driver. `docs/internals/conformance.md` describes the suite.
#![allow(clippy::disallowed_methods, reason = "the suite runs real programs in real time")]

mod bench;
mod check;
mod cluster;
mod dev;
mod driver;
mod features;
mod line;
mod ops;
mod scenarios;
mod suite;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use futures::future::try_join_all;
use tokio::signal::unix::{SignalKind, signal};

use check::{Checked, quote, require};
use cluster::Cluster;
use features::Features;
use scenarios::{SCENARIOS, Scenario, Tier};
use suite::{Language, Trial};

/// Lines of a driver's standard error that are printed with a failure.
const LOG_LINES: usize = 8;

/// Tests the SDKs of unibus against a cluster of three nodes, which it starts on loopback
#[derive(Parser)]
#[command(after_help = "Example:\n  unibus-conformance --bin target/debug --driver go=/tmp/go-driver messages files")]
struct Options {
    /// Scenarios to run; by default the quick ones
    scenarios: Vec<String>,
    /// Directory with unibus-node and unibusctl; by default that of this program
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// A driver to test. Repeat the option for more languages
    #[arg(long = "driver", value_name = "LANGUAGE=PATH", value_parser = parse_driver, required_unless_present = "list")]
    drivers: Vec<(String, PathBuf)>,
    /// Run the slow scenarios too
    #[arg(long, conflicts_with = "scenarios")]
    full: bool,
    /// List the scenarios
    #[arg(long)]
    list: bool,
    /// Keep the logs and the cluster's data, and print their directory
    #[arg(long)]
    keep: bool,
    /// Measure publish rates and memory instead of running scenarios. Needs a driver named rust
    #[arg(long, conflicts_with_all = ["scenarios", "full"])]
    bench: bool,
    #[command(flatten)]
    sizes: bench::Sizes,
}

fn parse_driver(text: &str) -> Result<(String, PathBuf), String> {
    let (language, path) = text.split_once('=').ok_or("expected LANGUAGE=PATH")?;
    if language.is_empty() || !language.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
        return Err(format!("found the language {language:?}, expected lower-case letters and digits"));
    }
    // The file keeps its name, because a symbolic link to an interpreter may depend on it.
    let path = std::path::absolute(path).map_err(|why| why.to_string())?;
    if !path.is_file() {
        return Err(format!("{} is not a file; build the driver first", path.display()));
    }
    Ok((language.into(), path))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let options = Options::parse();
    if options.list {
        for Scenario { name, tier, promise, .. } in SCENARIOS {
            println!("{name:<19} {:<6} {promise}", format!("{tier:?}").to_lowercase());
        }
        return ExitCode::SUCCESS;
    }
    match run_until_signal(&options).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("FAILED: {}", failure.0);
            ExitCode::FAILURE
        }
    }
}

/// Runs the suite in a temporary directory. A signal drops the run, which kills its processes.
async fn run_until_signal(options: &Options) -> Checked {
    let dir = tempfile::Builder::new().prefix("unibus-conformance-").disable_cleanup(options.keep).tempdir()?;
    if options.keep {
        println!("logs and data are in {}", dir.path().display());
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = Box::pin(run(options, dir.path())) => result,
        _ = interrupt.recv() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
    }
}

async fn run(options: &Options, dir: &Path) -> Checked {
    let features = Features::read()?;
    let scenarios = select(options)?;
    let names: BTreeSet<_> = options.drivers.iter().map(|(name, _)| name.as_str()).collect();
    require(names.len() == options.drivers.len(), "two drivers have the same language; rename one")?;
    require(!options.bench || names.contains("rust"), "--bench compares with Rust; add --driver rust=PATH")?;
    let bin = match &options.bin {
        Some(bin) => std::path::absolute(bin)?,
        None => std::env::current_exe()?.with_file_name(""),
    };
    for program in ["unibus-node", "unibusctl"] {
        let complaint = format!("found no {program} in {}; name its directory with --bin", bin.display());
        require(bin.join(program).is_file(), complaint)?;
    }

    let cluster = Cluster::start(&bin, dir).await?;
    let languages = options.drivers.iter().map(|(name, program)| Language::set_up(&cluster, name, program));
    let languages = try_join_all(languages).await?;
    if options.bench {
        let begun = Instant::now();
        let trial = Trial::new(&cluster, &languages, "bench", dir)?;
        bench::run(&trial, &options.sizes).await;
        let failed = report("bench", &trial, &features, begun);
        return require(failed.is_empty(), failed.join(", "));
    }

    let mut failed = Vec::new();
    for scenario in &scenarios {
        cluster.heal().await?;
        let begun = Instant::now();
        let trial = Trial::new(&cluster, &languages, scenario.name, dir)?;
        if let Err(failure) = (scenario.run)(&trial).await {
            trial.sdks.iter().for_each(|sdk| sdk.fail(format!("the cluster: {}", failure.0).into()));
        }
        failed.extend(report(scenario.name, &trial, &features, begun));
    }
    if !failed.is_empty() {
        return Err(failed.join(", ").into());
    }
    println!("all {} scenarios passed", scenarios.len());
    Ok(())
}

fn select(options: &Options) -> Checked<Vec<&'static Scenario>> {
    for name in &options.scenarios {
        let exists = SCENARIOS.iter().any(|scenario| scenario.name == name);
        require(exists, format!("there is no scenario {name:?}; --list shows their names"))?;
    }
    let is_selected = |scenario: &&Scenario| match &options.scenarios[..] {
        [] => scenario.tier == Tier::Quick || (options.full && scenario.tier == Tier::Full),
        names => names.iter().any(|name| name == scenario.name),
    };
    Ok(SCENARIOS.iter().filter(is_selected).collect())
}

/// Prints the verdict of each language, and returns the names of the failures.
fn report(scenario: &str, trial: &Trial, features: &Features, begun: Instant) -> Vec<String> {
    let mut failures = Vec::new();
    let mut line = format!("{scenario:<19}");
    for sdk in &trial.sdks {
        let verdict = match (features.lacks(sdk.language, scenario), sdk.failure()) {
            (false, None) => "passed",
            (true, Some(_)) => "absent",
            (_, failure) => {
                let outdated = || format!("it has this feature, but {} says no", features::PATH);
                failures.push((sdk, failure.map_or_else(outdated, |failure| failure.0.clone())));
                "FAILED"
            }
        };
        line += &format!("  {} {verdict}", sdk.language);
    }
    println!("{line}  {:>3} s", begun.elapsed().as_secs());

    let mut failed = Vec::new();
    for (sdk, reason) in failures {
        println!("  {}: {reason}", sdk.language);
        let log = std::fs::read_to_string(sdk.log()).unwrap_or_default();
        for line in log.lines().skip(log.lines().count().saturating_sub(LOG_LINES)) {
            println!("    | {}", quote(line));
        }
        failed.push(format!("{scenario} ({})", sdk.language));
    }
    failed
}
