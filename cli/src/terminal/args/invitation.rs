//! Arguments and help pages of `user invite`, `user invitation` and `join`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use unibus_proto::id::Handle;

use crate::base::parse;
use crate::operations::people::invitation::EXPIRES_DEFAULT;
use crate::operations::people::{Membership, membership};

/// Invites a new user: prints a token with which they join the cluster and the given rooms
///
/// The token works once, and you do not have to be online when it is used. Until it is used, anybody who has the token
/// can become this user, so send it privately. Inviting the same user name again cancels the earlier token.
///
/// You need the cluster's admin role, and must be an admin of each room given with --room.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl user invite bob --room team.chat
  unibusctl user invite carol --room team.chat --room ops.alerts:reader --expires 1h > carol.invitation",
    after_help = "Next: the invited person runs `unibusctl join` and pastes the token"
)]
pub struct InviteArgs {
    /// The new user's name: 1 to 64 characters from a-z 0-9 . _ -, starting with a letter or digit
    pub handle: Handle,
    /// Make the user a member of this room. ROLE is reader, member (the default) or admin. Repeat the option for more
    /// rooms
    #[arg(long = "room", value_name = "SUBJECT[:ROLE]", value_parser = membership)]
    pub rooms: Vec<Membership>,
    /// Time for which the token is valid; at most 30d
    #[arg(long, value_name = "DURATION", default_value = EXPIRES_DEFAULT, value_parser = parse::positive_duration)]
    pub expires: Duration,
    /// Has no effect
    #[arg(long, hide = true)]
    pub new_clients_only: bool,
}

/// Subcommands of `unibusctl user invitation`.
#[derive(Debug, Subcommand)]
pub enum InvitationCommand {
    /// Lists the invitations: open, expired and used
    #[command(
        before_help = "Examples:\n  unibusctl user invitation list",
        after_help = "Next: unibusctl user invitation withdraw HANDLE"
    )]
    List,
    /// Cancels an unused invitation, or deletes an expired one
    #[command(
        before_help = "Examples:\n  unibusctl user invitation withdraw bob",
        after_help = "Next: unibusctl user invitation list"
    )]
    Withdraw {
        /// Name of the invited user
        handle: Handle,
    },
}

/// Makes you a user with an invitation, and creates your identity file and profile
///
/// The command reads the invitation token that an admin has created with `unibusctl user invite`. Your keys are
/// generated on this machine and never leave it. If the command is interrupted, run it again on the same machine with
/// the same token.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl join                   # asks for the token
  unibusctl join < bob.invitation
  unibusctl join bob.invitation --name work",
    after_help = "Next: unibusctl room list"
)]
pub struct JoinArgs {
    /// File that contains the invitation token; by default the token is read from standard input. You cannot pass the
    /// token itself as an argument, because other users of this machine can see arguments
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Name of the new profile; by default your user name
    #[arg(long, value_name = "NAME", value_parser = parse::profile_name)]
    pub name: Option<String>,
}
