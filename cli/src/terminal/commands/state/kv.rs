//! The `kv` commands, which read, write and watch the keys of a room.

use std::io::{self, Write as _};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;
use unibus_client::state::{Entry, RoomState, StateKind};
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::Subject;

use super::entries::{self, due_text, entry_json, entry_json_with_value, value_text};
use super::{kv_file, kv_run, open, require_readable};
use crate::base::exit::{Exit, Failure, Result};
use crate::base::input::assigned_name;
use crate::base::output::{Output, count, preview};
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::operations::state::{
    self, StateFailure, StateSource, abbreviated_names, escape_for_display, keys, state_of,
};
use crate::session::waits::OutageReporter;
use crate::session::{During, Global, Session};
use crate::terminal::args::{ConditionArgs, KvCommand, KvGetArgs, KvPutArgs};
use crate::terminal::value;

/// Runs a `kv` command, and returns the exit code.
pub async fn run(command: &KvCommand, global: &Global, out: Output) -> Result<u8> {
    match command {
        KvCommand::Get(args) => get_key(args, global, out).await?,
        KvCommand::Put(args) => put_key(args, global, out).await?,
        KvCommand::Delete { subject, key, conditions } => delete_key(subject, key, conditions, global, out).await?,
        KvCommand::List { subject, prefix, values } => {
            list_keys(subject, prefix.as_deref().unwrap_or_default(), *values, global, out).await?;
        }
        KvCommand::Import(args) => Box::pin(kv_file::import(args, global, out)).await?,
        KvCommand::Export(args) => Box::pin(kv_file::export(args, global, out)).await?,
        KvCommand::Watch { subject, range } => {
            let (client, _) = OutageReporter::open(global, out)?;
            entries::watch(&state_of(&client, subject).await?, StateKind::Key, range, out).await?;
        }
        KvCommand::Run(args) => {
            return Box::pin(kv_run::run(&Session::open(global, out)?.client, args, out)).await;
        }
        KvCommand::Reseal { subject } => reencrypt_values(&open(subject, global, out).await?, out).await?,
        KvCommand::Accept { subject } => {
            let state = open(subject, global, out).await?;
            state.accept_older().await.during(format!("accept older values of {subject}"))?;
            let text = || format!("this device accepts the current values of {subject}");
            out.json_or_text("keys_accepted", || json!({ "subject": subject.as_str() }), text)?;
        }
        KvCommand::Share { subject } => share_encryption_keys(&open(subject, global, out).await?, out).await?,
    }
    Ok(Exit::Done.number())
}

async fn get_key(args: &KvGetArgs, global: &Global, out: Output) -> Result<()> {
    let KvGetArgs { subject, key, .. } = args;
    let step = format!("get {key:?} from {subject}");
    let client = Session::open(global, out)?.client;
    let entry = keys::get(StateSource::Direct(&client, subject), key).await?;
    let (mut object, value) = match (&entry, &args.default) {
        (Some(entry), _) => (entry_json(entry), &entry.value().map_err(Into::into).map_err(super::failure)?[..]),
        (None, Some(default)) => (json!({ "name": key, "revision": 0 }), default.as_bytes()),
        (None, None) => {
            let absent = Failure::named("KEY_NOT_FOUND", "the key does not exist").during(step);
            return Err(absent.remedy(format!("unibusctl kv list {subject}")));
        }
    };

    if out.json {
        object["subject"] = subject.as_str().into();
        object["value"] = BASE64.encode(value).into();
        return out.object("key", object);
    }
    let head = if args.with_revision { format!("{}\t", object["revision"]) } else { String::new() };
    if out.out_tty {
        return out.line(&(head + &preview(value, None)));
    }
    let mut stdout = io::stdout().lock();
    stdout.write_all(&[head.as_bytes(), value].concat())?;
    Ok(stdout.flush()?)
}

async fn put_key(args: &KvPutArgs, global: &Global, out: Output) -> Result<()> {
    let KvPutArgs { subject, key, .. } = args;
    let named = assigned_name(key).map_or_else(|| key.clone(), |name| format!("{name}=..."));
    let value =
        value::read(args, out).await.map_err(|failure| failure.during(format!("put {named:?} into {subject}")))?;
    let mut conditions = conditions_of(&args.conditions);
    if args.if_absent {
        conditions.if_revision = Some(0);
    }
    let put = keys::PutKey { name: key.clone(), value: value.into(), ttl: args.ttl, conditions };

    let client = Session::open(global, out)?.client;
    let stored = keys::put(StateSource::Direct(&client, subject), put)
        .await
        .map_err(|refused| with_fence_remedy(refused, subject))?;
    let expires = stored.expires_ms.map(rfc3339);
    out.report(
        "key_put",
        || json!({ "subject": subject.as_str(), "name": key, "revision": stored.revision, "expires": expires }),
        &stored.summary(),
    )
}

async fn delete_key(
    subject: &Subject,
    key: &str,
    conditions: &ConditionArgs,
    global: &Global,
    out: Output,
) -> Result<()> {
    let client = Session::open(global, out)?.client;
    let deleted = keys::delete(StateSource::Direct(&client, subject), key, conditions_of(conditions)).await;
    let deleted = deleted.map_err(|refused| with_fence_remedy(refused, subject))?;
    let revision = deleted.revision;
    out.report(
        "key_deleted",
        || json!({ "subject": subject.as_str(), "name": key, "revision": revision, "existed": revision > 0 }),
        &deleted.summary(),
    )
}

fn conditions_of(options: &ConditionArgs) -> state::Conditions {
    state::Conditions { if_revision: options.if_revision, fence: options.fence.clone() }
}

/// Converts a refused write to a failure. If `--fence` failed, adds the hint that the lock must be in the same room,
/// because `unibusctl lock` uses another room by default.
fn with_fence_remedy(refused: StateFailure, subject: &Subject) -> Failure {
    let failure = Failure::from(refused);
    if failure.code != "LOCK_LOST" {
        return failure;
    }
    failure.remedy(format!(
        "--fence checks only the locks of room {subject}; if yours is in another room, acquire it with: unibusctl lock \
         {subject}/NAME -- COMMAND"
    ))
}

async fn list_keys(subject: &Subject, prefix: &str, with_values: bool, global: &Global, out: Output) -> Result<()> {
    let client = Session::open(global, out)?.client;
    let snapshot = state::list(StateSource::Direct(&client, subject), StateKind::Key, prefix).await?;
    if out.json {
        let keys = snapshot.entries.iter().map(if with_values { entry_json_with_value } else { entry_json });
        let list = json!({ "subject": subject.as_str(), "revision": snapshot.revision });
        out.object_with_list("key_list", list, "keys", keys)?;
    } else {
        let mut head = vec![("key", 0), ("revision", 1), ("user", 3), ("expires", 2)];
        head.extend(with_values.then_some(("value", 0)));
        let row = |entry: &Entry| {
            let mut row = vec![
                escape_for_display(&entry.name),
                entry.revision.to_string(),
                escape_for_display(&entry.user),
                due_text(entry),
            ];
            row.extend(with_values.then(|| value_text(entry, out)));
            row
        };
        out.table_of(&head, &snapshot.entries, row)?;
    }
    require_readable(snapshot.entries.iter().filter(|_| with_values).filter_map(|entry| entry.value().err()))
}

async fn reencrypt_values(state: &RoomState, out: Output) -> Result<()> {
    let subject = state.subject().as_str();
    let resealed = Box::pin(state.reseal()).await.during(format!("encrypt the values of {subject} again"))?;
    let unreadable: Vec<_> = resealed.unreadable.iter().map(|unreadable| &unreadable.name).collect();
    let left = &resealed.schedules_left;
    out.json_or_text(
        "keys_resealed",
        || {
            json!({
                "subject": subject, "keys": resealed.keys, "schedules": resealed.schedules, "schedules_left": left,
                "unreadable": unreadable,
            })
        },
        || {
            let values = count(resealed.keys as u64, "value");
            format!("encrypted {values} and {} of {subject} again", count(resealed.schedules as u64, "schedule"))
        },
    )?;
    if !left.is_empty() {
        out.warn(WarningCode::SecretsKnown.with(format!(
            "left {} encrypted for earlier members: {}\nthis command takes only your own active schedules, so ask \
             the authors to run it too, or put those schedules again",
            count(left.len() as u64, "schedule"),
            abbreviated_names(left.iter(), &format!("unibusctl schedule list {subject}"))
        )));
    }
    require_readable(resealed.unreadable)
}

async fn share_encryption_keys(state: &RoomState, out: Output) -> Result<()> {
    let subject = state.subject().as_str();
    let step = format!("share the values of {subject}");
    // Opening the room shares too, but does not report what is left.
    let shared = state.share().await.during(&step)?;

    if !shared.excluded.is_empty() {
        let users: Vec<_> = shared.excluded.iter().map(|user| user.as_str()).collect();
        let why = format!(
            "no encryption keys were given to {}: this device gives none to a member whose removal a restore has lost, \
             whose user key was replaced, or who has no active device",
            users.join(", ")
        );
        return Err(Failure::of_code(ErrorCode::Forbidden, why).during(step).partly().remedy(format!(
            "run `unibusctl room member remove {subject} USER`, and add the user again if they are to read the values"
        )));
    }
    if shared.unreadable > 0 {
        let why = format!("this device lacks {} itself", count(shared.unreadable as u64, "encryption key"));
        let failure = Failure { retry: "after_repair", ..Failure::named("KEY_PENDING", why) };
        return Err(failure.during(step).partly().remedy("ask a member who can read all values to run this command"));
    }
    let text = || format!("the members of {subject} have the encryption keys of its values, schedules and message ids");
    out.json_or_text("keys_shared", || json!({ "subject": subject }), text)
}
