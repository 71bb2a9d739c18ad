//! The layout of a file of rows.
//!
//! ```text
//! header (40 bytes)  magic, version, group, cluster, zeros, CRC
//! block              length, rows, CRC, rows           (repeated; some 64 KiB each)
//! row                key length, value length, key, value
//! ```
//! A block's CRC-32C also covers cluster, group and offset. The ends of blocks and files depend only on the
//! rows and the settings, so replicas write identical files.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::FileOwner;

/// The keys and values of consecutive rows, in ascending order of key.
pub type RowPage = Vec<(Bytes, Bytes)>;

/// Size in bytes at which a file of rows is closed after its current block.
pub const FILE_BYTES: u64 = 8 << 20;
/// Target size of the files of rows in a large snapshot, in bytes: the average distance between the rows after which
/// [`ends_file`] starts a new file.
pub const END_DISTANCE_BYTES: u64 = 2 << 20;
/// Size of the header, before the first block.
pub const HEADER_BYTES: usize = 40;
const BLOCK_BYTES: usize = 64 << 10;
const BLOCK_HEAD_BYTES: usize = 12;
const MAGIC: &[u8; 8] = b"UNIBROWS";
const VERSION: u32 = 1;
/// A placeholder segment id for the checksums of row files. They are computed like those of segment files, which cover
/// the segment's id.
const ROWS_SEGMENT_ID: u64 = u64::MAX;

/// Encodes the header with which every file of rows starts.
pub fn header(owner: FileOwner) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES);
    out.put_slice(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(owner.group.0);
    out.put_slice(&owner.cluster.0);
    out.resize(HEADER_BYTES - 4, 0);
    out.put_u32_le(crc32c::crc32c(&out));
    out.freeze()
}

/// Checks the header of a file.
pub fn check_header(owner: FileOwner, bytes: &[u8]) -> Result<(), String> {
    if bytes == header(owner) {
        return Ok(());
    }
    let version = bytes.get(8..12).map_or(0, |version| u32::from_le_bytes(version.try_into().expect("4 bytes")));
    if version > VERSION && &bytes[..8] == MAGIC {
        return Err(format!("format version {version}, newer than {VERSION}"));
    }
    Err("the header of another file, or an altered one".into())
}

/// Returns whether a file that holds `row_bytes` bytes of rows should end after this row. On average, one row in every
/// `distance` bytes qualifies.
///
/// The boundaries depend on the rows themselves, so a change in one file rarely moves the boundaries of later files,
/// and those files stay identical.
pub fn ends_file(row_bytes: u64, distance: u64, key: &[u8], value: &[u8]) -> bool {
    row_bytes >= distance / 4 && u64::from(crc32c::crc32c(key)) % distance < (key.len() + value.len()) as u64
}

/// Collects the rows of a block.
#[derive(Default)]
pub struct BlockBuilder {
    payload: BytesMut,
    rows: u32,
}

impl BlockBuilder {
    /// Adds a row.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        self.payload.put_u32_le(key.len() as u32);
        self.payload.put_u32_le(value.len() as u32);
        self.payload.put_slice(key);
        self.payload.put_slice(value);
        self.rows += 1;
    }

    /// True if the block has reached its size and must be written.
    pub fn is_full(&self) -> bool {
        self.payload.len() >= BLOCK_BYTES
    }

    /// Returns the number of rows in the current block.
    pub fn rows(&self) -> u32 {
        self.rows
    }

    /// Encodes the collected rows as the block at `offset` in the file, and empties the builder.
    pub fn take(&mut self, owner: FileOwner, offset: u64) -> Bytes {
        let payload = self.payload.split();
        let rows = std::mem::take(&mut self.rows);
        let mut out = BytesMut::with_capacity(BLOCK_HEAD_BYTES + payload.len());
        out.put_u32_le(payload.len() as u32);
        out.put_u32_le(rows);
        out.put_u32_le(block_crc(owner, offset, rows, &payload));
        out.put_slice(&payload);
        out.freeze()
    }
}

fn block_crc(owner: FileOwner, offset: u64, rows: u32, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(owner.index_crc(ROWS_SEGMENT_ID, offset, &rows.to_le_bytes()), payload)
}

/// Decodes the block at the start of `bytes`, which is at `offset` in the file. Returns its rows and its
/// size, or `None` if more bytes are needed.
pub fn decode(owner: FileOwner, offset: u64, bytes: &Bytes) -> Result<Option<(RowPage, usize)>, String> {
    if bytes.len() < BLOCK_HEAD_BYTES {
        return Ok(None);
    }
    let mut head = &bytes[..BLOCK_HEAD_BYTES];
    let (length, rows, expected) = (head.get_u32_le() as usize, head.get_u32_le(), head.get_u32_le());
    let size = BLOCK_HEAD_BYTES + length;
    if bytes.len() < size {
        return Ok(None);
    }
    let payload = bytes.slice(BLOCK_HEAD_BYTES..size);
    if block_crc(owner, offset, rows, &payload) != expected {
        return Err("a block whose checksum does not match".into());
    }
    let page = decode_rows(payload).filter(|page| page.len() == rows as usize);
    Ok(Some((page.ok_or("a block with rows that are cut off")?, size)))
}

fn decode_rows(mut bytes: Bytes) -> Option<RowPage> {
    let mut page = RowPage::new();
    while !bytes.is_empty() {
        let (key, value) = (bytes.try_get_u32_le().ok()? as usize, bytes.try_get_u32_le().ok()? as usize);
        if key.checked_add(value)? > bytes.len() {
            return None;
        }
        // Copied, since a row that is kept must not keep its whole block in memory.
        page.push((Bytes::copy_from_slice(&bytes[..key]), Bytes::copy_from_slice(&bytes[key..key + value])));
        bytes.advance(key + value);
    }
    Some(page)
}
