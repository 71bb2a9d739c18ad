//! Arguments and help pages of `backup`.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::subject::Subject;

use crate::base::parse;

/// Subcommands of `unibusctl backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    #[allow(missing_docs)]
    Create(BackupCreateArgs),
    #[allow(missing_docs)]
    Extract(BackupExtractArgs),
    /// Lists the backups in a folder, without connecting to a cluster
    ///
    /// The state `whole` means that every file of the backup is there with the right size. The contents are not read,
    /// so only `backup verify` finds altered data.
    #[command(
        before_help = "Examples:\n  unibusctl backup list /mnt/backup/unibus",
        after_help = "Next: unibusctl backup verify DIR"
    )]
    List {
        /// The backup folder
        dir: PathBuf,
    },
    /// Verifies all data of a backup against its checksums, without connecting to a cluster
    ///
    /// The exit code is 1 if any data is missing, truncated or altered.
    #[command(
        before_help = "Examples:\n  unibusctl backup verify /mnt/backup/unibus\n  ssh HOST 'cat unibus.tar' | unibusctl backup verify -",
        after_help = "Next: unibus-node restore DIR --hosts cluster.toml --dry-run"
    )]
    Verify {
        /// The backup folder, or an archive written by `backup create -`; `-` reads the archive from standard input
        dir: PathBuf,
        /// Name of the backup, as shown by `backup list`; by default all backups of a folder are verified
        name: Option<String>,
    },
}

/// Backs up the running cluster to a folder or a pipe
///
/// The backup holds everything that was acknowledged before the command started: messages, files, keys, schedules,
/// rooms, members, users, grants and consumers. Encrypted rooms stay encrypted; anyone with the folder can read the
/// plaintext rooms.
///
/// Backups are incremental: files that are already in the folder are verified instead of downloaded. If the command is
/// interrupted, run it again to continue. If you give `-` as the folder, the backup is written to standard output as a
/// tar archive.
///
/// To create a backup, you need the cluster's admin role or the `backup` right. An admin can grant that right with
/// `unibusctl grant add USER backup '>'`.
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
    /// Maximum download rate in bytes per second, such as 100MiB
    ///
    /// Without --rate, the download is limited to 32 MiB per second while clients are publishing messages, so that the
    /// backup does not slow them down. An idle cluster is backed up at full speed.
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes_per_second)]
    pub rate: Option<u64>,
    #[command(flatten)]
    pub keep: BackupRetentionArgs,
}

/// Retention rules for a backup folder. After a new backup, the backups that no rule keeps are deleted. If no rule is
/// given, all backups are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct BackupRetentionArgs {
    /// Keep the newest N backups in the folder. Older backups are deleted, unless another option such as --keep-daily
    /// keeps them. Backups that you have renamed are never deleted
    #[arg(long, value_name = "N")]
    pub keep: Option<NonZeroUsize>,
    /// Keep one backup per hour (UTC), for the last N hours that have a backup
    #[arg(long, value_name = "N")]
    pub keep_hourly: Option<NonZeroUsize>,
    /// Keep one backup per day, for the last N days that have a backup
    #[arg(long, value_name = "N")]
    pub keep_daily: Option<NonZeroUsize>,
    /// Keep one backup per week (Monday to Sunday), for the last N weeks that have a backup
    #[arg(long, value_name = "N")]
    pub keep_weekly: Option<NonZeroUsize>,
    /// Keep one backup per month, for the last N months that have a backup
    #[arg(long, value_name = "N")]
    pub keep_monthly: Option<NonZeroUsize>,
}

/// Copies one room from a backup into a new room of the running cluster
///
/// Use this command to recover a room or messages that were deleted by mistake. The backup is verified first. The new
/// room gets the messages in their original order under new sequence numbers, with their files, ids and remaining times
/// to live. It also gets the keys (`kv`), the schedules, and the consumers with their positions, unfinished jobs and dead
/// letters. Nobody can read more in it than in the original.
///
/// Under its own subject, the room comes back with its members and settings. If you are an admin of the cluster, the
/// messages have their original senders too, and are marked as restored by you. Under another subject, the copy deletes
/// nothing, and you are the sender of its messages.
///
/// If the room was encrypted, run the command as one of its members. If the command is interrupted, run it again; other
/// publishers wait until the copy is complete. If it leaves anything out, it says what, and exits with 3.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl backup extract /mnt/backup/unibus ops.orders --as ops.orders
  unibusctl backup extract /mnt/backup/unibus ops.orders --as ops.orders-old --messages-only
  unibusctl backup extract /mnt/backup/unibus ops.orders --as ops.orders-old --at 2026-12-24T01-20-33.120Z",
    after_help = "Next: unibusctl sub ROOM --from earliest --until-end"
)]
pub struct BackupExtractArgs {
    /// The folder of the backup
    pub dir: PathBuf,
    /// Subject of the room in the backup
    pub room: Subject,
    /// Name of the new room, which this command creates
    #[arg(long = "as", value_name = "ROOM")]
    pub new_room: Subject,
    /// Name of the backup, as shown by `backup list`; by default the newest
    #[arg(long, value_name = "NAME")]
    pub at: Option<String>,
    /// Add the members also under another subject or with --messages-only. Each can read the same messages as before
    #[arg(long)]
    pub with_members: bool,
    /// Skip the messages, keys and schedules that this device cannot decrypt. Without this option, the command copies
    /// nothing if there are any
    #[arg(long)]
    pub skip_unreadable: bool,
    /// Do not copy keys, schedules, consumers and members. Use this if you only want to read the old messages
    #[arg(long)]
    pub messages_only: bool,
}

/// The option with which a command reads a backup in place of the cluster.
#[derive(Debug, clap::Args)]
pub struct FromBackupArgs {
    /// Read from the newest backup in this folder, without a cluster. FOLDER/NAME.backup selects another backup
    ///
    /// An encrypted room needs the identity or the credential bundle of one of its members. If a file that the command
    /// needs is damaged, the command names it and writes nothing. Neither the backup nor this device's key store is
    /// changed.
    #[arg(long, value_name = "FOLDER")]
    pub backup: Option<PathBuf>,
}
