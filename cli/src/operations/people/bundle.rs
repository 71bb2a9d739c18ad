//! Builds and renews credential bundles, by adding node addresses, certificate authorities and the root to an identity.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use unibus_client::e2e::Trust;
use unibus_client::{Client, ErrorCode, Keeper, Platform as _, TokioPlatform, Unibus, is_keeper};
use unibus_host::files::{CredentialBundle, FileError, Identity};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;

use super::{root, trust};
use crate::base::exit::{Failure, Result};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::{During, sealer};

/// Timeout for the TLS handshake that tests whether a node address works before it is put into new credentials. It
/// allows for a lost packet on a slow link.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The failure for a file that cannot be read or written.
pub fn file_failure(error: FileError) -> Failure {
    Failure::local(error.to_string())
}

/// Returns the path to which a service's credentials are written: `out`, or `NAME.credentials` by default. `None` means
/// standard output.
pub fn output_file(name: &Handle, out: Option<&Path>) -> Option<PathBuf> {
    match out {
        Some(path) if path == Path::new("-") => None,
        Some(path) => Some(path.into()),
        None => Some(format!("{name}.credentials").into()),
    }
}

/// Reads a service's keeper, the second secret that can rotate its credentials. Returns `None` if the file does not
/// exist.
pub fn load_keeper(name: &Handle, path: &Path, output: Option<&Path>) -> Result<Option<CredentialBundle>> {
    let absolute = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
    if path == Path::new("-") || output.is_some_and(|output| absolute(output) == absolute(path)) {
        return Err(Failure::usage(format!(
            "--keeper: found {}, expected a file other than the bundle",
            path.display()
        )));
    }
    if path.symlink_metadata().is_err() {
        return Ok(None);
    }
    let keeper = CredentialBundle::load(path).map_err(file_failure)?;
    if keeper.identity.handle != *name || !is_keeper(&keeper.identity) {
        let kind = if is_keeper(&keeper.identity) { "the keeper" } else { "a bundle" };
        let user = &keeper.identity.handle;
        return Err(Failure::local(format!(
            "{}: found {kind} of {user}, expected the keeper of {name}",
            path.display()
        ))
        .remedy("give --keeper the file of that keeper, or a new file if the service has none"));
    }
    Ok(Some(keeper))
}

/// Returns a [`Keeper`], which can rotate a service's credentials. It signs in with the credentials `keeper`, and uses
/// the same node addresses as `caller`.
pub fn keeper(caller: &Client, keeper: &CredentialBundle) -> Result<Keeper> {
    Ok(Keeper::new(Unibus::from_client(caller.as_user(keeper.identity.clone())).keys_in_memory())?)
}

/// Returns a [`Unibus`] that signs in with a service's credentials `bundle`, and obeys their trust file.
pub fn bus_of(caller: &Client, bundle: &CredentialBundle) -> Result<Unibus> {
    Ok(Unibus::from_client(caller.as_user(bundle.identity.clone())).keys_in_memory().trusting(trust_of(bundle)?))
}

/// Parses the trust file in a service's credentials. The result is empty if they have none.
pub fn trust_of(bundle: &CredentialBundle) -> Result<Trust> {
    Ok(bundle.trust.as_deref().map(Trust::parse).transpose()?.unwrap_or_default())
}

/// Returns the node addresses to put into new credentials or an invitation. The addresses in the caller's credentials
/// come first, because they are known to work from outside, followed by those that the cluster lists. An address that
/// the cluster does not list is included only if it answers.
pub async fn collect_node_addresses(cx: &Context, step: &str) -> Result<Vec<String>> {
    let Context { client, credentials, .. } = cx;
    let topology = client.topology().await.during(step)?;
    let listed: Vec<String> = topology.nodes.into_iter().map(|node| node.client_address).collect();
    let platform = TokioPlatform::new(credentials.ca());
    let mut probes = Vec::new();
    for address in credentials.nodes() {
        let is_known = listed.contains(address) || client.node_in_use().as_ref() == Some(address);
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, platform.handshake(address));
        probes.push(async move { (is_known || matches!(handshake.await, Ok(Ok(())))).then(|| address.clone()) });
    }

    let mut nodes: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    for address in listed {
        if !nodes.contains(&address) {
            nodes.push(address);
        }
    }
    Ok(nodes)
}

/// Builds credentials for `identity` with the caller's node addresses, certificate authorities, root of trust and head
/// of the access log. They have no trust file yet, and so count as [unfinished](is_unfinished).
pub async fn build_unfinished(cx: &Context, identity: Identity) -> Result<CredentialBundle> {
    let Context { client, credentials, .. } = cx;
    let nodes = collect_node_addresses(cx, "list the nodes").await?;
    let root = client.find_root().await.during("look up the root")?.or(identity.root());
    let head = sealer(client.clone())?.access_head().await.during("read the access log")?;
    Ok(CredentialBundle::new(identity.with_root(root).with_access_head(head), credentials.ca().into(), nodes))
}

/// Builds credentials for `identity` with the current node addresses, certificate authorities and root of trust. They
/// get the [renewed](trust::renew) content of the `earlier` trust files.
/// If the root is a new one, it takes the earlier root's place in the rooms that the service administers. A room in
/// which that fails is reported as [undone](Context::warn_of_undone), and the credentials still get the new root.
pub async fn renewed(cx: &Context, identity: Identity, earlier: Vec<Trust>) -> Result<CredentialBundle> {
    let earlier_root = identity.root();
    let mut bundle = build_unfinished(cx, identity).await?;
    let name = &bundle.identity.handle;
    let service = cx.client.as_user(bundle.identity.clone());
    service.who_am_i().await.during(format!("sign in as {name}"))?;
    let trust = Box::pin(trust::renew(cx, &service, earlier)).await?;

    let earlier_root = match earlier_root.filter(|earlier| Some(*earlier) != bundle.identity.root()) {
        Some(earlier) => match service.root_certificate().await {
            Ok(_) => Some(earlier),
            // A saved bundle no longer names the earlier root, so a repeat could not remove it.
            Err(error) if error.is_transient() => return Err(error).during("look up the root"),
            // The caller may be the one who still has the replaced root.
            Err(_) => None,
        },
        None => None,
    };
    let bus_trusting = |trust| Unibus::from_client(service.clone()).keys_in_memory().trusting(trust);
    let bus = bus_trusting(trust.clone());
    // The earlier root must also leave the rooms that the service would refuse.
    let remover = bus_trusting(trust.clone().accepting_any_creator());
    Box::pin(root::remove_replaced_root(cx, &remover, earlier_root, Some(&bus))).await?;
    bundle.trust = Some(trust.to_text());
    Ok(bundle)
}

/// Asks before the credentials in `file`, which trust the authority `ca`, are rewritten for a cluster that a restore has
/// given another one. That cluster may be a rehearsal, and the file that of the live cluster.
pub fn confirm_other_authority(cx: &Context, file: &Path, ca: &str) -> Result<()> {
    let last_restore = |ca: &str| TokioPlatform::new(ca).authority_restores().pop();
    if last_restore(ca) == last_restore(cx.credentials.ca()) {
        return Ok(());
    }
    let consequence = format!(
        "{} belongs to a cluster with another certificate authority, because of a restore without --ca, and will no \
         longer work there. In a rehearsal, use a copy of the file",
        file.display()
    );
    cx.confirm_loss(&consequence, "rewrite")
}

/// Tells the cluster that `addresses` are in the newest credential bundle of the user `identity`, so that it keeps the
/// last of those nodes. Call it after saving the bundle to its file.
pub async fn record_addresses(caller: &Client, identity: &Identity, addresses: &[String]) -> Result<()> {
    caller.as_user(identity.clone()).record_addresses(addresses.to_vec()).await.during("record the bundle's addresses")
}

/// Warns about each of `rooms` that a service with the credentials `bundle` would not trust, and would therefore refuse
/// to use.
pub async fn warn_of_refusals(cx: &Context, bundle: &CredentialBundle, rooms: &[Subject]) {
    let Ok(bus) = bus_of(&cx.client, bundle) else { return };
    for subject in rooms {
        if let Err(error) = bus.keys().resolve(subject).await
            && matches!(error.code, ErrorCode::Corrupt | ErrorCode::Forbidden)
        {
            let service = &bundle.identity.handle;
            cx.warn(WarningCode::RoomRefused.with(format!("{service} will refuse room {subject}: {}", error.message)));
        }
    }
}

/// Returns whether `keeper`, the secret that rotates a service's credentials, was left incomplete by an interrupted
/// command. It then lacks the trust file, which is added last.
pub fn is_unfinished(keeper: &CredentialBundle) -> bool {
    is_keeper(&keeper.identity) && keeper.trust.is_none()
}
