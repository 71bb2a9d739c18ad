//! A place in the access log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use unibus_proto::fields::{invalid, parse_hash};
use unibus_proto::v1::{AccessHead, AccessRecord, Reject};

/// A place in the access log, which identifies all entries up to it. The default is the empty log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Number of entries.
    pub height: u64,
    /// Hash of the chain of those entries.
    pub hash: [u8; 32],
}

impl Head {
    /// Returns the head after one more encoded entry.
    #[must_use]
    pub fn next(self, entry: &[u8]) -> Self {
        let hash = Sha256::new_with_prefix(self.hash).chain_update(entry).finalize().into();
        Self { height: self.height.saturating_add(1), hash }
    }

    /// Parses a head from a message.
    pub fn parse(head: &AccessHead) -> Result<Self, Reject> {
        Ok(Self { height: head.height, hash: parse_hash(&head.hash, "hash of the access log")? })
    }

    /// Returns the head after a record, as its seal states it. Checks no signature.
    pub fn sealed_in(record: &AccessRecord) -> Result<Self, Reject> {
        let signed = record.seal.as_ref().and_then(|seal| seal.head.as_ref());
        let signed = signed.ok_or_else(|| invalid("access record: found no seal, expected its signer's"))?;
        Self::parse(&signed.decode_unverified().map_err(invalid)?)
    }
}

impl From<Head> for AccessHead {
    fn from(head: Head) -> Self {
        Self { height: head.height, hash: Bytes::copy_from_slice(&head.hash) }
    }
}
