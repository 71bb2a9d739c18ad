//! The `lock` commands, which run a program under a lock, and list, watch and break locks.

use serde_json::json;
use unibus_client::state::{Entry, StateKind};
use unibus_proto::subject::Subject;

use super::entries::{self, due_text, entry_json_with_value, value_text};
use super::lock_run;
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::base::time::rfc3339;
use crate::operations::state::locks::{self, LockPlace};
use crate::operations::state::{self, StateSource, escape_for_display};
use crate::session::waits::OutageReporter;
use crate::session::{Global, Session};
use crate::terminal::args::{LockArgs, LockCommand};
use crate::terminal::context;

/// Runs `lock` or one of its subcommands, and returns the exit code.
pub async fn run(args: &LockArgs, global: &Global, out: Output) -> Result<u8> {
    // Clap cannot refuse this without also refusing the global options before a subcommand.
    if args.subcommand.is_some() && (args.lock.is_some() || args.wait.is_some() || args.value.is_some()) {
        let message = "lock: found a subcommand after a lock's name or its options, expected only one of them";
        return Err(Failure::usage(message).remedy("to run a command, write: unibusctl lock ROOM/NAME -- COMMAND"));
    }
    match &args.subcommand {
        Some(LockCommand::List { subject, prefix }) => {
            list_locks(subject, prefix.as_deref().unwrap_or_default(), global, out).await?;
        }
        Some(LockCommand::Watch { subject, range }) => {
            let (client, _) = OutageReporter::open(global, out)?;
            entries::watch(&locks::open(&client, subject).await?, StateKind::Lock, range, out).await?;
        }
        Some(LockCommand::Break { lock, if_revision }) => break_lock(lock, *if_revision, global, out).await?,
        None => return Box::pin(lock_run::run(args, global, out)).await,
    }
    Ok(Exit::Done.number())
}

async fn list_locks(subject: &Subject, prefix: &str, global: &Global, out: Output) -> Result<()> {
    let client = Session::open(global, out)?.client;
    let held = state::list(StateSource::Direct(&client, subject), StateKind::Lock, prefix).await;
    let held = held.map_err(|refused| locks::with_room_remedy(refused.into(), subject))?;
    if out.json {
        let list = json!({ "subject": subject.as_str(), "revision": held.revision });
        return out.object_with_list("lock_list", list, "locks", held.entries.iter().map(entry_json_with_value));
    }
    let row = |lock: &Entry| {
        let token = lock.revision.to_string();
        let value = value_text(lock, out);
        vec![
            escape_for_display(&lock.name),
            token,
            escape_for_display(&lock.user),
            rfc3339(lock.time_ms),
            due_text(lock),
            value,
        ]
    };
    let head = [("lock", 0), ("token", 1), ("user", 0), ("since", 2), ("expires", 3), ("value", 0)];
    out.table_of(&head, &held.entries, row)
}

async fn break_lock(place: &LockPlace, if_revision: Option<u64>, global: &Global, out: Output) -> Result<()> {
    let broken = Box::pin(locks::break_lock(&context(global, out)?, place.clone(), if_revision)).await?;
    let token = broken.holder.as_ref().map(|holder| holder.revision);
    out.report(
        "lock_broken",
        || json!({ "subject": place.subject.as_str(), "name": place.name, "revision": token }),
        &broken.summary(),
    )
}
