//! Arguments and help pages of `node`.

use std::path::PathBuf;

use clap::{Subcommand, value_parser};
use unibus_host::input::address;

/// Subcommands of `unibusctl node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Lists the nodes, the state that each should be in (such as voter or draining), and the number of Raft groups in
    /// which the node has reached that state
    ///
    /// Nodes waiting to join are listed last. If a change to the cluster's nodes, such as adding or removing one,
    /// cannot proceed, the reason is printed on standard error.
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
    /// The new node copies the cluster's data and then becomes a voting member of the Raft groups. `unibus-node install`
    /// runs this command for each new host in cluster.toml.
    #[command(
        before_help = "Examples:\n  unibusctl node add n4\n  unibusctl node add n4 --no-wait",
        after_help = "Next: unibusctl node list"
    )]
    Add(NodeArgs),
    /// Prepares a node for maintenance: moves the leadership of its Raft groups to other nodes, and prevents the node
    /// from becoming a leader until you run `node undrain`
    ///
    /// When the command returns, the node leads no Raft group and can be stopped safely: the other nodes are ready, and
    /// form a majority without it.
    #[command(
        before_help = "Examples:\n  unibusctl node drain n2",
        after_help = "Next: stop the node; after restarting it, run `unibusctl node undrain NODE`"
    )]
    Drain(NodeArgs),
    /// Allows a drained node to lead Raft groups again
    ///
    /// The command waits until the node has caught up with the rest of the cluster. During a rolling restart, it is
    /// then safe to drain the next node.
    #[command(before_help = "Examples:\n  unibusctl node undrain n2", after_help = "Next: unibusctl node list")]
    Undrain(NodeArgs),
    #[allow(missing_docs)]
    Move(NodeMoveArgs),
    #[allow(missing_docs)]
    Spares(NodeSparesArgs),
    /// Permanently removes a node from the cluster
    ///
    /// The node transfers the leadership of its Raft groups to other nodes, leaves every group and is disconnected. The
    /// command is refused unless a majority of the remaining nodes is reachable, and each credential bundle knows one of
    /// them. The node's id is never used again.
    #[command(before_help = "Examples:\n  unibusctl node remove n3 --yes", after_help = "Next: unibusctl node list")]
    Remove {
        #[command(flatten)]
        node: NodeArgs,
        /// Remove the node even if a credential bundle knows no other node. Unless that bundle has the name of a load
        /// balancer, no program can start with it until you run `service refresh`
        #[arg(long)]
        force: bool,
    },
    /// Replaces a node, whether it is still running or has failed permanently, with a new node that is waiting to join
    ///
    /// The new node first copies the cluster's data. Then, in each Raft group, the new node becomes a voting member and
    /// the old node is removed.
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

/// Records the new addresses of a node in the cluster
///
/// `unibus-node install` runs this command when a host in cluster.toml has changed. The node must already answer at the
/// new address, with a certificate for it. The command is safe to repeat.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("change").required(true).multiple(true),
    before_help = "Examples:
  unibusctl node move n3 --host 10.0.0.9",
    after_help = "Next: unibusctl status"
)]
pub struct NodeMoveArgs {
    /// Name or id of the node
    #[arg(value_name = "NODE")]
    pub which: String,
    /// New DNS name or IP address of the node. The other nodes use it too, unless the node has a separate peer host
    #[arg(long, value_parser = address::host, group = "change")]
    pub host: Option<String>,
    /// New DNS name or IP address at which the other nodes reach the node, if it differs from --host
    #[arg(long, value_name = "HOST", value_parser = address::host, group = "change")]
    pub peer_host: Option<String>,
    /// New TCP port at which clients reach the node
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..), group = "change")]
    pub client_port: Option<u16>,
    /// New UDP port at which the other nodes reach the node
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..), group = "change")]
    pub peer_port: Option<u16>,
}

/// Registers spare identities, with which a node rejoins the cluster by itself after losing its disk
///
/// `unibus-node install` creates and registers spares by itself. Use this command to withdraw them after a leak, and to
/// turn healing on again afterwards. It prints the number of unused spares of each node, and is safe to repeat.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  unibusctl node spares --plan plan/\n  unibusctl node spares --newest 0",
    after_help = "Next: unibusctl node list"
)]
pub struct NodeSparesArgs {
    /// The folder created by `unibus-node plan`, which lists the spares
    #[arg(long, value_name = "DIR", default_value = "plan")]
    pub plan: PathBuf,
    /// Register only the newest N spares of each node, and permanently withdraw the others, for example after a bundle
    /// has leaked. With 0, nodes can no longer rejoin by themselves, and --plan is not needed
    #[arg(long, value_name = "N")]
    pub newest: Option<usize>,
}

/// Arguments of the commands that change one node: the node, and whether to wait until the change is complete.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    /// Name or id of the node
    #[arg(value_name = "NODE")]
    pub which: String,

    /// Exit as soon as the cluster has accepted the change, without waiting for it to finish; the cluster completes the
    /// change in the background
    #[arg(long)]
    pub no_wait: bool,
}
