//! Arguments and help pages of `bench`.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use unibus_proto::limits::{BODY_BYTES_MAX, PRODUCER_WINDOW};
use unibus_proto::subject::Subject;

use crate::base::parse;

/// Subcommands of `unibusctl bench`.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    #[allow(missing_docs)]
    Publish(BenchPublishArgs),
    #[allow(missing_docs)]
    Latency(BenchLatencyArgs),
    #[allow(missing_docs)]
    E2e(BenchE2eArgs),
    #[allow(missing_docs)]
    Replay(BenchReplayArgs),
    #[allow(missing_docs)]
    Fanout(BenchFanoutArgs),
    #[allow(missing_docs)]
    Work(super::BenchWorkArgs),
    #[allow(missing_docs)]
    Request(super::BenchRequestArgs),
    #[allow(missing_docs)]
    Gate(super::BenchGateArgs),
    #[allow(missing_docs)]
    Rooms(super::BenchRoomsArgs),
    #[allow(missing_docs)]
    Seal(super::BenchSealArgs),
}

/// Options that all benchmarks share.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BenchCommon {
    /// Run the benchmark in this room; by default it creates new rooms named `bench.<time>`
    #[arg(long, value_name = "SUBJECT")]
    pub room: Option<Subject>,

    /// Measure encrypted rooms: this program encrypts and decrypts each message, as any other client does. This is
    /// the default where the cluster's policy forbids plaintext rooms
    #[arg(long)]
    pub encrypted: bool,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub earlier: BenchCompareArgs,
}

/// Options that compare a benchmark's results with those of an earlier run.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BenchCompareArgs {
    /// Compare the results with an earlier run whose --json output was saved in this file, and exit with code 1 if a
    /// result is worse by more than --tolerance
    #[arg(long, value_name = "FILE")]
    pub compare: Option<PathBuf>,

    /// Percentage by which a result may be worse than in the earlier run given with --compare, before the command
    /// reports a regression
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub tolerance: u32,
}

/// Options that set how long a benchmark warms up and measures.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BenchDurationArgs {
    /// Duration of the measurement
    #[arg(long = "for", value_name = "DURATION", default_value = "10s", value_parser = parse::positive_duration)]
    pub duration: Duration,

    /// Warm-up time before the measurement starts
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse::duration)]
    pub warmup: Duration,
}

/// Options of the benchmarks that run for a fixed duration.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TimedBenchArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub time: BenchDurationArgs,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub common: BenchCommon,
}

/// Options of the publishing benchmarks: the message size and the number of rooms.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BenchLoadArgs {
    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value = "1024", value_parser = parse_body_size)]
    pub size: usize,

    /// Number of rooms to spread the publishers over
    #[arg(long, value_name = "ROOMS", default_value_t = 1, conflicts_with = "room", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub rooms: u32,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub run: TimedBenchArgs,
}

/// Measures publish throughput and the latency of each message
///
/// Each publisher sends messages until the number given by --in-flight are unacknowledged, and then sends one more for
/// each acknowledgement that arrives. The measured latencies therefore depend on --in-flight. To measure latency at a
/// fixed load, use --rate or `bench latency`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench publish --size 1024 --publishers 8 --in-flight 128 --for 10s
  unibusctl bench publish --publishers 1 --in-flight 1 --count 1000 --json
  unibusctl bench publish --json > new.json --compare old.json",
    after_help = "Next: unibusctl bench latency"
)]
pub struct BenchPublishArgs {
    /// Number of independent publishers that run concurrently
    #[arg(long, value_name = "PUBLISHERS", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub publishers: u32,

    /// Maximum number of messages that each publisher has sent and that are not yet acknowledged
    #[arg(long, value_name = "MESSAGES", default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=PRODUCER_WINDOW as i64))]
    pub in_flight: u32,

    /// Publish at this total rate, in messages per second, instead of as fast as possible
    #[arg(long, value_name = "N/s", value_parser = parse::rate)]
    pub rate: Option<NonZeroU32>,

    /// Stop after measuring this many messages in total, instead of after the time given by --for
    #[arg(long, value_name = "MESSAGES", conflicts_with_all = ["duration", "rate"], value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub load: BenchLoadArgs,
}

/// Measures the time until a message is stored, at a steady rate
///
/// Messages are sent on a fixed schedule, whether or not earlier ones have been acknowledged. Latency is measured from
/// the time at which each message was scheduled to be sent, so if the cluster stalls, the waiting time counts towards
/// the latency of every delayed message.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench latency --rate 1000/s --size 1024
  unibusctl bench latency --rate 20000/s --publishers 4 --rooms 4 --for 30s --json",
    after_help = "Next: unibusctl bench e2e"
)]
pub struct BenchLatencyArgs {
    /// Total number of messages per second, across all publishers
    #[arg(long, value_name = "N/s", default_value = "1000", value_parser = parse::rate)]
    pub rate: NonZeroU32,

    /// Number of publishers; they take turns sending the messages
    #[arg(long, value_name = "PUBLISHERS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub publishers: u32,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub load: BenchLoadArgs,
}

/// Measures the latency from a publisher to a subscriber on another node
///
/// The publisher connects to the node that is the Raft leader for the room, and the subscribers connect to other nodes.
/// On each node, up to 48 subscribers get a connection of their own, and any further subscribers share connections.
/// Latency is measured from each message's scheduled send time.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench e2e --rate 5000/s --size 1024
  unibusctl bench e2e --rate 1000/s --subscribers 2 --json",
    after_help = "Next: unibusctl bench fanout"
)]
pub struct BenchE2eArgs {
    /// Messages per second
    #[arg(long, value_name = "N/s", default_value = "5000", value_parser = parse::rate)]
    pub rate: NonZeroU32,

    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value = "1024", value_parser = parse_timestamped_body_size)]
    pub size: usize,

    /// Number of publishers; they take turns sending the messages
    #[arg(long, value_name = "PUBLISHERS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub publishers: u32,

    /// Number of subscribers
    #[arg(long, value_name = "SUBSCRIBERS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub subscribers: u32,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub run: TimedBenchArgs,
}

/// Measures the rate at which a room's history is read
///
/// The benchmark publishes the number of messages given by --count to a new room, and then reads all of them. With
/// --room, it reads an existing room and publishes nothing.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench replay --size 128 --count 1000000
  unibusctl bench replay --room bench.18f2 --json
  unibusctl --node n2 bench replay --room bench.18f2 --subscribers 2",
    after_help = "Next: unibusctl bench fanout"
)]
pub struct BenchReplayArgs {
    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value = "128", conflicts_with = "room", value_parser = parse_body_size)]
    pub size: usize,

    /// Number of messages in the new room
    #[arg(long, value_name = "MESSAGES", default_value_t = 1_000_000, conflicts_with = "room", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: u64,

    /// Number of concurrent subscribers. On each node, up to 48 subscribers get a connection of their own, and any
    /// further subscribers share connections
    #[arg(long, value_name = "SUBSCRIBERS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub subscribers: u32,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub common: BenchCommon,
}

/// Measures how many deliveries per second reach the subscribers of a room
///
/// The subscribers are spread over the nodes. On each node, up to 48 subscribers get a connection of their own, and any
/// further subscribers share connections.
///
/// The publishers send as fast as they can, but wait whenever the slowest subscriber falls behind by the number of
/// messages given by --ahead. The measured rate is therefore sustainable, and every subscriber has received every
/// message at the end.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench fanout --subscribers 10 --size 128
  unibusctl bench fanout --subscribers 100 --rate 2000/s --for 30s --json",
    after_help = "Next: unibusctl bench replay"
)]
pub struct BenchFanoutArgs {
    /// Number of subscribers
    #[arg(long, value_name = "SUBSCRIBERS", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub subscribers: u32,

    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value = "128", value_parser = parse_body_size)]
    pub size: usize,

    /// Number of publishers that run concurrently
    #[arg(long, value_name = "PUBLISHERS", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub publishers: u32,

    /// Maximum number of messages that each publisher has sent and that are not yet acknowledged
    #[arg(long, value_name = "MESSAGES", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=PRODUCER_WINDOW as i64))]
    pub in_flight: u32,

    /// Number of rooms to spread the publishers over; each subscriber reads all of them
    #[arg(long, value_name = "ROOMS", default_value_t = 1, conflicts_with = "room", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub rooms: u32,

    /// Maximum number of messages by which the publishers may be ahead of the slowest subscriber
    #[arg(long, value_name = "MESSAGES", default_value_t = 8_192, value_parser = clap::value_parser!(u64).range(1..))]
    pub ahead: u64,

    /// Publish this many messages per second instead of the highest sustainable rate
    #[arg(long, value_name = "N/s", value_parser = parse::rate)]
    pub rate: Option<NonZeroU32>,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub run: TimedBenchArgs,
}

/// Size in bytes of the timestamp at the start of a benchmark message's body, which holds its scheduled send time.
pub const TIMESTAMP_BYTES: usize = 8;

pub(super) fn parse_body_size(text: &str) -> Result<usize, String> {
    match parse::size(text)? {
        size if size > BODY_BYTES_MAX => Err(format!("found {size} bytes, expected at most {BODY_BYTES_MAX}")),
        size => Ok(size),
    }
}

fn parse_timestamped_body_size(text: &str) -> Result<usize, String> {
    match parse_body_size(text)? {
        size if size < TIMESTAMP_BYTES => {
            Err(format!("found {size} bytes, expected at least {TIMESTAMP_BYTES} to hold a timestamp"))
        }
        size => Ok(size),
    }
}
