//! The `grant` commands, which manage rights on rooms, and `auth can-i`, which checks a right.

use serde_json::{Value, json};
use unibus_proto::v1::{Grant, PrincipalGrants};

use crate::base::exit::{Exit, Result};
use crate::base::output::Output;
use crate::operations::people::grant::{self, GrantChange, check, name, names};
use crate::session::Session;
use crate::terminal::args::{AuthCommand, Global, GrantArgs, GrantCommand};
use crate::terminal::context;

/// Runs a `grant` command, and returns the exit code.
pub async fn run(command: &GrantCommand, global: &Global, out: Output) -> Result<u8> {
    let cx = &context(global, out)?;
    let changed = match command {
        GrantCommand::Add(args) => grant::add(cx, grant_change_from_args(args)).await?,
        GrantCommand::Remove(args) => grant::remove(cx, grant_change_from_args(args)).await?,
        GrantCommand::List { principal } => {
            let found = grant::list(&cx.client, principal.as_ref()).await?;
            return print_grants(&found, out).map(|()| Exit::Done.number());
        }
    };
    let grants: Vec<_> = changed.grants.iter().map(grant_json).collect();
    let value = json!({ "principal": changed.principal.to_string(), "grants": grants, "missing": changed.missing });
    let summary = changed.summary();
    out.report("grant", || value, &summary).map(|()| summary.exit)
}

fn grant_change_from_args(args: &GrantArgs) -> GrantChange {
    GrantChange { principal: args.principal.clone(), rights: args.rights.clone(), filter: args.filter.clone() }
}

fn print_grants(found: &[PrincipalGrants], out: Output) -> Result<()> {
    if out.json {
        let describe = |of: &PrincipalGrants| {
            json!({
                "principal": of.principal,
                "grants": of.grants.iter().map(grant_json).collect::<Vec<_>>()
            })
        };
        return out.object("grant_list", json!({ "principals": found.iter().map(describe).collect::<Vec<_>>() }));
    }
    let rows: Vec<_> = found.iter().flat_map(|of| grant::rows(&of.principal, &of.grants)).collect();
    out.table(&[("to", 0), ("rights", 0), ("on", 0)], &rows)
}

/// Formats a grant's rights and filter as `grant add` takes them.
pub fn format_grant(grant: &Grant) -> String {
    format!("{} {}", names(grant).join(","), grant.filter)
}

fn grant_json(grant: &Grant) -> Value {
    json!({ "filter": grant.filter, "rights": names(grant) })
}

/// Runs `auth can-i`, and returns the exit code, which is 0 if the right is granted.
pub async fn run_can_i(command: &AuthCommand, global: &Global, out: Output) -> Result<u8> {
    let AuthCommand::CanI { user, right, subject } = command;
    let client = Session::open(global, out)?.client;
    let (answer, next) = check(&client, user.as_ref(), *right, subject).await?;
    let word = if answer.allowed { "yes" } else { "no" };
    out.json_or_text(
        "auth_can_i",
        || json!({ "allowed": answer.allowed, "rule": answer.rule, "right": name((*right).into()), "subject": subject.as_str() }),
        || format!("{word}: {}", answer.rule),
    )?;
    next.into_iter().for_each(|next| out.hint(format!("next: {next}")));
    Ok(if answer.allowed { Exit::Done } else { Exit::Failed }.number())
}
