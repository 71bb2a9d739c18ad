//! The command `service refresh`, which updates credential bundles, and keeps their secrets.

use std::path::Path;

use serde_json::json;
use unibus_client::is_keeper;
use unibus_host::files::CredentialBundle;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::people::bundle::{
    confirm_other_authority, file_failure, is_unfinished, record_addresses, renewed, trust_of, warn_of_refusals,
};
use crate::session::During;
use crate::terminal::args::ServiceRefreshArgs;

/// Runs `service refresh`, and returns the exit code.
pub async fn run(cx: &Context, args: &ServiceRefreshArgs, out: Output) -> Result<u8> {
    let bundles = args.files.iter().map(|path| CredentialBundle::load(path).map_err(file_failure));
    let bundles = bundles.collect::<Result<Vec<_>>>()?;
    cx.client.who_am_i().await.during("refresh bundles")?;

    let mut refreshed = Vec::new();
    let mut failures = Vec::new();
    for (path, earlier) in args.files.iter().zip(bundles) {
        match Box::pin(refresh_file(cx, path, earlier, out)).await {
            Ok(()) => refreshed.push(path.display().to_string()),
            Err(failure) => failures.push(failure.during(format!("refresh {}", path.display()))),
        }
    }

    let last = if refreshed.is_empty() { failures.pop() } else { None };
    failures.iter().for_each(|failure| out.notify(failure.to_text()));
    last.map_or(Ok(()), Err)?;
    let left: Vec<_> = failures.iter().map(|failure| &failure.message).collect();
    out.json_or_text("service_refresh", || json!({ "files": refreshed, "left": left }), || refreshed.join("\n"))?;
    out.hint("the secrets are the same\nnext: deploy the bundles, which programs read when they start");
    Ok(if left.is_empty() { Exit::Done } else { Exit::Partly }.number())
}

async fn refresh_file(cx: &Context, path: &Path, earlier: CredentialBundle, out: Output) -> Result<()> {
    confirm_other_authority(cx, path, &earlier.ca)?;
    let mut bundle = renewed(cx, earlier.identity.clone(), vec![trust_of(&earlier)?]).await?;
    if is_unfinished(&earlier) {
        bundle.trust = None;
    }
    let service = cx.client.as_user(bundle.identity.clone());
    let rooms = service.list_rooms(None).await.during("list its rooms")?;
    bundle.replace(path).map_err(file_failure)?;
    // No program starts from a keeper.
    if !is_keeper(&bundle.identity) {
        record_addresses(&cx.client, &bundle.identity, &bundle.nodes).await.map_err(Failure::partly)?;
    }

    if let Some(root) = bundle.identity.root().filter(|root| Some(*root) != earlier.identity.root()) {
        out.notify(format!("note: {} now has the root {root}", path.display()));
    }
    if let Some(head) = earlier.identity.access_head()
        && cx.client.access_log().await.during("read the access log")?.hash_at(head.height) != Some(head.hash)
    {
        out.warn(WarningCode::HistoryCut.with(format!(
            "{} knew changes of access that the cluster lacks. Before you deploy it, check `unibusctl user list`, and \
             revoke again whoever had been revoked",
            path.display()
        )));
    }
    let rooms: Vec<_> = rooms.iter().filter_map(|room| room.subject.parse().ok()).collect();
    Box::pin(warn_of_refusals(cx, &bundle, &rooms)).await;
    Ok(())
}
