//! Arguments and help pages of `group`, `verify` and `config`.

use clap::Subcommand;
use unibus_proto::id::GroupId;

use crate::base::parse;

/// Subcommands of `unibusctl group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Lists the Raft groups with their leader, preferred leader and replication progress
    ///
    /// Each group has a preferred leader. If another node leads the group, leadership moves back automatically once the
    /// preferred node is healthy.
    ///
    /// The `lag` column shows by how many Raft log entries a node is behind in that group. The `log` column shows the
    /// size of the Raft log since the last snapshot.
    #[command(
        before_help = "Examples:\n  unibusctl group list\n  unibusctl group list --json",
        after_help = "Next: unibusctl group transfer GROUP NODE"
    )]
    List,
    /// Moves the leadership of a group to another node
    ///
    /// Publishing continues during the transfer. The chosen node stays leader for ten minutes, provided it is healthy.
    /// After that, leadership returns to the group's preferred leader, which `group list` shows. To make a node give up
    /// the leadership of all its groups, use `node drain`.
    #[command(
        before_help = "Examples:\n  unibusctl group transfer s3 n2\n  unibusctl group transfer meta n1",
        after_help = "Next: unibusctl group list"
    )]
    Transfer {
        /// The Raft group: `meta` for the cluster's metadata, or `s1`, `s2`, ... for the shards that store the rooms
        #[arg(value_parser = parse::group)]
        group: GroupId,
        /// Name or id of the node that should lead the group
        #[arg(value_name = "NODE")]
        which: String,
    },
}

/// Checks that all nodes hold the same data
///
/// For each Raft group, every node computes hashes of its state and of the message files that it has finished writing,
/// at the same position in the Raft log. The hashes are then compared. The exit code is 0 if all nodes agree, 1 if they
/// differ, and 3 if a node did not answer.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  unibusctl verify\n  unibusctl verify --json",
    after_help = "Next: unibusctl status --groups"
)]
pub struct VerifyArgs {}

/// Subcommands of `unibusctl config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Shows the configuration of a node: every setting, its value, and where the value came from
    ///
    /// Command-line flags take precedence over environment variables, which take precedence over the configuration file
    /// and the defaults. For private keys and certificates, only the file paths are shown.
    #[command(
        before_help = "Examples:\n  unibusctl config effective --node n1\n  unibusctl --node n2 config effective --json",
        after_help = "Next: unibus-node check-config FILE, on the node's host"
    )]
    Effective,
}
