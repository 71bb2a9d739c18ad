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
    /// The backup contains your decryption keys for encrypted rooms. It is stored on the cluster's nodes, which cannot
    /// read it. Keys that this device receives later are added to the backup automatically.
    ///
    /// Keep the recovery key as secret as a password. Anybody who has the recovery key and can also sign in as you can
    /// read all messages that you can read.
    ///
    /// To create the backup, you must be signed in with your original identity file, the one written by `identity new`.
    /// Files written by `device add` lack the required key.
    #[command(
        before_help = "Examples:\n  unibusctl key backup create\n  (umask 077; unibusctl key backup create > recovery.key)",
        after_help = "Next: unibusctl key backup restore < recovery.key   # on another device"
    )]
    Create {
        /// Replace the existing backup; the old recovery key stops working
        #[arg(long)]
        replace: bool,
    },
    /// Restores your decryption keys for encrypted rooms from your key backup, reading the recovery key from standard
    /// input
    ///
    /// After the restore, this device also uploads its own decryption keys to the key backup.
    #[command(
        before_help = "Examples:\n  unibusctl key backup restore < recovery.key",
        after_help = "Next: unibusctl sub SUBJECT --from earliest"
    )]
    Restore,
    /// Shows the state of your key backup, and whether this device uploads its decryption keys to the backup
    #[command(
        before_help = "Examples:\n  unibusctl key backup status --json",
        after_help = "Next: unibusctl key backup restore < recovery.key"
    )]
    Status,
}
