//! Arguments and help pages of `grant` and `auth`.

use clap::Subcommand;
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};

use crate::operations::people::grant::RightArg;

/// Subcommands of `unibusctl grant`.
#[derive(Debug, Subcommand)]
pub enum GrantCommand {
    /// Grants rights on all unencrypted rooms whose names match a filter, including rooms created later
    ///
    /// Granting a right again changes nothing. A grant never lets anybody read an encrypted room; only the room's
    /// members can. A `publish` grant lets a user write to an encrypted room only if that room allows guests
    /// (`--guests`).
    #[command(
        before_help = "Examples:
  unibusctl grant add alice publish,subscribe 'agent.*.in'
  unibusctl grant add @member subscribe 'ops.>'",
        after_help = "Next: unibusctl auth can-i --as USER publish SUBJECT"
    )]
    Add(GrantArgs),
    /// Revokes rights that were given with `grant add`; the filter must be exactly the one used in the grant
    ///
    /// Open streams, such as subscriptions, that depend on the revoked rights are closed. The command waits until every
    /// node has confirmed the change. If some nodes do not confirm, the command lists those nodes and exits with code
    /// 3.
    #[command(
        before_help = "Examples:\n  unibusctl grant remove alice publish 'agent.*.in'",
        after_help = "Next: unibusctl grant list"
    )]
    Remove(GrantArgs),
    /// Lists the grants
    #[command(
        before_help = "Examples:\n  unibusctl grant list\n  unibusctl grant list alice --json",
        after_help = "Next: unibusctl grant add USER publish FILTER"
    )]
    List {
        /// List only the grants given to this user, or to the role @member or @admin
        #[arg(value_name = "USER|@ROLE")]
        principal: Option<Principal>,
    },
}

/// A grant to add or remove.
#[derive(Debug, clap::Args)]
pub struct GrantArgs {
    /// The user to whom the grant applies, or @member or @admin for all users with that cluster role
    #[arg(value_name = "USER|@ROLE")]
    pub principal: Principal,
    /// Rights, separated by commas
    #[arg(value_enum, value_delimiter = ',', value_name = "RIGHTS", required = true, num_args = 1)]
    pub rights: Vec<RightArg>,
    /// Filter for the names of the rooms that the grant covers: `*` matches one dot-separated part, as in `ops.*`, and
    /// a final `>` matches one or more parts, as in `ops.>`
    pub filter: SubjectFilter,
}

/// Subcommands of `unibusctl auth`.
#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Tells whether a user has a right on a room, and which rule decides that
    ///
    /// The exit code is 0 for yes and 1 for no. The room does not have to exist. To ask about another user, you need
    /// the cluster's admin role.
    #[command(
        before_help = "Examples:
  unibusctl auth can-i publish agent.scout.in
  unibusctl auth can-i --as alice subscribe ops.dpkg --json",
        after_help = "Next: unibusctl grant add USER RIGHTS FILTER"
    )]
    CanI {
        /// Check the rights of this user instead of your own
        #[arg(long = "as", value_name = "USER")]
        user: Option<Handle>,
        /// The right to check
        #[arg(value_enum)]
        right: RightArg,
        /// Name of the room
        subject: Subject,
    },
}
