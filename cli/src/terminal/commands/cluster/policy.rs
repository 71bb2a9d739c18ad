//! The `policy` commands, which show and change the cluster's quotas and its plaintext policy.

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::v1::{ClusterPolicy, QuotaChange, Quotas};

use crate::base::exit::Result;
use crate::base::output::{Output, bytes, count};
use crate::operations::cluster::policy::{self, describe_policy};
use crate::session::During;
use crate::terminal::args::{Global, PlaintextCommand, PolicyCommand};
use crate::terminal::context;

/// Runs a `policy` subcommand, which shows or changes the quotas or the plaintext policy.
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
        PolicyCommand::Plaintext(PlaintextCommand::Allow) => ClusterPolicy::default(),
        PolicyCommand::Plaintext(PlaintextCommand::Forbid { except }) => policy::forbidding(except),
    };
    let in_force = policy::set(cx, policy).await?;
    out.report("policy", || plaintext_policy_json(&in_force.policy), &in_force.summary())
}

async fn print_policy_and_quotas(client: &Client, out: Output) -> Result<()> {
    let (policy, quotas) = futures::try_join!(client.policy(), client.quotas()).during("read the policy")?;
    let mut value = plaintext_policy_json(&policy);
    value["quotas"] = quotas_json(&quotas);

    let mut lines = vec![describe_policy(&policy)];
    lines.extend(quota_lines(&quotas));
    out.json_or_text("policy", || value, || lines.join("\n"))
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
