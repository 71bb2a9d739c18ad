//! Arguments and help pages of `pub`.

use std::num::NonZeroU32;
use std::time::Duration;

use unibus_client::MessageId;
use unibus_proto::subject::Subject;

use super::{DelayArgs, InputArgs};
use crate::base::parse;
use crate::operations::publish::Resume;

/// Publishes messages to a room
///
/// Each message is acknowledged once it is fsynced on a majority of the nodes; if an acknowledgement is lost, the
/// message is resent with the same id, so it is not stored twice. The command reports the stored messages on standard
/// error, for example: `stored: sequence 1..4711, fsynced on a majority of 3`.
///
/// On failure, the last line of the error is a command that resumes publishing without creating duplicates.
///
/// An ephemeral room (one created with `--ephemeral`) does not store messages. Each message is sent once, and only the
/// current subscribers receive it. The command then reports, for example, `sent to 2 nodes, not stored`.
///
/// With --in or --at, the cluster holds the message and publishes it later. Such a message may have at most 64 KiB. The
/// command prints the name of a schedule; to cancel the message, pass that name to `schedule remove`.
///
/// For distributed tracing, set the environment variable `TRACEPARENT` to a W3C trace context. The nodes then add their
/// spans for this publish to that trace.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("later")
        .args(["delay", "at"])
        .conflicts_with_all(["lines", "from_line", "skip_long", "ttl", "rate", "producer", "resume"]),
    before_help = "Examples:
  unibusctl pub ops.dpkg 'hello'
  uptime | unibusctl pub ops.dpkg --trim
  unibusctl pub ops.dpkg -- \"$line\"      # whatever the line is
  unibusctl pub ops.dpkg --lines < /var/log/dpkg.log
  tail -F app.log | unibusctl pub ops.app --lines -H host:web1
  unibusctl pub ops.doors open --ttl 10m
  unibusctl pub ops.doors close --in 10m
  unibusctl pub shop.orders paid --id order-17   # safe to run again
  unibusctl pub ops.dpkg --lines --producer import-1 < dump.log   # safe to run again",
    after_help = "Next: unibusctl sub SUBJECT --from earliest --until-end"
)]
pub struct PubArgs {
    /// Name of the room
    pub subject: Subject,

    /// The message body; if it is `-` or omitted, it is read from standard input
    ///
    /// To publish a body that looks like an option, or the body `-` itself, put `--` before it.
    #[arg(allow_negative_numbers = true)]
    pub body: Option<String>,

    /// Options that trim the body or keep its final newline.
    #[command(flatten)]
    pub reading: InputArgs,

    /// Publish each line of standard input as a message
    ///
    /// The input must be text without zero bytes: UTF-8, or UTF-16 with a byte-order mark. Each message is UTF-8
    /// without the mark, and includes its line ending, with LF in place of CRLF. `unibusctl sub --raw` therefore prints
    /// the text again. If the input is a file that is not such text, nothing is published.
    #[arg(long, conflicts_with_all = ["body", "trim"])]
    pub lines: bool,

    /// Start at this line of standard input, counting from 1
    #[arg(long, value_name = "NUMBER", requires = "lines", value_parser = clap::value_parser!(u64).range(1..))]
    pub from_line: Option<u64>,

    /// Skip and report lines that exceed the 1 MiB message limit
    ///
    /// Without --skip-long, a line over 1 MiB is an error. If standard input is a file, nothing is published. If it is
    /// a pipe, the lines before the long line are published.
    #[arg(long, requires = "lines")]
    pub skip_long: bool,

    /// Add this header to every message; may be repeated
    ///
    /// In an encrypted room, the nodes can read its name, but not its value.
    #[arg(long, short = 'H', value_name = "NAME:VALUE", value_parser = parse::header)]
    pub header: Vec<(String, String)>,

    /// Time to live, such as 10m or 2h; expired messages are not delivered
    ///
    /// The disk space of an expired message is freed only after all earlier messages in the room have been deleted too.
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub ttl: Option<Duration>,

    /// Options that delay the message until a later time.
    #[command(flatten)]
    pub once: DelayArgs,

    /// Maximum number of messages per second
    #[arg(long, value_name = "MESSAGES", value_parser = parse::rate)]
    pub rate: Option<NonZeroU32>,

    /// An id of your choice, such as an order number: the room stores only the first message with this id
    ///
    /// If you repeat the command with the same id, from any of your devices, it succeeds and reports the sequence
    /// number of the first message. A different message with the same id fails with the error ID_REUSED, unless you add
    /// --keep-first. With --lines, each line gets the id ID/NUMBER, where NUMBER is the line number. Readers get the id,
    /// except in a signed room.
    ///
    /// A room remembers an id for a day, unless it has a shorter window (`room update --id-window`).
    ///
    /// With --in or --at, repeating the command does not schedule the message again, even if it has been published or
    /// cancelled in the meantime. The ids of delayed messages are separate from those of messages that are published
    /// immediately.
    #[arg(long, value_name = "ID", conflicts_with = "producer", value_parser = parse::message_id)]
    pub id: Option<String>,

    /// Succeed if --id was already used for a different message, and keep that first message
    ///
    /// Use it if a repeat may differ, as the result of a job does if it holds a timestamp.
    #[arg(long, requires = "id")]
    pub keep_first: bool,

    /// Scope in which --id must be unique: `user` (the default) covers your own devices, and `room` covers all users
    /// who also publish with `--id-scope room`
    #[arg(long, value_name = "SCOPE", requires = "id", value_enum)]
    pub id_scope: Option<IdScope>,

    /// A name of your choice that makes the command safe to repeat: if you run it again with the same name and the same
    /// input, messages that are already stored are not stored a second time
    ///
    /// A --producer name applies only to the same device publishing to the same room. The cluster remembers the name
    /// for 24 hours after the last message published under it. Every skipped message is compared with the stored one.
    /// If it differs, or the stored one is deleted or unreadable, the command fails with the error ID_REUSED. In the
    /// second case, the error shows the --resume value that continues the same input.
    #[arg(long, value_name = "NAME")]
    pub producer: Option<String>,

    /// Resume a failed run without creating duplicates
    ///
    /// When `pub` fails, its error message shows the value to pass to --resume. Provide the same input as in the failed
    /// run. You can resume up to a day after that run published its last message.
    #[arg(long, value_name = "RUN", conflicts_with = "producer")]
    pub resume: Option<Resume>,
}

/// The scope in which a message id is unique: one user's devices, or all users of the room who choose that scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum IdScope {
    User,
    Room,
}

impl IdScope {
    /// Builds the message id `text` in `scope`. Without a scope, the id belongs to the publishing user.
    pub fn id(scope: Option<Self>, text: &str) -> MessageId {
        if scope == Some(Self::Room) { MessageId::new(text).room_wide() } else { MessageId::new(text) }
    }
}
