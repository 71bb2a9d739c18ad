//! The TLS configurations of all ports. They use only TLS 1.3 with the `ring` provider, without early data or session
//! resumption.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;
use unibus_host::files::{Exposure, warn_if_exposed};
use unibus_host::input::text;

use super::bundle;

/// The ALPN name of the protocol between nodes.
pub const PEER_ALPN: &[u8] = b"unibus-peer/2";
/// The TLS versions that all ports accept: only TLS 1.3.
const TLS_VERSIONS: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// A certificate or key that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("read {}: {cause}", path.display())]
    Read {
        /// The path of the file that cannot be read.
        path: PathBuf,
        /// The error of the operating system.
        cause: std::io::Error,
    },
    /// A private key file is accessible to other users.
    #[error("private key {}: mode is {mode:o}, expected 600 or stricter: run chmod 600 on it", path.display())]
    Mode {
        /// The path of the key file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The file does not have the expected content.
    #[error("{}: expected {expected} in PEM: {cause}", path.display())]
    Pem {
        /// The path of the invalid file.
        path: PathBuf,
        /// Expected content of the file, such as "a certificate".
        expected: &'static str,
        /// The reason why the file could not be parsed.
        cause: String,
    },
    /// Certificate, key and authorities do not fit together.
    #[error("TLS configuration of the {port} port: {cause}: check that certificate and key belong together")]
    Config {
        /// The name of the port: "peer", "client" or "admin".
        port: &'static str,
        /// The reason why the TLS configuration was rejected.
        cause: String,
    },
}

/// A certificate chain, its key, and the authorities that the other side's certificate must come from.
pub struct Material {
    /// The chain, leaf first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the leaf certificate.
    pub key: PrivateKeyDer<'static>,
    /// The trusted authorities: one, or two while one replaces the other.
    pub authorities: Vec<CertificateDer<'static>>,
}

impl Material {
    /// Loads the certificate chain, its private key and the trusted authorities from PEM files.
    pub fn load(cert: &Path, key: &Path, ca: &Path) -> Result<Self, TlsError> {
        Ok(Self { chain: load_chain(cert)?, key: load_key(key)?, authorities: load_chain(ca)? })
    }
}

impl Material {
    /// Returns a copy of the certificates and the private key, for use by another port or runtime.
    pub fn share(&self) -> Self {
        Self { chain: self.chain.clone(), key: self.key.clone_key(), authorities: self.authorities.clone() }
    }
}

/// Reads a file that contains a secret. Fails if its permissions give other users too much access (see [`Exposure`]).
pub fn read_private(path: &Path) -> Result<zeroize::Zeroizing<Vec<u8>>, TlsError> {
    let file = bundle::on_disk(path);
    if let Some(exposure) = Exposure::of(file).filter(Exposure::is_refused) {
        return Err(TlsError::Mode { path: file.into(), mode: exposure.mode() });
    }
    warn_if_exposed(file);
    bundle::read(path).map_err(|cause| TlsError::Read { path: path.into(), cause })
}

/// Like [`read_private`], but decodes the content as text.
pub fn read_private_text(path: &Path) -> Result<zeroize::Zeroizing<String>, TlsError> {
    text::decode(&read_private(path)?).map_err(|error| TlsError::Read { path: path.into(), cause: error.into() })
}

/// Loads the certificates of a PEM file. Fails if the file contains none.
pub fn load_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = bundle::read(path).map_err(|cause| TlsError::Read { path: path.into(), cause })?;
    let pem = |cause: String| TlsError::Pem { path: path.into(), expected: "a certificate", cause };
    let text = text::decode(&bytes).map_err(|error| pem(error.to_string()))?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let chain = chain.map_err(|error| pem(error.to_string()))?;
    if chain.is_empty() { Err(pem("none found".into())) } else { Ok(chain) }
}

/// Loads a private key from the PEM file at `path`.
pub fn load_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_private_text(path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| TlsError::Pem {
        path: path.into(),
        expected: "a private key",
        cause: error.to_string(),
    })
}

fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn root_store(authorities: &[CertificateDer<'static>], port: &'static str) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone()).map_err(|error| TlsError::Config { port, cause: error.to_string() })?;
    }
    Ok(Arc::new(roots))
}

/// Builds the TLS server configuration of the peer port. Connecting nodes must present a certificate from the peer
/// authority.
pub fn peer_server(material: &Material) -> Result<ServerConfig, TlsError> {
    let wrong = |cause: String| TlsError::Config { port: "peer", cause };
    let verifier =
        WebPkiClientVerifier::builder_with_provider(root_store(&material.authorities, "peer")?, crypto_provider())
            .build()
            .map_err(|error| wrong(error.to_string()))?;
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(TLS_VERSIONS)
        .map_err(|error| wrong(error.to_string()))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(material.chain.clone(), material.key.clone_key())
        .map_err(|error| wrong(error.to_string()))?;
    Ok(without_resumption(config, PEER_ALPN))
}

/// Builds the TLS client configuration with which this node connects to other nodes.
pub fn peer_client(material: &Material) -> Result<ClientConfig, TlsError> {
    let wrong = |cause: rustls::Error| TlsError::Config { port: "peer", cause: cause.to_string() };
    let mut config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(TLS_VERSIONS)
        .map_err(wrong)?
        .with_root_certificates(root_store(&material.authorities, "peer")?)
        .with_client_auth_cert(material.chain.clone(), material.key.clone_key())
        .map_err(wrong)?;
    config.alpn_protocols = vec![PEER_ALPN.into()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

/// Builds the TLS server configuration of the client port. gRPC clients verify the node's certificate, and prove their
/// own identity by signing in.
pub fn client_server(material: &Material) -> Result<ServerConfig, TlsError> {
    let wrong = |cause: rustls::Error| TlsError::Config { port: "client", cause: cause.to_string() };
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(TLS_VERSIONS)
        .map_err(wrong)?
        .with_no_client_auth()
        .with_single_cert(material.chain.clone(), material.key.clone_key())
        .map_err(wrong)?;
    Ok(without_resumption(config, b"h2"))
}

/// Builds the TLS configuration of the admin port for other hosts. It presents the certificate of the client port. If
/// `authorities` is given, callers must present a client certificate from one of them.
pub fn admin_server(
    client: &TlsAcceptor,
    authorities: Option<&[CertificateDer<'static>]>,
) -> Result<ServerConfig, TlsError> {
    let wrong = |cause: String| TlsError::Config { port: "admin", cause };
    let verifier = match authorities {
        Some(authorities) => {
            WebPkiClientVerifier::builder_with_provider(root_store(authorities, "admin")?, crypto_provider())
                .build()
                .map_err(|error| wrong(error.to_string()))?
        }
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(TLS_VERSIONS)
        .map_err(|error| wrong(error.to_string()))?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(client.config().cert_resolver.clone());
    Ok(without_resumption(config, b"http/1.1"))
}

/// Builds the TLS client configuration for requests to this node's own admin port. It trusts `authorities`, and
/// presents `own` as the client certificate if that is given.
pub fn admin_client(authorities: &[CertificateDer<'static>], own: Option<&Material>) -> Result<ClientConfig, TlsError> {
    let wrong = |cause: rustls::Error| TlsError::Config { port: "admin", cause: cause.to_string() };
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(TLS_VERSIONS)
        .map_err(wrong)?
        .with_root_certificates(root_store(authorities, "admin")?);
    match own {
        Some(own) => config.with_client_auth_cert(own.chain.clone(), own.key.clone_key()).map_err(wrong),
        None => Ok(config.with_no_client_auth()),
    }
}

fn without_resumption(mut config: ServerConfig, alpn: &[u8]) -> ServerConfig {
    config.alpn_protocols = vec![alpn.into()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    config
}

/// The certificate of the client port, which can be replaced while the port is open. Clones share it.
#[derive(Clone)]
pub struct ClientTls(Arc<RwLock<TlsAcceptor>>);

impl ClientTls {
    /// Creates the shared holder with its initial TLS configuration.
    pub fn new(tls: ServerConfig) -> Self {
        Self(Arc::new(RwLock::new(TlsAcceptor::from(Arc::new(tls)))))
    }

    /// Uses this configuration for all new connections. Open connections stay.
    pub fn renew(&self, tls: ServerConfig) {
        *self.0.write() = TlsAcceptor::from(Arc::new(tls));
    }

    /// Returns the TLS acceptor with the current certificate, for a new client connection.
    pub fn current(&self) -> TlsAcceptor {
        self.0.read().clone()
    }
}

/// Returns true if a client that connects to `host`, a DNS name or an IP address, accepts the names in `certificate`.
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = rustls::server::ParsedCertificate::try_from(certificate) else { return false };
    let name = rustls_pki_types::ServerName::try_from(host);
    name.is_ok_and(|name| rustls::client::verify_server_name(&parsed, &name).is_ok())
}
