//! `node`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;

use crate::parse;

/// Commands of `node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Lists the nodes with their target state, and how many Raft groups have reached that state
    ///
    /// Nodes waiting to join are listed last. If a membership change is blocked, standard error says why.
    #[command(
        before_help = "Examples:\n  unibusctl node list\n  unibusctl node list --json",
        after_help = "Next: unibusctl node drain NODE"
    )]
    List {
        /// Include removed nodes
        #[arg(long)]
        all: bool,
    },
    /// Adds a node that is waiting to join the cluster
    ///
    /// The new node copies the data and then becomes a voter. Before you run this command, create the node's folder
    /// with `unibus-node plan --add` and start the node from that folder.
    #[command(
        before_help = "Examples:\n  unibusctl node add n4\n  unibusctl node add n4 --no-wait",
        after_help = "Next: unibusctl node list"
    )]
    Add(NodeArgs),
    /// Creates tokens that let new hosts join the cluster as nodes
    #[command(
        subcommand,
        before_help = "Examples:\n  unibusctl node join-token create --out n4.token",
        after_help = "Next: on the new host: unibus-node join FILE"
    )]
    JoinToken(JoinTokenCommand),
    /// Moves all leaderships off a node, and keeps it from leading until `undrain`
    ///
    /// When the command returns, the node leads no Raft group and can be stopped safely: the other nodes are ready, and
    /// form a majority without it.
    #[command(
        before_help = "Examples:\n  unibusctl node drain n2",
        after_help = "Next: stop the node; after restarting it, run `unibusctl node undrain NODE`"
    )]
    Drain(NodeArgs),
    /// Lets a drained node lead again
    ///
    /// When the command returns, the node has caught up, and you can drain the next node.
    #[command(before_help = "Examples:\n  unibusctl node undrain n2", after_help = "Next: unibusctl node list")]
    Undrain(NodeArgs),
    /// Permanently removes a node from the cluster
    ///
    /// The node hands over its leaderships, leaves every Raft group and is disconnected. The command is refused unless
    /// a majority of the remaining nodes is reachable. The node's id is never used again.
    #[command(before_help = "Examples:\n  unibusctl node remove n3 --yes", after_help = "Next: unibusctl node list")]
    Remove(NodeArgs),
    /// Replaces a running or lost node with a new node that is waiting to join
    ///
    /// The new node first copies the data. In each Raft group it then becomes a voter, and the old node leaves.
    #[command(
        before_help = "Examples:\n  unibusctl node replace n3 --with n4",
        after_help = "Next: unibusctl node list"
    )]
    Replace {
        #[command(flatten)]
        node: NodeArgs,
        /// Name or id of the new node, which must be waiting to join
        #[arg(long, value_name = "NODE")]
        with: String,
    },
}

/// Commands of `node join-token`.
#[derive(Debug, Subcommand)]
pub enum JoinTokenCommand {
    #[allow(missing_docs)]
    Create(JoinTokenArgs),
}

/// Creates a join token, waits for a host to use it, and adds that host as a node
///
/// Run this command on the machine that has the folder written by `unibus-node plan`, because the certificate
/// authorities in that folder must sign the new host's keys. The token works for one host, and only while this command
/// is running. Keep it secret: anybody who has it can join as a node.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl node join-token create --out n4.token
  unibusctl node join-token create --replaces n3 --out n4.token
  unibusctl node join-token create | ssh n4 unibus-node join - --no-run",
    after_help = "Next: on the new host: unibus-node join n4.token"
)]
pub struct JoinTokenArgs {
    /// The folder that `unibus-node plan` wrote
    #[arg(long, value_name = "DIR", default_value = "plan")]
    pub plan: PathBuf,
    /// The new node's name; by default the next free one, such as n4
    #[arg(long)]
    pub name: Option<String>,
    /// The node that the new one replaces; it may be running or lost
    #[arg(long, value_name = "NODE")]
    pub replaces: Option<String>,
    /// Lifetime of the token
    #[arg(long, value_parser = parse::positive_duration, value_name = "DURATION", default_value = "1h")]
    pub expires: Duration,
    /// Output file for the token (mode 0600); by default the token is printed as the first line of standard output
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// The node that a change is about, and whether to wait for its completion.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    /// Name or id of the node
    #[arg(value_name = "NODE")]
    pub which: String,

    /// Return as soon as the change is recorded; the cluster completes it in the background
    #[arg(long)]
    pub no_wait: bool,
}
