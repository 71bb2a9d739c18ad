//! The place in the cluster's access log up to which credentials vouch, so that no node can show their holder an
//! earlier state of access.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use unibus_proto::v1::{AccessHead, KnownAccessHead};

use super::{FileError, read_text_file, replace_private_file};

/// A head of the access log that a device has verified. Its size does not depend on the log's length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownHead {
    /// Number of entries up to the head.
    pub height: u64,
    /// The hash of the chain at that height.
    #[serde(with = "hex")]
    pub hash: [u8; 32],
    /// Time at which a device first saw the head, in milliseconds since the Unix epoch.
    pub learnt_ms: u64,
    /// The cluster's history number when the nodes last showed the head. Each restore raises that number.
    pub history: u64,
}

impl KnownHead {
    /// Saves the head beside an identity file, as `IDENTITY.access`. [`Identity::load`](super::Identity::load) reads it.
    pub fn save_beside(&self, identity: &Path) -> Result<(), FileError> {
        replace_private_file(&head_path(identity), &(serde_json::to_string(self).expect("plain data") + "\n"))
    }

    pub(super) fn load_beside(identity: &Path) -> Result<Option<Self>, FileError> {
        let path = head_path(identity);
        if !path.exists() {
            return Ok(None);
        }
        serde_json::from_str(&read_text_file(&path, false)?).map(Some).map_err(|why| FileError::Malformed {
            path,
            problem: format!("expected a head of the access log ({why}); copy the file again, or delete it"),
        })
    }

    /// Decodes the head in an invitation. Returns `None` if it is incomplete.
    pub fn from_wire(known: &KnownAccessHead) -> Option<Self> {
        let head = known.head.as_ref()?;
        let hash = head.hash[..].try_into().ok()?;
        Some(Self { height: head.height, hash, learnt_ms: known.learnt_ms, history: known.history })
    }
}

impl From<KnownHead> for KnownAccessHead {
    fn from(KnownHead { height, hash, learnt_ms, history }: KnownHead) -> Self {
        Self { head: Some(AccessHead { height, hash: hash.to_vec().into() }), learnt_ms, history }
    }
}

/// Returns the path of the file beside an identity that has its head of the access log.
pub fn head_path(identity: &Path) -> PathBuf {
    let mut path = identity.as_os_str().to_owned();
    path.push(".access");
    path.into()
}
