//! Arguments and help pages of `agent`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use unibus_proto::id::Handle;

use crate::base::parse;

/// Subcommands of `unibusctl agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Sets up an account for an agent, such as a language model: creates its identity file, user, rooms, access
    /// rights, task inbox and unibusctl profile
    ///
    /// You need the cluster's admin role, and become the agent's owner. The agent gets three encrypted rooms:
    /// agent.NAME.in for tasks, agent.NAME.out for its announcements, and agent.NAME.live to show that it is running.
    /// Every user may publish to agent.NAME.in, which only you and the agent can read. All current users become readers
    /// of agent.NAME.out. Run the command again to add later users, or if it was interrupted.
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
        /// Turn off end-to-end encryption, so that the nodes can read the agent's tasks. Programs that use plain gRPC
        /// instead of an SDK can send tasks only to agents created with this option
        #[arg(long)]
        plaintext: bool,
    },
    /// Gives an agent a task, waits for its answer and prints it
    ///
    /// The answer is stored in the room agent.NAME.to.USER, which is encrypted for you and the agent. If the command
    /// ends before the answer comes, the task stays in the agent's inbox, and you can read the answer in that room later.
    #[command(
        before_help = "Examples:
  unibusctl agent ask scout 'ready?'
  unibusctl agent ask scout - --wait 1h < task.md",
        after_help = "Next: unibusctl sub agent.NAME.to.USER --from earliest"
    )]
    Ask {
        /// The agent's name
        name: Handle,
        /// The task: text, or - for standard input
        task: String,
        /// Longest time to wait for the answer
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse::positive_duration)]
        wait: Duration,
    },
    /// Lists the agents, and shows for each whether it is running and when it last published to its announcement room,
    /// agent.NAME.out
    #[command(
        before_help = "Examples:\n  unibusctl agent list\n  unibusctl agent list --json",
        after_help = "Next: unibusctl agent ask NAME TEXT"
    )]
    List,
}
