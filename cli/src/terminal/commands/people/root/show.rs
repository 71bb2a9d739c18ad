//! The command `trust show`, which lists the keys that open a room, or what a user's keys hold and have signed.

use serde_json::{Value, json};
use unibus_client::{Ending, KeyUse};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;

use crate::base::exit::{Exit, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::people::key_uses::{ReadingKey, describe_use, kind_of_use, reading_keys};
use crate::session::{During, bus};
use crate::terminal::args::{Global, TrustShowArgs};
use crate::terminal::context;

/// Runs `trust show`.
pub async fn show(args: &TrustShowArgs, global: &Global, out: Output) -> Result<Exit> {
    let cx = &context(global, out)?;
    match &args.subject {
        Some(subject) => show_room(cx, subject, out).await.map(|()| Exit::Done),
        None => show_user(cx, args.user.as_ref().unwrap_or(&cx.client.identity().handle), out).await,
    }
}

fn or_dash(text: Option<String>) -> String {
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".into())
}

async fn show_room(cx: &Context, subject: &Subject, out: Output) -> Result<()> {
    let keys = reading_keys(cx, subject).await?;
    if out.json {
        let describe = |key: &ReadingKey| {
            json!({
                "user": key.user,
                "role": Some(key.role).filter(|role| *role != "-"),
                "reads": key.reads,
                "kind": key.kind,
                "device": key.device,
                "added_by": key.added_by,
                "notes": key.notes,
            })
        };
        let keys: Value = keys.iter().map(describe).collect();
        return out.object("trust_show", json!({ "subject": subject.as_str(), "keys": keys }));
    }

    let row = |key: ReadingKey| {
        let reads = if key.reads { "yes" } else { "no" };
        let notes = or_dash(Some(key.notes.join("; ")));
        vec![key.user, key.role.into(), reads.into(), key.kind, or_dash(key.device), or_dash(key.added_by), notes]
    };
    let head = [("user", 0), ("role", 0), ("reads", 0), ("key", 0), ("device", 2), ("added by", 1), ("notes", 0)];
    out.table(&head, &keys.into_iter().map(row).collect::<Vec<_>>())
}

async fn show_user(cx: &Context, user: &Handle, out: Output) -> Result<Exit> {
    let step = format!("list what {user} holds and has signed");
    let found = Box::pin(bus(cx.client.clone())?.key_uses(user, &Ending::Reported)).await.during(step)?;
    let subject = |it: &KeyUse| it.subject.as_ref().map(Subject::to_string);
    let device = |it: &KeyUse| it.device.map(|device| device.to_string());
    if out.json {
        let describe = |it: &KeyUse| {
            let (what, remedy) = describe_use(user, it);
            json!({
                "subject": subject(it),
                "kind": kind_of_use(it),
                "what": what,
                "device": device(it),
                "ended": it.has_ended,
                "remedy": it.has_ended.then_some(remedy),
            })
        };
        let uses: Value = found.uses.iter().map(describe).collect();
        out.object("trust_show", json!({ "user": user.as_str(), "uses": uses }))?;
    } else {
        let row = |it: &KeyUse| {
            let key = if it.has_ended { "ended" } else { "live" };
            vec![or_dash(subject(it)), key.into(), or_dash(device(it)), describe_use(user, it).0]
        };
        out.table(
            &[("room", 0), ("key", 0), ("device", 1), ("what", 0)],
            &found.uses.iter().map(row).collect::<Vec<_>>(),
        )?;
        out.hint(format!(
            "this covers the rooms that you can read; an admin of the cluster lists the others, as the nodes report them, \
             with: unibusctl user revoke {user} --dry-run"
        ));
    }

    for (room, error) in &found.failed {
        out.warn(WarningCode::StepFailed.with(format!("{room} was not examined: {}", error.message)));
    }
    Ok(if found.failed.is_empty() { Exit::Done } else { Exit::Partly })
}
