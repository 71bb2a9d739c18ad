//! The command `status`, which shows the cluster's health and problems on one screen.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use unibus_client::Client;
use unibus_proto::id::GroupId;
use unibus_proto::v1::{AttentionItem, ClusterPolicy, GetStatusResponse, NodeStatus};

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Column, Output, bytes, hex, render, terminal_width, thousands, wrap_words};
use crate::base::stop::interrupted;
use crate::base::time::{format_duration, now_ms, rfc3339};
use crate::operations::cluster::attention::Attention;
use crate::operations::cluster::policy;
use crate::operations::cluster::status::{
    Group, HashAgreement, count_led_groups, group_rows, groups, headline, is_healthy, is_ready, lag, link_rows,
};
use crate::session::{During, Session};
use crate::terminal::args::{Global, StatusArgs};

/// Interval at which `--wait` polls the cluster's status.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Interval at which `--wait` repeats its progress message while nothing changes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for listing the plaintext rooms, which must not hold up the status.
const ROOM_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs `status`, which prints the cluster's health: once, repeatedly with `--watch`, or as soon as it is healthy with
/// `--wait`.
pub async fn run(args: &StatusArgs, global: &Global, out: Output) -> Result<Exit> {
    let client = Session::open(global, out)?.client;
    if args.wait {
        return tokio::select! {
            healthy = wait_until_healthy(&client, global.timeout, out) => {
                print_status(&healthy?, &Attention::fetch(&client).await, args, out).map(|()| Exit::Done)
            }
            () = interrupted() => Err(Failure::interrupted()),
        };
    }
    if !args.watch {
        let status = fetch_status(&client).await?;
        print_status(&status, &Attention::fetch(&client).await, args, out)?;
        report_plaintext_rooms(&client, &status, out).await;
        return Ok(if is_healthy(&status) { Exit::Done } else { Exit::Unavailable });
    }
    tokio::select! {
        ended = watch_status(&client, args, out) => ended.map(|()| Exit::Done),
        () = interrupted() => Err(Failure::interrupted()),
    }
}

async fn fetch_status(client: &Client) -> Result<GetStatusResponse> {
    client.status(None).await.during("status")
}

/// Prints the plaintext rooms that were created before the cluster's policy forbade them. Prints nothing unless the
/// user is an admin and the cluster is healthy.
async fn report_plaintext_rooms(client: &Client, status: &GetStatusResponse, out: Output) {
    let Some(forbidding) = restrictive_policy(status).filter(|_| !out.json && is_healthy(status)) else { return };
    if let Ok(Ok(subjects)) = tokio::time::timeout(ROOM_LIST_TIMEOUT, policy::rooms_violating(client, forbidding)).await
        && !subjects.is_empty()
    {
        out.notify(format!("policy: {}", policy::describe_violations(&subjects)));
    }
}

/// Returns the cluster's policy if it forbids plaintext rooms, and `None` otherwise.
fn restrictive_policy(status: &GetStatusResponse) -> Option<&ClusterPolicy> {
    status.policy.as_ref().filter(|policy| policy.forbids_plaintext)
}

/// Waits up to `timeout` for the cluster to become healthy. Retries while the cluster is unavailable, and fails at once
/// on any other error.
async fn wait_until_healthy(client: &Client, timeout: Duration, out: Output) -> Result<GetStatusResponse> {
    let ends = Instant::now() + timeout;
    let (mut lacks, mut told) = ("no node has answered".to_owned(), None::<(Instant, String)>);
    while Instant::now() < ends {
        match tokio::time::timeout_at(ends.into(), fetch_status(client)).await {
            Ok(Ok(status)) if is_healthy(&status) => return Ok(status),
            Ok(Ok(status)) => {
                lacks = unhealthy_reason(&status);
                if told.as_ref().is_none_or(|(at, what)| *what != lacks || at.elapsed() >= PROGRESS_INTERVAL) {
                    out.hint(format!("waiting: {lacks}"));
                    told = Some((Instant::now(), lacks.clone()));
                }
            }
            Ok(Err(failure)) if matches!(failure.exit, Exit::Unavailable | Exit::Unknown) => lacks = failure.message,
            Ok(Err(failure)) => return Err(failure),
            Err(_) => break,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = format!("status: the cluster is not healthy after {}: {lacks}", format_duration(timeout));
    let failure = Failure { exit: Exit::Unavailable, retry: "safe", ..Failure::local(message) };
    Err(failure.remedy("run `unibusctl status --groups` for details, or wait longer with --timeout"))
}

/// Describes why the cluster is unhealthy: its worst problem, or else a node that is not ready.
fn unhealthy_reason(status: &GetStatusResponse) -> String {
    let not_ready = || {
        let node = status.nodes.iter().find(|node| !is_ready(node))?;
        let why = if node.reachable { node.not_ready.join("; ") } else { "it does not answer".into() };
        Some(format!("{} is not ready: {why}", node.name))
    };
    status.problems.first().cloned().or_else(not_ready).unwrap_or_default()
}

async fn watch_status(client: &Client, args: &StatusArgs, out: Output) -> Result<()> {
    loop {
        match fetch_status(client).await {
            Ok(status) if out.out_tty && !out.json => {
                let text =
                    render_status_screen(&status, &Attention::fetch(client).await, args.groups, terminal_width());
                out.line(&format!(
                    "\x1b[H\x1b[2J{}  every {}, Ctrl-C to stop\n{text}",
                    rfc3339(now_ms()),
                    format_duration(args.every)
                ))?;
            }
            Ok(status) => print_status(&status, &Attention::fetch(client).await, args, out)?,
            // The watcher continues while the cluster is unreachable.
            Err(failure) => out.failure(&failure),
        }
        tokio::time::sleep(args.every).await;
    }
}

fn print_status(status: &GetStatusResponse, attention: &Attention, args: &StatusArgs, out: Output) -> Result<()> {
    if out.json {
        let mut value = status_json(status);
        value["attention"] = attention_json(attention);
        return out.object("status", value);
    }
    if out.out_tty {
        return out.line(&render_status_screen(status, attention, args.groups, terminal_width()));
    }
    out.notify(headline(status));
    if let Some(forbidding) = restrictive_policy(status) {
        out.notify(format!("policy: {}", policy::describe_policy(forbidding)));
    }
    for problem in &status.problems {
        out.notify(format!("problem: {problem}"));
    }
    for item in attention.items() {
        out.notify(replace_control_characters(&format!("needs attention: {}; next: {}", item.problem, item.remedy)));
    }
    attention.notes().iter().for_each(|note| out.notify(replace_control_characters(note)));
    for row in link_rows(status) {
        out.notify(format!("link {}: round trip {}, loss {}", row[0], row[1], row[2]));
    }
    let rows = if args.groups { group_rows(status) } else { node_rows(status) };
    out.table(&[], &rows)
}

const NODE_COLUMNS: [Column<'_>; 9] = [
    ("node", 0),
    ("state", 0),
    ("leads", 3),
    ("applied", 6),
    ("lag", 1),
    ("fsync", 4),
    ("disk used/free", 2),
    ("up", 5),
    ("address", 7),
];
const LINK_COLUMNS: [Column<'_>; 3] = [("link", 0), ("round trip", 0), ("loss", 0)];
const GROUP_COLUMNS: [Column<'_>; 8] = [
    ("group", 0),
    ("leader", 0),
    ("term", 5),
    ("committed", 4),
    ("applied", 2),
    ("rooms", 3),
    ("hash", 1),
    ("snapshot", 6),
];

/// Renders the whole status as text for a terminal that is `width` columns wide.
fn render_status_screen(status: &GetStatusResponse, attention: &Attention, groups: bool, width: Option<u16>) -> String {
    let mut text = wrap_words(&headline(status), width);
    if let Some(forbidding) = restrictive_policy(status) {
        text.push_str(&format!("\npolicy: {}", policy::describe_policy(forbidding)));
    }
    for problem in &status.problems {
        text.push_str(&format!("\n  ! {problem}"));
    }
    text.push_str(&render_attention_section(attention, width));
    let nodes = render(&NODE_COLUMNS, &node_rows(status), width);
    text.push_str(&format!("\n\n{}", nodes.text));
    let links = link_rows(status);
    if !links.is_empty() {
        text.push_str(&format!("\n\n{}", render(&LINK_COLUMNS, &links, width).text));
    }
    let groups = groups.then(|| render(&GROUP_COLUMNS, &group_rows(status), width));
    if let Some(groups) = &groups {
        text.push_str(&format!("\n\n{}", groups.text));
    }
    for note in nodes.left_out.into_iter().chain(groups.and_then(|groups| groups.left_out)) {
        text.push_str(&format!("\n{note}"));
    }
    text
}

/// Renders the section "Needs attention" for a terminal. Consecutive items with the same remedy show it only once.
fn render_attention_section(attention: &Attention, width: Option<u16>) -> String {
    let indented = |text: &str| {
        wrap_words(&replace_control_characters(text), width.map(|width| width.saturating_sub(4)))
            .replace('\n', "\n    ")
    };
    let mut text = if attention.items().is_empty() { String::new() } else { "\n\nNeeds attention".into() };
    for items in attention.items().chunk_by(|item, next| item.remedy == next.remedy) {
        text.extend(items.iter().map(|item| format!("\n  ! {}", indented(&item.problem))));
        text.push_str(&format!("\n    {}", indented(&format!("next: {}", items[0].remedy))));
    }
    text.extend(attention.notes().iter().map(|note| format!("\n  {}", indented(note))));
    text
}

/// Replaces the control characters in a text from a node with spaces.
fn replace_control_characters(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn node_rows(status: &GetStatusResponse) -> Vec<Vec<String>> {
    let groups = groups(status);
    status.nodes.iter().map(|node| node_row(node, &groups)).collect()
}

fn node_row(node: &NodeStatus, groups: &BTreeMap<u32, Group>) -> Vec<String> {
    let name = if node.name.is_empty() { node.node_id.to_string() } else { node.name.clone() };
    if !node.reachable {
        let mut row = vec![name, "UNREACHABLE".into()];
        row.resize(NODE_COLUMNS.len() - 1, "-".into());
        row.push(node.client_address.clone());
        return row;
    }
    let state = if node.not_ready.is_empty() { "ready".into() } else { node.not_ready.join("; ") };
    vec![
        name,
        state,
        count_led_groups(node, groups).to_string(),
        thousands(node.replicas.iter().map(|replica| replica.applied_index).sum()),
        thousands(lag(node, groups)),
        format_duration(Duration::from_micros(node.last_fsync_us)),
        format!("{}/{}", bytes(node.disk_used_bytes), bytes(node.disk_free_bytes)),
        format_duration(Duration::from_millis(node.uptime_ms)),
        node.client_address.clone(),
    ]
}

/// Converts the cluster's status, with its nodes and Raft groups, to the JSON object that `--json` prints.
pub fn status_json(status: &GetStatusResponse) -> Value {
    let groups = groups(status);
    json!({
        "time": rfc3339(now_ms()),
        "cluster_id": hex(&status.cluster_id),
        "answered_by": status.node_id,
        "ok": is_healthy(status),
        "problems": status.problems,
        "policy": super::policy::plaintext_policy_json(&status.policy.clone().unwrap_or_default()),
        "nodes": status.nodes.iter().map(|node| node_status_json(node, &groups)).collect::<Vec<_>>(),
        "groups": groups.iter().map(|(&id, group)| json!({
            "group": id,
            "name": GroupId(id).to_string(),
            "leader": group.leader,
            "term": group.term,
            "committed_index": group.committed,
            "rooms": group.rooms,
            "replicas_agree": match group.hash {
                HashAgreement::NotCompared => Value::Null,
                HashAgreement::Same => true.into(),
                HashAgreement::Differs => false.into(),
            },
        })).collect::<Vec<_>>(),
    })
}

/// Converts the problems under "Needs attention" to JSON. Returns null if the cluster has not provided that list.
fn attention_json(attention: &Attention) -> Value {
    let Attention::Listed(list) = attention else { return Value::Null };
    let item = |AttentionItem { kind, object, problem, remedy }: &AttentionItem| json!({ "kind": kind, "object": object, "problem": problem, "remedy": remedy });
    let totals = list.totals.iter().filter(|total| total.count > 0);
    let totals: Map<String, Value> = totals.map(|total| (total.kind.clone(), total.count.into())).collect();
    json!({
        "items": list.items.iter().map(item).collect::<Vec<_>>(),
        "totals": totals,
        "age_ms": list.age_ms,
        "last_backup": (list.backup_ms > 0).then(|| rfc3339(list.backup_ms)),
    })
}

fn node_status_json(node: &NodeStatus, groups: &BTreeMap<u32, Group>) -> Value {
    json!({
        "node_id": node.node_id,
        "name": node.name,
        "client_address": node.client_address,
        "peer_address": node.peer_address,
        "reachable": node.reachable,
        "ready": is_ready(node),
        "not_ready": node.not_ready,
        "leads": count_led_groups(node, groups),
        "lag_entries": lag(node, groups),
        "round_trip_us": node.round_trip_us,
        "links": node.links.iter().map(|link| json!({
            "node_id": link.node_id,
            "silent_seconds": link.silent_seconds,
            "round_trip_us": link.round_trip_us,
            "loss_per_thousand": link.loss_per_thousand,
        })).collect::<Vec<_>>(),
        "version": node.version,
        "bundle_edition": node.bundle.as_ref().map(|bundle| &bundle.edition),
        "uptime_ms": node.uptime_ms,
        "clock_offset_ms": node.clock_offset_ms,
        "disk_used_bytes": node.disk_used_bytes,
        "disk_free_bytes": node.disk_free_bytes,
        "disk_full": !node.disk_full.is_empty(),
        "subscriptions": node.subscriptions,
        "last_fsync_us": node.last_fsync_us,
        "replicas": node.replicas.iter().map(|replica| json!({
            "group": replica.group,
            "role": replica.role,
            "term": replica.term,
            "leader": replica.leader,
            "last_index": replica.last_index,
            "committed_index": replica.committed_index,
            "applied_index": replica.applied_index,
            "purged_index": replica.purged_index,
            "snapshot_index": replica.snapshot_index,
            "state_hash": replica.state_hash,
            "state_hash_index": replica.state_hash_index,
            "rooms": replica.rooms,
            "stale_ms": replica.stale_ms,
            "log_time_ahead_ms": replica.log_time_ahead_ms,
            "followers": replica.followers.iter().map(|follower| json!({
                "node_id": follower.node_id,
                "matched_index": follower.matched_index,
                "silent_ms": follower.silent_ms,
            })).collect::<Vec<_>>(),
        })).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
#[path = "status_tests.rs"]
mod tests;
