//! The manifest of a snapshot, which describes the saved state and lists its files. It has the same encoding on disk
//! and on the wire.

use std::path::Path;

use bytes::Bytes;
use unibus_proto::peer;
use unibus_proto::stored;

use crate::codec::{
    CodecError, decode_hash, decode_log_id, decode_segment, decode_stored_membership, encode_log_id, encode_segment,
    encode_stored_membership, required,
};
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::FileSum;
use crate::segment::{FileOwner, SegmentEntry};
use crate::tables::StateHash;
use crate::types::SnapshotMeta;

/// Describes a snapshot: its last log entry, its state hash and its segment files.
#[derive(Clone, Debug, PartialEq)]
pub struct Manifest {
    /// The last log entry in the snapshot, and the group's membership at that entry.
    pub meta: SnapshotMeta,
    /// Hash of the rows.
    pub state_hash: StateHash,
    /// The segment files. The open segment is listed with the length that it had at the snapshot.
    pub segments: Vec<SegmentEntry>,
}

impl Manifest {
    /// Returns the index of the last log entry in the snapshot.
    pub fn index(&self) -> Option<u64> {
        self.meta.last_log_id.map(|id| id.index)
    }
}

/// Describes one row file of a snapshot, which holds a consecutive range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowsFile {
    /// Key of the first row.
    pub first_key: Bytes,
    /// Number of rows.
    pub rows: u64,
    /// The file's length and hash.
    pub sum: FileSum,
}

impl RowsFile {
    /// The file's name, which is its hash, so that equal files are stored once.
    pub fn name(&self) -> String {
        super::row_file_name(&self.sum.hash)
    }
}

/// Encodes the manifest file. All replicas get the same bytes at the same index.
pub fn encode(owner: FileOwner, manifest: &Manifest, rows: &[RowsFile]) -> Bytes {
    let file = |file: &RowsFile| peer::SnapshotRows {
        first_key: file.first_key.clone(),
        rows: file.rows,
        length: file.sum.length,
        hash: file.sum.hash.to_vec().into(),
    };
    let message = peer::SnapshotManifest {
        cluster_id: owner.cluster.0.to_vec().into(),
        group: owner.group.0,
        last: manifest.meta.last_log_id.as_ref().map(encode_log_id),
        membership: Some(encode_stored_membership(&manifest.meta.last_membership)),
        state_hash: manifest.state_hash.0.to_vec().into(),
        rows: rows.iter().map(file).collect(),
        segments: manifest.segments.iter().map(encode_segment).collect(),
    };
    stored::manifest::encode(&message)
}

/// Reads a manifest file. Its hash is verified before anything else is used.
pub async fn read<E: Env>(
    env: &E,
    path: &Path,
    owner: FileOwner,
) -> Result<(Manifest, Vec<RowsFile>, Bytes), StoreError> {
    let file = env.disk().open(path, OpenMode::Read).await.map_err(io_at("open", path))?;
    let length = file.len().await.map_err(io_at("measure", path))?;
    let bytes = file.read_at(0, length as usize).await.map_err(io_at("read", path))?;
    let expected = || format!("a snapshot of {} of this cluster", owner.group);
    let (manifest, rows) = decode(owner, &bytes).map_err(|found| Damage::new(path, 0, found, expected()))?;
    Ok((manifest, rows, bytes))
}

/// Verifies and decodes a snapshot's manifest file. Returns the snapshot's description and its list of row files.
pub fn decode(owner: FileOwner, bytes: &Bytes) -> Result<(Manifest, Vec<RowsFile>), String> {
    let message = stored::manifest::decode(owner, bytes)?;
    from_message(message).map_err(|error| error.to_string())
}

fn from_message(message: peer::SnapshotManifest) -> Result<(Manifest, Vec<RowsFile>), CodecError> {
    let membership = required(message.membership.as_ref(), "membership of a snapshot")?;
    let last_membership = decode_stored_membership(membership)?;
    let meta = SnapshotMeta { last_log_id: message.last.as_ref().map(decode_log_id), last_membership };
    let state_hash = StateHash(decode_hash(&message.state_hash, "state hash of a snapshot")?);
    let segments = message.segments.iter().map(decode_segment).collect::<Result<_, _>>()?;
    let file = |file: peer::SnapshotRows| {
        let sum = FileSum { length: file.length, hash: decode_hash(&file.hash, "hash of a file of rows")? };
        Ok(RowsFile { first_key: file.first_key, rows: file.rows, sum })
    };
    let rows = message.rows.into_iter().map(file).collect::<Result<_, CodecError>>()?;
    Ok((Manifest { meta, state_hash, segments }, rows))
}
