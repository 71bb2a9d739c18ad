//! The layout of a WAL file: a sequence of frames, each at a multiple of [`ALIGN`].
//!
//! ```text
//! header  magic u32 · version u16 · kind u8 · 0 u8 · cluster 16 B · salt u64 · generation u64
//!         number u64 · watermark u64 · payload bytes u32 · rows u32 · previous header's CRC u32 · CRC u32
//! table   rows x { group u32 · kind u8 · form u8 · 0 u16 · length u32 · payload CRC u32
//!                  index u64 · term u64 · leader node u64 }
//! payload of each row, in order; zeros up to the next frame
//! ```
//!
//! The last row of a large frame may be [`Record::Padding`]: zeros up to the end of a [`BLOCK`].
//!
//! All numbers are little-endian, and all checksums are CRC-32C. The header's CRC covers the header and the table, and
//! no length is trusted until that CRC has matched. The table contains the payload CRCs, so the chain of header CRCs
//! ties every byte to its position. A file gets a new random salt each time it is reused, so that neither its old
//! contents nor a client's message can be mistaken for a frame.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use unibus_proto::id::{ClusterId, GroupId, NodeId};

use crate::types::{LeaderId, LogId, Vote, log_id};

/// The first bytes of every frame.
const MAGIC: u32 = u32::from_le_bytes(*b"UBWL");
/// Version of the WAL's frame format.
const VERSION: u16 = 1;
/// Frames start at multiples of this many bytes, so that a sector of this size with synced bytes is never rewritten. A
/// disk with larger physical sectors must keep the rest of a sector intact if the power fails during a write.
pub const ALIGN: u64 = 512;
/// Size of a disk block, the smallest unit that a real or virtual disk writes. To write part of a block, the disk may
/// have to read the rest first, which can make a large write several times slower.
pub const BLOCK: u64 = 4096;
/// Size of a frame's header, in bytes.
pub const HEADER_BYTES: usize = 72;
/// Byte offset of the row count in a frame's header.
const ROW_COUNT_OFFSET: usize = 60;
/// Byte offset of the checksum in a frame's header.
const CRC_OFFSET: usize = HEADER_BYTES - 4;
/// The polynomial of CRC-32C, lowest bit first.
const CRC_POLYNOMIAL: u32 = 0x82f6_3b78;
/// Size of one row in a frame's table of records, in bytes.
pub const ROW_BYTES: usize = 40;

/// `bytes` rounded up to the next possible start of a frame.
pub const fn align_up(bytes: u64) -> u64 {
    bytes.div_ceil(ALIGN) * ALIGN
}

/// Properties that all frames of a WAL file share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileTag {
    /// The cluster that the data belongs to.
    pub cluster: ClusterId,
    /// A random number that is new for each use of a file, so that old contents cannot pass for frames.
    pub salt: u64,
    /// Serial number of the WAL file, starting at 1, which is also the file's name. A reused file gets a new number.
    pub generation: u64,
}

/// The fixed-size header of a WAL frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Identifies the file to which the frame belongs.
    pub tag: FileTag,
    /// True for the first frame of a file, which holds the state of all groups.
    pub start: bool,
    /// Number of the frame, counted over all files.
    pub number: u64,
    /// All frames up to this frame number were synced before this frame was written.
    pub watermark: u64,
    /// Checksum of the previous frame's header and table of records, which chains this frame to that one.
    pub previous_crc: u32,
}

/// The kind of payload that a log entry has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// The payload is an encoded proposal.
    Normal,
    /// The entry has no payload.
    Blank,
    /// The payload is an encoded membership.
    Membership,
}

/// One record in the WAL: a log entry, or another change to a group's Raft state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    /// A log entry. Its payload is stored after the frame's table.
    Entry(LogId, Form),
    /// The group's new Raft vote.
    Vote(Vote),
    /// The group's commit index.
    Committed(LogId),
    /// Removes the entries after this index; `None` removes all.
    Truncate(Option<LogId>),
    /// Removes the entries up to this index.
    Purge(LogId),
    /// The log id of the group's last entry. Occurs only in the first frame of a file.
    Last(LogId),
    /// The size of the WAL file in bytes. Occurs only in the first frame of a file.
    File(u64),
    /// Padding, with a payload of zeros that is never read.
    Padding,
}

/// One row of a frame's table: a record with its group and the length and checksum of its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// The Raft group to which the record belongs.
    pub group: GroupId,
    /// The log entry or other change of Raft state that this row describes.
    pub record: Record,
    /// Length of the record's payload, in bytes.
    pub length: u32,
    /// CRC-32C of the record's payload.
    pub crc: u32,
}

impl Row {
    /// Creates the row for a record that has no payload, such as a vote or a purge.
    pub fn bare(group: GroupId, record: Record) -> Self {
        Self { group, record, length: 0, crc: 0 }
    }
}

/// Returns the size in bytes of a frame with `rows` records and `payload_bytes` of payloads, including header and
/// padding.
pub fn frame_bytes(rows: usize, payload_bytes: u64) -> u64 {
    align_up((HEADER_BYTES + rows * ROW_BYTES) as u64 + payload_bytes)
}

/// Offset of the payloads from the start of the frame.
pub fn payload_offset(rows: usize) -> u64 {
    (HEADER_BYTES + rows * ROW_BYTES) as u64
}

/// Encodes the header and table of a frame. Returns them with their CRC.
pub fn encode_head(header: &Header, rows: &[Row]) -> (Bytes, u32) {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + rows.len() * ROW_BYTES);
    out.put_u32_le(MAGIC);
    out.put_u16_le(VERSION);
    out.put_u8(header.start.into());
    out.put_u8(0);
    out.put_slice(&header.tag.cluster.0);
    out.put_u64_le(header.tag.salt);
    out.put_u64_le(header.tag.generation);
    out.put_u64_le(header.number);
    out.put_u64_le(header.watermark);
    out.put_u32_le(rows.iter().map(|row| row.length).sum());
    out.put_u32_le(rows.len() as u32);
    out.put_u32_le(header.previous_crc);
    out.put_u32_le(0);
    rows.iter().for_each(|row| encode_row(&mut out, row));
    let crc = head_crc(&out);
    out[CRC_OFFSET..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    (out.freeze(), crc)
}

fn head_crc(head: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&head[..CRC_OFFSET]);
    crc32c::crc32c_append(crc, &head[HEADER_BYTES..])
}

fn encode_row(out: &mut BytesMut, row: &Row) {
    let none = log_id(0, NodeId(0), 0);
    let (kind, form, id) = match row.record {
        Record::Entry(id, form) => (1, form as u8, id),
        Record::Vote(vote) => (2, vote.committed.into(), LogId { leader_id: vote.leader_id, index: 0 }),
        Record::Committed(id) => (3, 0, id),
        Record::Truncate(None) => (4, 0, none),
        Record::Truncate(Some(id)) => (4, 1, id),
        Record::Purge(id) => (5, 0, id),
        Record::Last(id) => (6, 0, id),
        Record::File(bytes) => (7, 0, log_id(0, NodeId(0), bytes)),
        // Earlier versions read this as the size of a file, which they ignore in such a frame.
        Record::Padding => (7, 0, none),
    };
    out.put_u32_le(row.group.0);
    out.put_u8(kind);
    out.put_u8(form);
    out.put_u16_le(0);
    out.put_u32_le(row.length);
    out.put_u32_le(row.crc);
    out.put_u64_le(id.index);
    out.put_u64_le(id.leader_id.term);
    out.put_u64_le(id.leader_id.node_id.0);
}

/// The decoded and verified head of a frame: its header and its table of records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// The frame's fixed-size header.
    pub header: Header,
    /// The frame's table of records.
    pub rows: Vec<Row>,
    /// CRC of header and table.
    pub crc: u32,
    /// Total size of the payloads.
    pub payload_bytes: u64,
}

impl Head {
    /// Size of the frame, padding included.
    pub fn frame_bytes(&self) -> u64 {
        frame_bytes(self.rows.len(), self.payload_bytes)
    }

    /// Returns whether `next` directly follows this frame, which proves that this frame was completely on disk.
    pub fn precedes(&self, next: &Self) -> bool {
        next.header.number == self.header.number + 1 && next.header.previous_crc == self.crc
    }
}

/// The reason why no valid frame was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoFrame {
    /// No frame starts at this offset.
    #[error("there is no frame")]
    Absent,
    /// The file ends inside the frame.
    #[error("the file ends inside the frame")]
    Cut,
    /// The header or table was damaged, or only partly written.
    #[error("header checksum {found:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The stored checksum.
        found: u32,
        /// The checksum of the bytes that were read.
        computed: u32,
    },
    /// The checksum is right, but the contents are invalid.
    #[error("{0}")]
    Malformed(String),
}

/// Decodes the header and table of the frame at the start of `bytes`, which must extend to the end of the file.
pub fn decode_head(bytes: &[u8]) -> Result<Head, NoFrame> {
    if bytes.len() < HEADER_BYTES {
        return Err(if bytes.iter().all(|byte| *byte == 0) { NoFrame::Absent } else { NoFrame::Cut });
    }
    let mut fixed = &bytes[..HEADER_BYTES];
    if fixed.get_u32_le() != MAGIC {
        return Err(NoFrame::Absent);
    }
    let (version, start, reserved) = (fixed.get_u16_le(), fixed.get_u8(), fixed.get_u8());
    let mut cluster = ClusterId::default();
    fixed.copy_to_slice(&mut cluster.0);
    let tag = FileTag { cluster, salt: fixed.get_u64_le(), generation: fixed.get_u64_le() };
    let (number, watermark) = (fixed.get_u64_le(), fixed.get_u64_le());
    let (payload_bytes, rows) = (u64::from(fixed.get_u32_le()), fixed.get_u32_le() as usize);
    let (previous_crc, crc) = (fixed.get_u32_le(), fixed.get_u32_le());
    let head = rows.checked_mul(ROW_BYTES).and_then(|table| bytes.get(..HEADER_BYTES + table)).ok_or(NoFrame::Cut)?;
    let computed = head_crc(head);
    if computed != crc {
        return Err(NoFrame::Checksum { found: crc, computed });
    }
    if version != VERSION || start > 1 || reserved != 0 {
        return Err(NoFrame::Malformed(format!("format version {version}, this program knows {VERSION}")));
    }
    let header = Header { tag, start: start == 1, number, watermark, previous_crc };
    let rows = decode_table(&head[HEADER_BYTES..], payload_bytes)?;
    Ok(Head { header, rows, crc, payload_bytes })
}

/// Tries to decode a frame's damaged header and table of records by correcting a single flipped bit. Returns `None` if
/// that is not possible. Success does not prove that the frame was completely written; only the neighbouring frames
/// can.
pub fn correct_head(bytes: &[u8]) -> Option<Head> {
    let fixed = bytes.get(..HEADER_BYTES)?;
    let field = |at: usize| u32::from_le_bytes(fixed[at..at + 4].try_into().expect("4 bytes"));
    if (field(0) ^ MAGIC).count_ones() > 1 {
        return None;
    }
    let with_rows = |rows: u32| bytes.get(..(rows as usize).checked_mul(ROW_BYTES)?.checked_add(HEADER_BYTES)?);
    let flipped = |head: &[u8], bit: usize| {
        let mut head = head.to_vec();
        head[bit / 8] ^= 1 << (bit % 8);
        decode_head(&head).ok()
    };

    let rows = field(ROW_COUNT_OFFSET);
    let located = with_rows(rows)
        .and_then(|head| flipped(head, locate_flipped_bit(head.len(), field(CRC_OFFSET) ^ head_crc(head))?));
    // A wrong number of rows changes which bytes the checksum covers, so each of its bits is tried.
    located.or_else(|| (0..32).find_map(|bit| flipped(with_rows(rows ^ (1 << bit))?, ROW_COUNT_OFFSET * 8 + bit)))
}

/// Returns the position of the single flipped bit that explains `difference`, the XOR of the stored and the computed
/// checksum. A CRC is linear, so the difference depends only on the bit's distance from the end.
fn locate_flipped_bit(head_bytes: usize, difference: u32) -> Option<usize> {
    if difference.is_power_of_two() {
        return Some(CRC_OFFSET * 8 + difference.trailing_zeros() as usize);
    }
    let mut effect = 1_u32;
    (0..CRC_OFFSET * 8).chain(HEADER_BYTES * 8..head_bytes * 8).rev().find(|_| {
        effect = (effect >> 1) ^ ((effect & 1) * CRC_POLYNOMIAL);
        effect == difference
    })
}

fn decode_table(table: &[u8], payload_bytes: u64) -> Result<Vec<Row>, NoFrame> {
    let rows = table.chunks_exact(ROW_BYTES).map(decode_row).collect::<Result<Vec<_>, _>>()?;
    let sum: u64 = rows.iter().map(|row| u64::from(row.length)).sum();
    match sum == payload_bytes {
        true => Ok(rows),
        false => Err(NoFrame::Malformed(format!("payloads of {sum} bytes in a frame of {payload_bytes}"))),
    }
}

fn decode_row(bytes: &[u8]) -> Result<Row, NoFrame> {
    let mut row = bytes;
    let group = GroupId(row.get_u32_le());
    let (kind, form, _) = (row.get_u8(), row.get_u8(), row.get_u16_le());
    let (length, crc) = (row.get_u32_le(), row.get_u32_le());
    let (index, term, node_id) = (row.get_u64_le(), row.get_u64_le(), NodeId(row.get_u64_le()));
    let id = LogId { leader_id: LeaderId { term, node_id }, index };
    let record = match (kind, form) {
        (1, 0) => Record::Entry(id, Form::Normal),
        (1, 1) => Record::Entry(id, Form::Blank),
        (1, 2) => Record::Entry(id, Form::Membership),
        (2, 0 | 1) => Record::Vote(Vote { leader_id: id.leader_id, committed: form == 1 }),
        (3, 0) => Record::Committed(id),
        (4, 0) => Record::Truncate(None),
        (4, 1) => Record::Truncate(Some(id)),
        (5, 0) => Record::Purge(id),
        (6, 0) => Record::Last(id),
        (7, 0) if index == 0 => Record::Padding,
        (7, 0) => Record::File(index),
        _ => return Err(NoFrame::Malformed(format!("record of kind {kind}, form {form}"))),
    };
    let row = Row { group, record, length, crc };
    let mut again = BytesMut::with_capacity(ROW_BYTES);
    encode_row(&mut again, &row);
    match again == bytes {
        true => Ok(row),
        false => Err(NoFrame::Malformed(format!("record of kind {kind} has a payload, although this kind takes none"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        let tag = FileTag { cluster: ClusterId([7; 16]), salt: 3, generation: 4 };
        Header { tag, start: true, number: 9, watermark: 8, previous_crc: 11 }
    }

    fn rows() -> Vec<Row> {
        let id = log_id(1, NodeId(2), 3);
        let vote = Vote { leader_id: id.leader_id, committed: true };
        let records = [
            Record::Vote(vote),
            Record::Vote(Vote { committed: false, ..vote }),
            Record::Committed(id),
            Record::Truncate(None),
            Record::Truncate(Some(id)),
            Record::Purge(id),
            Record::Last(id),
            Record::File(1 << 40),
            Record::Padding,
        ];
        let mut rows: Vec<_> = records.into_iter().map(|record| Row::bare(GroupId(5), record)).collect();
        for form in [Form::Normal, Form::Blank, Form::Membership] {
            rows.push(Row { group: GroupId(6), record: Record::Entry(id, form), length: 10, crc: 99 });
        }
        rows
    }

    #[test]
    fn heads_come_back() {
        let (bytes, crc) = encode_head(&header(), &rows());
        let head = decode_head(&bytes).expect("is whole");
        assert_eq!(head, Head { header: header(), rows: rows(), crc, payload_bytes: 30 });
        assert_eq!(head.frame_bytes() % ALIGN, 0);
    }

    #[test]
    fn no_flip_of_a_head_is_believed() {
        let (bytes, _) = encode_head(&header(), &rows());
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_head(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn every_flip_of_a_head_is_corrected() {
        let (bytes, crc) = encode_head(&header(), &rows());
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(correct_head(&flipped).map(|head| (head.rows, head.crc)), Some((rows(), crc)), "bit {bit}");
        }
        assert_eq!(correct_head(&[0; 4096]), None);
    }

    #[test]
    fn a_head_of_any_size_is_corrected() {
        let rows = vec![Row::bare(GroupId(1), Record::Truncate(None)); 5_000];
        let (bytes, crc) = encode_head(&header(), &rows);
        let of_table = (HEADER_BYTES * 8..bytes.len() * 8).step_by(100_003);
        for bit in (ROW_COUNT_OFFSET * 8..ROW_COUNT_OFFSET * 8 + 32).chain([0, bytes.len() * 8 - 1]).chain(of_table) {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(correct_head(&flipped).map(|head| head.crc), Some(crc), "bit {bit}");
            flipped[HEADER_BYTES + 1] ^= 1;
            assert_eq!(correct_head(&flipped), None, "bit {bit} and another one");
        }
    }

    #[test]
    fn what_a_record_does_not_use_is_zero() {
        let vote = Vote { leader_id: log_id(1, NodeId(2), 0).leader_id, committed: true };
        let (bytes, _) = encode_head(&header(), &[Row::bare(GroupId(5), Record::Vote(vote))]);
        for unused in [6, 7, 16, 23] {
            let mut head = bytes.to_vec();
            head[HEADER_BYTES + unused] = 1;
            let crc = head_crc(&head);
            head[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
            assert!(matches!(decode_head(&head), Err(NoFrame::Malformed(_))), "byte {unused}");
        }
    }

    #[test]
    fn zeros_are_no_frame() {
        assert_eq!(decode_head(&[0; 4096]), Err(NoFrame::Absent));
        assert_eq!(decode_head(&[0; 10]), Err(NoFrame::Absent));
        assert_eq!(decode_head(&[]), Err(NoFrame::Absent));
    }
}
