//! The root of trust: `trust init`, `trust root`, `trust room` and `trust show`.

mod creations;
mod existing;
mod init;
mod rooms;
mod show;
mod takeover;

use std::path::PathBuf;

use serde_json::json;
use unibus_client::{Certified, Client, ErrorCode, Unibus};
use unibus_host::files::Root;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::people::root::{REPLACE_ROOT_ADVICE, remove_replaced_root, save_beside};
use crate::session::{During, bus};
use crate::terminal::args::{Global, TrustRootArgs};
use crate::terminal::context;

pub use creations::certify_rooms;
pub use init::init;
pub use show::show;

/// Runs `trust root`, which saves a root of trust in the caller's credentials, or prints the one that the caller trusts.
pub async fn save_or_print_root(args: &TrustRootArgs, global: &Global, out: Output) -> Result<Exit> {
    const STEP: &str = "trust the root";
    let cx = &context(global, out)?;
    let Some(root) = args.fingerprint else {
        let root = cx.client.root().await.during("look up the root")?.to_string();
        return out.json_or_text("trust_root", || json!({ "root": root }), || root.clone()).map(|()| Exit::Done);
    };

    let file = identity_file(cx);
    let is_new = cx.client.identity().root() != Some(root);
    if is_new && file.is_none() {
        let message = format!("{STEP}: {} names no identity file to save it beside", cx.credentials.source());
        return Err(Failure::local(message).remedy(format!("set UNIBUS_TRUST_ROOT={root}")));
    }
    // This comes first, so that a device without a root does not adopt another one than the given one.
    let bus = bus_trusting_root(cx, root)?;
    match bus.client().root_certificate().await {
        // The nodes contradict this device's access log, and the caller is about to settle that.
        Err(error) if error.code == ErrorCode::Corrupt => {}
        checked => drop(checked.during(STEP)?),
    }
    let earlier = cx.client.find_root().await.during(STEP)?.filter(|earlier| *earlier != root);
    if let Some(earlier) = earlier.filter(|_| !args.replace) {
        let message = format!("{STEP} {root}: this device trusts the root {earlier}; nothing was changed");
        return Err(Failure::local(message).remedy("if an admin has told you that it was replaced, add --replace"));
    }

    if Box::pin(bus.client().follow_nodes_log()).await.during(STEP)? {
        out.warn(WarningCode::HistoryCut.with(
            "the cluster lacks changes of access that this device has seen. The device now follows the cluster's access \
             log, and still refuses the keys that had ended. Check: unibusctl user list",
        ));
    }
    let certificate = bus.client().root_certificate().await.during(STEP)?;
    let removal = remove_replaced_root(cx, &bus_for_removal(cx, root)?, earlier, None).await?;
    if let Some(file) = file.filter(|_| is_new) {
        save_beside(&file, Some(root))?;
    }
    out.hint(describe_root(&certificate));
    let offered =
        rooms::offer_spare_admin(&bus, &certificate, &removal.rooms, global, out).await.map_err(Failure::partly)?;

    let value = json!({
        "root": root.to_string(),
        "user": certificate.user.as_str(),
        "spare_admin": certificate.is_spare_admin,
        "rooms": offered.added,
    });
    out.json_or_text("trust_root", || value, || root.to_string())?;
    Ok(if !removal.has_failed && !offered.has_failed { Exit::Done } else { Exit::Partly })
}

/// Warns if the root in an invitation is not the cluster's current root. This is only advice, so a failed lookup is
/// ignored.
pub async fn warn_if_root_outdated(client: &Client, invited: Root, out: Output) {
    if matches!(client.cluster_root().await, Ok(Some(reported)) if reported.fingerprint[..] != invited.0) {
        out.warn(WarningCode::RootMismatch.with(format!(
            "the invitation has a root that the cluster has replaced. To give your rooms a spare admin, {REPLACE_ROOT_ADVICE}"
        )));
    }
}

fn identity_file(cx: &Context) -> Option<PathBuf> {
    match cx.chosen {
        Some(chosen) => Some(chosen.profile.identity.clone()),
        None => std::env::var_os("UNIBUS_IDENTITY_FILE").map(PathBuf::from).filter(|path| path.is_file()),
    }
}

/// Returns an SDK handle for the caller that trusts `root` instead of the root in the credentials.
fn bus_trusting_root(cx: &Context, root: Root) -> Result<Unibus> {
    bus(cx.client.as_user(cx.client.identity().clone().with_root(Some(root))))
}

/// Like [`bus_trusting_root`], for removing a replaced root also from rooms that the caller would refuse.
fn bus_for_removal(cx: &Context, root: Root) -> Result<Unibus> {
    Ok(bus_trusting_root(cx, root)?.trusting(cx.credentials.trust().clone().accepting_any_creator()))
}

fn describe_root(root: &Certified) -> String {
    let rooms = match root.is_spare_admin {
        true => "who is a spare admin of your new rooms and can read them, unless they are --private or forward-secret",
        false => "who is not added to rooms",
    };
    format!("the root is the key of user {}, {rooms}", root.user)
}
