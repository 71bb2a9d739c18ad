//! `export` and `apply`.

use std::fmt;
use std::path::PathBuf;

use clap::ValueEnum;
use unibus_proto::id::Handle;

/// Updates users, grants, rooms, members and your consumers to match a file
///
/// Prints each change (+ adds, ~ changes, - removes) and makes only what differs, so it can run every minute. What the
/// file does not mention stays; so does what it leaves out of a list, unless --remove names that kind. A revoked
/// user stays revoked unless --reinstate names the user. Exit code 3 if something cannot be done, with the reason.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl export > org.toml
  unibusctl apply org.toml --dry-run
  unibusctl apply org.toml --remove members,grants",
    after_help = "Next: unibusctl audit tail"
)]
pub struct ApplyArgs {
    /// The file, as `export` prints it; `-` reads standard input
    pub file: PathBuf,
    /// Only print what would be changed
    #[arg(long)]
    pub dry_run: bool,
    /// Also remove objects of these kinds if the file does not list them
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KINDS")]
    pub remove: Vec<Removal>,
    /// Give these revoked users their access back, if the file lists them without `revoked = true`
    #[arg(long, value_delimiter = ',', value_name = "USERS")]
    pub reinstate: Vec<Handle>,
}

/// Things that `apply` removes only when told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Removal {
    /// Users, who are revoked
    Users,
    /// Grants
    Grants,
    /// Rooms with all their messages
    Rooms,
    /// Members of rooms
    Members,
    /// Your consumers
    Consumers,
    /// Messages that a shorter retention drops
    Messages,
}

impl fmt::Display for Removal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}
