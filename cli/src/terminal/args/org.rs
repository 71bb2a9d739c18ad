//! Arguments and help pages of `export` and `apply`.

use std::path::PathBuf;

use unibus_proto::id::Handle;

use crate::operations::org::Removal;

/// Updates users, grants, rooms, members, schedules and your consumers to match a file
///
/// The command compares the file with the cluster, applies only the differences, and prints each change (+ added, ~
/// changed, - removed). It is safe to run repeatedly.
///
/// By default, objects that exist in the cluster but are not in the file are kept. To remove them, name the kinds of
/// object with --remove, such as `--remove users,grants`. With --remove, an empty table such as `members = {}` removes
/// all objects of that kind, whereas a missing table removes none.
///
/// A setting that the file omits keeps its current value, or gets its default in a new user, room or consumer. To
/// remove a limit, set it explicitly, as in `retain_age = "none"`.
///
/// A user whose access was revoked stays revoked, even if the file lists the user as active, unless you name the user
/// with --reinstate. If the file is invalid, nothing is changed. If the cluster refuses one change, the command still
/// makes the other changes, prints the reason and exits with code 3. The same holds for `revoked = true` without
/// `--remove users`, and for settings that would delete messages without `--remove messages`.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl export > org.toml
  unibusctl apply org.toml --dry-run
  unibusctl apply org.toml --remove members,grants",
    after_help = "Next: unibusctl audit tail"
)]
pub struct ApplyArgs {
    /// A TOML file in the format that `unibusctl export` prints, of at most 64 MiB; `-` reads standard input
    pub file: PathBuf,
    /// Only print what would be changed and what would be refused. The exit code is the one that a real run would have
    #[arg(long)]
    pub dry_run: bool,
    /// Apply the changes only if they are still exactly those of an earlier --dry-run, which printed this id
    #[arg(long, value_name = "ID", conflicts_with = "dry_run")]
    pub plan: Option<String>,
    /// Also remove objects of these kinds if the file does not list them
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KINDS")]
    pub remove: Vec<Removal>,
    /// Restore the access of these revoked users, if the file lists them without `revoked = true`
    #[arg(long, value_delimiter = ',', value_name = "USERS")]
    pub reinstate: Vec<Handle>,
}
