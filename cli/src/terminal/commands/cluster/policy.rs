//! The `policy` commands, which show and change the cluster's quotas, its oldest client and its plaintext policy.

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::feature::client_version;
use unibus_proto::v1::{ClusterPolicy, ListOlderClientsResponse, OlderClient, QuotaChange, Quotas};

use crate::base::exit::Result;
use crate::base::output::{Output, bytes, count, hex};
use crate::base::time::rfc3339;
use crate::operations::Context;
use crate::operations::cluster::policy::{self, describe_policy};
use crate::session::During;
use crate::terminal::args::{Global, PlaintextCommand, PolicyCommand};
use crate::terminal::context;

/// Runs a `policy` subcommand, which shows or changes the quotas, the oldest client or the plaintext policy.
pub async fn run(command: &PolicyCommand, global: &Global, out: Output) -> Result<()> {
    let cx = &context(global, out)?;
    let policy = match command {
        PolicyCommand::Show => return print_policy_and_quotas(&cx.client, out).await,
        PolicyCommand::Quota { filter, room_bytes, rooms_per_user } => {
            let change = match filter {
                Some(filter) => QuotaChange::room(filter, room_bytes.unwrap_or_default()),
                None => QuotaChange::rooms_per_user(rooms_per_user.unwrap_or_default()),
            };
            return set_quota(&cx.client, change, out).await;
        }
        PolicyCommand::OldestClient { oldest, dry_run } => return set_oldest_client(cx, *oldest, *dry_run, out).await,
        PolicyCommand::Plaintext(PlaintextCommand::Allow) => ClusterPolicy::default(),
        PolicyCommand::Plaintext(PlaintextCommand::Forbid { except }) => policy::forbidding(except),
    };
    let in_force = policy::set(cx, policy).await?;
    out.report("policy", || plaintext_policy_json(&in_force.policy), &in_force.summary())
}

async fn print_policy_and_quotas(client: &Client, out: Output) -> Result<()> {
    let (policy, quotas, oldest) =
        futures::try_join!(client.policy(), client.quotas(), client.oldest_client()).during("read the policy")?;
    let mut value = plaintext_policy_json(&policy);
    value["quotas"] = quotas_json(&quotas);
    value["oldest_client"] = client_version(oldest).into();

    let mut lines = vec![describe_policy(&policy)];
    lines.extend(quota_lines(&quotas));
    if oldest > 0 {
        lines.push(describe_oldest_client(oldest));
    }
    out.json_or_text("policy", || value, || lines.join("\n"))
}

/// Lists the clients that the policy would refuse, and sets the policy after confirmation. A script needs `--yes`
/// only if there are such clients.
async fn set_oldest_client(cx: &Context, level: u32, dry_run: bool, out: Output) -> Result<()> {
    let version = client_version(level);
    let older = cx.client.older_clients().await.during("list the older clients")?;
    let describe =
        |it: &OlderClient| json!({ "user": it.user, "device": hex(&it.device_id), "seen": rfc3339(it.seen_ms) });
    let value = json!({
        "oldest_client": version,
        "dry_run": dry_run,
        "older_clients": older.clients.iter().map(describe).collect::<Vec<Value>>(),
        "recorded_since": rfc3339(older.since_ms),
    });
    if dry_run {
        return out.json_or_text("oldest_client", || value, || describe_older_clients(&older));
    }

    if level > 0 {
        out.notify(describe_older_clients(&older));
        let consequence = format!("clients older than {version} will be unable to read new encrypted messages");
        if older.clients.is_empty() {
            cx.confirm(&consequence, &version)?;
        } else {
            cx.confirm_loss(&consequence, &version)?;
        }
    }
    cx.client.set_oldest_client(level).await.during("change the policy")?;
    out.json_or_text("oldest_client", || value, || describe_oldest_client(level))?;
    out.hint("running publishers follow within 15 minutes; stored messages stay as they are");
    Ok(())
}

fn describe_oldest_client(level: u32) -> String {
    format!("oldest client: {}", client_version(level))
}

fn describe_older_clients(older: &ListOlderClientsResponse) -> String {
    let since = rfc3339(older.since_ms);
    if older.clients.is_empty() {
        return format!("no device has signed in with a client older than 0.4 since {since}, when the record begins");
    }
    let devices = count(older.clients.len() as u64, "device");
    let mut lines = vec![format!("{devices} signed in with a client older than 0.4 since {since}:")];
    for client in &older.clients {
        lines.push(format!("  {}, device {}, seen {}", client.user, hex(&client.device_id), rfc3339(client.seen_ms)));
    }
    lines.push("only those that read encrypted rooms are affected; your own gRPC clients are listed too".into());
    lines.join("\n")
}

async fn set_quota(client: &Client, change: QuotaChange, out: Output) -> Result<()> {
    client.set_quota(change).await?;
    let quotas = client.quotas().await.during("the change is in force; read the quotas")?;
    let lines = quota_lines(&quotas);
    let words = || if lines.is_empty() { "there are no quotas".into() } else { lines.join("\n") };
    out.json_or_text("quotas", || quotas_json(&quotas), words)?;
    out.hint("next: unibusctl room list --all");
    Ok(())
}

fn quota_lines(quotas: &Quotas) -> Vec<String> {
    let sizes = quotas.rooms.iter().map(|it| format!("quota for {}: {} per room", it.filter, bytes(it.size_bytes)));
    let rooms = Some(quotas.rooms_per_user).filter(|rooms| *rooms > 0);
    sizes.chain(rooms.map(|rooms| format!("quota for each user: {}", count(rooms, "room")))).collect()
}

fn quotas_json(quotas: &Quotas) -> Value {
    let rooms: Vec<_> =
        quotas.rooms.iter().map(|it| json!({ "filter": it.filter, "room_bytes": it.size_bytes })).collect();
    json!({ "rooms": rooms, "rooms_per_user": quotas.rooms_per_user })
}

/// Returns the plaintext policy as JSON.
pub fn plaintext_policy_json(policy: &ClusterPolicy) -> Value {
    let plaintext = if policy.forbids_plaintext { "forbid" } else { "allow" };
    json!({ "plaintext": plaintext, "except": policy.plaintext_exceptions })
}
