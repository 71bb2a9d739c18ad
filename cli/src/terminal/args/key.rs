//! Arguments and help pages of `key`.

use clap::Subcommand;

use super::DeviceArgs;

/// Subcommands of `unibusctl key`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Manages the backup of your decryption keys, which lets a new device read old messages if you lose all your
    /// devices
    #[command(
        subcommand,
        before_help = "Examples:
  unibusctl key backup create > recovery.key
  unibusctl key backup restore < recovery.key",
        after_help = "Next: unibusctl key backup status"
    )]
    Backup(KeyBackupCommand),
    /// Gives another of your devices the keys to read earlier messages, in rooms that use keyrings
    ///
    /// `device add` already shares your keyrings with the new device, so you need this command only if `device add` was
    /// interrupted. Run it on any of your devices that can read the messages. The keys of forward-secret rooms are not
    /// shared; restore those from your key backup.
    #[command(
        before_help = "Examples:\n  unibusctl key share 5ba1",
        after_help = "Next: unibusctl sub SUBJECT --from earliest   # on the other device"
    )]
    Share(DeviceArgs),
}

/// Subcommands of `unibusctl key backup`.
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
    /// Fetches the keys that are waiting for this device, and adds them to your key backup
    ///
    /// Only your own devices can add keys to the backup. Run this command regularly if you rarely read your rooms.
    #[command(
        before_help = "Examples:\n  unibusctl key backup update",
        after_help = "Next: unibusctl key backup status"
    )]
    Update,
    /// Shows the state of your key backup, and whether this device uploads its decryption keys to the backup
    #[command(
        before_help = "Examples:\n  unibusctl key backup status --json",
        after_help = "Next: unibusctl key backup restore < recovery.key"
    )]
    Status,
}
