//! `key`.

use clap::Subcommand;

/// Commands of `key`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Manages the backup of your room keys, which lets your other devices read old messages
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl key backup create > recovery.key
  unibusctl key backup restore < recovery.key",
        after_help = "Next: unibusctl key backup status"
    )]
    Backup(KeyBackupCommand),
}

/// Commands of `key backup`.
#[derive(Debug, Subcommand)]
pub enum KeyBackupCommand {
    /// Creates a key backup and prints its recovery key, which is shown only once
    ///
    /// The nodes store the backup and cannot read it. Anybody who has the recovery key and can sign in as you can read
    /// everything that you can: keep it like a passphrase. Keys that this device gets later are added automatically.
    /// You must run this command with your original identity file, because only that file holds your user key.
    #[command(
        before_help = "Examples:\n  unibusctl key backup create\n  (umask 077; unibusctl key backup create > recovery.key)",
        after_help = "Next: unibusctl key backup restore < recovery.key   # on another device"
    )]
    Create {
        /// Replace the existing backup; the old recovery key stops working
        #[arg(long)]
        replace: bool,
    },
    /// Restores your room keys from the backup, reading the recovery key from standard input
    ///
    /// From then on this device adds its own keys to the backup as well.
    #[command(
        before_help = "Examples:\n  unibusctl key backup restore < recovery.key",
        after_help = "Next: unibusctl sub SUBJECT --from earliest"
    )]
    Restore,
    /// Shows the state of the backup, and whether this device adds its keys to it
    #[command(
        before_help = "Examples:\n  unibusctl key backup status --json",
        after_help = "Next: unibusctl key backup restore < recovery.key"
    )]
    Status,
}
