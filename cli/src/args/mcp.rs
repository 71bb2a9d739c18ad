//! `mcp`.

use std::path::PathBuf;

/// Gives a language model tools for the bus (Model Context Protocol)
///
/// An MCP client starts this command and talks to it over standard input and output. The model can send messages, ask
/// questions, work through its inbox, read rooms and transfer files, with the rights of the profile's user. Tasks that
/// are unfinished when the process exits are delivered again.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl --profile scout mcp
  unibusctl --profile scout mcp --files ./shared",
    after_help = "Next: unibusctl agent list"
)]
pub struct McpArgs {
    /// Directory from which the model may send files, and into which it may fetch them; by default it may do neither
    #[arg(long, value_name = "DIR")]
    pub files: Option<PathBuf>,
}
