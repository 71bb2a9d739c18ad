//! `user`.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use unibus_proto::id::Handle;
use unibus_proto::v1::UserRole;

use super::{InvitationCommand, InviteArgs};

/// Commands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    #[allow(missing_docs)]
    Add(UserAddArgs),
    #[allow(missing_docs)]
    Invite(InviteArgs),
    /// Lists and withdraws invitations
    #[command(
        subcommand,
        before_help = "Examples:\n  unibusctl user invitation list\n  unibusctl user invitation withdraw bob",
        after_help = "Next: unibusctl user list"
    )]
    Invitation(InvitationCommand),
    /// Lists the users
    #[command(
        before_help = "Examples:\n  unibusctl user list\n  unibusctl user list --json",
        after_help = "Next: unibusctl user info HANDLE"
    )]
    List {
        /// Maximum number of users to list
        #[arg(long, default_value_t = 1000, value_name = "USERS")]
        limit: u32,
    },
    /// Shows a user: role, status, key fingerprint
    #[command(
        visible_alias = "get",
        before_help = "Examples:\n  unibusctl user info bob",
        after_help = "Next: unibusctl user role HANDLE admin"
    )]
    Info {
        /// The user
        handle: Handle,
    },
    /// Changes a user's role in the cluster
    #[command(before_help = "Examples:\n  unibusctl user role bob admin", after_help = "Next: unibusctl user list")]
    Role {
        /// The user
        handle: Handle,
        /// The new role
        #[arg(value_enum)]
        role: RoleArg,
    },
    /// Revokes a user's access to the cluster, and closes their open streams, such as subscriptions
    #[command(
        before_help = "Examples:\n  unibusctl user revoke bob --yes",
        after_help = "Next: to undo this, run `unibusctl user reinstate HANDLE`"
    )]
    Revoke {
        /// The user
        handle: Handle,
    },
    /// Gives a revoked user access again
    ///
    /// The user keeps their existing key, so anybody who has the user's identity file can sign in again. If that file
    /// was stolen, use `user rekey` instead, which gives the user a new key.
    #[command(before_help = "Examples:\n  unibusctl user reinstate bob", after_help = "Next: unibusctl user list")]
    Reinstate {
        /// The user
        handle: Handle,
    },
    /// Gives a user a new key, after the old one was lost or stolen
    ///
    /// First ask the user to run `unibusctl identity new` and send you the new public key file. This command then
    /// replaces the user's key, and signs the change with your device's key. All of the user's old devices permanently
    /// lose access. If the user was revoked, they regain access with the new key.
    ///
    /// After the key is replaced, the user cannot read an encrypted room until an admin of that room removes the user
    /// from the room and adds them again.
    #[command(
        before_help = "Examples:\n  unibusctl user rekey bob --key bob.pub --yes",
        after_help = "Next: unibusctl device verify ID USER, with the id that `unibusctl whoami` prints on the \
                      user's new machine"
    )]
    Rekey {
        /// The user
        handle: Handle,
        /// The user's new public key file: HANDLE.pub, written by `identity new`
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
}

/// Adds a user, who can then sign in
///
/// Adding the same user with the same key again succeeds and changes nothing. If a user with this name already exists
/// with a different key, or with another role than --role names, the command fails and the existing user is unchanged.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl user add bob --key bob.pub
  unibusctl user add carol --key carol.pub --role admin",
    after_help = "Next: unibusctl room member add SUBJECT USER --role reader"
)]
pub struct UserAddArgs {
    /// The user's name in this cluster
    pub handle: Handle,
    /// The user's public key file: HANDLE.pub, written by `identity new`
    #[arg(long, value_name = "FILE", required_unless_present = "sign_pub")]
    pub key: Option<PathBuf>,
    /// The user's public Ed25519 key as 64 hexadecimal digits, as unibus 0.9 shows it; instead of --key
    #[arg(long, value_name = "HEX", conflicts_with = "key")]
    pub sign_pub: Option<String>,
    /// The user's cluster-wide role. No role, not even `admin`, by itself allows the user to read a room [default:
    /// member]
    #[arg(long, value_enum)]
    pub role: Option<RoleArg>,
}

/// A role in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RoleArg {
    /// May create rooms, and use the rooms of which they are a member
    Member,
    /// May do everything that `member` may, and also manage users and nodes
    Admin,
}

impl From<RoleArg> for UserRole {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Member => Self::Member,
            RoleArg::Admin => Self::Admin,
        }
    }
}
