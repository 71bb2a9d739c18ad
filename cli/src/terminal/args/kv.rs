//! Arguments and help pages of `kv`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use unibus_client::state::Fence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::StateKind;

use super::{FromBackupArgs, InputArgs};
use crate::base::parse;
use crate::operations::state::keys::Ttl;
use crate::operations::state::parse_fence;

/// Subcommands of `unibusctl kv`.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Prints the value of a key
    ///
    /// The value reflects every write that had succeeded when the command began. If the output is a pipe or a file, the
    /// value's exact bytes are written. If the key does not exist, the command fails with the error KEY_NOT_FOUND. If
    /// this device cannot decrypt the value, the command fails with a different error, such as KEY_PENDING.
    #[command(
        before_help = "Examples:
  unibusctl kv get shop.config DB_HOST
  unibusctl kv get shop.config LOG_LEVEL --default info
  unibusctl kv get shop.config tls/key > server.key",
        after_help = "Next: unibusctl kv watch SUBJECT"
    )]
    Get(KvGetArgs),
    /// Sets the value of a key, and prints its new revision
    ///
    /// In an encrypted room the nodes cannot read the value, but they can read the key's name. If a condition such as
    /// --if-revision is not met, nothing is written, and the error CONDITION_FAILED reports the key's current revision.
    #[command(
        before_help = "Examples:
  unibusctl kv put shop.config DB_HOST db1.internal
  pass show shop/db | unibusctl kv put shop.config DB_PASSWORD --trim
  unibusctl kv put shop.config tls/key --file server.key
  unibusctl kv put edge.bans 203.0.113.7 spam --ttl 1h
  unibusctl kv put edge.bans 203.0.113.7 'spam and scans' --ttl keep
  unibusctl kv put shop.config LIMIT 20 --if-revision 1798314390123000",
        after_help = "Next: unibusctl kv get SUBJECT KEY"
    )]
    Put(KvPutArgs),
    /// Deletes a key, and prints the revision of the deletion, or 0 if the key did not exist
    #[command(
        visible_aliases = ["remove", "rm"],
        before_help = "Examples:\n  unibusctl kv delete edge.bans 203.0.113.7",
        after_help = "Next: unibusctl kv list SUBJECT"
    )]
    Delete {
        /// Name of the room
        subject: Subject,
        /// Name of the key
        #[arg(value_parser = parse::state_name(StateKind::Key))]
        key: String,
        /// Conditions that must be met for the key to be deleted.
        #[command(flatten)]
        conditions: ConditionArgs,
    },
    /// Lists the keys of a room, from a consistent snapshot
    #[command(
        before_help = "Examples:
  unibusctl kv list shop.config
  unibusctl kv list shop.config tls/ --values",
        after_help = "Next: unibusctl kv get SUBJECT KEY"
    )]
    List {
        /// Name of the room
        subject: Subject,
        /// List only the keys that begin with this text
        prefix: Option<String>,
        /// Also print the values. The exit code is 3 if this device cannot read some of them
        #[arg(long)]
        values: bool,
    },
    /// Prints the keys of a room with their values, and then prints each change as it happens
    ///
    /// Each line has an event, a revision, a key and a value, separated by tabs. The output begins with the event
    /// `snapshot`, one `put` for each existing key, and `ready`. After that, each change is a `put`, `delete` or
    /// `expire` event. A value that this device cannot decrypt has the event `unreadable`. If the watch falls too far
    /// behind, or if the cluster is restored, a new snapshot is printed, which replaces everything printed before.
    ///
    /// Values are printed on one line, with control characters escaped. Use --json for their exact bytes.
    #[command(
        before_help = "Examples:
  unibusctl kv watch edge.bans
  unibusctl kv watch net.graph edge/ --after 1798314390123000 --json",
        after_help = "Next: unibusctl kv put SUBJECT KEY VALUE"
    )]
    Watch {
        /// Name of the room
        subject: Subject,
        /// Options that select the keys and changes to print.
        #[command(flatten)]
        range: WatchArgs,
    },
    /// Sets keys from a .env file or a JSON object
    ///
    /// A .env file may contain quotes, multi-line values, `export` and comments. Variables are not expanded, and
    /// nothing is executed. A line is an error if the common readers of such files disagree on it, as they do on `$`
    /// and `\` outside single quotes. If the file has an error, no key is written.
    ///
    /// The command prints `+` for each new key and `~` for each changed one. All other keys stay unchanged. Every key keeps
    /// its expiry. The keys are written one by one, not atomically, so run the command again if it is interrupted.
    #[command(
        before_help = "Examples:
  unibusctl kv import shop.config .env --dry-run
  unibusctl kv import shop.config .env --prefix web/
  sops decrypt secrets.json | unibusctl kv import shop.config",
        after_help = "Next: unibusctl kv run SUBJECT -- COMMAND"
    )]
    Import(KvImportArgs),
    /// Prints the keys of a room with their values, as a .env file or a JSON object
    ///
    /// The output is not encrypted, and does not include the keys' times to live. If any value cannot be decrypted or
    /// cannot be represented in the chosen format, nothing is printed.
    #[command(
        before_help = "Examples:
  unibusctl kv export shop.config --prefix web/ > .env
  unibusctl kv export shop.config --backup /mnt/backup/unibus > .env
  unibusctl kv export shop.config --format json | unibusctl kv import staging.config",
        after_help = "Next: unibusctl kv import SUBJECT FILE"
    )]
    Export(KvExportArgs),
    /// Runs a command with the keys of a room as environment variables
    ///
    /// COMMAND is not started if there are no keys or one that --only names is missing, if a value cannot be decrypted
    /// or contains a NUL byte, or if a key is not a valid variable name (letters, digits and `_`, not starting with a
    /// digit). Only a key that --only names may replace a variable that is already set, or set one that chooses which
    /// code runs, such as LD_PRELOAD or any UNIBUS_ variable. If such a key or value appears later, the running COMMAND
    /// is left alone.
    ///
    /// Signals are forwarded to COMMAND, and `kv run` exits with the exit code of COMMAND. When `kv run` ends, even
    /// through `kill -9`, COMMAND and its child processes are killed.
    #[command(
        before_help = "Examples:
  unibusctl kv run shop.config --only DB_HOST,DB_PASSWORD -- ./migrate
  unibusctl kv run shop.config --prefix web/ --restart -- ./server",
        after_help = "Next: unibusctl kv put SUBJECT KEY VALUE"
    )]
    Run(KvRunArgs),
    /// Re-encrypts a room's values and your schedules in it, so that only the current members can read them
    ///
    /// Run this command after removing a member or revoking a device. The values and their due times stay the same, but
    /// they get new revisions. A former member may remember a value, so change any secrets as well. Suspended schedules
    /// and the schedules of other users are listed, but not re-encrypted.
    #[command(
        before_help = "Examples:\n  unibusctl kv reseal shop.config",
        after_help = "Next: unibusctl kv list SUBJECT"
    )]
    Reseal {
        /// Name of the room
        subject: Subject,
    },
    /// Makes this device accept values that are older than those it has seen
    ///
    /// A device normally refuses such values with the error ROLLBACK, because they could come from a malicious node.
    /// Run this command only if you know that the cluster was restored from a backup. The command also takes effect in
    /// running programs that use the same key store.
    #[command(
        before_help = "Examples:\n  unibusctl kv accept shop.config",
        after_help = "Next: unibusctl kv list SUBJECT --values"
    )]
    Accept {
        /// Name of the room
        subject: Subject,
    },
    /// Sends the decryption keys for a room's values to those devices of the room's members that lack them
    ///
    /// Run it on a device that can read the values, if another device reports KEY_PENDING. It also sends the key with which
    /// publishers hash message ids and headers, which forward-secret rooms have too.
    #[command(
        before_help = "Examples:\n  unibusctl kv share shop.config",
        after_help = "Next: unibusctl kv get SUBJECT KEY, on the other device"
    )]
    Share {
        /// Name of the room
        subject: Subject,
    },
}

/// Arguments of `kv get`.
#[derive(Debug, clap::Args)]
pub struct KvGetArgs {
    /// Name of the room
    pub subject: Subject,
    /// Name of the key
    #[arg(value_parser = parse::state_name(StateKind::Key))]
    pub key: String,
    /// If the key does not exist, print this text instead of failing; its revision is 0. All other failures are still
    /// errors
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    pub default: Option<String>,
    /// Print the revision and a tab before the value, for a later `kv put --if-revision`
    #[arg(long)]
    pub with_revision: bool,
    /// The option that reads a backup.
    #[command(flatten)]
    pub source: FromBackupArgs,
}

/// Arguments of `kv put`.
#[derive(Debug, clap::Args)]
pub struct KvPutArgs {
    /// Name of the room
    pub subject: Subject,
    /// Name of the key: 1 to 255 bytes without control characters. A name like NAME=VALUE needs `--` before it
    #[arg(value_parser = parse::state_name(StateKind::Key))]
    pub key: String,
    /// True if the key was given after `--`.
    #[arg(skip)]
    pub is_key_literal: bool,
    /// The value, of at most 64 KiB; if it is `-` or omitted, it is read from standard input
    ///
    /// Other users of this machine can see arguments, so pass a secret on standard input or with --file. To store a value
    /// that looks like an option, or the value `-` itself, put `--` before it.
    #[arg(allow_negative_numbers = true)]
    pub value: Option<String>,
    /// Read the value from this file
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    pub file: Option<PathBuf>,
    /// Options that trim the value or keep its final newline.
    #[command(flatten)]
    pub reading: InputArgs,
    /// Write only if the key does not exist yet
    #[arg(long, conflicts_with = "if_revision")]
    pub if_absent: bool,
    /// Conditions that must be met for the key to be written.
    #[command(flatten)]
    pub conditions: ConditionArgs,
    /// Time to live, such as 30s or 1h: the key is deleted after this time. `keep` leaves its expiry as it is
    ///
    /// With `keep`, the key must exist, or the command fails with CONDITION_FAILED. Without this option the key never
    /// expires, even if it had a time to live before.
    #[arg(long, value_name = "DURATION", value_parser = Ttl::parse)]
    pub ttl: Option<Ttl>,
}

/// Options that make `kv put` or `kv delete` conditional on a revision or a lock.
#[derive(Debug, clap::Args)]
pub struct ConditionArgs {
    /// Change the key only if its current revision is this one; 0 means that the key must not exist
    #[arg(long, value_name = "REVISION", value_parser = parse::number)]
    pub if_revision: Option<u64>,
    /// Change the key only if this lock, in the same room, is still held with this fencing token. Otherwise the command
    /// fails with LOCK_LOST
    ///
    /// In a command that `unibusctl lock` runs, write --fence "$UNIBUS_LOCK_NAME=$UNIBUS_LOCK_TOKEN".
    #[arg(long, value_name = "LOCK=TOKEN", value_parser = parse_fence_option)]
    pub fence: Option<Fence>,
}

/// Options of `kv watch` and `lock watch`: which names to print, where to start and when to stop.
#[derive(Debug, clap::Args)]
pub struct WatchArgs {
    /// Print only the keys or locks whose names begin with this text
    pub prefix: Option<String>,
    /// Resume an earlier watch after this revision. Take the revision from the `ready` line or from any later line
    ///
    /// A room keeps its changes for up to an hour. If it no longer has all changes since the revision, the output
    /// begins with a new snapshot.
    #[arg(long, value_name = "REVISION", value_parser = parse::number)]
    pub after: Option<u64>,
    /// Exit after this many changes; snapshots do not count. With 0, print the first snapshot and exit
    #[arg(long, value_name = "CHANGES", value_parser = parse::number)]
    pub count: Option<u64>,
}

/// Arguments of `kv import`.
#[derive(Debug, clap::Args)]
pub struct KvImportArgs {
    /// Name of the room
    pub subject: Subject,
    /// File to import, of at most 16 MiB; if it is `-` or omitted, standard input is read. Input that begins with `{`
    /// is parsed as JSON
    pub file: Option<PathBuf>,
    /// Add this prefix to the name of each imported key
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Print the keys that would change, and write nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Arguments of `kv export`.
#[derive(Debug, clap::Args)]
pub struct KvExportArgs {
    /// Name of the room
    pub subject: Subject,
    /// Print only the keys that begin with this prefix, and remove the prefix from their names
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Output format. Only JSON can represent every key and value
    #[arg(long, value_enum, default_value = "env")]
    pub format: ExportFormat,
    /// The option that reads a backup.
    #[command(flatten)]
    pub source: FromBackupArgs,
}

/// The output formats of `kv export`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    Env,
    Json,
}

/// Arguments of `kv run`.
#[derive(Debug, clap::Args)]
pub struct KvRunArgs {
    /// Name of the room
    pub subject: Subject,
    /// Use only the keys that begin with this prefix, and remove the prefix to get the variable names
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Set only these variables, separated by commas. All other keys and their changes are ignored
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = parse_variable_name)]
    pub only: Vec<String>,
    /// Stop the command and start it again when the values change
    ///
    /// The running command is not stopped if its executable is missing, or if the new values are too large to pass as
    /// environment variables.
    #[arg(long)]
    pub restart: bool,
    /// Send this signal to the command when the values change. The command's environment is not updated, so it must
    /// read the new values from the room itself
    #[arg(long, value_enum, ignore_case = true, conflicts_with = "restart")]
    pub signal: Option<ReloadSignal>,
    /// Time between SIGTERM and SIGKILL, when the command is restarted and when its leftover child processes are
    /// stopped
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse::duration)]
    pub grace: Duration,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// A signal that makes a command reload its configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "UPPER")]
pub enum ReloadSignal {
    Hup,
    Usr1,
    Usr2,
}

fn parse_fence_option(text: &str) -> Result<Fence, String> {
    parse_fence(text, "\"$UNIBUS_LOCK_NAME=$UNIBUS_LOCK_TOKEN\"")
}

fn parse_variable_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim();
    match parse::is_variable_name(name) {
        true => Ok(name.into()),
        false => Err("expected the name of a variable, without the --prefix: letters, digits and `_`"),
    }
}
