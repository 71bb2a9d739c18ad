//! The root of trust: `trust init`, `trust root`, `trust room` and `trust show`.

mod certify;
pub mod creations;
mod init;
mod rooms;
mod show;

use std::path::PathBuf;

use serde_json::json;
use unibus_client::{Certified, Client, Unibus};
use unibus_host::files::Root;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::people::root::{ADOPT_ROOT_ADVICE, remove_replaced_root, save_beside};
use crate::session::{During, bus};
use crate::terminal::args::{Global, TrustRootArgs};
use crate::terminal::context;

pub use creations::certify_rooms;
pub use init::init;
pub use show::show;

/// Runs `trust root`, which saves a root of trust in the caller's credentials, or prints the saved one.
pub async fn adopt_or_print_root(args: &TrustRootArgs, global: &Global, out: Output) -> Result<Exit> {
    const STEP: &str = "trust the root";
    let cx = &context(global, out)?;
    let Some(root) = args.fingerprint else {
        if args.certified_only && cx.client.root().is_some() {
            refuse_uncertified_rooms(cx, out)?;
        }
        return print_saved_root(cx, out).map(|()| Exit::Done);
    };

    let earlier = cx.client.root().filter(|earlier| *earlier != root);
    if let Some(earlier) = earlier.filter(|_| !args.replace) {
        let message = format!("{STEP} {root}: your credentials have the root {earlier}; nothing was changed");
        return Err(Failure::local(message).remedy("if an admin has told you that it was replaced, add --replace"));
    }
    let file = identity_file(cx);
    let is_new = cx.client.root() != Some(root);
    if is_new && file.is_none() {
        let message = format!("{STEP}: {} names no identity file to save it beside", cx.credentials.source());
        return Err(Failure::local(message).remedy(format!("set UNIBUS_TRUST_ROOT={root}")));
    }
    let bus = bus_trusting_root(cx, root)?;
    let certificate = fetch_root_certificate(bus.client(), STEP).await?;

    let is_removed = !remove_replaced_root(cx, &bus, earlier).await?.has_failed;
    if let Some(file) = file.filter(|_| is_new) {
        save_beside(&file, Some(root))?;
    }
    if args.certified_only {
        refuse_uncertified_rooms(cx, out).map_err(Failure::partly)?;
    }
    out.hint(describe_root(&certificate));
    let offered = rooms::offer_spare_admin(&bus, &certificate, global, out).await.map_err(Failure::partly)?;

    let value = json!({
        "root": root.to_string(),
        "user": certificate.user.as_str(),
        "spare_admin": certificate.is_spare_admin,
        "rooms": offered.added,
    });
    out.json_or_text("trust_root", || value, || root.to_string())?;
    Ok(if is_removed && !offered.has_failed { Exit::Done } else { Exit::Partly })
}

/// Makes this device refuse the rooms whose creators are not certified, from the next command on.
fn refuse_uncertified_rooms(cx: &Context, out: Output) -> Result<()> {
    const STEP: &str = "--certified-only";
    let identity = identity_file(cx).ok_or_else(|| {
        Failure::local(format!("{STEP}: {} names no identity file to save it beside", cx.credentials.source()))
            .remedy("use a profile; services and agents with a root refuse such rooms anyway")
    })?;
    let file = Root::save_refusal_beside(&identity).map_err(|error| Failure::local(format!("{STEP}: {error}")))?;
    out.hint(format!("this device refuses the rooms of uncertified creators; to undo that, delete {}", file.display()));
    Ok(())
}

fn print_saved_root(cx: &Context, out: Output) -> Result<()> {
    let root = cx.client.root().ok_or_else(|| {
        Failure::local(format!("the credentials from {} have no root", cx.credentials.source()))
            .remedy(format!("{ADOPT_ROOT_ADVICE}   (if the cluster has none yet, an admin runs: unibusctl trust init)"))
    })?;
    out.json_or_text("trust_root", || json!({ "root": root.to_string() }), || root.to_string())
}

/// Warns if the root in an invitation is not the cluster's current root. This is only advice, so a failed lookup is
/// ignored.
pub async fn warn_if_root_outdated(client: &Client, invited: Option<Root>, out: Output) {
    let Ok(Some(reported)) = client.cluster_root().await else { return };
    let (found, option) = match invited {
        Some(root) if reported.fingerprint[..] == root.0 => return,
        Some(_) => ("has a root that the cluster has replaced", " --replace"),
        None => ("lacks the cluster's root", ""),
    };
    out.warn(WarningCode::RootMismatch.with(format!(
        "the invitation {found}. Have an admin certify you with `unibusctl trust init`, \
         {ADOPT_ROOT_ADVICE}{option}"
    )));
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

/// Fetches and verifies the root's self-signed certificate. Fails if the credentials have no root.
async fn fetch_root_certificate(client: &Client, step: &str) -> Result<Certified> {
    let found = client.root_certificate().await.during(step)?;
    found.ok_or_else(|| Failure::local(format!("{step}: your credentials have no root")).remedy(ADOPT_ROOT_ADVICE))
}

fn describe_root(root: &Certified) -> String {
    let rooms = match root.is_spare_admin {
        true => "who is a spare admin of your new rooms and can read them, unless they are --private or forward-secret",
        false => "who is not added to rooms",
    };
    format!("the root is the key of user {}, {rooms}", root.user)
}
