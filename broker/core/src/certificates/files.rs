//! The section `[tls]` of a node's configuration.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Paths of a node's key and certificate files, relative to the directory of `node.toml`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct TlsFiles {
    pub peer_cert: PathBuf,
    pub peer_key: PathBuf,
    pub peer_ca: PathBuf,
    pub client_cert: PathBuf,
    pub client_key: PathBuf,
    pub client_ca: PathBuf,
    pub sign_key: PathBuf,
}

impl TlsFiles {
    /// The paths of all files.
    #[doc(hidden)]
    pub fn all(&self) -> [PathBuf; 7] {
        let Self { peer_cert, peer_key, peer_ca, client_cert, client_key, client_ca, sign_key } = self.clone();
        [peer_cert, peer_key, peer_ca, client_cert, client_key, client_ca, sign_key]
    }
}

impl Default for TlsFiles {
    fn default() -> Self {
        Self {
            peer_cert: "peer.crt".into(),
            peer_key: "peer.key".into(),
            peer_ca: "peer-ca.crt".into(),
            client_cert: "client.crt".into(),
            client_key: "client.key".into(),
            client_ca: "client-ca.crt".into(),
            sign_key: "sign.key".into(),
        }
    }
}
