//! `agent`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::id::Handle;

/// Commands of `agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Sets up an account for an agent, such as a language model: creates its identity file, user, rooms, access
    /// rights, task inbox and unibusctl profile
    ///
    /// You need the cluster's admin role, and become the agent's owner. The agent gets three plaintext rooms:
    /// agent.NAME.in for tasks, agent.NAME.out for its announcements, and agent.NAME.live to show that it is running.
    /// Every user may publish to agent.NAME.in and read agent.NAME.out. If the command is interrupted, run it again.
    #[command(
        before_help = "Examples:
  unibusctl agent new scout
  unibusctl agent new scout --out /etc/scout",
        after_help = "Next: unibusctl --profile NAME mcp"
    )]
    New {
        /// The agent's name, without dots
        name: Handle,
        /// Directory for the agent's identity file and trust file
        #[arg(long, value_name = "DIR", default_value = ".")]
        out: PathBuf,
    },
    /// Lists the agents, and shows for each whether it is running and when it last published to its announcement room,
    /// agent.NAME.out
    #[command(
        before_help = "Examples:\n  unibusctl agent list\n  unibusctl agent list --json",
        after_help = "Next: unibusctl pub agent.NAME.in TEXT"
    )]
    List,
}
