//! Arguments and help pages of `trust`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_host::files::Root;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;

/// Subcommands of `unibusctl trust`.
#[derive(Debug, Subcommand)]
pub enum TrustCommand {
    #[allow(missing_docs)]
    Init(TrustInitArgs),
    #[allow(missing_docs)]
    Root(TrustRootArgs),
    #[allow(missing_docs)]
    Room(TrustRoomArgs),
    #[allow(missing_docs)]
    Show(TrustShowArgs),
}

/// Creates the cluster's root of trust, and certifies the users who lack a certificate (admins only)
///
/// The root of trust is the key of a new admin user named `recovery`. The command writes that user's credential bundle,
/// which you must keep offline. Clients use the root to verify other users' keys, and who created each room. Without a
/// root, they use no encrypted or signed room.
///
/// `recovery` also becomes the spare admin: a second admin of every new room that is neither private nor
/// forward-secret. Anybody who has its bundle can read those rooms, including their backups. To turn this off, pass
/// --no-spare-admin.
///
/// In a cluster without a root, the command lists the existing users and rooms, and asks once. It then certifies them,
/// and adds the spare admin to the rooms that you administer. --yes agrees, and therefore trusts what the nodes report.
/// Other devices and services need no step. Any certified admin can repeat the command later, without the root's bundle.
/// It then asks only about what lacks a certificate. The exit code is 3 if further steps are needed.
///
/// The command also signs the end of each key, device or right that a user has lost, if the command that took it away
/// could not. It first lists the users and rooms that depend on that key, and asks whether to certify them again. A
/// thief may have added them, so --yes confirms that only for a user whom --user names.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl trust init
  unibusctl trust init --no-spare-admin --out /media/stick/recovery.credentials
  unibusctl trust init --user bob
  unibusctl trust init --replace",
    after_help = "Next: unibusctl user invite HANDLE"
)]
pub struct TrustInitArgs {
    /// Do not make the root a spare admin of rooms. To change this choice later, you must replace the root
    #[arg(long)]
    pub no_spare_admin: bool,
    /// Replace a lost or leaked root: create a new root, revoke the old one, and remove the old one from your rooms.
    /// You must then give the new root to all people and services
    #[arg(long)]
    pub replace: bool,
    /// Output file for the root's credential bundle; by default recovery.credentials, or new-recovery.credentials with
    /// --replace. If an interrupted run has already written a bundle there, that bundle is reused. The directory must
    /// exist
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Certify only this user, end only this user's lost keys, and leave other rooms as they are. Repeat the option for more users
    #[arg(long = "user", value_name = "HANDLE")]
    pub users: Vec<Handle>,
}

/// Prints the root of trust that you use or, with a fingerprint, saves that root beside your identity file
///
/// A device whose credentials have no root adopts the cluster's at first use, so you need a fingerprint only after the root
/// was replaced. Get it from an admin, never from a node. If the root is a spare admin, the command offers to add it to the
/// rooms that you administer; --yes accepts the offer. The spare admin can then read those rooms, including their
/// earlier messages.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl trust root
  unibusctl trust root 01c47f5f09449747bc6c4e7226444a81f25fb38d6f8dc1534815038324d4e049",
    after_help = "Next: unibusctl whoami"
)]
pub struct TrustRootArgs {
    /// The root's fingerprint, 64 hexadecimal digits
    pub fingerprint: Option<Root>,
    /// Replace the root that you trust with this one, and remove the old root from the rooms that you administer
    #[arg(long, requires = "fingerprint")]
    pub replace: bool,
}

/// Lists the keys that decrypt an encrypted room, or what a user's keys hold and have signed
///
/// With a room, the command lists every device, keeper, root and invitation for which a new message or value is encrypted,
/// your own key backup, and the members who are given no keys. With --user, it lists that user's memberships, the members
/// and roles that the user has given, schedules, invitations and certificates, and says which of them belong to a key
/// that has ended. Without either, it lists your own.
///
/// Your device computes both answers from signed data, so a node can neither add a reader nor hide one. The list for a user
/// covers the rooms that you can read. The exit code is 3 if some of them could not be examined.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  unibusctl trust show billing.cards\n  unibusctl trust show --user bob",
    after_help = "Next: unibusctl room member list SUBJECT"
)]
pub struct TrustShowArgs {
    /// Name of an encrypted room
    pub subject: Option<Subject>,
    /// List what this user's keys hold and have signed
    #[arg(long, value_name = "HANDLE", conflicts_with = "subject")]
    pub user: Option<Handle>,
}

/// Certifies rooms, so that services and agents accept them no matter who created them (admins only)
///
/// Use this command if a room's creator was revoked or has a new key. The command shows each room's creator, the
/// creator's key and, if you may see them, the room's members. It then asks for confirmation. Each certificate covers
/// only one room, and is valid until the root of trust is replaced. Services accept the room without being redeployed,
/// also in place of an earlier room of that name which their bundles pin.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  unibusctl trust room billing.cards billing.refunds",
    after_help = "Next: unibusctl status"
)]
pub struct TrustRoomArgs {
    /// Names of the rooms to certify
    #[arg(required = true, value_name = "SUBJECT")]
    pub subjects: Vec<Subject>,
}
