//! Arguments and help pages of `user`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::id::Handle;
use unibus_proto::subject::SubjectFilter;

use super::{InvitationCommand, InviteArgs};
use crate::operations::people::user::RoleArg;

/// Subcommands of `unibusctl user`.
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
        /// Maximum number of users to list; by default all are listed
        #[arg(long, value_name = "USERS")]
        limit: Option<usize>,
    },
    /// Shows a user: role, status, key fingerprint
    #[command(
        visible_alias = "get",
        before_help = "Examples:\n  unibusctl user info bob",
        after_help = "Next: unibusctl user role HANDLE admin"
    )]
    Info {
        /// Name of the user
        handle: Handle,
    },
    /// Changes a user's role in the cluster
    #[command(before_help = "Examples:\n  unibusctl user role bob admin", after_help = "Next: unibusctl user list")]
    Role {
        /// Name of the user
        handle: Handle,
        /// The new role
        #[arg(value_enum)]
        role: RoleArg,
    },
    /// Revokes a user's access to the cluster, and closes their open streams, such as subscriptions
    ///
    /// The command also lists the rooms, schedules and consumers that depend on the user, including rooms that you
    /// cannot read.
    #[command(
        before_help = "Examples:\n  unibusctl user revoke bob --dry-run\n  unibusctl user revoke bob --yes",
        after_help = "Next: unibusctl user hand-over HANDLE --to SUCCESSOR; to undo this, run `unibusctl user reinstate HANDLE`"
    )]
    Revoke {
        /// Name of the user
        handle: Handle,
        /// Only list the user's rooms, schedules and consumers, without revoking the user
        #[arg(long)]
        dry_run: bool,
    },
    #[allow(missing_docs)]
    HandOver(HandOverArgs),
    /// Gives a revoked user access again
    ///
    /// The user's schedules resume. In the encrypted rooms of which you are a member, your device sends the user the
    /// decryption keys that they missed while revoked. The command lists the user's other encrypted rooms, where a
    /// member must run `room member share`.
    ///
    /// The user keeps their existing key, so anybody who has the user's identity file can sign in again. If that file
    /// was stolen, use `user rekey` instead, which gives the user a new key.
    #[command(before_help = "Examples:\n  unibusctl user reinstate bob", after_help = "Next: unibusctl user list")]
    Reinstate {
        /// Name of the user
        handle: Handle,
    },
    #[allow(missing_docs)]
    Rekey(RekeyArgs),
    /// Restores a user's room roles and decryption keys after `user rekey`, in all rooms of which you are an admin
    ///
    /// You do not need the cluster's admin role, and the command is safe to repeat. If the user still has to be
    /// readmitted to other rooms, the command lists those rooms with their admins and exits with code 3.
    #[command(
        before_help = "Examples:\n  unibusctl user readmit bob --key bob.pub",
        after_help = "Next: ask the user to run `unibusctl schedule resume`"
    )]
    Readmit {
        /// Name of the user
        handle: Handle,
        /// The user's new public key file. Make sure that it comes from that user
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
}

/// Gives a user a new key, after the old one was lost or stolen
///
/// First ask the user to run `unibusctl identity new` and send you the new public key file. This command then
/// replaces the user's key, and signs the change with your device's key. All of the user's old devices permanently
/// lose access. If the user was revoked, they regain access with the new key.
///
/// After the key is replaced, the user cannot read an encrypted room until an admin of that room readmits them (see
/// `user readmit`), and the user's schedules are suspended. With --readmit or --identity, the command is safe to
/// repeat, and exits with code 3 if the user still has to be readmitted to some rooms.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl user rekey bob --key bob.pub --readmit --yes
  unibusctl user rekey alice --identity alice.identity     # as the spare admin, for yourself",
    after_help = "Next: unibusctl user readmit HANDLE --key FILE, by the admins of the user's other rooms"
)]
pub struct RekeyArgs {
    /// Name of the user
    pub handle: Handle,
    /// The user's new public key file: HANDLE.pub, written by `identity new`
    #[arg(long, value_name = "FILE", required_unless_present_any = ["identity", "dry_run"])]
    pub key: Option<PathBuf>,
    /// The user's new identity file, instead of --key. This option implies --readmit. It also resumes the user's
    /// schedules with the new identity, and saves your root of trust beside the identity file
    #[arg(long, value_name = "FILE", conflicts_with = "key")]
    pub identity: Option<PathBuf>,
    /// Also restore the user's room roles and decryption keys, in all rooms of which you are an admin
    #[arg(long)]
    pub readmit: bool,
    /// Only list the user's rooms, schedules and consumers, without changing the key
    #[arg(long)]
    pub dry_run: bool,
}

/// Hands a user's rooms, schedules and consumers to a successor
///
/// The command applies to the rooms in which the user is an admin, or has schedules or consumers. Run it as another
/// admin of those rooms, or as the spare admin (see `trust init`). The successor gets the user's role and consumers,
/// and can read all messages from the time when the user was a member. Your device signs the schedules again, so their
/// messages are published under your name.
///
/// The command is safe to repeat. If some rooms could not be handed over, it lists them with their admins and exits
/// with code 3.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl user hand-over bob --to carol
  unibusctl user hand-over bob --to dave --room 'billing.>' --dry-run",
    after_help = "Next: unibusctl status"
)]
pub struct HandOverArgs {
    /// Name of the user who is leaving
    pub handle: Handle,
    /// Name of the user who takes over
    #[arg(long, value_name = "USER")]
    pub to: Handle,
    /// Hand over only the rooms that match this filter
    #[arg(long, value_name = "FILTER")]
    pub room: Option<SubjectFilter>,
    /// Let the successor read all messages of a room if it has unfinished jobs from a time when the leaving user was
    /// not a member. Without this option, such a room is not handed over
    #[arg(long)]
    pub all_history: bool,
    /// Only list the rooms, schedules and consumers, without handing them over
    #[arg(long)]
    pub dry_run: bool,
}

/// Adds a user, who can then sign in
///
/// Adding the same user with the same key again succeeds and changes nothing. If a user with this name already exists
/// with a different key, or with a role other than the one given by --role, the command fails and the existing user is
/// unchanged.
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
