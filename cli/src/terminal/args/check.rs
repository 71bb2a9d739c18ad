//! Arguments and help pages of `check`.

use std::time::Duration;

use clap::Subcommand;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::subject::Subject;

use crate::base::parse::{self, Thresholds};

/// Tests that the cluster works by signing in, publishing and receiving messages
///
/// The command connects to the cluster, signs in, publishes test messages to a temporary room under `check.`, reads
/// them back, and prints the latency of each step. It then removes the room, also if the test has failed. With --loop,
/// the room stays for the next run, but `room list` hides it.
///
/// Exit codes follow Nagios: 0 ok, 1 warning, 2 critical, 3 unknown.
///
/// The subcommands `check room`, `check consumer`, `check node`, `check cert` and `check posture` are for monitoring
/// systems, and publish no messages. Like a Nagios plugin, each prints one line with the status and the measured values, and exits
/// with 0 (ok), 1 (warning), 2 (critical) or 3 (unknown).
///
/// With --loop, the check publishes and receives continuously, so that you can test failover by stopping and starting
/// nodes while it runs. It reports lost messages, duplicates, and the longest time without an acknowledgement.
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

    /// Use an encrypted room, to test encryption and decryption as well. This is the default where the cluster's policy
    /// forbids plaintext rooms
    #[arg(long)]
    pub encrypted: bool,

    /// Exit with code 1 (warning) if any test message takes longer than this to be published and received [default:
    /// 1s]. With --loop, the limit applies instead to the longest period in which no publish was acknowledged [default:
    /// 3s]
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub warn: Option<Duration>,

    /// Exit with code 2 (critical) if any test message takes longer than this to be published and received. With
    /// --loop, the limit applies instead to the longest period in which no publish was acknowledged
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse::positive_duration)]
    pub critical: Duration,

    /// Keep publishing and receiving until the time given by --for has passed, or until Ctrl-C
    #[arg(long = "loop", conflicts_with = "count")]
    pub repeat: bool,

    /// Time between two test messages (requires --loop)
    #[arg(long, value_name = "DURATION", default_value = "200ms", requires = "repeat", value_parser = parse::positive_duration)]
    pub every: Duration,

    /// Stop the test after this time (requires --loop)
    #[arg(long = "for", value_name = "DURATION", requires = "repeat", value_parser = parse::positive_duration)]
    pub duration: Option<Duration>,

    #[allow(missing_docs)]
    #[command(subcommand)]
    pub probe: Option<CheckCommand>,
}

/// Subcommands of `unibusctl check`.
#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Checks how long ago a room received its last message
    ///
    /// The exit code is 0 (ok), 1 (warning), 2 (critical) or 3 (unknown), as for a Nagios plugin. Give --silent-for
    /// either one duration, which is the critical threshold, or a warning and a critical threshold, such as `25h,50h`.
    /// The result is also critical if retention has deleted all of the room's messages. A work queue is often empty, so
    /// monitor it with `check consumer` instead.
    #[command(
        before_help = "Examples:
  unibusctl check room ops.backup --silent-for 26h
  unibusctl check room ops.backup --silent-for 25h,50h --json",
        after_help = "Next: unibusctl sub SUBJECT --last 1"
    )]
    Room {
        /// Name of the room
        subject: Subject,
        /// Report a warning or a critical result if the room has received no message for longer than this, such as
        /// `25h,50h`. A single value is the critical threshold
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::thresholds_of(parse::positive_duration))]
        silent_for: Thresholds<Duration>,
    },
    /// Checks the backlog of a consumer
    ///
    /// The exit code is 0 (ok), 1 (warning), 2 (critical) or 3 (unknown), as for a Nagios plugin. The options
    /// --waiting, --oldest and --dead each take either one value, which is the critical threshold, or a warning and a
    /// critical threshold, such as `100,1000`. Without these options, the command checks that the consumer exists,
    /// and warns if it has dead letters or jobs that were set aside, or if retention has recently deleted messages that it
    /// had not finished.
    /// Admins can check the consumers of all users in rooms that they can read.
    #[command(
        before_help = "Examples:
  unibusctl check consumer ops.jobs workers --waiting 1000
  unibusctl check consumer ops.jobs workers --user bob --oldest 10m,1h --dead 0",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Consumer {
        /// Name of the room
        subject: Subject,
        /// Name of the consumer
        name: ConsumerName,
        /// Choose the consumer that this user has created, if several consumers of the room have the name
        #[arg(long, value_name = "HANDLE")]
        user: Option<Handle>,
        /// Report a warning or a critical result if more than this many messages are waiting to be delivered to a
        /// worker, including messages that wait for a retry
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::thresholds_of(parse::number))]
        waiting: Option<Thresholds<u64>>,
        /// Report a warning or a critical result if the oldest unacknowledged message is older than this
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::thresholds_of(parse::duration))]
        oldest: Option<Thresholds<Duration>>,
        /// Report a warning or a critical result if the consumer has more than this many dead letters. By default,
        /// any dead letter is a warning
        #[arg(long, value_name = "[WARNING,]CRITICAL", value_parser = parse::thresholds_of(parse::number))]
        dead: Option<Thresholds<u64>>,
        /// Report a warning if retention has deleted unfinished messages within this time; `0s` turns the warning off. A
        /// purge causes no warning [default: 24h]
        #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
        missed_within: Option<Duration>,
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
    /// The exit code is 0 (ok), 1 (warning), 2 (critical) or 3 (unknown), as for a Nagios plugin.
    #[command(
        before_help = "Examples:
  unibusctl check cert
  unibusctl check cert --days 30,10",
        after_help = "Next: unibus-node plan --renew certificates, and then unibus-node install cluster.toml"
    )]
    Cert {
        /// Report a warning or a critical result if a certificate expires in fewer than this many days
        #[arg(long, value_name = "[WARNING,]CRITICAL", default_value = "21,7", value_parser = parse::thresholds_of(parse::number))]
        days: Thresholds<u64>,
    },
    /// Checks that each node refuses unauthorized callers, and lists the plaintext rooms (cluster admins only)
    ///
    /// The command calls the client port of each node of this cluster in three ways: without signing in, as an unknown
    /// user, and with your user name but the wrong key. The result is critical if a node accepts any of these calls.
    /// The result is a warning if a node does not answer, or if a plaintext room exists that the cluster's current
    /// policy would forbid.
    #[command(
        before_help = "Examples:
  unibusctl check posture
  unibusctl check posture --json",
        after_help = "Next: unibusctl policy plaintext forbid"
    )]
    Posture,
}

impl CheckArgs {
    /// Returns the first option of the publish-and-receive test, such as `--count`, that was given together with a
    /// subcommand. The subcommand would silently ignore it.
    pub fn ignored_option(&self) -> Option<&'static str> {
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
