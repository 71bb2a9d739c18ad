//! Parses and validates the public parts of credentials, whatever their source: the certificate authority, the node
//! addresses, the trust file and the root of trust.

use std::io::ErrorKind;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use unibus_host::files::{Root, read_credential_text, trust_path};
use unibus_host::input::address;

use super::CredentialsError;
use crate::e2e::Trust;

pub(super) const CA_REMEDY: &str =
    "ask the cluster's operator for client-ca.crt, which is in each folder written by `unibus-node plan`";
pub(super) const NODES_REMEDY: &str = "list the nodes as host:port with commas between them, such as n1:7400,n2:7400";
const ROOT_REMEDY: &str = "ask an admin of the cluster for the fingerprint that `unibusctl trust root` prints";
const TRUST_REMEDY: &str = "correct the trust file, or restore it from a copy. Only if both fail, move it away, which \
    loses its pins and rules";

/// Parses a certificate authority into plain PEM.
pub(super) fn parse_ca(source: &str, text: &str) -> Result<String, CredentialsError> {
    // An environment file has no line breaks in values, so people write them as `\n`.
    let pem = text.trim().trim_matches(['"', '\'']).replace("\\n", "\n");
    let pem = format!("{}\n", pem.trim_end());
    if CertificateDer::from_pem_slice(pem.as_bytes()).is_ok() {
        return Ok(pem);
    }
    Err(CredentialsError::new(format!("{source}: found no certificate, expected one in PEM format"), CA_REMEDY))
}

/// Parses the addresses of nodes. `remedy` says how to correct them at their source.
pub(super) fn parse_nodes<'a>(
    source: &str,
    addresses: impl IntoIterator<Item = &'a str>,
    remedy: &str,
) -> Result<Vec<String>, CredentialsError> {
    let nodes = addresses.into_iter().map(address::host_port).collect::<Result<Vec<_>, _>>();
    match nodes {
        Ok(nodes) if nodes.is_empty() => Err(CredentialsError::new(format!("{source}: found no address"), remedy)),
        Ok(nodes) => Ok(nodes),
        Err(why) => Err(CredentialsError::new(format!("{source}: {why}"), remedy)),
    }
}

/// Parses the text of a trust file.
pub(super) fn parse_trust(source: &str, text: &str) -> Result<Trust, CredentialsError> {
    Trust::parse(text).map_err(|error| CredentialsError::new(format!("{source}: {}", error.message), TRUST_REMEDY))
}

/// Reads the trust file beside an identity file. A missing file counts as empty. An unreadable file is an error, so
/// that a program never runs by accident without the user keys and room memberships that the file pins.
pub(super) fn trust_beside(identity: &Path) -> Result<Trust, CredentialsError> {
    let path = trust_path(identity);
    let source = path.display().to_string();
    match read_credential_text(&path) {
        Ok(text) => parse_trust(&source, &text),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Trust::default()),
        Err(error) => Err(CredentialsError::new(format!("{source}: {error}"), TRUST_REMEDY)),
    }
}

/// Parses the fingerprint of a root of trust.
pub(super) fn parse_root(source: &str, text: &str) -> Result<Root, CredentialsError> {
    text.parse().map_err(|why| CredentialsError::new(format!("{source}: {why}"), ROOT_REMEDY))
}

/// Reads the root of trust from the file beside an identity file; `None` if there is no such file.
pub(super) fn load_root_beside_identity(identity: &Path) -> Result<Option<Root>, CredentialsError> {
    Root::load_beside(identity).map_err(|error| CredentialsError::new(error.to_string(), ROOT_REMEDY))
}
