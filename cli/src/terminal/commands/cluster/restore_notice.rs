//! The command `cert sign-restore`, which signs a notice that lets devices accept the cluster's last restore.

use std::fs;
use std::path::Path;

use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;
use unibus_host::files::warn_if_exposed;
use unibus_host::input::text;
use unibus_proto::restore;
use unibus_proto::v1::RestoreNotice;
use zeroize::Zeroizing;

use super::plan_folder;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::time::{Disambiguation, now_ms, rfc3339};
use crate::base::warning::WarningCode;
use crate::session::{During, Session};
use crate::terminal::args::{CertSignRestoreArgs, Global};

const STEP: &str = "sign the notice of the restore";

/// Runs `cert sign-restore`: signs a notice of the period whose changes were lost when the cluster was restored from a
/// backup, and stores the notice on the nodes. Devices need this notice to accept that the changes are gone.
pub async fn sign_restore_notice(args: &CertSignRestoreArgs, global: &Global, out: Output) -> Result<()> {
    plan_folder::require_plan_folder(&args.plan)?;
    // The period goes by the clock of this machine, so that no node can widen it.
    let lost_until_ms = now_ms();
    let since = args.since.resolve(lost_until_ms, Disambiguation::First);
    let (lost_from_ms, note) = since.map_err(|error| Failure::usage(format!("--since: {error}")))?;
    out.warn_or_refuse(note.map(|note| WarningCode::TimeAmbiguous.with(format!("--since: {note}"))))?;

    let client = Session::open(global, out)?.client;
    let Some(history) = client.last_restore_ms().await.during(STEP)? else {
        return Err(Failure::local(format!("{STEP}: the cluster has recorded no restore and no recovery"))
            .remedy("if all disks were rolled back, or version 0.1.0 has recovered it, run on each device that refuses a room: unibusctl room accept-restore SUBJECT"));
    };
    let from = rfc3339(lost_from_ms);
    let restored = rfc3339(history);
    if lost_from_ms >= history {
        return Err(Failure::usage(format!("--since: found {from}, expected a time before the restore at {restored}")));
    }

    let mut notice = RestoreNotice { history, lost_from_ms, lost_until_ms, signatures: Vec::new() };
    notice.signatures = sign_with_client_authorities(&args.plan.join("ca"), &notice.signed_bytes(client.cluster_id()))?;
    client.put_restore_notice(notice).await.during(STEP)?;
    out.json_or_text(
        "restore_notice",
        || json!({ "restored": restored, "lost_from": from, "lost_until": rfc3339(lost_until_ms) }),
        || format!("signed: devices accept that the restore at {restored} has lost changes since {from}"),
    )
}

/// Signs `notice` with every client certificate authority in the folder `ca`. While an authority is being replaced,
/// some devices trust only one of them.
fn sign_with_client_authorities(ca: &Path, notice: &[u8]) -> Result<Vec<bytes::Bytes>> {
    let unreadable = |path: &Path, why: &dyn std::fmt::Display| {
        Failure::local(format!("{STEP}: read {}: {why}", path.display())).remedy(
            "give the folder that `unibus-node plan` has written with --plan DIR, and run this command as its owner",
        )
    };
    let mut signatures = Vec::new();
    for entry in fs::read_dir(ca).map_err(|error| unreadable(ca, &error))? {
        let entry = entry.map_err(|error| unreadable(ca, &error))?;
        if !entry.file_name().to_str().is_some_and(|name| name.starts_with("client-ca.") && name.ends_with(".key")) {
            continue;
        }
        let path = entry.path();
        warn_if_exposed(&path);
        let read = Zeroizing::new(fs::read(&path).map_err(|error| unreadable(&path, &error))?);
        let pem = text::decode(&read).map_err(|error| unreadable(&path, &error))?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok();
        let signature = key.and_then(|key| restore::sign(key.secret_pkcs8_der(), notice));
        signatures.push(signature.ok_or_else(|| unreadable(&path, &"expected a P-256 key in PEM"))?.into());
    }
    Ok(signatures)
}
