//! Arguments and help pages of `mcp`.

use std::path::PathBuf;

use crate::operations::StateRights;

/// Runs a Model Context Protocol (MCP) server that lets a language model use unibus
///
/// An MCP client starts this command and talks to it over standard input and output. The model can send messages, ask
/// questions, process the tasks that others have sent to it, read rooms and transfer files. It has the same rights as
/// the user of the current profile. If this process exits before the model has finished a task, that task is delivered
/// again.
///
/// The model can use keys, locks and schedules only in the rooms that you allow with --read-keys, --write-keys, --locks
/// and --schedules. They are off by default because values are often secrets, and because a schedule keeps firing after
/// this process has exited.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl --profile scout mcp
  unibusctl --profile scout mcp --files ./shared
  unibusctl --profile scout mcp --read-keys 'team.>' --write-keys team.notes",
    after_help = "Next: unibusctl agent list"
)]
pub struct McpArgs {
    /// Allow the model to upload files from this directory and download files into it. Without this option, the model
    /// cannot transfer files
    #[arg(long, value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Take tasks only from the agent's inbox. Without this option, the agent also treats as tasks the messages of
    /// every stored room to which it was added as a member
    #[arg(long)]
    pub inbox_only: bool,
    #[allow(missing_docs)]
    #[command(flatten)]
    pub state: StateRights,
}
