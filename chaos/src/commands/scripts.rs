//! `run`: plays scenario files, with real processes or in the simulator.
#![allow(clippy::disallowed_methods, reason = "outside the simulation: real processes, real time")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde_json::json;
use unibus_sim::run;
use unibus_sim_node::history::History;
use unibus_sim_node::history::file::About;
use unibus_sim_node::plan::script::{BUILT_IN, Script};

use super::live::{HARNESS_ERROR, UNKNOWN, on_the_floor};
use super::report;
use crate::output::ledger;
use crate::output::ledger::Amount;
use crate::real::args::{Nodes, parse_seed};
use crate::real::play;

/// Arguments of `run`.
#[derive(Args, Clone)]
pub struct Run {
    /// Files, or names of built-in scenarios.
    #[arg(value_name = "SCENARIO", required_unless_present_any = ["all", "list"])]
    scenarios: Vec<String>,
    /// Plays all built-in scenarios.
    #[arg(long, conflicts_with = "scenarios")]
    all: bool,
    /// Lists the built-in scenarios, each with its purpose.
    #[arg(long)]
    list: bool,
    /// Plays the scenarios in the simulator, in virtual time.
    #[arg(long)]
    sim: bool,
    /// Seed of moments, targets and load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    seed: u64,
    /// Writes a page for each scenario into this directory, with rates, latencies, leaders and faults, and a file with
    /// its history. `unibus-chaos report DIR` puts all of them on one page.
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Appends a line for each scenario to this file.
    #[arg(long, value_name = "FILE")]
    ledger: Option<PathBuf>,
    /// Prints the results as JSON, a line each.
    #[arg(long)]
    json: bool,
    /// The nodes.
    #[command(flatten)]
    nodes: Nodes,
}

/// Result of a scenario.
struct Ended {
    code: u8,
    text: String,
    broken: Vec<String>,
    json: serde_json::Value,
    history: History,
}

/// Runs the subcommand `run`.
pub fn play(args: &Run) -> ExitCode {
    if args.list {
        for (name, text) in BUILT_IN {
            println!("{name:<16} {}", Script::parse(text).map_or_else(|error| error, |script| script.about));
        }
        return ExitCode::SUCCESS;
    }
    let scripts = match load(args) {
        Ok(scripts) => scripts,
        Err(why) => {
            eprintln!("{why}; nothing was run");
            return ExitCode::from(HARNESS_ERROR);
        }
    };
    if args.sim {
        let codes = scripts.iter().map(|(name, script)| args.tell(name, script, simulate(script, args.seed)));
        return ExitCode::from(codes.fold(0, worse));
    }
    on_the_floor(async {
        let mut code = 0;
        for (name, script) in &scripts {
            eprintln!("{name}: {}", script.about);
            let played = play::run(script, args.seed, &args.nodes.floor()).await?;
            let (code_now, text, json) = (played.exit_code(), played.to_text(), played.to_json());
            let mut broken: Vec<String> = played.violations.iter().map(ToString::to_string).collect();
            broken.extend(played.missing);
            broken.extend(played.kept.map(|kept| format!("images and logs: {}", kept.display())));
            let ended = Ended { code: code_now, text, broken, json, history: played.history };
            code = worse(code, args.tell(name, script, ended));
        }
        Ok(code)
    })
}

/// The worse of two exit codes. A broken promise is worse than a broken harness, and that is worse than a run that
/// proves nothing.
fn worse(one: u8, other: u8) -> u8 {
    let rank = |code: u8| [0, 3, 1, 2].get(usize::from(code)).copied().unwrap_or(2);
    if rank(other) > rank(one) { other } else { one }
}

fn load(args: &Run) -> Result<Vec<(String, Script)>, String> {
    let names = if args.all { BUILT_IN.map(|(name, _)| name.to_owned()).to_vec() } else { args.scenarios.clone() };
    let read = |name: String| {
        let text = match BUILT_IN.iter().find(|(known, _)| *known == name) {
            Some((_, text)) => (*text).to_owned(),
            None => fs::read_to_string(&name).map_err(|error| {
                format!("scenario {name}: {error}; `unibus-chaos run --list` names those that come with the program")
            })?,
        };
        let script = Script::parse(&text).map_err(|error| format!("scenario {name}: {error}"))?;
        let stem = Path::new(&name).file_stem().map_or(name.clone(), |stem| stem.to_string_lossy().into_owned());
        Ok((stem, script))
    };
    names.into_iter().map(read).collect()
}

fn simulate(script: &Script, seed: u64) -> Ended {
    let skipped: Vec<String> = script
        .fault
        .iter()
        .filter_map(|fault| Some(format!("SKIPPED {}: {}", fault.kind.name(), fault.kind.missing_in_simulation()?)))
        .collect();
    let report = run::run(&script.plan(seed), None);
    let hits: u64 = report.faults.values().sum();
    let code = match () {
        () if !report.violations.is_empty() => 1,
        () if !skipped.is_empty() || report.acked == 0 || hits < script.pass.hits => UNKNOWN,
        () => 0,
    };
    let broken = report.violations.iter().map(ToString::to_string).chain(skipped).collect();
    let text = format!(
        "{} in the simulator: {} acknowledged, {hits} faults, {:.1} virtual s",
        ["passed", "FAILED", "unknown"][usize::from(code)],
        report.acked,
        report.virtual_nanos as f64 / 1e9,
    );
    let json = json!({ "schema": "unibus.chaos.v1.run", "exit_code": code, "simulated": true, "acknowledged": report.acked, "faults": report.faults, "violations": broken });
    Ended { code, text, broken, json, history: report.history }
}

impl Run {
    /// Reports the result of a scenario in every form that the arguments ask for.
    fn tell(&self, name: &str, script: &Script, ended: Ended) -> u8 {
        let Ended { code, text, broken, mut json, history } = ended;
        if self.json {
            json["scenario"] = name.into();
            println!("{json}");
        } else {
            println!("{name} {text}");
            broken.iter().for_each(|line| println!("  {line}"));
        }
        let written = self.report.as_deref().map_or(Ok(()), |dir| {
            let lines = vec![script.about.clone(), format!("Seed {:#x}: {text}.", self.seed)];
            report::add(dir, About { title: name.into(), lines, broken }, history)
        });
        let noted = self.ledger.as_deref().map_or(Ok(()), |file| {
            let amount = if self.sim { Amount::Seeds(1) } else { Amount::Seconds(script.lasts.as_secs()) };
            ledger::note(file, &format!("run {name}"), amount, code)
        });
        match written.and(noted) {
            Ok(()) => code,
            Err(why) => {
                eprintln!("{why}");
                worse(code, HARNESS_ERROR)
            }
        }
    }
}
