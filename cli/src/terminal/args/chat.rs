//! Arguments and help pages of `chat`.

use unibus_proto::subject::Subject;

/// Shows a room's messages and sends the lines that you type
///
/// Each message is shown with its number. Type `/reply NUMBER TEXT` to answer a message, `/react NUMBER TEXT` to react
/// to it, `/thread NAME` to write in a thread, `/thread` to leave it, and `/quit` or Ctrl-D to end. To send a line that
/// begins with a slash, type two slashes.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl chat team.chat
  unibusctl chat team.chat --thread release --last 100",
    after_help = "Next: unibusctl room member add SUBJECT USER"
)]
pub struct ChatArgs {
    /// Name of the room
    pub subject: Subject,
    /// Start by showing the room's N most recent messages
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub last: u32,
    /// Show only the messages of this thread, and send your messages to the same thread
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub thread: Option<String>,
}
