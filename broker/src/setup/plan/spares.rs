//! Spare identities, under which a node that has lost its disk joins its cluster again. A spare has its own id, peer
//! certificate and signing key, and shares everything else with its node, in whose folder its files are.

use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use unibus_broker_core::certificates::certs::{Authority, Validity};
use unibus_proto::id::{ClusterId, NodeId};
use unibus_raft_store::env::Rng;

use super::error::PlanError;
use super::folder::{encode_sign_key, write_file};
use super::hosts::new_sign_key;
use crate::setup::config::TlsFiles;

/// A plan's record of a spare identity: a node id and public key under which a node rejoins after losing its disk. It
/// holds no secrets.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spare {
    pub id: u64,
    /// Name of the node that may use this spare.
    pub name: String,
    /// The spare's public key for countersigning sign-in tokens, in hexadecimal.
    pub sign_key: String,
}

impl Spare {
    /// Creates a spare with `id` for the node `name`, and writes its signing key into `folder`.
    pub(super) fn mint(id: NodeId, name: &str, folder: &Path, rng: &impl Rng) -> Result<Self, PlanError> {
        let key = new_sign_key(rng);
        let spare = Self { id: id.0, name: name.into(), sign_key: hex::encode(key.verifying_key().as_bytes()) };
        write_file(&folder.join(spare.files(TlsFiles::default()).sign_key), encode_sign_key(&key).as_bytes())?;
        Ok(spare)
    }

    /// Writes a new key for the peer port into `folder`, with its certificate.
    pub(super) fn certify(
        &self,
        cluster: ClusterId,
        folder: &Path,
        [peer_ca, _]: &[Authority; 2],
        now: SystemTime,
    ) -> Result<(), PlanError> {
        let issued = peer_ca.issue_peer(cluster, NodeId(self.id), Validity::leaf(now))?;
        let files = self.files(TlsFiles::default());
        write_file(&folder.join(files.peer_cert), issued.cert_pem.as_bytes())?;
        write_file(&folder.join(files.peer_key), issued.key_pem.as_bytes())
    }

    /// Returns the key and certificate paths of this spare: those of its `node`, with the spare's own peer certificate,
    /// peer key and signing key.
    pub fn files(&self, node: TlsFiles) -> TlsFiles {
        let file = |ending: &str| format!("spare-{}.{ending}", self.id).into();
        TlsFiles { peer_cert: file("crt"), peer_key: file("key"), sign_key: file("sign.key"), ..node }
    }
}
