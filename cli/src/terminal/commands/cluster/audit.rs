//! The `audit` commands, which print and verify the audit log.

use std::io;
use std::time::Duration;

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::v1::AuditEntry;

use crate::base::exit::{Failure, Result};
use crate::base::output::{Column, Output, hex};
use crate::base::stop::interrupted;
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::operations::cluster::audit;
use crate::session::{During, Session};
use crate::terminal::args::{AuditCommand, Global};
use crate::terminal::reader::{self, Reader};

/// Interval at which `--follow` asks for new entries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COLUMNS: [Column<'_>; 7] =
    [("entry", 3), ("time", 1), ("who", 0), ("did", 0), ("to", 0), ("result", 2), ("through", 4)];

/// Runs an `audit` subcommand, which prints or verifies the log of admin actions.
pub async fn run(command: &AuditCommand, global: &Global, out: Output) -> Result<()> {
    let client = Session::open(global, out)?.client;
    match command {
        AuditCommand::Tail { count, follow: false } => print_newest_entries(&client, *count, out).await.map(drop),
        AuditCommand::Tail { count, follow: true } => {
            let reader = Reader::of_stdout();
            tokio::select! {
                followed = follow_audit_log(&client, *count, out) => followed,
                () = interrupted() => Err(Failure::interrupted()),
                () = reader::wait_until_closed(reader.as_ref()) => {
                    Err(io::Error::from(io::ErrorKind::BrokenPipe).into())
                }
            }
        }
        AuditCommand::Verify => {
            let intact = audit::verify(&client).await?;
            let value = json!({ "head": intact.head, "hash": intact.hash, "sound": true });
            out.report("audit_verify", || value, &intact.summary())
        }
    }
}

/// Prints the newest `count` entries of the audit log. Returns the last one, or `None` if there were none.
async fn print_newest_entries(client: &Client, count: u32, out: Output) -> Result<Option<AuditEntry>> {
    let head = client.audit(u64::MAX, 1).await.during("read the audit log")?.head_sequence;
    let mut from = (head + 1).saturating_sub(u64::from(count));
    let mut entries = Vec::new();
    while from <= head {
        let page_size = (head + 1 - from).min(u64::from(PAGE_MAX)) as u32;
        let page = client.audit(from, page_size).await.during("read the audit log")?.entries;
        let Some(last) = page.last().filter(|last| last.sequence >= from) else { break };
        from = last.sequence + 1;
        entries.extend(page);
    }
    print_entries(&entries, out)?;
    Ok(entries.last().cloned())
}

async fn follow_audit_log(client: &Client, count: u32, out: Output) -> Result<()> {
    // The columns of a table would change with each batch.
    let out = Output { out_tty: false, ..out };
    let mut last = print_newest_entries(client, count, out).await?;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let entries = match client.audit(last.as_ref().map_or(0, |last| last.sequence), PAGE_MAX).await {
            Err(error) if error.is_transient() => continue,
            page => page.during("follow the audit log")?.entries,
        };
        let Some(new) = entries.strip_prefix(last.as_slice()) else {
            out.warn(WarningCode::HistoryCut.with(
                "the log has lost the last printed entry, as after a restore; continuing with its newest entries",
            ));
            last = print_newest_entries(client, count, out).await?;
            continue;
        };
        if !new.is_empty() {
            print_entries(new, out)?;
            last = new.last().cloned();
        }
    }
}

fn print_entries(entries: &[AuditEntry], out: Output) -> Result<()> {
    if out.json {
        return out.object_with_list("audit", json!({}), "entries", entries.iter().map(entry_json));
    }
    let row = |entry: &AuditEntry| {
        let AuditEntry { sequence, time_ms, actor, verb, object, result, origin, .. } = entry.clone();
        vec![sequence.to_string(), rfc3339(time_ms), actor, verb, object, result, origin]
    };
    out.table_of(&COLUMNS, entries, row)
}

fn entry_json(entry: &AuditEntry) -> Value {
    json!({
        "sequence": entry.sequence,
        "time": rfc3339(entry.time_ms),
        "actor": entry.actor,
        "verb": entry.verb,
        "object": entry.object,
        "result": entry.result,
        "origin": entry.origin,
        "request_id": hex(&entry.request_id),
    })
}
