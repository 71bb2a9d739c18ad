//! `group`, `verify` and `config`.

use clap::Subcommand;
use unibus_proto::id::GroupId;

use crate::parse;

/// Commands of `group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Lists the Raft groups with their leader, preferred leader and replication progress
    ///
    /// Each group has a preferred leader. If another node leads the group, leadership moves back automatically once the
    /// preferred node is healthy.
    ///
    /// The `lag` column shows how many log entries a member is behind. The `log` column shows the size of the Raft log
    /// since the last snapshot.
    #[command(
        before_help = "Examples:\n  unibusctl group list\n  unibusctl group list --json",
        after_help = "Next: unibusctl group transfer GROUP NODE"
    )]
    List,
    /// Moves the leadership of a group to another node
    ///
    /// Publishing continues during the transfer. The node stays leader for ten minutes, provided it is healthy; then
    /// leadership moves back to the preferred node. To move all leaderships off a node, use `node drain`.
    #[command(
        before_help = "Examples:\n  unibusctl group transfer s3 n2\n  unibusctl group transfer meta n1",
        after_help = "Next: unibusctl group list"
    )]
    Transfer {
        /// The group: meta, s1, s2, ...
        #[arg(value_parser = parse::group)]
        group: GroupId,
        /// Name or id of the node that should lead the group
        #[arg(value_name = "NODE")]
        which: String,
    },
}

/// Checks that all nodes hold the same data
///
/// For each Raft group, the nodes compare the hashes of their state and of their completed message files at the same
/// log index. Exit codes: 0 all are equal, 1 something differs, 3 a node did not answer.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  unibusctl verify\n  unibusctl verify --json",
    after_help = "Next: unibusctl status --groups"
)]
pub struct VerifyArgs {}

/// Commands of `config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Shows the configuration of a node: every key, its value, and the source of the value
    ///
    /// The order of precedence is: flags, environment, configuration file, defaults. Keys and certificates are shown as
    /// paths.
    #[command(
        before_help = "Examples:\n  unibusctl config effective --node n1\n  unibusctl --node n2 config effective --json",
        after_help = "Next: unibus-node check-config FILE, on the node's host"
    )]
    Effective,
}
