//! `unibus-chaos`: runs seeds or real processes, and checks the promises.
//!
//! Exit codes: 0 pass, 1 a promise is broken, 2 unknown (the run proves nothing), 3 harness error.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use super::sim::Sim;
use super::{live, report, scripts, sim};
use crate::real::args::{Power, Soak};
use crate::real::scenarios::Real;

/// Tests whole unibus clusters under faults, in a simulator or with real processes.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulates clusters: the real broker and the real SDK in virtual time.
    Sim(Sim),
    /// Cuts the power of real nodes under load, round by round.
    ///
    /// Each node has a loop file system, which is shut down at a random moment. After each round nothing acknowledged
    /// may be lost, and all nodes must hold the same data.
    ///
    /// Needs root and loop devices; without them it prints SKIPPED and ends with exit code 2. The seed decides faults
    /// and load, but not how processes are scheduled.
    Power(Power),
    /// Plays a scripted scenario with real nodes, and prints the result as JSON.
    #[command(subcommand)]
    Real(Real),
    /// Plays scenario files, with real nodes or in the simulator.
    ///
    /// A file names the faults that hit the nodes under load, and the conditions for a pass. These always apply:
    /// nothing acknowledged is lost, nothing comes twice, there is one order, all replicas are equal.
    ///
    /// Exit code 0: passed, 1: a promise is broken, 2: the run proves nothing (too few faults, or one that cannot be
    /// applied here), 3: the harness failed. Real nodes need root and loop devices.
    Run(scripts::Run),
    /// Shows all runs that `run --report DIR` saved in a directory on one page, and checks them again.
    Report {
        /// Directory with the saved runs.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Holds load on real nodes for a long time.
    ///
    /// First it measures how much the cluster takes, then it holds most of that with a fault now and then, offers
    /// twice as much, and leaves the nodes alone. Each minute everything that was acknowledged is read back through
    /// each node. Nothing else should run on the machine.
    ///
    /// Exit code 0: passed, 1: a promise is broken or a figure missed, 2: the run proves nothing, 3: the harness
    /// failed.
    Soak(Soak),
    /// Reports which faults can be applied to real nodes on this machine. Exit code 2 if scenarios cannot be played.
    Doctor,
}

/// Runs the command that the arguments of the process name.
pub fn main() -> ExitCode {
    match Cli::parse().command {
        Command::Sim(sim) => sim::run(&sim),
        Command::Power(args) => live::power(&args),
        Command::Real(scenario) => live::real(&scenario),
        Command::Run(args) => scripts::play(&args),
        Command::Report { dir } => report::show(&dir),
        Command::Soak(args) => live::soak(&args),
        Command::Doctor => live::doctor(),
    }
}
