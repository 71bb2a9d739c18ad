//! Arguments and help pages of `request` and `reply`.

use std::time::Duration;

use unibus_proto::subject::Subject;

use super::InputArgs;
use crate::base::parse;

/// Sends a request to a room and prints the reply
///
/// The request goes to one idle replier, such as a `unibusctl reply` process that serves the room. Any user who may
/// publish to the room may reply, and `--json` shows which user replied. `--timeout` sets how long to wait for the
/// reply.
///
/// The exit code is 1 if the replier reported a failure, 5 if the request was not handled because nobody serves the
/// room (NO_REPLIER) or no replier was free, and 6 if a replier took the request but did not reply in time.
///
/// Use a room that does not store messages (`room create --ephemeral`). The command refuses a room that stores messages
/// and has consumers (work queues), because the consumers' workers would process the request as a job.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl room create rpc.search --ephemeral
  unibusctl request rpc.search disks --timeout 4s
  unibusctl request rpc.search --trim < question.txt",
    after_help = "Next: unibusctl reply SUBJECT -- COMMAND"
)]
pub struct RequestArgs {
    /// Name of the room
    pub subject: Subject,
    /// The request body; if it is `-` or omitted, it is read from standard input
    ///
    /// To send a body that looks like an option, or the body `-` itself, put `--` before it.
    #[arg(allow_negative_numbers = true)]
    pub body: Option<String>,
    /// Fail at once if nobody serves the room, instead of waiting for a replier until the timeout
    #[arg(long)]
    pub fail_fast: bool,
    /// Options that trim the body or keep its final newline.
    #[command(flatten)]
    pub reading: InputArgs,
}

/// Answers each request sent to a room by running a command and returning its output
///
/// The command runs for one request at a time. It gets the request on standard input. As with `consume`, it also gets
/// the environment variables UNIBUS_SUBJECT, UNIBUS_USER and UNIBUS_HEADERS, and one variable UNIBUS_HEADER_NAME per
/// header. What it has written to standard output when it exits is sent as the reply; later output of its background
/// processes is discarded. If its exit code is not 0, the requester is told that the request failed. When the replier
/// ends, even through `kill -9`, the command and its child processes are killed.
///
/// You can run any number of repliers, on any machines. Each request is handled once, by one replier.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl reply rpc.search -- ./search --limit 5
  unibusctl reply rpc.time --count 1 -- date
  unibusctl reply agent.scribe --stream -- ./model",
    after_help = "Next: unibusctl request SUBJECT BODY"
)]
pub struct ReplyArgs {
    /// Name of the room
    pub subject: Subject,
    /// Command to run for each request
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,

    /// Stream the output to the requester while the command is still running
    #[arg(long)]
    pub stream: bool,
    /// Time limit for each command, such as 10m; by default there is none
    ///
    /// A command that runs longer is stopped, together with its child processes; --grace sets how. The requester is
    /// told that the request failed.
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub job_timeout: Option<Duration>,
    /// Time between SIGTERM and SIGKILL when the replier stops a process; with 0s, only SIGKILL is sent
    ///
    /// This applies to a command that exceeds --job-timeout, and to any child processes of commands that are still
    /// running when the replier exits.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse::duration)]
    pub grace: Duration,
    /// Exit after this many requests
    #[arg(long, value_name = "REQUESTS", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
}
