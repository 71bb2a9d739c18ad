//! Arguments and help pages of `status` and `cert`.

use std::time::Duration;

use crate::base::parse;

/// Shows the health of the cluster and its nodes, and what needs attention
///
/// Any problems are listed at the top of the output. The cluster is then NOT OK, and the exit code is 5.
/// To test whether the cluster works, use `unibusctl check`.
///
/// The output also has the list "Needs attention", which gives a remedy for each item: expiring certificates, an
/// overdue backup, suspended schedules, jobs without a worker, and more. This list affects neither the exit code nor
/// --wait.
///
/// The columns `applied` and `lag` count log entries, summed over all Raft groups. The column `leads` is the number of
/// groups that the node leads. When the output is piped, each node is one line of tab-separated fields, and the summary
/// goes to standard error.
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
    /// Wait up to --timeout until all nodes are ready and the cluster reports no problems
    ///
    /// If the cluster is still not healthy when --timeout expires, the command reports the remaining problems and exits
    /// with code 5.
    #[arg(long, conflicts_with = "watch")]
    pub wait: bool,
    /// Refresh the status until Ctrl-C
    #[arg(long)]
    pub watch: bool,
    /// Refresh interval for --watch
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse::positive_duration)]
    pub every: Duration,
    /// Also list each Raft group
    #[arg(long)]
    pub groups: bool,
}

/// Subcommands of `unibusctl cert`.
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Shows the nodes' certificates and when they expire
    ///
    /// The exit code is 1 if a certificate expires in less than 21 days. Otherwise it is 3 if a node is down, because
    /// its certificates were not checked.
    #[command(
        before_help = "Examples:\n  unibusctl cert status\n  unibusctl cert status --json",
        after_help = "Next: unibus-node plan --renew certificates, and then unibus-node install cluster.toml"
    )]
    Status,
}
