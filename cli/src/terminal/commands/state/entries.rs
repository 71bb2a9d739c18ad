//! Prints keys, locks and schedules, and the changes of a watch.

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use unibus_client::state::{Change, Entry, RoomState, StateKind};

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, preview};
use crate::base::stop::interrupted;
use crate::base::time::rfc3339;
use crate::operations::state::escape_for_display;
use crate::session::During;
use crate::terminal::args::WatchArgs;
use crate::terminal::reader::{self, Reader};

/// Returns a key, lock or schedule as JSON, without its value.
pub fn entry_json(entry: &Entry) -> Value {
    let due = if entry.kind() == StateKind::Schedule { "next" } else { "expires" };
    json!({
        "name": entry.name,
        "revision": entry.revision,
        "user": entry.user,
        "time": rfc3339(entry.time_ms),
        due: entry.due_ms.map(rfc3339),
        "unreadable": entry.value().err().map(|unreadable| unreadable.refusal.as_str()),
    })
}

/// Converts a key or a lock to a JSON object that includes its value in base64.
pub fn entry_json_with_value(entry: &Entry) -> Value {
    let mut described = entry_json(entry);
    described["value"] = value_as_base64(entry);
    described
}

/// Returns an entry's value as a base64 JSON string, or null if this device cannot read it.
pub fn value_as_base64(entry: &Entry) -> Value {
    entry.value().ok().map(|value| BASE64.encode(value)).into()
}

/// Formats the value of a key, lock or schedule on one line, or the reason why it cannot be read. A trailing newline is
/// shown as an escape only on a terminal, because a script would mistake the escape for data.
pub fn value_text(entry: &Entry, out: Output) -> String {
    match entry.value() {
        Ok(value) if out.out_tty => match std::str::from_utf8(value) {
            Ok(text) => escape_for_display(&text.replace('\n', "\\n")),
            Err(_) => preview(value, None),
        },
        Ok(value) => preview(value, None),
        Err(unreadable) => format!("<unreadable: {}>", unreadable.refusal.as_str()),
    }
}

/// Formats when a key or lock expires or a schedule next fires, or returns `never`.
pub fn due_text(entry: &Entry) -> String {
    entry.due_ms.map_or_else(|| "never".into(), rfc3339)
}

/// Runs `kv watch` or `lock watch`, which print the changes of a room's keys or locks as they happen.
pub async fn watch(state: &RoomState, kind: StateKind, range: &WatchArgs, out: Output) -> Result<()> {
    let reader = Reader::of_stdout();
    let printer = WatchPrinter { kind, subject: state.subject().as_str(), out };
    tokio::select! {
        done = Box::pin(printer.print_changes(state, range)) => done,
        () = interrupted() => Err(Failure::interrupted()),
        () = reader::wait_until_closed(reader.as_ref()) => Err(io::Error::from(io::ErrorKind::BrokenPipe).into()),
    }
}

/// Prints the events of a watch.
struct WatchPrinter<'a> {
    kind: StateKind,
    subject: &'a str,
    out: Output,
}

impl WatchPrinter<'_> {
    async fn print_changes(&self, state: &RoomState, range: &WatchArgs) -> Result<()> {
        let step = format!("watch the {}s of {}", self.kind.noun(), self.subject);
        if range.after.is_some() && range.count == Some(0) {
            let message = format!("{step}: --count 0 prints only the first snapshot, but --after leaves that out");
            return Err(Failure::usage(message).remedy("leave out --after, or give a count of 1 or more"));
        }
        let mut watch = state.watch_of(self.kind, range.prefix.as_deref().unwrap_or_default());
        if let Some(revision) = range.after {
            watch = watch.after(revision);
        }

        let mut has_position = range.after.is_some();
        let mut changes = 0;
        while !has_position || range.count.is_none_or(|count| changes < count) {
            let change = watch.next().await.during(&step)?;
            has_position = true;
            changes += u64::from(!matches!(change, Change::Snapshot(_)));
            self.print_change(&change)?;
        }
        Ok(())
    }

    fn print_change(&self, change: &Change) -> Result<()> {
        match change {
            Change::Snapshot(snapshot) => {
                let mark = |event| self.print_event(event, json!({ "revision": snapshot.revision }), &[]);
                mark("snapshot")?;
                snapshot.entries.iter().try_for_each(|entry| self.print_entry(entry))?;
                mark("ready")
            }
            Change::Put(entry) => self.print_entry(entry),
            Change::Removed { name, revision, user } => {
                let event = match (user, self.kind) {
                    (None, _) => "expire",
                    (Some(_), StateKind::Lock) => "release",
                    (Some(_), _) => "delete",
                };
                self.print_event(
                    event,
                    json!({ "name": name, "revision": revision, "user": user }),
                    &[escape_for_display(name)],
                )
            }
            _ => Ok(()),
        }
    }

    fn print_entry(&self, entry: &Entry) -> Result<()> {
        let event = match (entry.value(), self.kind) {
            (Err(_), _) => "unreadable",
            (Ok(_), StateKind::Lock) => "acquire",
            (Ok(_), _) => "put",
        };
        self.print_event(
            event,
            entry_json_with_value(entry),
            &[escape_for_display(&entry.name), value_text(entry, self.out)],
        )
    }

    /// Prints one event of a watch. With `--json` it prints `object`, and otherwise the event's name, the revision and
    /// `fields`, separated by tabs.
    fn print_event(&self, event: &str, mut object: Value, fields: &[String]) -> Result<()> {
        if !self.out.json {
            let head = [event.to_owned(), object["revision"].to_string()];
            return self.out.line(&[&head[..], fields].concat().join("\t"));
        }
        object["event"] = event.into();
        object["subject"] = self.subject.into();
        self.out.object(&format!("{}_change", self.kind.noun()), object)
    }
}
