//! `group`, `verify` and `config`.

use clap::Subcommand;
use unibus_proto::id::GroupId;

use crate::parse;

/// Commands of `group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Lists the Raft groups: leader, preferred leader, and progress of the members
    ///
    /// A group whose leader is not the preferred node returns to it automatically once that node is healthy. lag
    /// counts entries; log is the size of the log since the last snapshot.
    #[command(
        before_help = "Examples:\n  unibusctl group list\n  unibusctl group list --json",
        after_help = "Next: unibusctl group transfer GROUP NODE"
    )]
    List,
    /// Moves the leadership of a group to another node
    ///
    /// Publishing continues meanwhile. The group stays there for ten minutes while the node is healthy, then it
    /// returns to the preferred node. To empty a node, drain it.
    #[command(
        before_help = "Examples:\n  unibusctl group transfer s3 n2\n  unibusctl group transfer meta n1",
        after_help = "Next: unibusctl group list"
    )]
    Transfer {
        /// The group: meta, s1, s2, ...
        #[arg(value_parser = parse::group)]
        group: GroupId,
        /// The node: name or id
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
    /// Flags override the environment, the environment overrides the file, and the file the defaults. Keys and
    /// certificates are shown as paths.
    #[command(
        before_help = "Examples:\n  unibusctl config effective --node n1\n  unibusctl --node n2 config effective --json",
        after_help = "Next: unibus-node check-config FILE, on the host of the node"
    )]
    Effective,
}
