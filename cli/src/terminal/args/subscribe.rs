//! Arguments and help pages of `sub` and `explain`.

use unibus_client::{MessageRef, Position};
use unibus_proto::subject::{Subject, SubjectFilter};

use super::FromBackupArgs;
use crate::base::parse::{self, StartAt};
use crate::base::time::{self, Moment};

/// Prints the messages of rooms, stored and live
///
/// To read several rooms, use wildcards in the room name: `*` matches one dot-separated part, as in `ops.*`, and a
/// final `>` matches one or more parts, as in `ops.>`. Matching rooms that are created later are included. If a node
/// fails, the subscription continues on another node without gaps or duplicates.
///
/// An ephemeral room does not store messages, so you see only the messages that are published to it while this command
/// is running.
///
/// Each message is printed on one line: time, subject, sequence, user, body. Binary bodies are abbreviated to their
/// length and first bytes; `--raw` and `--json` print them in full.
///
/// The command exits when its standard output is closed, for example by `head`. If you give both `--count` and
/// `--timeout`, it exits with code 3 when fewer than `--count` messages arrive before the timeout.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl sub 'ops.>'
  unibusctl sub ops.dpkg --since 2h
  unibusctl sub ops.dpkg --since 'yesterday 14:00' --until 'yesterday 15:00'
  unibusctl sub ops.dpkg --last 10
  unibusctl sub ops.dpkg --from earliest --until-end --raw | sha256sum
  unibusctl sub ops.dpkg --from earliest --backup /mnt/backup/unibus
  unibusctl sub ops.events --lines | jq .level
  unibusctl sub 'ops.>' --json | jq -r .user",
    after_help = "Next: unibusctl room info SUBJECT"
)]
#[command(group = clap::ArgGroup::new("start").args(["from", "after", "since", "last"]))]
pub struct SubArgs {
    /// The name of a room, or a wildcard filter such as `ops.>`, which selects all matching rooms that you may read
    pub filter: SubjectFilter,

    /// Start at `earliest`, `latest`, a sequence number or a position
    #[arg(long, value_name = "earliest|latest|SEQ", value_parser = parse::start_at)]
    pub from: Option<StartAt>,

    /// Resume after the message with this position, as printed by `sub --json`
    ///
    /// If that message was lost in a restore from a backup, the command prints a warning and continues with the first
    /// message published after the restore. If the room was removed and created again, the command fails.
    #[arg(long, value_name = "POSITION")]
    pub after: Option<Position>,

    /// Start with the messages published since this time, according to the nodes' clocks
    ///
    /// Give a duration such as `15m` to start that long ago. Give `14:00`, `yesterday 14:00` or `2026-12-23 14:00` for
    /// a time in this machine's time zone. A full timestamp as printed by `sub`, such as `2026-12-23T14:00:00Z`, also
    /// works.
    #[arg(long, value_name = "DURATION|TIME", value_parser = time::moment)]
    pub since: Option<Moment>,

    /// Start by printing the most recent messages of each room, up to this number per room
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u64).range(1..))]
    pub last: Option<u64>,

    /// Stop at this time, given in the same formats as `--since`
    #[arg(long, value_name = "DURATION|TIME", value_parser = time::moment, requires = "start")]
    pub until: Option<Moment>,

    /// Exit after printing the stored messages, instead of waiting for new ones
    #[arg(long, requires = "start")]
    pub until_end: bool,

    /// Write only the message bodies, without metadata
    ///
    /// For a file, --raw writes its content. Messages and files that cannot be read are skipped. The command reports them
    /// on standard error and exits with code 3.
    #[arg(long)]
    pub raw: bool,

    /// Write one body per line: like --raw, but add a newline to each body that does not end with one
    ///
    /// Bodies are not escaped, so a body that contains newlines takes several lines. Use --json for such bodies.
    #[arg(long)]
    pub lines: bool,

    /// Exit after this many messages
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,

    /// The option that reads a backup.
    #[command(flatten)]
    pub source: FromBackupArgs,
}

/// Explains why a message can or cannot be read, or why a consumer does not deliver it
///
/// For a message in an encrypted room, the command verifies and decrypts the message on this machine, so the answer
/// does not depend on trusting the cluster's nodes. The exit code is 1 if the message cannot be read.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  unibusctl explain team.secrets 42\n  unibusctl explain jobs.in 42 --consumer workers",
    after_help = "Next: unibusctl room member list SUBJECT"
)]
pub struct ExplainArgs {
    /// Name of the room
    pub subject: Subject,
    /// The message's sequence number or position, as printed by `sub`
    pub sequence: MessageRef,

    /// Explain why this consumer does or does not deliver the message; the exit code is then 0
    #[arg(long, value_name = "NAME")]
    pub consumer: Option<unibus_proto::id::ConsumerName>,

    /// With --consumer: the user who owns the consumer, if it is not yours
    #[arg(long, value_name = "USER", requires = "consumer")]
    pub owner: Option<unibus_proto::id::Handle>,
}
