//! Loads a node's certificates and the credentials of its admin port again whenever their files change.
#![allow(clippy::disallowed_methods)] // Production only: tokio's time.

use std::path::PathBuf;
use std::time::Duration;

pub use unibus_broker_core::certificates::renewal::{CertificateSource, Certificates, InUse};
use unibus_broker_core::certificates::tls::{self, ClientTls};
use unibus_proto::id::ClusterId;

use super::config::{AdminAccess, AdminSection};
use crate::cluster::peer::quic::QuicNet;

/// Interval at which the node checks its certificate and credential files for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Watches a node's certificate files, and installs new certificates on the peer port and the client port; never
/// returns. It records the certificates in use in `used`, and calls `loaded` whenever the node has begun to use the
/// current files.
pub(crate) async fn watch(
    source: CertificateSource,
    cluster: ClusterId,
    net: QuicNet,
    client: ClientTls,
    used: InUse,
    loaded: impl Fn(),
) {
    // The files may have changed while the node opened its data.
    let mut seen = source.fingerprint();
    if source.load(Some(cluster)).is_ok_and(|found| found.told != used.get()) {
        seen = [0; 32];
    } else {
        loaded();
    }
    let mut trusted = tls::load_chain(&source.dir.join(&source.files.peer_ca)).unwrap_or_default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let found = source.fingerprint();
        if found == seen {
            continue;
        }
        seen = found;
        match source.load(Some(cluster)) {
            Ok(certificates) => {
                if let Err(error) = net.renew(&certificates.peer) {
                    tracing::warn!(%error, "the new certificates cannot be used; the node keeps the old ones");
                    continue;
                }
                // A connection that a leaked authority has let in must not outlive it.
                if trusted.iter().any(|authority| !certificates.peer.authorities.contains(authority)) {
                    net.reconnect();
                }
                // Operators wait for the log line below, and a bundle also changes for other reasons.
                let is_renewed = certificates.told != used.get() || certificates.peer.authorities != trusted;
                trusted.clone_from(&certificates.peer.authorities);
                used.take_keys(&certificates);
                client.renew(certificates.client);
                let until: Vec<_> = certificates.told.iter().map(|it| (it.port.clone(), it.expires_ms)).collect();
                if is_renewed {
                    tracing::info!(?until, "certificates were renewed; new connections use them");
                } else {
                    tracing::info!("the files have changed, but hold the certificates that are in use");
                }
                used.set(certificates.told);
                loaded();
            }
            // Files are copied one by one: the next change may complete them.
            Err(problems) => {
                tracing::warn!(
                    why = problems.join("; "),
                    "the new certificates cannot be used yet; the node keeps the old ones"
                );
            }
        }
    }
}

/// Returns a receiver of the admin port's current credentials, starting with `first`. A task reloads the files that
/// `section` names in `dir` until the receiver is dropped. If the files become unusable, the last credentials stay in
/// force.
pub(crate) fn watch_admin_access(
    first: AdminAccess,
    section: AdminSection,
    dir: PathBuf,
) -> tokio::sync::watch::Receiver<AdminAccess> {
    let mut seen = Ok(Some(first.clone()));
    let (access, followed) = tokio::sync::watch::channel(first);
    tokio::spawn(async move {
        while !access.is_closed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let found = section.access(&dir);
            if found == seen {
                continue;
            }
            seen = found;
            match &seen {
                Ok(Some(found)) => {
                    access.send_replace(found.clone());
                    tracing::info!("the credentials of the admin port were reloaded");
                }
                // The credentials did not come from files.
                Ok(None) => return,
                Err(why) => {
                    tracing::warn!(why, "the admin port's new credentials cannot be used; the node keeps the old ones")
                }
            }
        }
    });
    followed
}
