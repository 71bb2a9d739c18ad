//! `backup`.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::subject::Subject;

use crate::parse;

/// Commands of `backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    #[allow(missing_docs)]
    Create(BackupCreateArgs),
    #[allow(missing_docs)]
    Extract(BackupExtractArgs),
    /// Lists the backups in a folder; needs no cluster
    #[command(
        before_help = "Examples:\n  unibusctl backup list /mnt/backup/unibus",
        after_help = "Next: unibusctl backup verify DIR"
    )]
    List {
        /// The folder
        dir: PathBuf,
    },
    /// Reads a backup back, and compares every byte with its checksums; needs no cluster
    ///
    /// Exit code 1 if something is missing, cut off or altered.
    #[command(
        before_help = "Examples:\n  unibusctl backup verify /mnt/backup/unibus\n  ssh HOST 'cat unibus.tar' | unibusctl backup verify -",
        after_help = "Next: unibus-node restore DIR --hosts cluster.toml --dry-run"
    )]
    Verify {
        /// The folder; `-` reads what `create -` wrote
        dir: PathBuf,
        /// The backup, as `backup list` names it; by default the newest
        name: Option<String>,
    },
}

/// Backs up the whole cluster to a folder or a pipe while it runs
///
/// Everything that was acknowledged before the command began is in the backup: messages, rooms, members, users, grants
/// and consumers. Encrypted rooms stay encrypted; plaintext ones can be read by whoever has the folder. Files that it has
/// already are verified, and not fetched again. After an interruption the same command goes on. `-` writes one tar
/// archive to standard output; unpacked it is such a folder. Needs the admin role or the right to
/// back up: unibusctl grant add USER backup '>'.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl backup create /mnt/backup/unibus
  unibusctl backup create /mnt/backup/unibus --keep 14 --rate 20MiB
  unibusctl backup create /mnt/backup/unibus --keep-hourly 24 --keep-daily 7 --keep-monthly 12
  unibusctl backup create - | ssh HOST 'cat > unibus.tar'",
    after_help = "Next: unibusctl backup verify DIR"
)]
pub struct BackupCreateArgs {
    /// The folder, which is created if it is missing, or `-` for standard output
    pub dir: PathBuf,
    /// Bytes to fetch per second, such as 100MiB
    ///
    /// By default 32 MiB while the cluster stores messages, so that publishers hardly notice, and else as many as
    /// possible.
    #[arg(long, value_name = "SIZE", value_parser = parse::retain_bytes)]
    pub rate: Option<u64>,
    #[command(flatten)]
    pub keep: KeepArgs,
}

/// Rules for the backups of a folder: afterwards, those that no rule keeps are removed. Without a rule all stay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct KeepArgs {
    /// Afterwards remove all but the newest N backups, those that you have renamed, and those that the options below keep
    #[arg(long, value_name = "N")]
    pub keep: Option<NonZeroUsize>,
    /// Keep the newest backup of each of the last N hours that have one, in UTC; remove what no such option keeps
    #[arg(long, value_name = "N")]
    pub keep_hourly: Option<NonZeroUsize>,
    /// The same for days
    #[arg(long, value_name = "N")]
    pub keep_daily: Option<NonZeroUsize>,
    /// The same for weeks, which begin on Mondays
    #[arg(long, value_name = "N")]
    pub keep_weekly: Option<NonZeroUsize>,
    /// The same for months
    #[arg(long, value_name = "N")]
    pub keep_monthly: Option<NonZeroUsize>,
}

/// Publishes one room of a backup to a new room of the running cluster
///
/// For messages that were purged or removed by mistake. The backup is verified first. The new room has the messages in
/// their order, with their headers, and the files of `blob put`. You are their author now, and the time is today's; the
/// headers unibus-restored-user, -time and -from name the earlier author, time and place. Members, retention, consumers
/// and messages with a time to live are not taken over, and sequences begin anew. After an interruption the same
/// command goes on for a day, and stores nothing twice. An encrypted room is opened and sealed again on this device,
/// which must be able to read all of it, and the room must still exist.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl backup extract /mnt/backup/unibus ops.orders --as ops.orders-old
  unibusctl backup extract /mnt/backup/unibus ops.orders --as ops.orders-old --at 2026-12-24T01-20-33.120Z",
    after_help = "Next: unibusctl sub ROOM --from earliest --until-end"
)]
pub struct BackupExtractArgs {
    /// The folder of the backup
    pub dir: PathBuf,
    /// The room, by the subject that it had
    pub room: Subject,
    /// The new room, which is created
    #[arg(long = "as", value_name = "ROOM")]
    pub new_room: Subject,
    /// The backup, as `backup list` names it; by default the newest
    #[arg(long, value_name = "NAME")]
    pub at: Option<String>,
}
