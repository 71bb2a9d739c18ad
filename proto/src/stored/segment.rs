//! The layout of a segment file: header, records and, once it is sealed, a [footer](super::footer).
//!
//! ```text
//! header (64 bytes)  magic, version, group, cluster, segment, CRC
//! record             length, CRC, room, sequence, at_ms, bytes      (repeated)
//! ```
//! A record's CRC-32C also covers the cluster, group, segment and offset, so a record in the wrong place fails the
//! check. All numbers are little-endian. The bytes depend only on what was appended, so replicas have identical files.
//!
//! A file is named by its id. The id of an original file is the number of its segment. A rewritten file has the same
//! layout, holds one or more segments, and has a new id ([`rewritten_id`]).

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::delivery::StoredDelivery;
use crate::id::{ClusterId, GroupId, RoomId};
use crate::position::Sequence;
pub use crate::segment_id::{last_segment, rewrite_number, rewritten_id};

/// The version of this layout.
pub const VERSION: u32 = 1;
/// Size of the header, before the first record.
pub const HEADER_BYTES: u64 = 64;
/// Size of a record before its body.
pub const RECORD_HEAD_BYTES: usize = 40;

/// Size in bytes of the location that a checksum covers: cluster id, group, segment and offset.
const LOCATION_BYTES: usize = 36;
const MAGIC: &[u8; 8] = b"UNIBSEG1";

/// The cluster and Raft group to which a stored file belongs. Every checksum in the file covers both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileOwner {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The Raft group whose data the file holds.
    pub group: GroupId,
}

/// Consecutive records of one room that are adjacent in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The id of the segment file.
    pub segment: u64,
    /// Offset of the first record.
    pub offset: u64,
    /// Total size of the records.
    pub bytes: u32,
    /// Number of sequences in the records. The record of a [run of messages](crate::run) has several.
    pub count: u32,
}

impl Run {
    /// Returns whether the records of `other` directly follow these records in the same file.
    pub fn is_before(&self, other: &Self) -> bool {
        other.segment == self.segment && other.offset == self.offset + u64::from(self.bytes)
    }
}

/// A record that was decoded from a segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The room to which the entry belongs.
    pub room: RoomId,
    /// The stored entry.
    pub delivery: StoredDelivery,
    /// Size of the record in the file, in bytes.
    pub size: u64,
}

impl FileOwner {
    /// Encodes the header of the file `segment`.
    pub fn encode_header(&self, segment: u64) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES as usize);
        out.put_slice(MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(self.group.0);
        out.put_slice(&self.cluster.0);
        out.put_u64_le(segment);
        out.resize(HEADER_BYTES as usize - 4, 0);
        out.put_u32_le(crc32c::crc32c(&out));
        out.freeze()
    }

    /// Checks the header of the file `segment`.
    pub fn check_header(&self, segment: u64, bytes: &[u8]) -> Result<(), String> {
        if bytes.len() != HEADER_BYTES as usize || &bytes[..8] != MAGIC {
            return Err("no segment header".into());
        }
        let version = u32::from_le_bytes(bytes[8..12].try_into().expect("4 bytes"));
        if version > VERSION {
            return Err(format!("format version {version}, newer than {VERSION}"));
        }
        if bytes != self.encode_header(segment) {
            return Err("the header of another file, or an altered one".into());
        }
        Ok(())
    }

    /// Encodes a record for offset `offset` of the file `segment`.
    pub fn encode_record(&self, segment: u64, offset: u64, room: RoomId, d: &StoredDelivery, out: &mut BytesMut) {
        let length = u32::try_from(d.bytes.len()).expect("a delivery is far below 4 GiB");
        let mut body = [0; RECORD_HEAD_BYTES - 8];
        body[..16].copy_from_slice(&room.0);
        body[16..24].copy_from_slice(&d.sequence.0.to_le_bytes());
        body[24..].copy_from_slice(&d.at_ms.to_le_bytes());
        out.put_u32_le(length);
        out.put_u32_le(self.record_crc(segment, offset, length, &body, &d.bytes));
        out.put_slice(&body);
        out.put_slice(&d.bytes);
    }

    /// Decodes the record at the start of `bytes`, which were read from `offset` of the file `segment`.
    /// Returns `None` if more bytes are needed.
    pub fn decode_record(&self, segment: u64, offset: u64, bytes: &Bytes) -> Result<Option<Record>, String> {
        if bytes.len() < RECORD_HEAD_BYTES {
            return Ok(None);
        }
        let mut head = &bytes[..RECORD_HEAD_BYTES];
        let (length, crc) = (head.get_u32_le(), head.get_u32_le());
        let size = RECORD_HEAD_BYTES + length as usize;
        if bytes.len() < size {
            return Ok(None);
        }
        let body = bytes.slice(RECORD_HEAD_BYTES..size);
        if self.record_crc(segment, offset, length, &bytes[8..RECORD_HEAD_BYTES], &body) != crc {
            return Err("a record whose checksum does not match".into());
        }
        let room = RoomId(head[..16].try_into().expect("16 bytes"));
        head.advance(16);
        let (sequence, at_ms) = (Sequence(head.get_u64_le()), head.get_u64_le());
        Ok(Some(Record { room, delivery: StoredDelivery { sequence, at_ms, bytes: body }, size: size as u64 }))
    }

    /// Computes the checksum of a part of the footer that is at `offset` in the file `segment`.
    pub fn index_crc(&self, segment: u64, offset: u64, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.location_crc(segment, offset), bytes)
    }

    fn location_crc(&self, segment: u64, offset: u64) -> u32 {
        crc32c::crc32c(&self.location_bytes(segment, offset))
    }

    /// Encodes the location that a checksum covers in addition to the data: cluster, group, segment and offset.
    fn location_bytes(&self, segment: u64, offset: u64) -> [u8; LOCATION_BYTES] {
        let mut location = [0; LOCATION_BYTES];
        location[..16].copy_from_slice(&self.cluster.0);
        location[16..20].copy_from_slice(&self.group.0.to_le_bytes());
        location[20..28].copy_from_slice(&segment.to_le_bytes());
        location[28..].copy_from_slice(&offset.to_le_bytes());
        location
    }

    fn record_crc(&self, segment: u64, offset: u64, length: u32, body: &[u8], bytes: &[u8]) -> u32 {
        // The small parts are hashed in one call, because the overhead of a call exceeds the cost of hashing them.
        let mut head = [0; LOCATION_BYTES + RECORD_HEAD_BYTES - 4];
        head[..LOCATION_BYTES].copy_from_slice(&self.location_bytes(segment, offset));
        head[LOCATION_BYTES..LOCATION_BYTES + 4].copy_from_slice(&length.to_le_bytes());
        head[LOCATION_BYTES + 4..].copy_from_slice(body);
        crc32c::crc32c_append(crc32c::crc32c(&head), bytes)
    }
}

/// Returns the number of bytes that `delivery` takes as a record in a segment file.
pub fn record_bytes(delivery: &StoredDelivery) -> u64 {
    (RECORD_HEAD_BYTES + delivery.bytes.len()) as u64
}
