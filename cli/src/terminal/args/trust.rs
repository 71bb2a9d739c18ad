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
    Open(TrustOpenArgs),
    #[allow(missing_docs)]
    Root(TrustRootArgs),
    #[allow(missing_docs)]
    Room(TrustRoomArgs),
    #[allow(missing_docs)]
    Show(TrustShowArgs),
}

/// Creates the cluster's root of trust, and begins or completes its access log (admins only)
///
/// The root of trust is the key of a new admin user named `recovery`. The command writes that user's credential bundle,
/// which you must keep offline. The root begins the access log, which is the signed list of all users and their rights.
/// Clients verify keys and rooms against that log. Without it, they use no encrypted or signed room.
///
/// `recovery` also becomes the spare admin: a second admin of every new room that is neither private nor
/// forward-secret. Anybody who has its bundle can read those rooms, including their backups. To turn this off, pass
/// --no-spare-admin.
///
/// In a cluster without a root, the command lists the existing users and rooms, and asks once. It then certifies them,
/// and adds the spare admin to the rooms that you administer. --yes agrees, and therefore trusts what the nodes report.
/// Other devices and services need no step. In a cluster whose root is from 0.4.0 or older, the command begins the log
/// from that root's certificates.
///
/// Any admin whom the log names can repeat the command later, without the root's bundle. It then asks only about the
/// users whom the log lacks, such as one from `unibus-node admin add`. The exit code is 3 if further steps are needed.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl trust init
  unibusctl trust init --no-spare-admin --out /media/stick/recovery.credentials
  unibusctl trust init --replace",
    after_help = "Next: unibusctl user invite HANDLE"
)]
pub struct TrustInitArgs {
    /// Do not make the root a spare admin of rooms. To change this choice later, you must replace the root
    #[arg(long)]
    pub no_spare_admin: bool,
    /// Replace a lost or leaked root: create a new root, revoke the old one, and remove the old one from your rooms.
    /// Users and rooms stay valid. Give the new root to all people and services
    #[arg(long)]
    pub replace: bool,
    /// Output file for the root's credential bundle; by default recovery.credentials, or new-recovery.credentials with
    /// --replace. If an interrupted run has already written a bundle there, that bundle is reused. The directory must
    /// exist
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// Opens a restored or recovered cluster, which serves nobody until then
///
/// The command first collects the changes of access that the cluster has lost, from this machine's journal and from the
/// devices that are trying to sign in. It lists those changes and the users who will have access, and asks once. It then
/// replays the changes, ends all open invitations, and opens the cluster. `unibus-node install` runs this command.
///
/// Run it on the machine on which you administer the cluster, because only that machine's journal brings back new users
/// and rights. The command is safe to repeat. The exit code is 3 if it names steps that remain.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl trust open --plan plan/
  unibusctl trust open --without mallory
  sudo unibusctl trust open --socket /var/lib/unibus/admin.sock",
    after_help = "Next: unibusctl status"
)]
pub struct TrustOpenArgs {
    /// The cluster's plan. Its certificate authority signs the opening, and its root, if it has one, repeats the changes
    /// that you may not make
    #[arg(long, value_name = "DIR", default_value = "plan")]
    pub plan: PathBuf,
    /// Open the cluster through a node's local socket, because the plan is lost. Nothing then signs that changes were
    /// lost, so a device that has seen one needs `room accept-restore` or `trust root FINGERPRINT`
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Ignore the losses of access that this user has signed and only other devices know, as after the theft of an
    /// admin's key. The user keeps access until you revoke it. Repeat the option for more users
    #[arg(long, value_name = "HANDLE")]
    pub without: Vec<Handle>,
}

/// Prints the root of trust that you use or, with a fingerprint, saves that root beside your identity file
///
/// A device whose credentials have no root adopts the cluster's at first use, so you need a fingerprint only after the root
/// was replaced. Get it from an admin, never from a node. If the root is a spare admin, the command offers to add it to the
/// rooms that you administer; --yes accepts the offer. The spare admin can then read those rooms, including their
/// earlier messages.
///
/// If the cluster contradicts the access log that this device has seen, as after a rollback of all disks, the command with
/// a fingerprint makes the device follow the cluster's log.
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
/// and roles that the user has given, schedules, invitations and added users, and says which of them belong to a key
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
/// creator's key and, if you may see them, the room's members. It then asks for confirmation. A later room under the
/// same subject is not covered. Services accept the room without being redeployed,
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
