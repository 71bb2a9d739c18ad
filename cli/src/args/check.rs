//! `check`.

use std::time::Duration;

use clap::Subcommand;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::subject::Subject;

use crate::parse::{self, Bounds};

/// Tests the whole client path: sign in, publish, receive
///
/// Connects, signs in, publishes messages to a temporary room (`check.<device>`), reads them back, and prints the
/// latency of each step. The room used by `--encrypted` is kept, but hidden from `room list`. Exit codes follow Nagios:
/// 0 ok, 1 warning, 2 critical, 3 unknown.
///
/// `check room`, `check consumer`, `check node` and `check cert` each check a single object and publish nothing. They
/// have the same exit codes, and print one line with performance data.
///
/// With --loop, the check keeps publishing and receiving while you stop and start nodes. It reports lost messages,
/// duplicates, and the longest time without an acknowledgement.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl check
  unibusctl check --warn 50ms --critical 1s
  unibusctl check --encrypted
  unibusctl check --loop --every 200ms --for 45s   # meanwhile: kill -9 a node
  unibusctl check room ops.backup --silent-for 26h",
    after_help = "Next: unibusctl status"
)]
pub struct CheckArgs {
    /// Number of messages to publish and receive
    #[arg(long, value_name = "MESSAGES", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub count: u32,

    /// Use an encrypted room, to test encryption and decryption as well
    #[arg(long)]
    pub encrypted: bool,

    /// Exit with 1 (warning) if the slowest message takes longer than this [default: 1s]. With --loop it applies to the
    /// longest time without an acknowledgement [default: 3s]
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub warn: Option<Duration>,

    /// Like --warn, but exit with 2 (critical)
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse::positive_duration)]
    pub critical: Duration,

    /// Keep publishing and receiving until the time given by --for has passed, or until Ctrl-C
    #[arg(long = "loop", conflicts_with = "count")]
    pub repeat: bool,

    /// Interval between messages, with --loop
    #[arg(long, value_name = "DURATION", default_value = "200ms", requires = "repeat", value_parser = parse::positive_duration)]
    pub every: Duration,

    /// Total duration, with --loop
    #[arg(long = "for", value_name = "DURATION", requires = "repeat", value_parser = parse::positive_duration)]
    pub duration: Option<Duration>,

    #[allow(missing_docs)]
    #[command(subcommand)]
    pub probe: Option<Probe>,
}

/// Commands of `check`.
#[derive(Debug, Subcommand)]
pub enum Probe {
    /// Checks when a room got its last message
    ///
    /// Exit codes follow Nagios. Give one threshold for critical, or two as WARNING,CRITICAL.
    #[command(
        before_help = "Examples:
  unibusctl check room ops.backup --silent-for 26h
  unibusctl check room ops.backup --silent-for 25h,50h --json",
        after_help = "Next: unibusctl sub SUBJECT --last 1"
    )]
    Room {
        /// The room
        subject: Subject,
        /// Maximum time since the last message
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::bounds_of(parse::positive_duration))]
        silent_for: Bounds<Duration>,
    },
    /// Checks the backlog of a consumer
    ///
    /// Exit codes follow Nagios. Each option takes one threshold for critical, or two as WARNING,CRITICAL. Without
    /// thresholds it only checks that the consumer exists. Admins can check the consumers of all users.
    #[command(
        before_help = "Examples:
  unibusctl check consumer ops.jobs workers --waiting 1000
  unibusctl check consumer ops.jobs workers --user bob --oldest 10m,1h --dead 0",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Consumer {
        /// The room
        subject: Subject,
        /// The consumer
        name: ConsumerName,
        /// Owner of the consumer; by default you, or else the only user with a consumer of that name
        #[arg(long, value_name = "HANDLE")]
        user: Option<Handle>,
        /// Maximum number of messages waiting for a worker, retries included
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::bounds_of(parse::number))]
        waiting: Option<Bounds<u64>>,
        /// Maximum age of the oldest unacknowledged message
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::bounds_of(parse::duration))]
        oldest: Option<Bounds<Duration>>,
        /// Maximum number of dead letters
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::bounds_of(parse::number))]
        dead: Option<Bounds<u64>>,
    },
    /// Checks the health of one node, or of all nodes
    ///
    /// The result is critical if a node does not answer or its disk is full. It is a warning if a node is not ready,
    /// for example because it is still catching up.
    #[command(
        before_help = "Examples:
  unibusctl check node
  unibusctl check node n2 --json",
        after_help = "Next: unibusctl status"
    )]
    Node {
        /// Name or id of the node; by default all nodes
        #[arg(value_name = "NODE")]
        which: Option<String>,
    },
    /// Checks how soon the nodes' certificates expire
    ///
    /// Exit codes follow Nagios.
    #[command(
        before_help = "Examples:
  unibusctl check cert
  unibusctl check cert --days 30,10",
        after_help = "Next: unibusctl cert rotate --plan DIR, on the machine that has the folder from `unibus-node \
                      plan`"
    )]
    Cert {
        /// Minimum number of days until expiry
        #[arg(long, value_name = "[WARNING,]CRITICAL", default_value = "21,7", value_parser = parse::bounds_of(parse::number))]
        days: Bounds<u64>,
    },
}

impl CheckArgs {
    /// An option that belongs to the client path and was given with a probe, which would ignore it.
    pub fn misplaced(&self) -> Option<&'static str> {
        let given = [
            (self.count != 10, "--count"),
            (self.encrypted, "--encrypted"),
            (self.warn.is_some(), "--warn"),
            (self.critical != Duration::from_secs(5), "--critical"),
            (self.repeat, "--loop"),
        ];
        given.into_iter().find(|(is_given, _)| *is_given && self.probe.is_some()).map(|(_, name)| name)
    }
}
