//! Finds the root of trust of a client: the one in its credentials, or else the one that the device has adopted from the
//! cluster at its first use.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use unibus_host::files::Root;
use unibus_macros::compiled_once;
use unibus_proto::ended::EndedKeys;
use unibus_proto::reason::phrase::NOT_CERTIFIED;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, RoomPolicy};

use super::access::pin::AccessPin;
use crate::transport::nodes::Target;
use crate::{Client, Error, ErrorCode, Reason};

/// The place in which a device keeps an adopted root, and its place in the access log, between runs.
pub(crate) trait TrustStore: Send + Sync {
    /// Returns the root that the device of `client` has kept, if there is one.
    fn load<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Option<Root>, Error>>;

    /// Keeps `root`, unless another program of the device was faster. Returns the root that is kept.
    fn keep<'a>(&'a self, client: &'a Client, root: Root) -> BoxFuture<'a, Result<Root, Error>>;

    /// Returns the device's head of the access log, and the ends that it remembers.
    fn load_access<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(AccessPin, EndedKeys), Error>>;

    /// Merges the head and the ends of `client` into the kept ones.
    fn keep_access<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(), Error>>;
}

/// A [`TrustStore`], with its root once that has been read or saved.
pub(crate) struct KeptTrust {
    pub(super) store: Box<dyn TrustStore>,
    root: OnceLock<Root>,
    /// True once the client has taken the store's head of the access log.
    pub(super) has_loaded_pin: AtomicBool,
}

#[compiled_once]
impl Client {
    /// Returns the root of trust against which this client verifies the access log. A root in the credentials takes
    /// priority, and costs no call. Without one, the client adopts the cluster's root, and keeps it in its key store, so
    /// that no node can name another one later.
    ///
    /// Fails with `FORBIDDEN` while the cluster has no root. The next call asks again.
    #[doc(hidden)]
    pub async fn root(&self) -> Result<Root, Error> {
        self.find_root().await?.ok_or_else(no_root_error)
    }

    /// Like [`root`](Self::root), but returns `None` while the cluster has no root.
    #[doc(hidden)]
    pub async fn find_root(&self) -> Result<Option<Root>, Error> {
        let adopted = self.kept_trust.as_ref().map_or(&self.core.root, |kept| &kept.root);
        match self.identity().root().or(adopted.get().copied()) {
            Some(root) => Ok(Some(root)),
            None => self.adopt_root(None).await,
        }
    }

    /// Returns the root for using or changing a room with this policy. Only a room that is neither encrypted nor signed
    /// can do without one.
    pub(crate) async fn root_for_room(&self, subject: &Subject, policy: RoomPolicy) -> Result<Option<Root>, Error> {
        match self.find_root().await? {
            None if policy.encrypt || policy.sign => Err(no_root_for_room_error(subject)),
            root => Ok(root),
        }
    }

    /// Returns the root that the credentials have, or that has been adopted so far. It makes no call.
    pub(crate) fn known_root(&self) -> Option<Root> {
        self.core.root.get().copied()
    }

    /// Like [`find_root`](Self::find_root), but a client that has no root yet adopts `offered` in place of the nodes'.
    pub(crate) fn adopt_root(&self, offered: Option<Root>) -> BoxFuture<'_, Result<Option<Root>, Error>> {
        Box::pin(async move {
            if let Some(root) = self.identity().root() {
                return Ok(Some(root));
            }
            let stored = match &self.kept_trust {
                Some(kept) => kept.store.load(self).await?,
                None => None,
            };
            let found = match stored.or(self.known_root()).or(offered) {
                Some(root) => Some(root),
                None => self.cluster_root().await?.map(parse_reported_root).transpose()?,
            };
            let Some(mut root) = found else { return Ok(None) };
            if let Some(kept) = self.kept_trust.as_ref().filter(|_| stored.is_none()) {
                root = kept.store.keep(self, root).await?;
            }

            // All handles of a client share the access log, which is verified against one root.
            let in_use = *self.core.root.get_or_init(|| root);
            if in_use != root {
                return Err(two_roots_error(root, in_use));
            }
            if let Some(kept) = &self.kept_trust {
                kept.root.get_or_init(|| root);
            }
            Ok(Some(root))
        })
    }

    /// Makes this handle and its future clones keep an adopted root in `store`.
    pub(crate) fn keeping_trust_in(self, store: impl TrustStore + 'static) -> Self {
        let kept = KeptTrust { store: Box::new(store), root: OnceLock::new(), has_loaded_pin: AtomicBool::new(false) };
        Self { kept_trust: Some(Arc::new(kept)), ..self }
    }

    /// Returns the cluster's root of trust as a node reports it. A node can lie, so use the result only in hints for
    /// people, and verify the access log against [`root`](Self::root).
    #[doc(hidden)]
    pub async fn cluster_root(&self) -> Result<Option<v1::ClusterRoot>, Error> {
        let request = v1::GetCertificatesRequest::default();
        Ok(self.core.certificates_get(&self.core.target(Target::Any), request).await?.root)
    }

    /// Returns whether a backup answers this client's calls.
    pub(crate) fn reads_backup(&self) -> bool {
        self.core.platform.saved_cluster().is_some()
    }

    /// Returns whether this client reads a backup that was made before the cluster had an access log.
    pub(crate) async fn reads_backup_without_root(&self) -> Result<bool, Error> {
        Ok(self.reads_backup()
            && self.cluster_root().await?.and_then(|root| root.access).is_none_or(|it| it.height == 0))
    }
}

/// Encodes a root's fingerprint for a request or a signed document. `None` becomes empty bytes.
pub(crate) fn root_bytes(root: Option<Root>) -> Bytes {
    root.map(|root| Bytes::copy_from_slice(&root.0)).unwrap_or_default()
}

/// Returns the refusal for a client whose `root` is not the cluster's. It does not name the reported root, so that nobody
/// replaces a root on a node's word.
pub(crate) fn other_root_error(root: Root) -> Error {
    let message = format!(
        "the root {root} of these credentials {NOT_CERTIFIED} in this cluster, which reports another root. Ask an admin of \
         the cluster for its fingerprint, and run `unibusctl trust root FINGERPRINT --replace`; a service needs a new \
         bundle, or that fingerprint in UNIBUS_TRUST_ROOT"
    );
    Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified)
}

fn parse_reported_root(reported: v1::ClusterRoot) -> Result<Root, Error> {
    let length = reported.fingerprint.len();
    reported.fingerprint[..].try_into().map(Root).map_err(|_| {
        let message = format!("adopt the cluster's root: found a fingerprint of {length} bytes, expected 32");
        Error::new(ErrorCode::VersionSkew, message)
    })
}

/// Returns the refusal for a step that needs a root, in a cluster that has none.
pub(crate) fn no_root_error() -> Error {
    let message = format!(
        "the cluster has no root of trust, so every key {NOT_CERTIFIED}; nothing was changed. An admin of the cluster must \
         run: unibusctl trust init"
    );
    Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified)
}

fn no_root_for_room_error(subject: &Subject) -> Error {
    let error = no_root_error();
    Error { message: format!("{subject}: {}", error.message), ..error }
}

fn two_roots_error(kept: Root, in_use: Root) -> Error {
    let message = format!(
        "adopt the cluster's root: this client has used the root {in_use} before it was given its key store, which has \
         the root {kept}. Ask an admin of the cluster for the right fingerprint, and put it into the credentials"
    );
    Error::new(ErrorCode::Forbidden, message)
}
