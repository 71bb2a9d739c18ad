//! Arguments and help pages of `lock`.

use std::time::Duration;

use clap::Subcommand;
use unibus_proto::limits::{LOCK_TTL_MAX, LOCK_TTL_MIN};
use unibus_proto::subject::Subject;

use super::WatchArgs;
use crate::base::parse;
use crate::operations::state::locks::{LOCKS_ROOM, LockPlace, parse_place};

/// Runs a command while holding a lock, so that it runs on one machine at a time
///
/// COMMAND gets the environment variables UNIBUS_LOCK_ROOM, UNIBUS_LOCK_NAME and UNIBUS_LOCK_TOKEN. The last one is a
/// fencing token, which is higher than that of every earlier holder. A machine that was paused may keep working after
/// its lock has expired, so protect writes with the token, as `kv put --fence` does.
///
/// The lock is renewed while COMMAND runs. If the renewal fails, COMMAND and its child processes get SIGTERM, and then
/// SIGKILL two seconds before the lock can expire. They are also killed if unibusctl is killed or stays suspended.
/// Signals are forwarded to COMMAND. While unibusctl still waits for the lock, it ignores the reload signals SIGHUP,
/// SIGUSR1 and SIGUSR2; SIGTERM, SIGINT, SIGQUIT and a closed terminal end the wait with exit code 130.
///
/// The exit code is that of COMMAND, or 5 if the lock was not acquired in time, or 6 if the lock was lost.
#[derive(Debug, clap::Args)]
#[command(
    subcommand_negates_reqs = true,
    arg_required_else_help = true,
    subcommand_value_name = "SUBCOMMAND",
    before_help = "Examples:
  unibusctl room create locks
  unibusctl lock migration -- ./migrate
  unibusctl lock shop.state/report --wait 0s -- ./report   # unless it is running
  unibusctl lock shop.state/leader --value web1:8080 -- ./dispatcher",
    after_help = "Next: unibusctl lock list SUBJECT"
)]
pub struct LockArgs {
    /// Name of the lock. Without ROOM/, the lock is in the room `locks`. Always give the room if the name is also a
    /// subcommand, such as `list`
    #[arg(value_name = "[ROOM/]NAME", required = true, value_parser = parse_place)]
    pub lock: Option<LockPlace>,
    /// Time to live: the lock is freed this long after its holder stops renewing it, from 10s to 5m
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_lock_ttl)]
    pub ttl: Duration,
    /// Give up after waiting this long for the lock; 0s tries once. By default the command waits indefinitely
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub wait: Option<Duration>,
    /// A text that others can read while the lock is held, such as the address of an elected leader
    #[arg(long, value_name = "TEXT")]
    pub value: Option<String>,
    /// Time between SIGTERM and SIGKILL for child processes that are still running when the command exits. The lock is
    /// held until they have ended
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse::duration)]
    pub grace: Duration,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
    #[allow(missing_docs)]
    #[command(subcommand)]
    pub subcommand: Option<LockCommand>,
}

/// Subcommands of `unibusctl lock`.
#[derive(Debug, Subcommand)]
pub enum LockCommand {
    /// Lists the locks that are held, with their tokens, users and values
    #[command(
        before_help = "Examples:
  unibusctl lock list
  unibusctl lock list shop.state leader",
        after_help = "Next: unibusctl lock watch SUBJECT"
    )]
    List {
        /// Name of the room
        #[arg(default_value = LOCKS_ROOM)]
        subject: Subject,
        /// List only the locks whose names begin with this text
        prefix: Option<String>,
    },
    /// Prints the locks that are held, and then prints a line whenever a lock is acquired, is released or expires
    ///
    /// The output has the format of `kv watch`, with the events `acquire` and `release` in place of `put` and `delete`.
    /// The revision of an `acquire` event is the holder's fencing token.
    #[command(
        before_help = "Examples:\n  unibusctl lock watch shop.state leader",
        after_help = "Next: unibusctl lock list SUBJECT"
    )]
    Watch {
        /// Name of the room
        #[arg(default_value = LOCKS_ROOM)]
        subject: Subject,
        /// Options that select the locks and changes to print.
        #[command(flatten)]
        range: WatchArgs,
    },
    /// Takes a lock away from its holder
    ///
    /// The lock is free at once, but the old holder notices only at its next renewal, within a third of the lock's time
    /// to live. Until then, the old and a new holder may both be running. You must be an admin of the room, or the user
    /// who holds the lock.
    #[command(
        before_help = "Examples:\n  unibusctl lock break shop.state/leader --yes",
        after_help = "Next: unibusctl lock list SUBJECT"
    )]
    Break {
        /// Name of the lock. Without ROOM/, the lock is in the room `locks`
        #[arg(value_name = "[ROOM/]NAME", value_parser = parse_place)]
        lock: LockPlace,
        /// Break the lock only if it still has this revision: the holder's fencing token, as shown by `lock list`
        #[arg(long, value_name = "REVISION", value_parser = parse::number)]
        if_revision: Option<u64>,
    },
}

fn parse_lock_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse::duration(text)?;
    match (LOCK_TTL_MIN..=LOCK_TTL_MAX).contains(&ttl) {
        true => Ok(ttl),
        false => Err(format!("found {text:?}, expected {LOCK_TTL_MIN:?} to {LOCK_TTL_MAX:?}")),
    }
}
