//! `sim`: simulates clusters.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use unibus_sim::run::{self, Report};
use unibus_sim::scenarios::{self, distance, lies, secrets, set_back, siblings};
use unibus_sim_node::history::file::About;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::trace::Stamp;

use super::mutant::{self, Mutant};
use super::{live, shrink, sweep};
use crate::output::chart;
use crate::output::ledger::{self, Amount};
use crate::real::args::parse_seed;

/// Arguments of `sim`.
#[derive(Args, Clone)]
pub struct Sim {
    /// Runs this seed only, exactly as in every earlier run (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, conflicts_with = "seeds")]
    pub seed: Option<u64>,
    /// Runs the plan in this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "seeds", "scenario", "load_ms"])]
    pub plan: Option<PathBuf>,
    /// Searches for the fewest faults, the shortest load and the calmest network with which the seed still breaks the
    /// same promise, and writes them to this file, for `--plan`.
    #[arg(long, value_name = "FILE", requires = "seed", conflicts_with = "scenario")]
    pub shrink: Option<PathBuf>,
    /// Number of seeds to run, one process each.
    #[arg(long, default_value_t = 1)]
    pub seeds: u64,
    /// First seed.
    #[arg(long, value_parser = parse_seed, default_value = "0")]
    pub first_seed: u64,
    /// Number of processes that run at the same time.
    #[arg(long, default_value_t = 2)]
    pub jobs: usize,
    /// Writes every event to this file.
    #[arg(long, requires = "seed")]
    pub trace: Option<PathBuf>,
    /// Writes a page with rates, latencies, leaders and faults to this file.
    #[arg(long, requires = "seed")]
    pub html: Option<PathBuf>,
    /// Appends a line about the sweep to this file.
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    pub ledger: Option<PathBuf>,
    /// Runs each seed twice and compares the traces.
    #[arg(long, conflicts_with_all = ["seed", "trace"])]
    pub twice: bool,
    /// Duration of load and faults, in virtual milliseconds.
    #[arg(long, default_value_t = unibus_sim_node::plan::LOAD_MS)]
    pub load_ms: u64,
    /// Plays a scripted regression instead of the seed's plan.
    #[arg(long)]
    pub scenario: Option<Scenario>,
    /// Plants a bug that must be caught.
    #[arg(long)]
    pub mutant: Option<Mutant>,
    /// Plants each bug in turn, until a seed catches it.
    #[arg(long, conflicts_with_all = ["seed", "mutant", "scenario"])]
    pub every_mutant: bool,
}

/// A scripted regression.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// The leader's fsync is held, a publish is acknowledged through the followers, and the leader loses power and
    /// restarts within its lease.
    LeaderRestore,
    /// A disk is lost, a new node takes its place, and the leader of meta is killed again and again.
    NodeReplace,
    /// Leaders spread over the nodes, clients publish to them directly, and a killed node leads its own groups again.
    SpreadLeaders,
    /// One-time keys are taken while the leader of their shard loses power again and again.
    KeysTaken,
    /// Clients keep running while the cluster is restored from a backup.
    OutliveRestores,
    /// All nodes lie to a member of a room with letters, and about values and schedules, in one way after another.
    LyingNodes,
    /// All nodes lie to a member of a room with keyrings, whose programs have a disk, a trust file or neither.
    KeyringLies,
    /// All nodes lie about signed rooms and invitations.
    SignatureLies,
    /// Members of encrypted rooms send messages and requests where nothing is stored, and join late where history is
    /// shared.
    Secrets,
    /// Many programs send requests to repliers that are busy, stop, crash or lose their node.
    Requests,
    /// Devices are restored from copies, or lose their keys.
    KeysSetBack,
    /// Several programs of one device share its key store.
    SiblingPrograms,
    /// The nodes are 300 ms apart on thin links, and hold no election.
    LongLinks,
    /// One node is far from the other two, and the leader is cut off after a long log.
    FarNode,
    /// Two nodes cannot reach each other, but both reach the third.
    PartialCut,
    /// A client asks for the status through a node that is cut off.
    StatusAcrossCut,
    /// A node dies, and the others must not blame a firewall.
    DeathOrFirewall,
    /// The leader is cut off again and again, until the nodes report that they are not ready.
    ConstantElections,
}

/// Name of a value on the command line.
pub fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_string())
}

/// Runs one seed, one plan, a sweep over many seeds, or the gate of planted bugs.
pub fn run(sim: &Sim) -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_timer(VirtualTime)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    match sim.seed {
        _ if sim.plan.is_some() => match sim.plan.as_deref().map(Plan::read) {
            Some(Ok(plan)) => one(&plan, sim),
            why => {
                eprintln!("{}", why.and_then(Result::err).unwrap_or_default());
                ExitCode::from(live::HARNESS_ERROR)
            }
        },
        Some(seed) if sim.shrink.is_some() => shrink::run(seed, sim),
        Some(seed) => one(&sim.plan_of(seed), sim),
        None if sim.every_mutant => mutant::gate(sim),
        None => {
            let code = sweep::run(sim);
            let what = format!("sim{}", sim.arguments());
            let noted =
                sim.ledger.as_deref().map_or(Ok(()), |file| ledger::note(file, &what, Amount::Seeds(sim.seeds), code));
            if let Err(why) = noted {
                eprintln!("{why}");
                return ExitCode::from(live::HARNESS_ERROR);
            }
            ExitCode::from(code)
        }
    }
}

/// Stamps log lines with virtual time.
struct VirtualTime;

impl tracing_subscriber::fmt::time::FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        use unibus_sim_node::sim::timer::SimInstant;
        write!(writer, "{}", Stamp(SimInstant::try_now().map_or(0, SimInstant::nanos)))
    }
}

fn one(plan: &Plan, sim: &Sim) -> ExitCode {
    let seed = plan.seed;
    if let Some(Err(why)) = sim.mutant.map(Mutant::plant) {
        eprintln!("{why}");
        return ExitCode::from(3);
    }
    let trace = sim.trace.as_deref();
    let report = match sim.scenario {
        Some(Scenario::LeaderRestore) => {
            scenarios::leader_restore(seed, sim.mutant == Some(Mutant::EnableLeaderRestore), trace)
        }
        Some(Scenario::NodeReplace) => scenarios::node_replace(seed, trace),
        Some(Scenario::SpreadLeaders) => scenarios::spread_leaders(seed, trace),
        Some(Scenario::OutliveRestores) => scenarios::outlive_restores(seed, trace),
        Some(Scenario::KeysTaken) => scenarios::keys_taken(seed, trace),
        Some(Scenario::LyingNodes) => lies::lying_nodes(seed, trace),
        Some(Scenario::KeyringLies) => scenarios::keyring_lies::keyring_lies(seed, trace),
        Some(Scenario::SignatureLies) => scenarios::signature_lies::signature_lies(seed, trace),
        Some(Scenario::Secrets) => secrets::secrets(seed, trace),
        Some(Scenario::Requests) => scenarios::requests::requests(seed, trace),
        Some(Scenario::KeysSetBack) => set_back::keys_set_back(seed, trace),
        Some(Scenario::SiblingPrograms) => siblings::sibling_programs(seed, trace),
        Some(Scenario::LongLinks) => distance::long_links(seed, trace),
        Some(Scenario::FarNode) => distance::far_node(seed, trace),
        Some(Scenario::PartialCut) => distance::partial_cut(seed, trace),
        Some(Scenario::StatusAcrossCut) => distance::status_across_cut(seed, trace),
        Some(Scenario::DeathOrFirewall) => distance::death_or_firewall(seed, trace),
        Some(Scenario::ConstantElections) => distance::constant_elections(seed, trace),
        None => run::run(plan, trace),
    };
    if let Some(file) = &sim.html {
        let broken: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
        let lines = vec![format!("{} acknowledged. Times are virtual.", report.acked)];
        let about = About { title: format!("seed {seed:#x}"), lines, broken };
        if let Err(error) = std::fs::write(file, chart::page(&about.title.clone(), &[(about, report.history.clone())]))
        {
            eprintln!("{}: {error}", file.display());
        }
    }
    judge(plan, sim, &report)
}

fn judge(plan: &Plan, sim: &Sim, report: &Report) -> ExitCode {
    let seed = plan.seed;
    let verdict = match () {
        () if !report.violations.is_empty() => "FAILED",
        () if report.acked == 0 => "unknown: nothing was acknowledged",
        () => "passed",
    };
    let faults: Vec<_> = report.faults.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
    println!(
        "seed {seed:#x} {verdict}: trace {:016x} of {} events, {:.1} virtual s, {} acknowledged, {} unknown, {} read, \
         {} heard, {} overheard, {} keys taken, {} worked on, {} looked up, faults: {}",
        report.digest.0,
        report.digest.1,
        report.virtual_nanos as f64 / 1e9,
        report.acked,
        report.unknown,
        report.read,
        report.heard,
        report.overheard,
        report.taken_keys,
        report.worked,
        report.looked_up,
        if faults.is_empty() { "none".into() } else { faults.join(", ") },
    );
    if report.violations.is_empty() {
        return ExitCode::from(if report.acked == 0 { 2 } else { 0 });
    }
    for violation in &report.violations {
        println!("  broken: {violation}");
    }
    println!("  last events:");
    report.last_events.iter().for_each(|event| println!("    {event}"));
    println!("  plan: {plan:?}");
    match &sim.plan {
        Some(file) => println!("  replay: unibus-chaos sim --plan {}{}", file.display(), sim.arguments()),
        None => println!("  replay: unibus-chaos sim --seed {seed:#x}{}", sim.arguments()),
    }
    ExitCode::from(1)
}

impl Sim {
    /// The plan of a seed.
    pub fn plan_of(&self, seed: u64) -> Plan {
        Plan::with_load(seed, self.load_ms)
    }

    /// Arguments that a run of one seed needs besides the seed.
    pub fn arguments(&self) -> String {
        let mut arguments = String::new();
        if let Some(scenario) = self.scenario {
            arguments += &format!(" --scenario {}", name(scenario));
        }
        if self.load_ms != unibus_sim_node::plan::LOAD_MS {
            arguments += &format!(" --load-ms {}", self.load_ms);
        }
        if let Some(mutant) = self.mutant {
            arguments += &format!(" --mutant {}", name(mutant));
        }
        arguments
    }
}
