//! Arguments and help pages of `service`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::id::Handle;
use unibus_proto::subject::SubjectFilter;

use crate::operations::people::{Membership, membership};

/// Subcommands of `unibusctl service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    #[allow(missing_docs)]
    New(ServiceNewArgs),
    #[allow(missing_docs)]
    Rotate(ServiceRotateArgs),
    #[allow(missing_docs)]
    Refresh(ServiceRefreshArgs),
}

/// Creates a user for a service, adds it to rooms, and writes its credential bundle
///
/// The credential bundle is one line of text. It contains the service's secret identity, the cluster's certificate
/// authority and node addresses, and your root of trust (see `trust init`). Its size does not depend on the service's
/// rooms. A program that has this line in the environment variable UNIBUS_CREDENTIALS needs no profile and no disk.
/// Alternatively, set UNIBUS_CREDENTIALS_FILE to a file that contains the line, or UNIBUS_CREDENTIALS_COMMAND to a
/// command that prints it. All replicas of the service can use the same bundle.
///
/// You need the cluster's admin role, and must be an admin of each room given with --room. If the output file already
/// holds this service's bundle, the command keeps the bundle and only adds the service to the missing rooms. You can
/// therefore run the command again after an interruption.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl service new billing --new-room jobs.invoices --keeper billing.keeper
  unibusctl service new archive --room ops.log:reader --out /etc/credstore/unibus
  unibusctl service new billing --room jobs.invoices --out - | pass insert -m unibus/billing",
    after_help = "Next: UNIBUS_CREDENTIALS_FILE=NAME.credentials unibusctl whoami"
)]
pub struct ServiceNewArgs {
    /// The service's user name: 1 to 64 characters from a-z 0-9 . _ -, starting with a letter or digit
    pub name: Handle,
    /// Add the service to this room. ROLE is reader, member (the default) or admin. Repeat the option for more
    /// rooms. If the room's creator is not entitled to it, the command shows its members, asks, and certifies the room
    #[arg(long = "room", value_name = "SUBJECT[:ROLE]", value_parser = membership)]
    pub rooms: Vec<Membership>,
    /// Like --room, but first create the room unless it exists. It is encrypted, and later members can read its
    /// earlier messages. An existing room is refused if it is plaintext, or if its creator is not entitled to it
    #[arg(long = "new-room", value_name = "SUBJECT[:ROLE]", value_parser = membership)]
    pub new_rooms: Vec<Membership>,
    /// Output file for the bundle (mode 0600), or `-` for standard output; by default NAME.credentials. An existing
    /// file is never overwritten
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Write the service's user key to this separate file, called the keeper (mode 0600), and leave the key out of the
    /// bundle. Never deploy the keeper. `service rotate` needs it to replace the bundle without downtime
    #[arg(long, value_name = "FILE")]
    pub keeper: Option<PathBuf>,
    /// Allow the service to create rooms that match this filter. Other services then accept those rooms.
    /// Repeat the option for more filters
    #[arg(long, value_name = "FILTER")]
    pub creates: Vec<SubjectFilter>,
}

/// Replaces the secret credentials of a service or an agent
///
/// The service remains the same user, and keeps its rooms, consumers, waiting jobs, message ids and schedules. If you
/// have the service's keeper file (see `service new --keeper`), the old and the new bundle both work until you run the
/// command again with --finish. Until then, repeating the command writes the same new secret.
///
/// If the keeper file does not exist, the command creates it and replaces the user's key. The old bundle and any
/// earlier keeper then stop working immediately. For this you need the cluster's admin role, and an admin of each of
/// the service's rooms must readmit the service.
///
/// If further steps are needed, the command lists each step and the user who can take it, and exits with code 3.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl service rotate billing --keeper billing.keeper
  unibusctl service rotate billing --keeper billing.keeper --finish
  unibusctl service rotate billing --keeper billing.keeper --leaked",
    after_help = "Next: unibusctl device list NAME"
)]
pub struct ServiceRotateArgs {
    /// The user name of the service or agent
    pub name: Handle,
    /// The keeper file, which holds the service's user key; by default NAME.keeper
    #[arg(long, value_name = "FILE")]
    pub keeper: Option<PathBuf>,
    /// Output file for the bundle (mode 0600), or `-` for standard output; by default NAME.credentials, or the identity
    /// file of the profile NAME. An existing file is overwritten only if it holds an earlier secret of the same user
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Revoke all earlier bundles immediately, because one has leaked. Also list the user's schedules and changes to
    /// rooms, which a thief may have made
    #[arg(long)]
    pub leaked: bool,
    /// Finish the rotation by disabling the old bundle, once the new one is deployed everywhere. Give the same --out as
    /// in the first run
    #[arg(long, conflicts_with = "leaked")]
    pub finish: bool,
}

/// Updates credential bundles with the current node addresses, certificate authorities, root of trust and latest change of access
///
/// The secrets in the bundles do not change. The new values come from your own profile and from the cluster. Each file
/// is replaced atomically. A file that cannot be updated is left unchanged; if other files were updated, the exit code
/// is then 3.
///
/// A bundle of an earlier release loses its pins of rooms and users. If only such a pin has let the service use a room,
/// the command asks to certify the room, and otherwise keeps that pin.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl service refresh billing.credentials archive.credentials",
    after_help = "Next: UNIBUS_CREDENTIALS_FILE=FILE unibusctl whoami"
)]
pub struct ServiceRefreshArgs {
    /// The credential bundles or keeper files to update
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
}
