//! The layout of the manifest of a snapshot.
//!
//! ```text
//! magic, version, length, SnapshotManifest (protobuf), BLAKE3 of everything before
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use super::FileOwner;
use crate::peer::SnapshotManifest;

const MAGIC: &[u8; 8] = b"UNIBSNAP";
const VERSION: u32 = 1;
const PREFIX_BYTES: usize = 16;
const HASH_BYTES: usize = 32;

/// Encodes the manifest file.
pub fn encode(message: &SnapshotManifest) -> Bytes {
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len() + HASH_BYTES);
    out.put_slice(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(message.encoded_len() as u32);
    message.encode(&mut out).expect("a buffer grows");
    let hash = blake3::hash(&out);
    out.put_slice(hash.as_bytes());
    out.freeze()
}

/// Verifies and decodes a manifest file. Fails if it belongs to another cluster or group than `owner`.
pub fn decode(owner: FileOwner, bytes: &Bytes) -> Result<SnapshotManifest, String> {
    let body = bytes.len().checked_sub(HASH_BYTES).filter(|body| *body >= PREFIX_BYTES);
    let body = body.ok_or_else(|| format!("{} bytes", bytes.len()))?;
    let mut prefix = &bytes[..PREFIX_BYTES];
    if &prefix[..8] != MAGIC {
        return Err("another kind of file".into());
    }
    prefix.advance(8);
    let (version, length) = (prefix.get_u32_le(), prefix.get_u32_le() as usize);
    if version > VERSION {
        return Err(format!("format version {version}, newer than {VERSION}"));
    }
    if length != body - PREFIX_BYTES || blake3::hash(&bytes[..body]).as_bytes() != &bytes[body..] {
        return Err("bytes that do not match their hash".into());
    }
    let message = SnapshotManifest::decode(bytes.slice(PREFIX_BYTES..body));
    let message = message.map_err(|error| format!("{error}, expected an encoded manifest"))?;
    if message.cluster_id != owner.cluster.0[..] || message.group != owner.group.0 {
        return Err(format!("a snapshot of group {} of cluster {:02x?}", message.group, &message.cluster_id[..]));
    }
    Ok(message)
}
