//! The commands `export` and `apply`, which write the cluster's users, grants and rooms as a file, and update them from
//! one.

use std::io;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::base::exit::{Failure, Result};
use crate::base::input::{FILE_BYTES_MAX, read_at_most, read_file};
use crate::base::output::Output;
use crate::operations::org::{self, Applied, ApplyInput, ExportOptions, OrgFile};
use crate::session::Global;
use crate::terminal::args::ApplyArgs;
use crate::terminal::context;

/// Runs `export`, which prints the cluster's users, grants and rooms as TOML or JSON.
pub async fn export(all_settings: bool, with_bodies: bool, global: &Global, out: Output) -> Result<()> {
    let cx = &context(global, out)?;
    let exported = org::export(cx, ExportOptions { all_settings, with_bodies }).await?;
    if out.json {
        let value = serde_json::to_value(&exported.org).map_err(|error| Failure::local(error.to_string()))?;
        return out.object("org", value);
    }
    out.line(&exported.to_toml()?)?;
    if cx.client.policy().await.is_ok_and(|policy| policy.forbids_plaintext) {
        out.notify("note: the file omits the cluster's policy against plaintext; see `unibusctl policy show`");
    }
    out.hint("next: unibusctl apply FILE --dry-run");
    Ok(())
}

/// Runs `apply`, which updates the cluster's users, grants and rooms to match a file. Returns the exit code.
pub async fn apply(args: &ApplyArgs, global: &Global, out: Output) -> Result<u8> {
    let name = args.file.display().to_string();
    let content = read_file_or_stdin(args.file.clone()).await.map_err(|error| org::unreadable(&name, error))?;
    let wanted = OrgFile::parse(&name, &content, args.reinstate.clone())?;
    let input = ApplyInput { wanted, remove: args.remove.clone(), dry_run: args.dry_run, plan: args.plan.clone() };

    let cx = &context(global, out)?;
    let applied = org::apply(cx, input, |change| if out.json { Ok(()) } else { out.line(change) }).await?;
    let summary = applied.summary();
    out.report("apply", || apply_result_json(&applied, args.dry_run), &summary)?;
    if args.dry_run && !applied.done.is_empty() {
        out.hint(format!("next: {}", cx.again().without_flag("--dry-run").with("--plan", applied.id.as_str()).line()));
    }
    Ok(summary.exit)
}

/// Reads a file, or standard input for `-`.
async fn read_file_or_stdin(path: PathBuf) -> io::Result<Vec<u8>> {
    let read = move || match path.as_os_str() == "-" {
        true => read_at_most(io::stdin(), FILE_BYTES_MAX),
        false => read_file(&path, FILE_BYTES_MAX),
    };
    tokio::task::spawn_blocking(read).await?
}

fn apply_result_json(Applied { done, plan, id, .. }: &Applied, dry_run: bool) -> Value {
    let kept = plan.kept.iter().map(|(kind, what)| json!({ "what": what, "remove": kind.to_string() }));
    json!({
        "dry_run": dry_run,
        "plan": id,
        "changes": done,
        "notes": plan.notes.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "cannot": plan.unresolved,
        "kept": kept.collect::<Vec<_>>(),
        "missing_tables": plan.missing_tables,
    })
}
