//! The command `support-bundle`, which collects diagnostics for a bug report into one archive without secrets.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::v1::{AuditEntry, GetTopologyResponse};

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Output, bytes, hex, with_schema};
use crate::base::redact::redact;
use crate::base::time::{now_ms, rfc3339};
use crate::session::{During, Session};
use crate::terminal::args::{Global, SupportBundleArgs};
use crate::terminal::commands::cluster::group;
use crate::terminal::commands::cluster::node;
use crate::terminal::commands::cluster::status;

/// Number of the newest audit log entries that a support bundle includes.
const AUDIT_ENTRY_COUNT: u32 = 500;
/// Maximum number of bytes that are read from the end of a log file.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// The systemd units whose journals a support bundle includes.
const SYSTEMD_UNITS: [&str; 2] = ["unibus-node", "unibus-gate"];

const README: &str = "\
This bundle was written by `unibusctl support-bundle`. It holds no keys, tokens, passwords or messages.

about.json      versions, addresses, and when this was collected
status.json     nodes, groups and problems, as `unibusctl status --json` prints them
topology.json   addresses of the nodes, leaders of the groups
groups.json     members and progress of each group
nodes.json      wanted state of each node
config/         the configuration of each node, and where each value comes from
audit.json      what admins did and when; names of users and rooms are left out
log/            the end of the logs of this host, if it has any; what looks like a secret is removed, names of rooms and
                users may appear
missing.txt     what could not be collected, and why
";

/// Runs `support-bundle`, and returns the exit code.
pub async fn run(args: &SupportBundleArgs, global: &Global, out: Output) -> Result<u8> {
    let time = rfc3339(now_ms());
    let name = format!("unibus-support-{}", &time.replace(['-', ':'], "")[..15]);
    let path = args.file.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    // Create the file first, so that nothing is collected if it cannot be written.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(|error| {
        let failure = Failure::local(format!("support bundle {}: {error}", path.display()));
        match error.kind() {
            io::ErrorKind::AlreadyExists => {
                failure.remedy("choose another file name; an existing file is not overwritten")
            }
            _ => failure,
        }
    })?;
    let collected = async {
        let mut bundle = SupportBundle::default();
        collect_cluster_diagnostics(&mut bundle, &time, global, out).await;
        bundle.add_logs(args);
        bundle.write(&name, file).map_err(|error| Failure::local(format!("write {}: {error}", path.display())))
    };
    let written = tokio::select! {
        written = collected => written,
        () = crate::base::stop::interrupted() => Err(Failure::interrupted()),
    };
    let (parts, missing) = written.inspect_err(|_| drop(fs::remove_file(&path)))?;
    let size = fs::metadata(&path).map_or(0, |found| found.len());
    out.json_or_text(
        "support_bundle",
        || json!({ "file": path.display().to_string(), "size_bytes": size, "parts": parts, "missing": missing }),
        || path.display().to_string(),
    )?;
    missing.iter().for_each(|why| out.hint(format!("not collected: {why}")));
    out.hint(format!(
        "wrote an archive of {}, with secrets removed; README.txt in the archive describes the contents; to list the \
         files, run: tar tzf {}",
        bytes(size),
        path.display()
    ));
    Ok(if missing.is_empty() { Exit::Done } else { Exit::Partly }.number())
}

/// The files of a bundle, and the reasons why others are missing.
#[derive(Default)]
struct SupportBundle {
    parts: Vec<(String, String)>,
    missing: Vec<String>,
}

async fn collect_cluster_diagnostics(bundle: &mut SupportBundle, time: &str, global: &Global, out: Output) {
    let mut about = json!({
        "time": time,
        "unibusctl": unibus_proto::version::VERSION,
        "system": crate::base::os::description(),
    });
    let session = match Session::open(global, out) {
        Ok(session) => session,
        Err(failure) => {
            bundle.add_json("about.json", "about", about);
            return bundle.record_missing("everything from the cluster", &failure);
        }
    };
    about["profile"] = session.chosen.map(|chosen| chosen.name.as_str()).into();
    about["addresses"] = session.credentials.nodes().into();
    let client = session.client;
    let answer = client.status(None).await.during("status");
    let found = match answer {
        Ok(found) => found,
        Err(failure) => {
            bundle.add_json("about.json", "about", about);
            // The other calls would wait as long for the same answer.
            return bundle.record_missing("everything from the cluster", &failure);
        }
    };
    let version = |node: &unibus_proto::v1::NodeStatus| json!({ "node": node.name, "version": node.version, "feature_level": node.feature_level });
    about["nodes"] = found.nodes.iter().map(version).collect();
    bundle.add_json("about.json", "about", about);
    bundle.add_json("status.json", "status", status::status_json(&found));
    bundle.add_result(
        "topology.json",
        "topology",
        client.topology().await.during("topology").map(|it| topology_json(&it)),
    );
    bundle.add_result(
        "groups.json",
        "group_list",
        client.groups(None).await.during("groups").map(|it| group::groups_json(&it)),
    );
    let nodes = client.list_nodes().await.during("nodes");
    let nodes = nodes
        .map(|it| json!({ "nodes": it.nodes.iter().map(node::node_json).collect::<Vec<_>>(), "moving": it.moving }));
    bundle.add_result("nodes.json", "node_list", nodes);
    for node in &found.nodes {
        let (name, step) = (format!("config/{}.json", node.name), format!("configuration of {}", node.name));
        if node.reachable {
            bundle.add_result(
                &name,
                "config",
                fetch_redacted_config(&client, &node.client_address).await.map_err(|it| it.during(step)),
            );
        } else {
            bundle.missing.push(format!("{step}: it does not answer"));
        }
    }
    bundle.add_result("audit.json", "audit", fetch_anonymized_audit_log(&client).await);
}

fn topology_json(found: &GetTopologyResponse) -> Value {
    let node = |node: &unibus_proto::v1::NodeEndpoint| json!({ "node_id": node.node_id, "name": node.name, "client_address": node.client_address });
    let leader = |it: &unibus_proto::v1::GroupLeader| json!({ "group": it.group, "leader": it.leader });
    json!({
        "cluster_id": hex(&found.cluster_id),
        "answered_by": found.node_id,
        "nodes": found.nodes.iter().map(node).collect::<Vec<_>>(),
        "leaders": found.leaders.iter().map(leader).collect::<Vec<_>>(),
    })
}

/// Fetches a node's configuration as JSON. It should hold no secrets, but is redacted in case an operator has put one
/// in the wrong place.
async fn fetch_redacted_config(client: &Client, address: &str) -> Result<Value> {
    let found = client.node_config(Some(address)).await?;
    let value =
        |it: &unibus_proto::v1::ConfigValue| json!({ "key": it.key, "value": redact(&it.value), "origin": it.origin });
    Ok(
        json!({ "node_id": found.node_id, "name": found.name, "values": found.values.iter().map(value).collect::<Vec<_>>() }),
    )
}

async fn fetch_anonymized_audit_log(client: &Client) -> Result<Value> {
    let head = client.audit(u64::MAX, 1).await.during("audit log")?.head_sequence;
    let from = (head + 1).saturating_sub(AUDIT_ENTRY_COUNT.into());
    let found = client.audit(from, AUDIT_ENTRY_COUNT).await.during("audit log")?;
    Ok(json!({ "head_sequence": head, "entries": found.entries.iter().map(anonymized_entry).collect::<Vec<_>>() }))
}

/// Returns an audit entry as JSON without the names of users and rooms. Entries about nodes keep their target, because
/// node names appear throughout the bundle anyway.
fn anonymized_entry(entry: &AuditEntry) -> Value {
    let is_of_nodes = ["node.", "cluster."].iter().any(|kind| entry.verb.starts_with(kind));
    json!({
        "sequence": entry.sequence,
        "time": rfc3339(entry.time_ms),
        "verb": entry.verb,
        "object": is_of_nodes.then_some(&entry.object),
        "result": entry.result,
        "request_id": hex(&entry.request_id),
    })
}

impl SupportBundle {
    fn add_json(&mut self, name: &str, schema: &str, value: Value) {
        let mut text = format!("{:#}", with_schema(schema, value));
        text.push('\n');
        self.parts.push((name.into(), text));
    }

    fn add_result(&mut self, name: &str, schema: &str, value: Result<Value>) {
        match value {
            Ok(value) => self.add_json(name, schema, value),
            Err(failure) => self.missing.push(failure.message),
        }
    }

    fn record_missing(&mut self, what: &str, failure: &Failure) {
        self.missing.push(format!("{what}: {}", failure.message));
    }

    /// Adds the log files that `--log` names, and the unibus units' journals on this host.
    fn add_logs(&mut self, args: &SupportBundleArgs) {
        for (number, path) in (1..).zip(&args.log) {
            let name = path.file_name().map_or_else(|| "log".into(), |name| name.to_string_lossy());
            match read_last_lines(path, args.lines) {
                Ok(text) => self.parts.push((format!("log/{number}-{name}"), redact(&text))),
                Err(error) => self.missing.push(format!("log {}: {error}", path.display())),
            }
        }
        for unit in SYSTEMD_UNITS {
            if let Some(text) = read_journal_tail(unit, args.lines) {
                self.parts.push((format!("log/{unit}.txt"), redact(&text)));
            }
        }
    }

    /// Writes the support bundle to `file` as an archive. Returns the names of the included files, and descriptions of
    /// what could not be collected.
    fn write(mut self, folder: &str, file: File) -> io::Result<(Vec<String>, Vec<String>)> {
        if !self.missing.is_empty() {
            self.parts.push(("missing.txt".into(), self.missing.join("\n") + "\n"));
        }
        self.parts.insert(0, ("README.txt".into(), README.into()));
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, text) in &self.parts {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now_ms() / 1_000);
            archive.append_data(&mut header, Path::new(folder).join(name), text.as_bytes())?;
        }
        let mut file = archive.into_inner()?.finish()?;
        file.flush()?;
        file.sync_all()?;
        Ok((self.parts.into_iter().map(|(name, _)| name).collect(), self.missing))
    }
}

/// The last lines of a file. The first one may be cut if the lines are very long.
fn read_last_lines(path: &PathBuf, count: u32) -> io::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut found = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut found)?;
    let text = String::from_utf8_lossy(&found);
    let lines: Vec<&str> = text.lines().collect();
    let mut last = lines[lines.len().saturating_sub(count as usize)..].join("\n");
    last.push('\n');
    Ok(last)
}

/// The end of a unit's journal; `None` if this host has none.
fn read_journal_tail(unit: &str, lines: u32) -> Option<String> {
    let mut journalctl = Command::new("journalctl");
    journalctl.args(["--quiet", "--no-pager", "--output", "short-iso", "--unit", unit, "--lines", &lines.to_string()]);
    let found = journalctl.output().ok().filter(|found| found.status.success())?;
    let text = String::from_utf8_lossy(&found.stdout).into_owned();
    (!text.trim().is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_people_and_rooms_stay_out_of_the_audit_log() {
        let entry = |verb: &str, object: &str| AuditEntry {
            actor: "alice".into(),
            verb: verb.into(),
            object: object.into(),
            origin: "device 00 through n1".into(),
            ..AuditEntry::default()
        };
        let of = |verb, object| anonymized_entry(&entry(verb, object)).to_string();
        let granted = of("grant.add", "bob subscribe on team.secrets");
        assert!(granted.contains("grant.add") && !granted.contains("bob") && !granted.contains("alice"), "{granted}");
        assert!(of("node.drain", "node 2").contains("node 2"));
    }

    #[test]
    fn a_log_is_read_from_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, "one\ntwo\nthree\n").unwrap();
        assert_eq!(read_last_lines(&path, 2).unwrap(), "two\nthree\n");
        assert_eq!(read_last_lines(&path, 9).unwrap(), "one\ntwo\nthree\n");
    }
}
