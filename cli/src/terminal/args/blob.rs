//! Arguments and help pages of `blob`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::subject::Subject;

use super::FromBackupArgs;
use crate::base::parse::{self, MessagePlace};

/// Subcommands of `unibusctl blob`.
#[derive(Debug, Subcommand)]
pub enum BlobCommand {
    /// Stores a file of any size in a room, and prints its id
    ///
    /// The file is encrypted on this machine with a new key, and everyone who can read the room receives that key. The
    /// room's retention limits also apply to files. The file is stored in parts of 256 KiB, but the whole file counts
    /// as one message towards those limits.
    #[command(
        before_help = "Examples:
  unibusctl blob put team.secrets report.pdf
  tar c photos | unibusctl blob put team.secrets - --name photos.tar",
        after_help = "Next: unibusctl blob get SUBJECT/SEQUENCE"
    )]
    Put {
        /// Name of the room
        subject: Subject,
        /// The file to upload; `-` reads standard input
        file: PathBuf,
        /// Name under which the file is stored; by default its file name
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// A message id of your choice: the room stores only the first file with this id
        ///
        /// If you repeat the command with the same --id, it uploads nothing and prints the SUBJECT/SEQUENCE of the
        /// first file. A different file with the same --id fails with the error ID_REUSED.
        #[arg(long, value_name = "ID", value_parser = parse::message_id)]
        id: Option<String>,
        /// Succeed if --id was already used for a different file, and keep that first file
        #[arg(long, requires = "id")]
        keep_first: bool,
    },
    /// Fetches a file from a room
    ///
    /// The output file is created only once it is complete and verified. An existing file is never overwritten.
    #[command(
        before_help = "Examples:
  unibusctl blob get team.secrets/42
  unibusctl blob get team.secrets/42 --out - | tar x",
        after_help = "Next: unibusctl sub SUBJECT --from earliest"
    )]
    Get {
        /// Id of the file, in the form SUBJECT/SEQUENCE, as printed by `blob put` and `sub`
        #[arg(value_name = "ID", value_parser = parse::message_place)]
        id: MessagePlace,
        /// Path to write the file to. By default the file is saved in the current directory, under the name it was
        /// uploaded with. Give `-` to write to standard output; in that case check the exit code, because the file's
        /// hash can be verified only after all data has been written
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// The option that reads a backup.
        #[command(flatten)]
        source: FromBackupArgs,
    },
}
