//! `service`.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::RoomRole;

use super::room::RoomRoleArg;

/// Commands of `service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    #[allow(missing_docs)]
    New(ServiceNewArgs),
}

/// Creates a user for a service, adds it to rooms, and writes its credential bundle
///
/// The bundle is one line of text with the service's secret identity, the cluster's certificate authority and node
/// addresses, and the trust file of the service's rooms. A program that has the line in UNIBUS_CREDENTIALS needs no
/// profile and no disk. UNIBUS_CREDENTIALS_FILE may name a file with the line instead, and UNIBUS_CREDENTIALS_COMMAND a
/// command that prints it. All replicas of the service can use the same bundle.
///
/// You need the cluster's admin role, and must be an admin of each room. If the file is already the bundle of this
/// service, the command keeps it and only adds the rooms that are missing, so you can run it again after an
/// interruption.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl service new billing --room jobs.invoices
  unibusctl service new archive --room ops.log:reader --out /etc/credstore/unibus
  unibusctl service new billing --room jobs.invoices --out - | pass insert -m unibus/billing",
    after_help = "Next: UNIBUS_CREDENTIALS_FILE=NAME.credentials unibusctl whoami"
)]
pub struct ServiceNewArgs {
    /// The service's user name: 1 to 64 characters from a-z 0-9 . _ -, starting with a letter or digit
    pub name: Handle,
    /// Add the service to this room. ROLE is reader, member (the default) or admin. Repeat the option for more rooms
    #[arg(long = "room", value_name = "SUBJECT[:ROLE]", value_parser = membership)]
    pub rooms: Vec<Membership>,
    /// Output file for the bundle (mode 0600), or `-` for standard output; by default NAME.credentials. An existing
    /// file is never overwritten
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// A room and a role in it.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The room.
    pub subject: Subject,
    /// The role.
    pub role: RoomRole,
}

pub(super) fn membership(text: &str) -> Result<Membership, String> {
    let (subject, role) = text.split_once(':').unwrap_or((text, "member"));
    let role = RoomRoleArg::from_str(role, false)
        .map_err(|_| format!("found the role {role:?}, expected reader, member or admin"))?;
    Ok(Membership { subject: subject.parse().map_err(|why| format!("{why}"))?, role: role.into() })
}
