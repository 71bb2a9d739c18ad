//! Arguments and help pages of `bench work` and `bench request`.

use unibus_proto::limits::UNACKED_MAX;

use super::bench::{BenchCompareArgs, BenchDurationArgs, parse_body_size};

/// Measures the rate at which a worker takes and acknowledges jobs
///
/// The benchmark fills a new work queue, and then runs one worker whose handler does nothing. Only the worker is timed.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench work --count 100000 --size 1024
  unibusctl bench work --prefetch 0 --count 2000 --encrypted --json",
    after_help = "Next: unibusctl bench request"
)]
pub struct BenchWorkArgs {
    /// Number of jobs
    #[arg(long, value_name = "MESSAGES", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub count: u64,

    /// Maximum number of jobs that the worker fetches ahead; with 0, it takes one at a time
    #[arg(long, value_name = "MESSAGES", default_value_t = 512, value_parser = clap::value_parser!(u32).range(..i64::from(UNACKED_MAX)))]
    pub prefetch: u32,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub common: BenchNewRoomArgs,
}

/// Measures the time from a request to its reply
///
/// The benchmark creates an ephemeral room, and runs both the callers and the repliers. A replier sends each request
/// back unchanged. Each caller and each replier has its own connection. If there are several, they are spread over the
/// nodes, unless --node names one node. With more than 48 callers per node, callers share connections.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench request --size 1024
  unibusctl bench request --node n1 --replier-node n2
  unibusctl bench request --callers 100 --repliers 4
  unibusctl bench request --in-flight 16 --encrypted --json",
    after_help = "Next: unibusctl bench work"
)]
pub struct BenchRequestArgs {
    /// Number of concurrent requests: how many wait for a reply at the same time
    #[arg(long, value_name = "REQUESTS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub in_flight: u32,

    /// Number of callers, each of which sends one request at a time
    #[arg(long, value_name = "CALLERS", default_value_t = 1, conflicts_with = "in_flight", value_parser = clap::value_parser!(u32).range(1..=240))]
    pub callers: u32,

    /// Number of repliers; each one can handle all concurrent requests by itself
    #[arg(long, value_name = "REPLIERS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=8))]
    pub repliers: u32,

    /// Connect the repliers to the node with this name; --node then applies only to the callers
    #[arg(long, value_name = "NAME")]
    pub replier_node: Option<String>,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub time: BenchDurationArgs,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub common: BenchNewRoomArgs,
}

/// Options of `bench work` and `bench request`, which always create a new room and so have no `--room`.
#[derive(Clone, Debug, clap::Args)]
pub struct BenchNewRoomArgs {
    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value = "1024", value_parser = parse_body_size)]
    pub size: usize,

    /// Measure an encrypted room. This is the default where the cluster's policy forbids plaintext rooms
    #[arg(long)]
    pub encrypted: bool,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub earlier: BenchCompareArgs,
}
