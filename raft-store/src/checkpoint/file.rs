//! A group's checkpoint file, which holds the marker and the changed rows of the newest checkpoint. The file is durable
//! before any of these rows is written to the tree, so a checkpoint is atomic whatever a crash does to the tree.
//!
//! ```text
//! magic, version, length of the head
//! head     CheckpointHead: cluster, group, tree, the checkpoint before, marker
//! rows     key length, value length or 2^32 - 1 for a deleted row, key, value      (repeated, ascending)
//! BLAKE3 of everything before
//! ```
//! Everything is little-endian.

use std::path::{Path, PathBuf};

use blake3::Hasher;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use unibus_proto::peer;

use super::marker::Marker;
use crate::codec::decode_hash;
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::error::{Damage, StoreError, io_at};
use crate::segment::FileOwner;
use crate::tables::Overlay;
use crate::tree::TreeWrite;

const MAGIC: &[u8; 8] = b"UNIBCKP1";
const VERSION: u32 = 1;
const PREFIX_BYTES: usize = 16;
const HASH_BYTES: usize = 32;
/// The special value length that marks a row as deleted.
const DELETED_VALUE_LENGTH: u32 = u32::MAX;
/// Number of buffered bytes at which the buffer is written to the file.
const WRITE_CHUNK_BYTES: usize = 1 << 20;

/// The decoded contents of a checkpoint file.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckpointFile {
    /// Number of the tree (on-disk map of rows) to which the checkpoint belongs. It is part of the tree's directory
    /// name.
    pub tree: u64,
    /// BLAKE3 hash that identifies the previous checkpoint. The changes in `rows` apply on top of that checkpoint.
    pub base: [u8; 32],
    /// Describes the new checkpoint: its last log entry, a summary of its rows, and its segment files.
    pub marker: Marker,
    /// The rows that changed between the previous checkpoint and the new one.
    pub rows: Vec<TreeWrite>,
}

/// The path of the checkpoint file in the directory of a group.
pub fn checkpoint_file_path(dir: &Path) -> PathBuf {
    dir.join("checkpoint")
}

/// Atomically and durably replaces the checkpoint file. A crash leaves either the old file or the new one.
pub async fn write_checkpoint_file<E: Env>(
    env: &E,
    dir: &Path,
    owner: FileOwner,
    (tree, base, marker): (u64, [u8; 32], &Marker),
    rows: &Overlay,
) -> Result<(), StoreError> {
    let path = checkpoint_file_path(dir);
    let tmp = path.with_extension("tmp");
    let file = env.disk().open(&tmp, OpenMode::Truncate).await.map_err(io_at("create", &tmp))?;
    let mut writer = HashingWriter {
        file,
        path: &tmp,
        buffer: encode_file_head(owner, tree, base, marker),
        offset: 0,
        hasher: Hasher::new(),
    };
    for (key, value) in rows.iter() {
        encode_row(&mut writer.buffer, key, value);
        if writer.buffer.len() >= WRITE_CHUNK_BYTES {
            writer.flush().await?;
        }
    }
    writer.finish().await?;
    env.disk().rename(&tmp, &path).await.map_err(io_at("rename", &path))?;
    env.disk().sync_dir(dir).await.map_err(io_at("sync", dir))
}

struct HashingWriter<'a, F> {
    file: F,
    path: &'a Path,
    buffer: BytesMut,
    offset: u64,
    hasher: Hasher,
}

impl<F: DiskFile> HashingWriter<'_, F> {
    async fn flush(&mut self) -> Result<(), StoreError> {
        let bytes = self.buffer.split().freeze();
        self.hasher.update(&bytes);
        let offset = self.offset;
        self.offset += bytes.len() as u64;
        self.file.write_at(offset, vec![bytes]).await.map_err(io_at("write", self.path))
    }

    async fn finish(mut self) -> Result<(), StoreError> {
        self.hasher.update(&self.buffer);
        self.buffer.put_slice(self.hasher.finalize().as_bytes());
        let last = self.buffer.split().freeze();
        self.file.write_at_sync(self.offset, vec![last]).await.map_err(io_at("write", self.path))
    }
}

fn encode_file_head(owner: FileOwner, tree: u64, base: [u8; 32], marker: &Marker) -> BytesMut {
    let head = peer::CheckpointHead {
        cluster_id: Bytes::copy_from_slice(&owner.cluster.0),
        group: owner.group.0,
        tree,
        base: Bytes::copy_from_slice(&base),
        marker: Some(marker.to_message()),
    };
    let head = head.encode_to_vec();
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + head.len());
    out.put_slice(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(head.len() as u32);
    out.put_slice(&head);
    out
}

fn encode_row(out: &mut BytesMut, key: &Bytes, value: Option<&Bytes>) {
    out.put_u32_le(key.len() as u32);
    out.put_u32_le(value.map_or(DELETED_VALUE_LENGTH, |value| value.len() as u32));
    out.put_slice(key);
    out.put_slice(value.map_or(&[], |value| value));
}

/// Reads and verifies the checkpoint file in `dir`. Returns `None` if it does not exist.
pub async fn read_checkpoint_file<E: Env>(
    env: &E,
    dir: &Path,
    owner: FileOwner,
) -> Result<Option<CheckpointFile>, StoreError> {
    let path = &checkpoint_file_path(dir);
    if !env.disk().exists(path).await.map_err(io_at("look for", path))? {
        return Ok(None);
    }
    let file = env.disk().open(path, OpenMode::Read).await.map_err(io_at("open", path))?;
    let length = file.len().await.map_err(io_at("measure", path))?;
    let bytes = file.read_at(0, length as usize).await.map_err(io_at("read", path))?;
    let damaged = |found: String| Damage::new(path, 0, found, format!("a complete checkpoint of {}", owner.group));
    parse_checkpoint_file(owner, bytes).map(Some).map_err(|found| damaged(found).into())
}

fn parse_checkpoint_file(owner: FileOwner, mut bytes: Bytes) -> Result<CheckpointFile, String> {
    let short = || "a file that is cut off".to_string();
    let body = bytes.len().checked_sub(HASH_BYTES).filter(|body| *body >= PREFIX_BYTES).ok_or_else(short)?;
    if blake3::hash(&bytes[..body]).as_bytes() != &bytes[body..] {
        return Err("bytes that do not match their hash".into());
    }
    bytes.truncate(body);
    if bytes.split_to(MAGIC.len()) != MAGIC[..] {
        return Err("another kind of file".into());
    }
    let (version, head) = (bytes.get_u32_le(), bytes.get_u32_le() as usize);
    if version > VERSION {
        return Err(format!("format version {version}, newer than {VERSION}"));
    }
    let head = (head <= bytes.len()).then(|| bytes.split_to(head)).ok_or_else(short)?;
    let head = peer::CheckpointHead::decode(head).map_err(|error| error.to_string())?;
    if head.cluster_id[..] != owner.cluster.0 || head.group != owner.group.0 {
        return Err(format!("a checkpoint that belongs to another cluster or group (group {})", head.group));
    }
    let marker = head.marker.ok_or("a header without a marker")?;
    let marker = Marker::from_message(&marker).map_err(|error| error.to_string())?;
    let base = decode_hash(&head.base, "checkpoint before").map_err(|error| error.to_string())?;
    Ok(CheckpointFile { tree: head.tree, base, marker, rows: parse_rows(bytes).ok_or_else(short)? })
}

fn parse_rows(mut bytes: Bytes) -> Option<Vec<TreeWrite>> {
    let mut rows = vec![];
    while !bytes.is_empty() {
        let key = bytes.try_get_u32_le().ok()? as usize;
        let value = Some(bytes.try_get_u32_le().ok()?).filter(|length| *length != DELETED_VALUE_LENGTH);
        let stored = value.unwrap_or(0) as usize;
        if bytes.len() < key.checked_add(stored)? {
            return None;
        }
        let key = bytes.split_to(key);
        let stored = bytes.split_to(stored);
        rows.push((key, value.map(|_| stored)));
    }
    Some(rows)
}
