//! `pub`.

use std::num::NonZeroU32;
use std::time::Duration;

use unibus_client::ResumePoint;
use unibus_proto::subject::Subject;

use crate::parse;

/// Publishes messages to a room
///
/// Each message is acknowledged once it is fsynced on a majority of the nodes; if an acknowledgement is lost, the
/// message is resent with the same id, so it is not stored twice. Standard error reports the stored messages: `stored:
/// sequence 1..4711, fsynced on a majority of 3`.
///
/// On failure, the last line of the error is a command that resumes publishing without creating duplicates.
///
/// Messages to an ephemeral room are sent once, to the current subscribers: `sent to 2 nodes, not stored`.
///
/// If the environment variable `TRACEPARENT` is set, the nodes add their spans to that trace.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl pub ops.dpkg 'hello'
  uptime | unibusctl pub ops.dpkg
  unibusctl pub ops.dpkg -- \"$line\"      # whatever the line is
  unibusctl pub ops.dpkg --lines < /var/log/dpkg.log
  tail -F app.log | unibusctl pub ops.app --lines -H host:web1
  unibusctl pub ops.doors open --ttl 10m
  unibusctl pub ops.dpkg --lines --producer import-1 < dump.log   # safe to run again",
    after_help = "Next: unibusctl sub SUBJECT --from earliest --until-end"
)]
pub struct PubArgs {
    /// The room
    pub subject: Subject,

    /// The message body; if it is `-` or omitted, it is read from standard input
    ///
    /// An argument after `--` is always taken literally, even `-`.
    #[arg(allow_negative_numbers = true)]
    pub body: Option<String>,

    /// The message was given after `--`.
    #[arg(skip)]
    pub is_literal: bool,

    /// Publish each line of standard input as a message
    ///
    /// Line endings are kept in the body and none are added, so `sub --raw` reproduces the input exactly.
    #[arg(long, conflicts_with = "body")]
    pub lines: bool,

    /// Start at this line of standard input, counting from 1
    #[arg(long, value_name = "NUMBER", requires = "lines", value_parser = clap::value_parser!(u64).range(1..))]
    pub from_line: Option<u64>,

    /// Skip and report lines that exceed the 1 MiB message limit
    ///
    /// Without this option, a file with such a line is rejected as a whole, and a pipe is published up to that line.
    #[arg(long, requires = "lines")]
    pub skip_long: bool,

    /// Add this header to every message; may be repeated
    ///
    /// Headers are never encrypted: the nodes can read them even in encrypted rooms.
    #[arg(long, short = 'H', value_name = "NAME:VALUE", value_parser = parse::header)]
    pub header: Vec<(String, String)>,

    /// Time to live, such as 10m or 2h; expired messages are not delivered
    ///
    /// Their disk space is freed only after all earlier messages of the room have been deleted too.
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub ttl: Option<Duration>,

    /// Maximum number of messages per second
    #[arg(long, value_name = "MESSAGES", value_parser = parse::rate)]
    pub rate: Option<NonZeroU32>,

    /// Producer name for deduplication: a second run with the same name and input stores nothing twice
    ///
    /// The name belongs to this device and room and is remembered for 24 h after its last message. Reusing the name
    /// with different input is refused (ID_REUSED).
    #[arg(long, value_name = "NAME")]
    pub producer: Option<String>,

    /// Resume a failed run without creating duplicates
    ///
    /// Take RUN from the error message of the failed run, and provide the same input again. A run can be resumed for a
    /// day after its last message.
    #[arg(long, value_name = "RUN", conflicts_with = "producer")]
    pub resume: Option<ResumePoint>,
}
