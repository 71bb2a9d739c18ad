//! Warnings about the root of trust, and the file that stores the root beside an identity.

use std::path::Path;

use unibus_client::Client;
use unibus_proto::files::Root;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::UserRole;

use crate::base::exit::{Failure, Result};
use crate::base::warning::{Warning, WarningCode};
use crate::operations::Context;

/// The advice on how to add the cluster's root of trust to a user's credentials. It does not quote the root's
/// fingerprint, because that would come from a node, which could lie.
pub const ADOPT_ROOT_ADVICE: &str =
    "ask an admin for the fingerprint that `unibusctl trust root` prints, and run: unibusctl trust root FINGERPRINT";

/// Warns if the cluster has a root of trust that is missing from the caller's credentials. Errors are ignored, because
/// this is only advice.
pub async fn warn_if_missing(cx: &Context) {
    let client = &cx.client;
    let Ok(Some(reported)) = client.cluster_root().await else { return };
    match client.root() {
        Some(own) if reported.fingerprint[..] == own.0 => {}
        Some(_) => {
            cx.warn(WarningCode::RootMismatch.with(format!(
                "the cluster reports another root than your credentials; {ADOPT_ROOT_ADVICE} --replace"
            )));
        }
        None => cx.warn(WarningCode::RootMismatch.with(format!(
            "the cluster has a root, but your credentials lack it, so your commands neither check nor sign \
             certificates, and add no spare admin; {ADOPT_ROOT_ADVICE}"
        ))),
    }
}

/// Returns a note for an admin who has just withdrawn a user's right to create rooms, if that user's certificate still
/// states the right. The note says that the user now needs a personal grant to create those rooms.
///
/// `filter` selects the affected rooms, and is `None` if the admin role was withdrawn. Errors give `None`, because this
/// is only advice.
pub async fn withdrawal_note(client: &Client, user: &Handle, filter: Option<&SubjectFilter>) -> Option<String> {
    client.cluster_root().await.ok()??;
    let found = client.user(user).await.ok()?;
    let certified = client.certified(user, sha256(&found.user_key)).await.ok()?;
    let covers = |held: &SubjectFilter| filter.is_some_and(|filter| held.covers(filter));
    let was_entitled = certified.is_some_and(|it| it.is_admin || it.creates.iter().any(covers));
    (was_entitled && found.role() != UserRole::Admin).then(|| {
        let place = filter.map(|filter| format!(" under {filter}")).unwrap_or_default();
        format!(
            "note: services still trust this key, so {user} can create rooms{place} only with a grant by name. Give one \
             with `unibusctl grant add {user} create FILTER`, or a new key with `unibusctl user rekey {user}`"
        )
    })
}

/// Returns a warning if `user` has the key of a former root of trust. Errors give `None`, because this is only advice.
pub async fn former_root_warning(client: &Client, user: &Handle) -> Option<Warning> {
    let found = client.user(user).await.ok()?;
    let is_former = client.is_former_root(sha256(&found.user_key)).await.unwrap_or(false);
    is_former.then(|| {
        WarningCode::FormerRoot.with(format!(
            "{user} is a replaced root, whose bundle may be lost or leaked. While it has access, whoever has that \
             bundle can use its role and read its rooms; to end that, run: unibusctl user revoke {user}"
        ))
    })
}

/// Saves the cluster's root of trust, if there is one, in a file next to the identity file `identity`.
pub fn save_beside(identity: &Path, root: Option<Root>) -> Result<()> {
    let Some(root) = root else { return Ok(()) };
    root.save_beside(identity).map_err(|error| Failure::local(format!("save the root: {error}")))
}
