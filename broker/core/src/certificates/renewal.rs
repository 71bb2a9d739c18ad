//! Loads the certificates of a node's ports, at the node's start and whenever their files change. New connections use
//! the new certificates. Open connections stay, except connections between nodes when an authority is retired. If the
//! new files are unusable, the node logs the reason and keeps the old certificates.
//!
//! Authorities are replaced with overlap: a file may hold several, all of which are trusted.
#![allow(clippy::disallowed_methods)] // Production only: the date and files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use ed25519_dalek::SigningKey;
use parking_lot::RwLock;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::restore;
use unibus_proto::signed::sha256;
use unibus_proto::v1::NodeCertificate;
use zeroize::Zeroizing;

use super::bundle;
use super::certs::{self, PeerName};
use super::files::TlsFiles;
use super::tls::{self, Material};

/// The loaded certificates and keys of a node's peer port and client port.
pub struct Certificates {
    /// The certificate chain, key and trusted authorities of the peer port.
    pub peer: Material,
    /// The TLS configuration of the client port.
    pub client: rustls::ServerConfig,
    /// The expiry dates and fingerprints of both certificates, as shown to operators.
    pub told: Vec<NodeCertificate>,
    /// The `SubjectPublicKeyInfo` of each authority in `tls.client_ca`.
    client_authority_keys: Vec<Vec<u8>>,
}

impl Certificates {
    /// Derives the key that countersigns sign-in tokens from the private key of the peer port.
    fn sign_key(&self) -> SigningKey {
        let input = Zeroizing::new([&b"unibus/node-sign-key/v1\0"[..], self.peer.key.secret_der()].concat());
        SigningKey::from_bytes(&sha256(&input))
    }
}

/// Returns the path at which version 0.4 and older have kept the new content of `file` during a renewal over the API.
fn staged_path(file: &Path) -> PathBuf {
    format!("{}.renewed", file.display()).into()
}

/// The location of a node's certificate and key files, from which they are loaded.
#[derive(Clone)]
pub struct CertificateSource {
    /// The directory that contains the node's configuration file.
    pub dir: PathBuf,
    /// The paths of the certificate and key files, relative to `dir`.
    pub files: TlsFiles,
    /// The node that the certificates must name.
    pub node: NodeId,
}

impl CertificateSource {
    /// Loads and checks the certificate files, and returns all problems at once. If `cluster` is `None`, the ids in the
    /// peer certificate are not checked.
    pub fn load(&self, cluster: Option<ClusterId>) -> Result<Certificates, Vec<String>> {
        cluster.map_or(Ok(()), |cluster| self.check_bundle_cluster(cluster)).map_err(|why| vec![why])?;
        let (files, mut problems, mut told) = (&self.files, Vec::new(), Vec::new());
        let mut load = |what, cert, key, ca| {
            let [cert, key, ca] = [cert, key, ca].map(|file: &PathBuf| self.dir.join(file));
            let loaded = Material::load(&cert, &key, &ca).map_err(|error| error.to_string());
            let checked = loaded.and_then(|material| Ok((check_and_describe_certificate(what, &material)?, material)));
            checked.map_err(|why| problems.push(why)).ok()
        };
        let peer = load("peer", &files.peer_cert, &files.peer_key, &files.peer_ca);
        let client = load("client", &files.client_cert, &files.client_key, &files.client_ca);
        let client_authority_keys = client.iter().flat_map(|(_, material)| authority_keys(material)).collect();
        let (peer, client) = (
            peer.map(|(about, material)| {
                told.push(about);
                let usable = tls::peer_server(&material).map(drop).map_err(|error| error.to_string());
                let named = cluster.map_or(Ok(()), |cluster| self.check_peer_name(cluster, &material));
                problems.extend([usable, named].into_iter().filter_map(Result::err));
                material
            }),
            client.and_then(|(about, material)| {
                told.push(about);
                tls::client_server(&material).map_err(|error| problems.push(error.to_string())).ok()
            }),
        );
        match (peer, client) {
            (Some(peer), Some(client)) if problems.is_empty() => {
                Ok(Certificates { peer, client, told, client_authority_keys })
            }
            _ => Err(problems),
        }
    }

    /// If the certificate files are in a node bundle, checks that the bundle belongs to `cluster`.
    fn check_bundle_cluster(&self, cluster: ClusterId) -> Result<(), String> {
        let Some(path) = bundle::containing(&self.dir) else { return Ok(()) };
        match bundle::cluster_id(path) {
            Some(found) if found != cluster => Err(format!(
                "{} is the bundle of another cluster, {found}; deploy that of cluster {cluster}",
                path.display()
            )),
            // Loading the files reports a damaged bundle.
            _ => Ok(()),
        }
    }

    fn check_peer_name(&self, cluster: ClusterId, material: &Material) -> Result<(), String> {
        let found = certs::peer_name(&material.chain[0]).map_err(|error| format!("tls.peer_cert: {error}"))?;
        let expected = PeerName { cluster, node: self.node };
        if found == expected {
            return Ok(());
        }
        Err(format!(
            "tls.peer_cert: found node {} of cluster {} in this certificate, expected node {} of cluster {cluster}; \
             copy this node's own folder from the output of `unibus-node plan` to this host",
            found.node, found.cluster, self.node
        ))
    }

    /// Returns the paths of the certificate and key files, in the order in which such a renewal has replaced them.
    /// Replacing the first file has committed it.
    fn paths(&self) -> [PathBuf; 6] {
        let TlsFiles { peer_cert, peer_key, peer_ca, client_cert, client_key, client_ca, .. } = &self.files;
        [peer_ca, client_ca, peer_cert, client_cert, peer_key, client_key].map(|file| self.dir.join(file))
    }

    /// Renames the staged files over the old ones. The first rename commits the renewal, so each rename is made durable
    /// before the next.
    fn commit_staged_files(&self) -> Result<(), String> {
        for path in self.paths().iter().filter(|path| staged_path(path).exists()) {
            let moved = match fs::rename(staged_path(path), path) {
                // `check-config` completes renewals too.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                moved => moved,
            };
            let synced = moved.and_then(|()| fs::File::open(path.with_file_name("."))?.sync_all());
            synced.map_err(|error| format!("replace {}: {error}", path.display()))?;
        }
        Ok(())
    }

    /// Completes a renewal that a crash has interrupted, which may have left a certificate without its key.
    #[doc(hidden)]
    pub fn finish_interrupted(&self) -> Result<(), String> {
        if staged_path(&self.paths()[0]).exists() { Ok(()) } else { self.commit_staged_files() }
    }

    /// Returns a hash of the contents of all certificate and key files, for detecting changes. Follows symbolic links.
    #[doc(hidden)]
    pub fn fingerprint(&self) -> [u8; 32] {
        let hash = |path: PathBuf| sha256(&bundle::read_real_file(bundle::on_disk(&path)).unwrap_or_default());
        sha256(&self.paths().map(hash).concat())
    }
}

/// Returns the `SubjectPublicKeyInfo` of each authority that a port trusts.
fn authority_keys(material: &Material) -> Vec<Vec<u8>> {
    let parsed = material.authorities.iter().filter_map(|it| x509_parser::parse_x509_certificate(it).ok());
    parsed.map(|(_, authority)| authority.public_key().raw.to_vec()).collect()
}

/// Checks that a certificate is valid now, and returns its expiry dates and fingerprint. `what` names the port.
fn check_and_describe_certificate(
    what: &str,
    Material { chain, authorities, .. }: &Material,
) -> Result<NodeCertificate, String> {
    let Some((leaf, Ok((_, parsed)))) = chain.first().map(|leaf| (leaf, x509_parser::parse_x509_certificate(leaf)))
    else {
        return Err(format!("tls.{what}_cert: the certificate cannot be parsed"));
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed();
    let (from, to) = (parsed.validity().not_before, parsed.validity().not_after);
    if from.timestamp() > now || to.timestamp() < now {
        return Err(format!(
            "tls.{what}_cert: the certificate has expired or is not valid yet: it is valid only from {from} to {to}; \
             renew it, or correct the host's clock"
        ));
    }
    let expires_ms = to.timestamp().unsigned_abs() * 1_000;
    let issuers = chain[1..].iter().chain(authorities).filter_map(|it| x509_parser::parse_x509_certificate(it).ok());
    let issuers = issuers.filter(|(_, issuer)| issuer.subject().as_raw() == parsed.issuer().as_raw());
    let ends = issuers.map(|(_, issuer)| issuer.validity().not_after.timestamp().unsigned_abs() * 1_000);
    let authority_expires_ms = ends.min().unwrap_or(0);
    Ok(NodeCertificate {
        port: what.into(),
        expires_ms,
        authority_expires_ms,
        fingerprint: sha256(leaf).to_vec().into(),
    })
}

/// A function that takes a message and a signature, and returns whether the cluster's client authority has signed.
type AuthorityCheck = Box<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

/// The certificates that the node currently uses, for the API to report. Clones share all
/// state.
#[derive(Clone, Default)]
pub struct InUse {
    descriptions: Arc<RwLock<Vec<NodeCertificate>>>,
    is_bundled: Arc<OnceLock<bool>>,
    sign_key: Arc<RwLock<Option<SigningKey>>>,
    authority_check: Arc<RwLock<Option<AuthorityCheck>>>,
}

impl InUse {
    /// Returns the expiry dates and fingerprints of the certificates in use.
    pub fn get(&self) -> Vec<NodeCertificate> {
        self.descriptions.read().clone()
    }

    /// Returns true if the certificate files are inside a node bundle, a secret file that the node cannot change.
    #[doc(hidden)]
    pub fn is_bundled(&self) -> bool {
        self.is_bundled.get() == Some(&true)
    }

    /// Records whether the certificate files are inside a bundle. Later calls are ignored.
    pub fn set_source(&self, source: &CertificateSource) {
        self.is_bundled.set(bundle::containing(&source.dir).is_some()).ok();
    }

    /// Sets the expiry dates and fingerprints that the node reports for its certificates.
    pub fn set(&self, told: Vec<NodeCertificate>) {
        *self.descriptions.write() = told;
    }

    /// Returns the key with which this node signs sign-in tokens, as derived from the peer port's key; `None` if none
    /// was derived.
    pub(crate) fn sign_key(&self) -> Option<SigningKey> {
        self.sign_key.read().clone()
    }

    /// Takes two things from loaded certificates: the key with which this node signs sign-in tokens, and the
    /// authorities that may open a restored cluster.
    #[doc(hidden)]
    pub fn take_keys(&self, certificates: &Certificates) {
        *self.sign_key.write() = Some(certificates.sign_key());
        let keys = certificates.client_authority_keys.clone();
        self.set_authority_check(move |message, signature| {
            keys.iter().any(|key| restore::verify(key, message, signature))
        });
    }

    /// Sets the function that verifies a signature of the client authority. Simulated nodes pass a stand-in.
    #[doc(hidden)]
    pub fn set_authority_check(&self, check: impl Fn(&[u8], &[u8]) -> bool + Send + Sync + 'static) {
        *self.authority_check.write() = Some(Box::new(check));
    }

    /// Returns whether one of this node's client authorities has signed `message`.
    pub(crate) fn is_signed_by_authority(&self, message: &[u8], signature: &[u8]) -> bool {
        self.authority_check.read().as_ref().is_some_and(|check| check(message, signature))
    }
}
