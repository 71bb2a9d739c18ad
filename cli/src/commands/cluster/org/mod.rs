//! `export` and `apply`: users, grants, rooms, members and consumers as a file.

mod apply;
mod file;
mod plan;
mod read;

use std::fs;
use std::io;

use serde_json::json;

use crate::again::Again;
use crate::args::{ApplyArgs, Global};
use crate::exit::{Exit, Failure, Result};
use crate::output::{Output, count};
use crate::session::Session;
use file::Org;
use plan::Plan;

/// `export`.
pub async fn export(global: &Global, out: Output) -> Result<()> {
    let client = Session::open(global, out)?.client;
    let org = read::present(&client, None).await?;
    if out.json {
        return out.object("org", serde_json::to_value(&org).map_err(|error| Failure::local(error.to_string()))?);
    }
    let text = toml::to_string(&org).map_err(|error| Failure::local(error.to_string()))?;
    let me = &client.identity().handle;
    out.line(&format!("# Rooms that {me} may read, and the consumers of {me}.\n\n{}", text.trim_end()))?;
    out.hint("next: unibusctl apply FILE --dry-run");
    Ok(())
}

/// `apply`; the number is the exit code.
pub async fn apply(args: &ApplyArgs, global: &Global, out: Output) -> Result<u8> {
    let name = args.file.display();
    let text = match args.file.as_os_str() == "-" {
        true => io::read_to_string(io::stdin()),
        false => fs::read_to_string(&args.file),
    };
    let text = text.map_err(|error| Failure::local(format!("read {name}: {error}; nothing was changed")))?;
    let wanted = Org::parse(&text).map_err(|why| {
        Failure::usage(format!("{name}: {why}; nothing was changed"))
            .remedy("`unibusctl export` prints an example of the file format")
    })?;
    let is_active = |user: &str| wanted.users.get(user).is_some_and(|user| !user.revoked);
    if let Some(user) = args.reinstate.iter().find(|user| !is_active(user.as_str())) {
        let why = format!("--reinstate {user}: {name} does not list {user} as an active user; nothing was changed");
        return Err(Failure::usage(why).remedy("list the user in [users], without `revoked = true`"));
    }
    let client = Session::open(global, out)?.client;
    let present = read::present(&client, Some(&wanted)).await?;
    read::check_users(&present, &wanted).map_err(|why| {
        Failure::local(format!("{name}: {why}; nothing was changed")).remedy("add them to [users], with their keys")
    })?;
    let Plan { changes, mut cannot, kept } =
        Plan::of(&present, &wanted, &args.remove, &args.reinstate, client.identity().handle.as_str());
    let mut done = Vec::new();
    for change in changes {
        if !args.dry_run
            && let Err(failure) = apply::make(&client, &change).await
        {
            if matches!(failure.exit, Exit::Unavailable | Exit::Unknown) {
                let step = format!("{change}, after {}", count(done.len() as u64, "change"));
                return Err(failure
                    .during(step)
                    .remedy("run the same command again; it applies only the remaining changes"));
            }
            cannot.push(format!("{change}: {}", failure.message));
            continue;
        }
        if !out.json {
            out.line(&change.to_string())?;
        }
        done.push(change.to_string());
    }
    tell(args, &done, &cannot, &kept, out)?;
    Ok(if cannot.is_empty() { Exit::Done } else { Exit::Partly }.number())
}

fn tell(
    args: &ApplyArgs,
    done: &[String],
    cannot: &[String],
    kept: &[(crate::args::Removal, String)],
    out: Output,
) -> Result<()> {
    if out.json {
        let kept: Vec<_> =
            kept.iter().map(|(kind, what)| json!({ "what": what, "remove": kind.to_string() })).collect();
        let value = json!({ "dry_run": args.dry_run, "changes": done, "cannot": cannot, "kept": kept });
        return out.object("apply", value);
    }
    cannot.iter().for_each(|why| out.talk(format!("cannot: {why}")));
    kept.iter().for_each(|(kind, what)| out.talk(format!("kept: {what} (--remove {kind})")));
    out.hint(match (done.is_empty(), args.dry_run) {
        (true, _) => "nothing to change".into(),
        (false, true) => format!("nothing was changed\nnext: {}", Again::of_process().without_flag("--dry-run").line()),
        (false, false) => format!("{} made", count(done.len() as u64, "change")),
    });
    Ok(())
}
