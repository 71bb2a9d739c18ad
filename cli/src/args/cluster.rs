//! `status` and `cert`.

use std::path::PathBuf;
use std::time::Duration;

use crate::parse;

/// Shows nodes, groups, leaders, lag, disk and agreement of the replicas
///
/// Problems come first. The exit code only tells whether a node answered, unless --wait is given; `check` tests
/// whether the cluster works.
///
/// The columns applied and lag are log entries, summed over all Raft groups; leads is the number of groups that the
/// node leads. In a pipe, each node is one line of tab-separated fields, and the summary goes to standard error.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl status
  unibusctl status --watch
  unibusctl status --wait --timeout 2m
  unibusctl --node n2 status --json",
    after_help = "Next: unibusctl check"
)]
pub struct StatusArgs {
    /// Wait until all nodes are ready and nothing is wrong, for as long as --timeout allows
    ///
    /// On a timeout the exit code is 5, and the error says what is still wrong.
    #[arg(long, conflicts_with = "watch")]
    pub wait: bool,
    /// Repeat until Ctrl-C
    #[arg(long)]
    pub watch: bool,
    /// Interval, with --watch
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse::positive_duration)]
    pub every: Duration,
    /// Show each group too
    #[arg(long)]
    pub groups: bool,
}

/// Commands of `cert`.
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Shows the nodes' certificates and when they expire
    ///
    /// Exit code 1 if one has less than 21 days left.
    #[command(
        before_help = "Examples:\n  unibusctl cert status\n  unibusctl cert status --json",
        after_help = "Next: unibusctl cert rotate, where the plan is kept"
    )]
    Status,
    #[allow(missing_docs)]
    Rotate(CertRotateArgs),
}

/// Gives the nodes new certificates while they run, one after another
///
/// Run it on the machine that has the folder written by `unibus-node plan`, because the certificate authorities are in
/// that folder. The nodes keep their keys, and open connections are not interrupted. To replace the authorities
/// themselves, run it after each step of `unibus-node plan --renew`.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl cert rotate --plan plan/
  unibusctl cert rotate n2",
    after_help = "Next: unibusctl cert status"
)]
pub struct CertRotateArgs {
    /// Only these nodes; by default all
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    /// The folder that `unibus-node plan` wrote
    #[arg(long, value_name = "DIR", default_value = "plan")]
    pub plan: PathBuf,
}
