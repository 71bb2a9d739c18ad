//! Arguments and help pages of `consumer` and `consume`.

use std::time::Duration;

use clap::Subcommand;
use unibus_client::MessageRef;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::limits::{DELIVERIES_MAX, UNACKED_MAX};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::Rate;

use crate::base::parse::{self, StartAt};
use crate::operations::place::{self, Place};

/// Arguments of `consumer`: the subcommand, and the owner of the consumer that it applies to.
#[derive(Debug, clap::Args)]
pub struct ConsumerArgs {
    /// Choose the consumer that this user has created, if several consumers of a room have the name, as those of agents do
    #[arg(long, global = true, value_name = "USER")]
    pub owner: Option<Handle>,

    #[command(subcommand)]
    pub command: ConsumerCommand,
}

/// Subcommands of `unibusctl consumer`.
#[derive(Debug, Subcommand)]
pub enum ConsumerCommand {
    /// Creates a consumer of a room, or changes the given settings of an existing one
    ///
    /// A consumer is a durable work queue on a room's messages, and its name is unique in the room. If you give a
    /// wildcard filter instead of one room, the consumer is created in each matching room. Matching rooms that are
    /// created later also get the consumer, starting at their first message, even while no worker is running.
    ///
    /// If the consumer already exists, it keeps its position and the settings that you omit, so a start script may repeat
    /// this command. Its creator, the users with whom it is shared and the admins of the room may work on it and change
    /// its settings.
    #[command(
        before_help = "Examples:
  unibusctl consumer put jobs.in workers
  unibusctl consumer put jobs.in workers --ack-wait 5m --deliveries-max 3
  unibusctl consumer put jobs.in workers --from latest    # skips the stored messages
  unibusctl consumer put jobs.in by-host --key host       # in order for each host
  unibusctl consumer put jobs.in workers --rate 10/s      # for all workers together
  unibusctl consumer put 'jobs.>' workers                 # in each of these rooms, also later ones
  unibusctl consumer put jobs.in workers --share mailer   # prepares it for this service",
        after_help = "Next: unibusctl consume SUBJECT NAME"
    )]
    Put(ConsumerPutArgs),
    /// Lists consumers and their backlogs
    ///
    /// Admins see all consumers of a room. Other users see those that they have created, or that are shared with them.
    ///
    /// In the output, the column `backlog` counts messages that have not been delivered yet and have not expired; a file
    /// counts as one. `unacked` counts messages that a worker is processing or that are waiting for a retry. `dead`
    /// counts dead letters. `oldest` is the age of the oldest unacknowledged message. `missed` counts messages that were
    /// deleted before a worker finished them. `set aside` counts messages from outside your membership of an encrypted room,
    /// which your workers cannot decrypt.
    #[command(
        before_help = "Examples:\n  unibusctl consumer list jobs.in\n  unibusctl consumer list 'jobs.>' --json",
        after_help = "Next: unibusctl consume SUBJECT NAME"
    )]
    List {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Print the owner before the name
        #[arg(long, hide = true, conflicts_with = "owner")]
        all: bool,
    },
    /// Delivers dead letters again or, with --waiting, retries failed messages without waiting for their delay
    ///
    /// A message becomes a dead letter when it reaches the consumer's delivery limit (`consumer put --deliveries-max`)
    /// without being acknowledged. The consumer then stops delivering the message, but the message stays in the room.
    #[command(
        before_help = "Examples:\n  unibusctl consumer retry jobs.in workers\n  unibusctl consumer retry jobs.in workers 4711",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Retry {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
        /// Sequence numbers or positions of the dead letters; if you give none, the command applies to all dead letters
        #[arg(value_name = "SEQ")]
        sequences: Vec<MessageRef>,
        /// Deliver the messages that are waiting for a retry now, instead of the dead letters
        #[arg(long)]
        waiting: bool,
    },
    /// Skips all messages before a sequence number, and leaves later messages unchanged
    ///
    /// Use this command for messages that always fail, or whose decryption key is lost. It also drops the dead letters
    /// before that sequence number. Unlike `consumer reset`, it never delivers a message again. A work queue (`--retain
    /// work`) then deletes the skipped messages, provided that you may purge the room and no other consumer needs them.
    /// In that case the command says how many and asks for confirmation, so a script needs `--yes`.
    #[command(
        before_help = "Examples:\n  unibusctl consumer skip jobs.in workers --before 4711",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Skip {
        /// Name of the room
        subject: Subject,
        /// Name of the consumer
        name: ConsumerName,
        /// Sequence number or position of the first message that is not skipped
        #[arg(long, value_name = "SEQ")]
        before: MessageRef,
    },
    /// Restarts a consumer from another position
    ///
    /// Delivery restarts at the new position, and unacknowledged messages before that position are skipped. The command
    /// prints the previous position. It also prints a command with which you can go back to the first unacknowledged
    /// message. If a work queue would delete the skipped jobs, the command says how many and asks for confirmation, so a
    /// script needs `--yes`.
    #[command(
        before_help = "Examples:
  unibusctl consumer reset jobs.in workers --to earliest
  unibusctl consumer reset jobs.in workers --to 4711
  unibusctl consumer reset jobs.in workers --to '2026-12-23 14:00'
  unibusctl consumer reset 'jobs.>' workers --to latest    # skips the backlog of each room",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Reset {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
        /// New start of deliveries: a sequence number, a position, a time such as `14:00` or `15m` (15 minutes ago),
        /// `earliest` (the oldest stored message) or `latest` (new messages only)
        #[arg(long, value_name = "SEQ|TIME|earliest|latest", value_parser = place::any)]
        to: Place,
    },
    /// Pauses a consumer; its workers finish their current messages and then wait
    #[command(
        before_help = "Examples:\n  unibusctl consumer pause jobs.in workers\n  unibusctl consumer pause 'jobs.>' workers",
        after_help = "Next: unibusctl consumer resume SUBJECT NAME"
    )]
    Pause {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
    },
    /// Resumes a paused consumer
    #[command(
        before_help = "Examples:\n  unibusctl consumer resume jobs.in workers",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Resume {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
    },
    /// Manages dead letters: messages that a worker rejected, or that failed too often
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl consumer dead list jobs.in workers
  unibusctl consumer dead retry jobs.in workers",
        after_help = "Next: unibusctl consumer dead show SUBJECT NAME SEQ"
    )]
    Dead(DeadLetterCommand),
    /// Removes a consumer and its saved read position
    ///
    /// A work queue (`--retain work`) keeps the consumer's unfinished jobs for an hour, so that you can create the
    /// consumer again. After that hour, the room deletes the jobs that all its remaining consumers have finished. In
    /// any other room, removing a consumer deletes no messages.
    ///
    /// If there is no such consumer, the command says so and still exits with code 0, so it is safe to repeat.
    #[command(
        before_help = "Examples:\n  unibusctl consumer remove jobs.in workers\n  unibusctl consumer remove 'jobs.>' workers",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Remove {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
    },
}

/// Subcommands of `unibusctl consumer dead`.
#[derive(Debug, Subcommand)]
pub enum DeadLetterCommand {
    /// Lists the dead letters, and why each one failed
    #[command(
        before_help = "Examples:\n  unibusctl consumer dead list jobs.in workers\n  unibusctl consumer dead list 'jobs.>' workers",
        after_help = "Next: unibusctl consumer dead show SUBJECT NAME SEQ"
    )]
    List {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
    },
    /// Prints a dead letter, and why it failed
    #[command(
        before_help = "Examples:\n  unibusctl consumer dead show jobs.in workers 4711",
        after_help = "Next: unibusctl consumer dead retry SUBJECT NAME SEQ"
    )]
    Show {
        /// Name of the room
        subject: Subject,
        /// Name of the consumer
        name: ConsumerName,
        /// Sequence number or position of the dead letter
        #[arg(value_name = "SEQ")]
        sequence: MessageRef,
    },
    /// Delivers dead letters again
    #[command(
        before_help = "Examples:
  unibusctl consumer dead retry jobs.in workers
  unibusctl consumer dead retry jobs.in workers 4711
  unibusctl consumer dead retry 'jobs.>' workers",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Retry {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
        /// Sequence numbers or positions of the dead letters; if you give none, the command applies to all dead letters
        #[arg(value_name = "SEQ")]
        sequences: Vec<MessageRef>,
    },
    /// Copies dead letters to another room, and removes them from the consumer
    ///
    /// Each copied message gets headers whose names start with `unibus-moved-`. They record the original message's
    /// position, author and time, and why its processing failed. The original messages stay in their room. If the
    /// command is interrupted, run it again.
    #[command(
        before_help = "Examples:
  unibusctl consumer dead move jobs.in workers --to failed.jobs
  unibusctl consumer dead move jobs.in workers 4711 --to failed.jobs
  unibusctl consumer dead move 'jobs.>' workers --to failed.jobs",
        after_help = "Next: unibusctl sub ROOM --from earliest --until-end"
    )]
    Move {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
        /// Sequence numbers or positions of the dead letters; if you give none, the command applies to all dead letters
        #[arg(value_name = "SEQ")]
        sequences: Vec<MessageRef>,
        /// The destination room
        #[arg(long, value_name = "ROOM")]
        to: Subject,
    },
    /// Acknowledges dead letters without retrying them. A work queue then deletes the messages; other rooms keep them
    #[command(
        before_help = "Examples:
  unibusctl consumer dead drop jobs.in workers 4711
  unibusctl consumer dead drop jobs.in workers --all
  unibusctl consumer dead drop 'jobs.>' workers --all",
        after_help = "Next: unibusctl consumer list SUBJECT"
    )]
    Drop {
        /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
        #[arg(value_name = "SUBJECT|FILTER")]
        rooms: SubjectFilter,
        /// Name of the consumer
        name: ConsumerName,
        /// Sequence numbers or positions of the dead letters to drop
        #[arg(value_name = "SEQ", required_unless_present = "all")]
        sequences: Vec<MessageRef>,
        /// Drop all dead letters
        #[arg(long, conflicts_with = "sequences")]
        all: bool,
    },
}

/// Arguments of `consumer put`: the consumer's rooms, name and settings.
#[derive(Debug, clap::Args)]
pub struct ConsumerPutArgs {
    /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
    #[arg(value_name = "SUBJECT|FILTER")]
    pub rooms: SubjectFilter,
    /// The consumer's name: 1 to 64 characters from a-z 0-9 . _ -
    pub name: ConsumerName,

    /// Starting point of a new consumer: `earliest`, `latest`, a sequence number or a position [default: earliest]
    ///
    /// An existing consumer keeps its position; `consumer reset` moves it. If you give a wildcard filter, the new consumer
    /// of a work queue (`--retain work`) starts at the oldest job even with `latest`.
    #[arg(long, value_name = "earliest|latest|SEQ", value_parser = parse::start_at)]
    pub from: Option<StartAt>,

    /// Time that a worker has to acknowledge a message before it is delivered again [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub ack_wait: Option<Duration>,

    /// Number of deliveries after which a message becomes a dead letter [default: 20]
    #[arg(long, value_name = "DELIVERIES", value_parser = clap::value_parser!(u32).range(1..=i64::from(DELIVERIES_MAX)))]
    pub deliveries_max: Option<u32>,

    /// Maximum number of unacknowledged messages that workers may hold at once [default: 512]
    ///
    /// One worker gets at most half of them, so that the others go on if it hangs. Failed messages that are waiting
    /// for a retry do not count towards --unacked-max.
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u32).range(1..=i64::from(UNACKED_MAX)))]
    pub unacked_max: Option<u32>,

    /// Delay before a failed message is delivered again; the delay doubles after each failure [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub retry: Option<Duration>,

    /// Maximum rate of deliveries for all workers together, such as 10/s, 600/m, 5/10s or 1000/h [default: none]
    ///
    /// Deliveries are spread evenly over the period, and retries count as deliveries. With a wildcard filter, the limit
    /// applies to each room separately. `none` removes the limit.
    #[arg(long, value_name = "COUNT/PERIOD|none", value_parser = parse::delivery_rate)]
    pub rate: Option<Rate>,

    /// Name of the header to use as an ordering key: messages that have the same value in this header are delivered one
    /// at a time, in order
    ///
    /// Messages that have different values in the header named by --key, or that lack the header, are processed in
    /// parallel. Publishers set the header with `pub -H NAME:VALUE`. --key cannot be
    /// changed after the consumer is created.
    #[arg(long, value_name = "HEADER")]
    pub key: Option<String>,

    /// Share the consumer with these users, separated by commas, so that they can run workers for it too. The list
    /// replaces any earlier list
    ///
    /// These users get messages only from rooms that they may read. They may also change the consumer's settings.
    #[arg(long, value_name = "USERS", value_delimiter = ',')]
    pub share: Option<Vec<Handle>>,

    /// Stop sharing the consumer with other users
    #[arg(long, conflicts_with = "share")]
    pub unshare: bool,
}

/// Runs a worker that processes a consumer's messages, each at least once
///
/// If you give no COMMAND to run, the worker prints each message to standard output, as `unibusctl sub` does, and then
/// acknowledges the message. If standard output is a pipe, the worker acknowledges a message only after the program at
/// the other end has read it. A file is printed with its content. A job that the output cannot represent fails, such as
/// binary data without --json or --raw.
///
/// If you give a COMMAND, the worker runs it once for each message. The command gets the body on
/// standard input, and the environment variables UNIBUS_SUBJECT, UNIBUS_SEQUENCE, UNIBUS_USER and UNIBUS_DELIVERIES.
/// Exit code 0 acknowledges the message; after any other exit code, the message is delivered again later. If the
/// message is a file uploaded with `blob put`, the command gets the file's content on standard input and the file's
/// name in UNIBUS_FILE. If the message has an id, it is in UNIBUS_ID.
///
/// A failing command can choose the delay before the retry, by writing a number of seconds to the file named by
/// UNIBUS_RETRY_FILE: `echo 30 > "$UNIBUS_RETRY_FILE"; exit 1`.
///
/// The command gets each header of the message in a separate environment variable: for example, the header `trace-id`
/// is in UNIBUS_HEADER_TRACE_ID. The variable UNIBUS_HEADERS has all headers as JSON, with their exact names.
///
/// You can run any number of workers, on any machines. Each message goes to one worker, and is delivered to another if
/// that worker dies. On SIGTERM, the worker waits for the running commands, acknowledges their messages, and exits.
/// Ctrl-C does the same, but the commands receive that signal too; if Ctrl-C kills a command, its delivery does not
/// count towards the consumer's limit. If the worker gets a second signal, or is killed with `kill -9`, the commands
/// and their child processes are killed.
///
/// If you give a wildcard filter such as `jobs.>`, the worker takes messages from all matching rooms in turn, and
/// starts each room's messages in order. If a matching room is created later, the worker notices within seconds and
/// starts at that room's first message. To see the backlog of each room, run `consumer list` with the same filter.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl consume jobs.in workers
  unibusctl consume jobs.in workers -- ./process-one --fast
  unibusctl consume jobs.in workers --parallel 8 --job-timeout 10m -- ./process-one
  unibusctl consume 'jobs.>' workers -- ./process-one
  unibusctl consume jobs.in workers --lines | ./process-all
  unibusctl consume jobs.in workers --until-empty --json",
    after_help = "Next: unibusctl consumer list SUBJECT"
)]
pub struct ConsumeArgs {
    /// The name of a room, such as `jobs.in`, or a wildcard filter that selects several rooms, such as `jobs.>`
    #[arg(value_name = "SUBJECT|FILTER")]
    pub rooms: SubjectFilter,
    /// The consumer's name, as given to `consumer put`
    pub name: ConsumerName,

    /// Choose the consumer that this user has created, if several consumers of a room have the name
    #[arg(long, value_name = "USER")]
    pub owner: Option<Handle>,

    /// Command to run for each message
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,

    /// Maximum number of commands that run at the same time
    ///
    /// With more than 1, each command's standard output is printed in one piece when the command ends, and its standard
    /// error is printed line by line. Messages with the same ordering key (`consumer put --key`) still run one after
    /// another. The consumer's --unacked-max limits the total number of running commands across all workers, and one
    /// worker gets at most half of that.
    #[arg(long, value_name = "COMMANDS", default_value_t = 1, requires = "command")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub parallel: u16,

    /// Time limit for each command, such as 10m; by default there is none
    ///
    /// A command that runs longer is stopped, together with its child processes; --grace sets how. The message is
    /// delivered again later, as after any other failure.
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration, requires = "command")]
    pub job_timeout: Option<Duration>,

    /// Time between SIGTERM and SIGKILL when the worker stops a process; with 0s, only SIGKILL is sent
    ///
    /// This applies to a command that exceeds --job-timeout, and to any child processes of commands that are still
    /// running when the worker exits.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse::duration, requires = "command")]
    pub grace: Duration,

    /// Exit when no message is ready for delivery
    ///
    /// If unfinished messages remain when --until-empty ends the worker, it prints how many there are and exits with
    /// code 3. A message is unfinished if it is waiting for a retry, is being processed by another worker, is a dead
    /// letter, was set aside because it cannot be decrypted, or is held back because the consumer is paused. If
    /// messages are delayed only by the consumer's --rate, the worker waits for them instead of exiting.
    #[arg(long)]
    pub until_empty: bool,

    /// Exit after this many messages. The exit code is 3 if one of them has failed or cannot be decrypted yet
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,

    /// Print only the body of each message, without metadata. For a file uploaded with `blob put`, print the file's
    /// content
    #[arg(long, conflicts_with = "command")]
    pub raw: bool,

    /// Print one body per line: like --raw, but add a newline to each body that does not end with one
    ///
    /// Bodies are not escaped, so a job whose body has several lines fails. Use --json for such bodies.
    #[arg(long, conflicts_with = "command")]
    pub lines: bool,
}
