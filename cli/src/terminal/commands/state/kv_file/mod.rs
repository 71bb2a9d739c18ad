//! The commands `kv import` and `kv export`. Their errors never quote a value, because it may be a secret.

mod dotenv;
mod json;
mod space;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use futures::future::join_all;
use serde_json::json;
use unibus_client::state::{Entry, RoomState, StateKind};
use unibus_host::input::text;
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::ROOM_STATE_ENTRIES_MAX;
use unibus_proto::subject::Subject;

use super::open;
use crate::base::exit::{Failure, Result};
use crate::base::input::{SizeLimit, assigned_name, read_at_most, read_file};
use crate::base::output::{Output, count, thousands, with_schema};
use crate::base::parse::is_variable_name;
use crate::base::warning::WarningCode;
use crate::operations::state::{abbreviated_names, escape_for_display, failure};
use crate::session::{During, Global};
use crate::terminal::args::{ExportFormat, KvExportArgs, KvImportArgs};
use crate::terminal::value::{ignored_stdin_warning, is_stdin_redirected};

/// Maximum size of an imported file, which is parsed in memory.
const FILE_BYTES_MAX: usize = 16 << 20;
/// Number of keys that `kv import` writes concurrently. A typical file fits in one batch, so a program that `kv run`
/// restarts on changes is restarted only once.
const BATCH_SIZE: usize = 64;
/// Name of the JSON schema of the output of `kv export --json`.
const EXPORT_SCHEMA: &str = "keys_exported";

/// The keys to import or export, as a map from each key's name to its value.
type Values = BTreeMap<String, Vec<u8>>;

/// Runs `kv import`, which writes the keys of a `.env` or JSON file to a room.
pub async fn import(args: &KvImportArgs, global: &Global, out: Output) -> Result<()> {
    let subject = &args.subject;
    let prefix = args.prefix.as_deref().unwrap_or_default();
    if args.file.is_none() && !is_stdin_redirected() {
        return Err(Failure::usage(format!("import into {subject}: found no input"))
            .remedy(format!("unibusctl kv import {subject} FILE")));
    }
    let path = args.file.as_deref().filter(|path| path.as_os_str() != "-");
    let source = path.map_or_else(|| "standard input".into(), |path| path.display().to_string());
    let step = format!("import {source} into {subject}");
    let mut values = read_import_file(path, prefix).map_err(|failure| failure.during(&step))?;
    let total = values.len();

    let state = open(subject, global, out).await?;
    let snapshot = state.list(prefix).await.during(&step)?;
    let stored: BTreeMap<_, _> = snapshot.entries.iter().map(|entry| (&entry.name, entry)).collect();
    values.retain(|key, value| !stored.get(key).is_some_and(|entry| has_value(entry, value)));
    let usage = space::usage_after_import(&state, prefix, &stored, &values).await;
    usage.and_then(space::Usage::check).map_err(|failure| failure.during(&step))?;
    let assignment = values.keys().find_map(|key| assigned_name(key)).map(|name| {
        let message = format!("the key that begins with {name:?} looks like NAME=VALUE, and keys are never encrypted");
        WarningCode::AssignmentAsKey.with(message)
    });
    let warnings = [path.and_then(ignored_stdin_warning), assignment];
    out.warn_or_refuse(warnings.into_iter().flatten()).map_err(|failure| failure.during(&step))?;
    if !args.dry_run {
        let has_expiry = |key: &String| stored.get(key).is_some_and(|entry| entry.due_ms.is_some());
        write_values_in_batches(&state, &values, has_expiry).await.map_err(|failure| failure.during(&step))?;
    }

    let (changed, added): (Vec<&String>, Vec<&String>) = values.keys().partition(|key| stored.contains_key(*key));
    let unchanged = total - values.len();
    if out.json {
        let report = json!({
            "subject": subject.as_str(), "added": added, "changed": changed, "unchanged": unchanged,
            "dry_run": args.dry_run,
        });
        return out.object("keys_imported", report);
    }
    for key in values.keys() {
        out.line(&format!("{} {}", if stored.contains_key(key) { '~' } else { '+' }, escape_for_display(key)))?;
    }
    let outcome = if args.dry_run { "nothing was written" } else { "imported" };
    out.hint(format!("{outcome}: {} new, {} changed, {unchanged} unchanged", added.len(), changed.len()));
    Ok(())
}

/// Reads and parses the keys to import from the file `path`, or from standard input if `path` is `None`.
fn read_import_file(path: Option<&Path>, prefix: &str) -> Result<Values> {
    let bytes = match path {
        Some(path) => read_file(path, FILE_BYTES_MAX),
        None => read_at_most(io::stdin(), FILE_BYTES_MAX),
    };
    let bytes = bytes.map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => {
            Failure::local(error.to_string()).remedy("no key was written; import the input in parts")
        }
        _ => Failure::local(error.to_string()),
    })?;
    parse(&bytes, prefix).map_err(|why| {
        Failure::of_code(ErrorCode::Invalid, why).remedy("no key was written; correct the input and import it again")
    })
}

fn parse(bytes: &[u8], prefix: &str) -> std::result::Result<Values, String> {
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    // A command that has failed earlier in a pipe must not pass for a successful import.
    match text.trim_start().chars().next() {
        None => Err("the input is empty, expected a .env file or a JSON object".into()),
        Some('{') => json::parse(&text, prefix),
        Some(_) => dotenv::parse(&text, prefix),
    }
}

/// Prepends `prefix` to a name from the imported file, and checks that the result is a valid key.
fn validate_prefixed_key(prefix: &str, name: &str) -> std::result::Result<String, String> {
    let key = format!("{prefix}{name}");
    StateKind::Key.check_name(&key)?;
    Ok(key)
}

/// Fails if `values` has more keys than a room can hold.
fn check_key_count(values: &Values) -> std::result::Result<(), String> {
    if values.len() as u64 <= ROOM_STATE_ENTRIES_MAX {
        return Ok(());
    }
    Err(format!("found more than the {} keys that a room can hold", thousands(ROOM_STATE_ENTRIES_MAX)))
}

/// Returns a copy of `bytes`, or an error if they exceed the size limit of a value.
fn validate_value_size(bytes: &[u8]) -> std::result::Result<Vec<u8>, String> {
    SizeLimit::VALUE.check(bytes).map_err(|failure| failure.message)?;
    Ok(bytes.to_vec())
}

/// Returns whether a key is readable, and has this value.
fn has_value(entry: &Entry, value: &[u8]) -> bool {
    entry.value().is_ok_and(|stored| stored[..] == *value)
}

/// Lists the keys whose values contain `${`, or returns `None` if there are none. Some readers of `.env` files expand
/// such references, and these commands do not.
fn keys_with_variable_references(values: &Values, subject: &Subject) -> Option<String> {
    let referring = values.iter().filter(|(_, value)| std::str::from_utf8(value).is_ok_and(|text| text.contains("${")));
    let keys = abbreviated_names(referring.map(|(key, _)| key), &format!("unibusctl kv list {subject}"));
    (!keys.is_empty()).then_some(keys)
}

/// Writes the values to the room in batches, and stops after the first batch with a failure. A key keeps its expiry.
async fn write_values_in_batches(
    state: &RoomState,
    values: &Values,
    has_expiry: impl Fn(&String) -> bool,
) -> Result<()> {
    let mut written = 0;
    for batch in values.iter().collect::<Vec<_>>().chunks(BATCH_SIZE) {
        let mut puts = Vec::new();
        for &(key, value) in batch {
            let put = state.put(key, value.clone());
            let put = if has_expiry(key) { put.keep_expiry() } else { put };
            puts.push(async move { put.await.during(format!("put {key:?}")) });
        }
        let results = join_all(puts).await;
        written += results.iter().flatten().count();
        match results.into_iter().find_map(Result::err) {
            None => {}
            Some(failure) if written == 0 => return Err(failure),
            Some(failure) => {
                let is_full = failure.code == ErrorCode::QuotaExceeded.as_str();
                let rest = if is_full { "" } else { ", and another import writes the rest" };
                let progress = format!("wrote {written} of {} keys{rest}", values.len());
                return Err(failure.partly().during(progress));
            }
        }
    }
    Ok(())
}

/// Runs `kv export`, which prints a room's keys as a `.env` file or as JSON.
pub async fn export(args: &KvExportArgs, global: &Global, out: Output) -> Result<()> {
    let subject = &args.subject;
    let prefix = args.prefix.as_deref().unwrap_or_default();
    let step = format!("export the keys of {subject}");
    let snapshot = open(subject, global, out).await?.list(prefix).await.during(&step)?;
    let mut values = Values::new();
    for entry in &snapshot.entries {
        let value = entry.value().map_err(|unreadable| failure(unreadable.into()).during(&step))?;
        values.insert(entry.name.strip_prefix(prefix).unwrap_or(&entry.name).into(), value.to_vec());
    }

    let text = match args.format {
        _ if out.json => {
            let object = json!({ "subject": subject.as_str(), "keys": json::render(&values) });
            with_schema(EXPORT_SCHEMA, object).to_string()
        }
        ExportFormat::Json => format!("{:#}", json::render(&values)),
        ExportFormat::Env => {
            let text = dotenv::render(&values).map_err(|why| {
                let remedy = "use --format json, or select other keys with --prefix";
                Failure::of_code(ErrorCode::Invalid, why).during(&step).remedy(remedy)
            })?;
            warn_of_misread_dotenv(&values, subject, out);
            text
        }
    };
    out.line(&text)?;

    let expiring = snapshot.entries.iter().filter(|entry| entry.due_ms.is_some()).count();
    if expiring > 0 {
        let keys = count(expiring as u64, "key");
        out.warn(WarningCode::LeftOut.with(format!("the output lacks the time to live of {keys}")));
    }
    let is_dotenv = !out.json && matches!(args.format, ExportFormat::Env);
    if text.len() >= FILE_BYTES_MAX || (is_dotenv && dotenv::check_line_count(&text).is_err()) {
        let message = "the output is too large for `kv import`; export it in parts with --prefix";
        out.warn(WarningCode::ExportMisread.with(message));
    }
    Ok(())
}

/// Warns of the keys that a shell or python-dotenv would not read back from a `.env` file as they are stored.
fn warn_of_misread_dotenv(values: &Values, subject: &Subject, out: Output) {
    let odd = values.keys().filter(|name| !is_variable_name(name));
    let odd = abbreviated_names(odd, &format!("unibusctl kv list {subject}"));
    if !odd.is_empty() {
        let message = format!("do not source the output, because a shell would run these keys as commands: {odd}");
        out.warn(WarningCode::ExportMisread.with(message));
    }
    if let Some(keys) = keys_with_variable_references(values, subject) {
        out.warn(WarningCode::ExportMisread.with(format!(
            "python-dotenv expands ${{...}} even in single quotes, and so changes the values of {keys}; read the \
             output with `interpolate=False`, or use --format json"
        )));
    }
}
