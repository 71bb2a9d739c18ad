//! The marker of a checkpoint: a record that describes the state which the checkpoint has saved.

use bytes::Bytes;
use prost::Message;
use unibus_proto::peer;

use crate::codec::{
    CodecError, decode_hash, decode_log_id, decode_segment, decode_stored_membership, encode_log_id, encode_segment,
    encode_stored_membership, required,
};
use crate::segment::SegmentEntry;
use crate::snapshot::Manifest;
use crate::tables::{RowSum, StateHash};
use crate::types::SnapshotMeta;

/// Describes the state that a checkpoint has saved: its last log entry, a summary of its rows, and its segment files.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Marker {
    /// The last log entry in the checkpoint, and the group's membership at that entry.
    pub meta: SnapshotMeta,
    /// Hash, count and total size of all rows.
    pub sum: RowSum,
    /// The segment files. The open segment is listed with the length that it had at the checkpoint.
    pub segments: Vec<SegmentEntry>,
}

impl Marker {
    /// Returns the index of the last log entry in the checkpoint.
    pub fn index(&self) -> Option<u64> {
        self.meta.last_log_id.map(|id| id.index)
    }

    /// Returns the checkpoint's identifier, which is the BLAKE3 hash of this encoded description.
    pub fn name(&self) -> [u8; 32] {
        blake3::hash(&self.encode()).into()
    }

    /// Encodes this description of a checkpoint into the bytes that are stored with the rows on disk.
    pub fn encode(&self) -> Bytes {
        self.to_message().encode_to_vec().into()
    }

    pub(super) fn to_message(&self) -> peer::CheckpointMarker {
        peer::CheckpointMarker {
            log_id: self.meta.last_log_id.as_ref().map(encode_log_id),
            membership: Some(encode_stored_membership(&self.meta.last_membership)),
            state_hash: Bytes::copy_from_slice(&self.sum.hash.0),
            rows: self.sum.rows,
            bytes: self.sum.bytes,
            segments: self.segments.iter().map(encode_segment).collect(),
        }
    }

    pub(super) fn from_message(marker: &peer::CheckpointMarker) -> Result<Self, CodecError> {
        let membership = required(marker.membership.as_ref(), "membership of a checkpoint")?;
        let last_membership = decode_stored_membership(membership)?;
        let hash = StateHash(decode_hash(&marker.state_hash, "state hash of a checkpoint")?);
        Ok(Self {
            meta: SnapshotMeta { last_log_id: marker.log_id.as_ref().map(decode_log_id), last_membership },
            sum: RowSum { hash, rows: marker.rows, bytes: marker.bytes },
            segments: marker.segments.iter().map(decode_segment).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&Marker> for Manifest {
    fn from(marker: &Marker) -> Self {
        Self { meta: marker.meta.clone(), state_hash: marker.sum.hash, segments: marker.segments.clone() }
    }
}

/// Converts a snapshot's manifest into a checkpoint marker. The count and size of the rows stay 0, since a manifest
/// lacks them. They are filled in when the rows are loaded.
impl From<&Manifest> for Marker {
    fn from(manifest: &Manifest) -> Self {
        let sum = RowSum { hash: manifest.state_hash, ..RowSum::default() };
        Self { meta: manifest.meta.clone(), sum, segments: manifest.segments.clone() }
    }
}
