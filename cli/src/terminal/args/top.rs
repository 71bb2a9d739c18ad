//! Arguments and help pages of `top` and `support-bundle`.

use std::path::PathBuf;
use std::time::Duration;

use unibus_proto::subject::SubjectFilter;

use crate::base::parse;
use crate::operations::cluster::top::TopOrder;

/// Shows nodes, rooms, consumers and connected users, the busiest first
///
/// The column `in/s` shows how many messages per second a node's clients published, and `out/s` shows how many the node
/// delivered to its clients. Only rooms that you may read are listed. Admins also see who is connected, and the
/// consumers of all users. On a terminal the screen refreshes until Ctrl-C. When the output is piped, each line begins
/// with its type: node, room, consumer or user.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl top
  unibusctl top 'ops.>' --by size
  unibusctl top --once --json",
    after_help = "Next: unibusctl check consumer SUBJECT NAME --waiting 1000"
)]
pub struct TopArgs {
    /// Show only the rooms that match this filter
    pub filter: Option<SubjectFilter>,
    /// Sort order of the rooms
    #[arg(long, value_enum, default_value = "rate")]
    pub by: TopOrder,
    /// Refresh interval; rates are measured over this time
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse::positive_duration)]
    pub every: Duration,
    /// Measure one interval, print the result and exit
    #[arg(long)]
    pub once: bool,
    /// Maximum number of rows per table; by default what fits on the terminal, or 100 in a pipe
    #[arg(long, value_name = "LINES")]
    pub rows: Option<usize>,
}

/// Collects diagnostics for a bug report into one archive, without secrets
///
/// The archive contains the status, topology, groups, nodes, configuration and versions that the nodes report, and the
/// latest audit log entries without user and room names. If you run the command on a node's host, it also contains the
/// end of that node's log from the systemd journal. Anything that looks like a key, token or password is removed.
///
/// README.txt in the archive lists the contents; read it before you share the archive. If a part could not be
/// collected, the exit code is 3 and missing.txt in the archive says why.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl support-bundle
  unibusctl support-bundle bundle.tar.gz --log /var/log/unibus.log",
    after_help = "Next: tar tzf FILE"
)]
pub struct SupportBundleArgs {
    /// The file to write; an existing one is not overwritten [default: unibus-support-TIME.tar.gz]
    #[arg(value_name = "FILE.tar.gz")]
    pub file: Option<PathBuf>,
    /// Also include the end of this log file; may be repeated
    #[arg(long, value_name = "FILE")]
    pub log: Vec<PathBuf>,
    /// Number of lines to include from the end of each log
    #[arg(long, value_name = "LINES", default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub lines: u32,
}
