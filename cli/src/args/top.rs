//! `top` and `support-bundle`.

use std::path::PathBuf;
use std::time::Duration;

use unibus_proto::subject::SubjectFilter;

use crate::parse;

/// The order of rooms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum TopOrder {
    /// Highest message rate first
    Rate,
    /// Largest first
    Size,
}

/// Shows nodes, rooms, consumers and connected users, the busiest first
///
/// in/s and out/s count messages that a node stored and delivered for its clients. Rooms are those that you may read.
/// Admins also see who is connected, and the consumers of all users. On a terminal the screen is renewed until Ctrl-C;
/// in a pipe each line begins with node, room, consumer or user.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl top
  unibusctl top 'ops.>' --by size
  unibusctl top --once --json",
    after_help = "Next: unibusctl check consumer SUBJECT NAME --waiting 1000"
)]
pub struct TopArgs {
    /// Only rooms that this filter selects
    pub filter: Option<SubjectFilter>,
    /// Order of the rooms
    #[arg(long, value_enum, default_value = "rate")]
    pub by: TopOrder,
    /// Interval, over which the rates are measured
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse::positive_duration)]
    pub every: Duration,
    /// Measure one interval, print and end
    #[arg(long)]
    pub once: bool,
    /// Maximum number of rows per table; by default what fits on the terminal, or 100 in a pipe
    #[arg(long, value_name = "LINES")]
    pub rows: Option<usize>,
}

/// Collects diagnostics for a bug report into one archive, without secrets
///
/// The file has status, topology, groups, nodes, configuration and versions as the nodes report them, and the end of the
/// audit log without names of users and rooms. On a host of a node it also has the end of the node's log from the
/// journal. What looks like a key, token or password is removed. The file's README.txt lists its content: read it before
/// you pass the file on. Exit code 3 if a part could not be collected; missing.txt in the file says why.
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
    /// Add the end of this log; repeat it for more
    #[arg(long, value_name = "FILE")]
    pub log: Vec<PathBuf>,
    /// Lines of each log
    #[arg(long, value_name = "LINES", default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub lines: u32,
}
