//! The footer of a sealed segment file, which indexes the file's records by room. A lookup reads only the parts of the
//! footer that it needs, so that memory use does not grow with the stored data.
//!
//! ```text
//! runs      offset, bytes, records                         (12 bytes each, room by room)
//! pages     room, first sequence, records, first run, runs, CRC of its runs
//!                                                          (40 bytes each, ascending, 100 to a page); CRC
//! blocks    hash of each 64 KiB of header and records
//! summary   bytes of header and records, runs, rooms, blocks, CRC of blocks, first room of each page; CRC
//! trailer   length of the summary, magic
//! ```
//! Each CRC also covers the location of its bytes: the cluster, group, segment and offset.
//!
//! The counts of records are counts of sequences, so the record of a [run of messages](crate::run) counts several times.
//!
//! From feature level 14 on, a rewritten file may lack deleted records between two records of a room. A run without bytes
//! counts their sequences.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::segment::{FileOwner, HEADER_BYTES, Run};
use crate::file_hash::BLOCK_BYTES;
use crate::id::RoomId;
use crate::position::Sequence;

const MAGIC: &[u8; 8] = b"UNIBSEGF";
/// Size of the trailer: the length of the summary and the magic.
pub const TRAILER_BYTES: u64 = 16;
/// Number of rooms per page of the footer's index, which makes a page about 4 KiB.
const ROOMS_PER_PAGE: usize = 100;
const ROOM_ENTRY_BYTES: u64 = 40;
const RUN_BYTES: u64 = 12;
const SUMMARY_HEAD_BYTES: usize = 24;
const CRC_BYTES: u64 = 4;

/// Consecutive records of one room that are adjacent in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunAt {
    /// Offset of the first record.
    pub offset: u32,
    /// Total size of the records.
    pub bytes: u32,
    /// Number of records.
    pub count: u32,
}

/// The locations of one room's records in a segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoomRuns {
    /// Sequence of the first record.
    pub first: Sequence,
    /// Number of records.
    pub count: u32,
    /// The locations of the room's records, one for each group of records that are adjacent in the file, in sequence
    /// order.
    pub runs: Vec<RunAt>,
}

impl RoomRuns {
    /// The sequence after the last record.
    pub fn end(&self) -> Sequence {
        Sequence(self.first.0 + u64::from(self.count))
    }

    /// Iterates over the groups of adjacent records (runs) of the room, starting with the group that contains the
    /// sequence `from`. Yields each group's first sequence and location. `segment` is the id of the file.
    pub fn from(&self, segment: u64, from: Sequence) -> impl Iterator<Item = (Sequence, Run)> + '_ {
        let mut next = self.first;
        self.runs.iter().filter_map(move |run| {
            let first = next;
            next = Sequence(first.0 + u64::from(run.count));
            let run = Run { segment, offset: u64::from(run.offset), bytes: run.bytes, count: run.count };
            (next > from).then_some((first, run))
        })
    }
}

/// One room's entry in an index page of a segment file's footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoomEntry {
    /// The room's id.
    pub room: RoomId,
    /// Sequence of the room's first record in the file.
    pub first: Sequence,
    /// Number of the room's records in the file.
    pub count: u32,
    first_run: u32,
    runs: u32,
    crc: u32,
}

/// The summary at the end of a segment file's footer. The offsets of the footer's other parts are computed from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Total size of the file's header and records, in bytes. The footer starts at this offset.
    pub data_bytes: u64,
    runs: u32,
    rooms: u32,
    blocks: u32,
    blocks_crc: u32,
    /// The id of the first room on each index page.
    page_first_rooms: Vec<RoomId>,
}

/// Encodes the footer of the file `segment`, whose header and records take `data_bytes`.
pub fn encode(
    owner: FileOwner,
    segment: u64,
    data_bytes: u64,
    rooms: &BTreeMap<RoomId, RoomRuns>,
    blocks: &[[u8; 32]],
) -> (Summary, Bytes) {
    let mut out = BytesMut::new();
    let mut entries = Vec::with_capacity(rooms.len());
    let mut first_run = 0;
    for (room, index) in rooms {
        let begin = out.len();
        for run in &index.runs {
            out.put_u32_le(run.offset);
            out.put_u32_le(run.bytes);
            out.put_u32_le(run.count);
        }
        let crc = owner.index_crc(segment, data_bytes + begin as u64, &out[begin..]);
        let runs = index.runs.len() as u32;
        entries.push(RoomEntry { room: *room, first: index.first, count: index.count, first_run, runs, crc });
        first_run += runs;
    }
    for page in entries.chunks(ROOMS_PER_PAGE) {
        let begin = out.len();
        page.iter().for_each(|entry| entry.encode(&mut out));
        out.put_u32_le(owner.index_crc(segment, data_bytes + begin as u64, &out[begin..]));
    }
    let begin = out.len();
    blocks.iter().for_each(|block| out.put_slice(block));
    let blocks_crc = owner.index_crc(segment, data_bytes + begin as u64, &out[begin..]);
    let page_first_rooms = entries.iter().step_by(ROOMS_PER_PAGE).map(|entry| entry.room).collect();
    let rooms = entries.len() as u32;
    let summary =
        Summary { data_bytes, runs: first_run, rooms, blocks: blocks.len() as u32, blocks_crc, page_first_rooms };
    summary.encode(owner, segment, &mut out);
    (summary, out.freeze())
}

impl RoomEntry {
    fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&self.room.0);
        out.put_u64_le(self.first.0);
        out.put_u32_le(self.count);
        out.put_u32_le(self.first_run);
        out.put_u32_le(self.runs);
        out.put_u32_le(self.crc);
    }

    fn decode(mut bytes: &[u8]) -> Self {
        let mut room = [0; 16];
        bytes.copy_to_slice(&mut room);
        let first = Sequence(bytes.get_u64_le());
        let (count, first_run) = (bytes.get_u32_le(), bytes.get_u32_le());
        Self { room: RoomId(room), first, count, first_run, runs: bytes.get_u32_le(), crc: bytes.get_u32_le() }
    }

    /// Returns the sequence after the room's last record in the file.
    pub fn end(&self) -> Sequence {
        Sequence(self.first.0 + u64::from(self.count))
    }

    /// Verifies and decodes the locations of the room's records in the file. `bytes` is the range that
    /// [`Summary::runs_of`] returns, and `at` is its offset in the file.
    pub fn decode_runs(&self, owner: FileOwner, segment: u64, at: u64, mut bytes: &[u8]) -> Result<RoomRuns, String> {
        if owner.index_crc(segment, at, bytes) != self.crc {
            return Err("an index of runs whose checksum does not match".into());
        }
        let mut runs = Vec::with_capacity(self.runs as usize);
        while bytes.len() as u64 >= RUN_BYTES {
            let (offset, length) = (bytes.get_u32_le(), bytes.get_u32_le());
            runs.push(RunAt { offset, bytes: length, count: bytes.get_u32_le() });
        }
        Ok(RoomRuns { first: self.first, count: self.count, runs })
    }
}

impl Summary {
    fn encode(&self, owner: FileOwner, segment: u64, out: &mut BytesMut) {
        let begin = out.len();
        out.put_u64_le(self.data_bytes);
        out.put_u32_le(self.runs);
        out.put_u32_le(self.rooms);
        out.put_u32_le(self.blocks);
        out.put_u32_le(self.blocks_crc);
        self.page_first_rooms.iter().for_each(|room| out.put_slice(&room.0));
        out.put_u32_le(owner.index_crc(segment, self.data_bytes + begin as u64, &out[begin..]));
        out.put_u64_le((out.len() - begin) as u64);
        out.put_slice(MAGIC);
    }

    /// Returns the byte range of the summary in a file of `length` bytes. `trailer` must be the file's last 16 bytes.
    pub fn find(length: u64, trailer: &[u8]) -> Result<Range<u64>, String> {
        if trailer.len() as u64 != TRAILER_BYTES || &trailer[8..] != MAGIC {
            return Err("no footer".into());
        }
        let bytes = u64::from_le_bytes(trailer[..8].try_into().expect("8 bytes"));
        let end = length.checked_sub(TRAILER_BYTES).ok_or("a footer longer than the file")?;
        let begin = end.checked_sub(bytes).filter(|begin| *begin >= HEADER_BYTES);
        Ok(begin.ok_or("a footer longer than the file")?..end)
    }

    /// Decodes the summary at offset `at` of the file `segment`.
    pub fn decode(owner: FileOwner, segment: u64, at: u64, bytes: &[u8]) -> Result<Self, String> {
        const WRONG_FOOTER_PROBLEM: &str = "a footer of another file, or an altered one";
        let (mut body, crc) = bytes.split_at_checked(bytes.len().wrapping_sub(4)).ok_or("an empty footer")?;
        if crc != owner.index_crc(segment, at, body).to_le_bytes() || body.len() < SUMMARY_HEAD_BYTES {
            return Err(WRONG_FOOTER_PROBLEM.into());
        }
        let data_bytes = body.get_u64_le();
        let (runs, rooms, blocks) = (body.get_u32_le(), body.get_u32_le(), body.get_u32_le());
        let blocks_crc = body.get_u32_le();
        let page_first_rooms = body.chunks_exact(16).map(|room| RoomId(room.try_into().expect("16 bytes"))).collect();
        let summary = Self { data_bytes, runs, rooms, blocks, blocks_crc, page_first_rooms };
        let fits = summary.page_first_rooms.len() == (rooms as usize).div_ceil(ROOMS_PER_PAGE)
            && summary.blocks_range().end == at;
        if fits && u64::from(blocks) == data_bytes.div_ceil(BLOCK_BYTES) {
            Ok(summary)
        } else {
            Err(WRONG_FOOTER_PROBLEM.into())
        }
    }

    fn index_pages_offset(&self) -> u64 {
        self.data_bytes + u64::from(self.runs) * RUN_BYTES
    }

    fn page_end_offset(&self, page: usize) -> u64 {
        let rooms = ((page + 1) * ROOMS_PER_PAGE).min(self.rooms as usize) as u64;
        self.index_pages_offset() + rooms * ROOM_ENTRY_BYTES + (page as u64 + 1) * CRC_BYTES
    }

    /// Returns the number of index pages.
    pub fn pages(&self) -> usize {
        self.page_first_rooms.len()
    }

    /// Returns the number of the index page on which `room` would be listed, or `None` if it sorts before all pages.
    pub fn page_of(&self, room: RoomId) -> Option<usize> {
        self.page_first_rooms.partition_point(|first| *first <= room).checked_sub(1)
    }

    /// Returns the byte range of an index page in the file.
    pub fn page(&self, page: usize) -> Range<u64> {
        let begin = page.checked_sub(1).map_or(self.index_pages_offset(), |before| self.page_end_offset(before));
        begin..self.page_end_offset(page)
    }

    /// Decodes one page of the footer's index of rooms. `bytes` were read from offset `at` of the file `segment`.
    pub fn decode_page(owner: FileOwner, segment: u64, at: u64, bytes: &[u8]) -> Result<Vec<RoomEntry>, String> {
        let (body, crc) = bytes.split_at_checked(bytes.len().wrapping_sub(4)).ok_or("an empty page")?;
        if crc != owner.index_crc(segment, at, body).to_le_bytes() {
            return Err("an index page whose checksum does not match".into());
        }
        Ok(body.chunks_exact(ROOM_ENTRY_BYTES as usize).map(RoomEntry::decode).collect())
    }

    /// Returns the byte range of the footer that lists the locations of a room's records.
    pub fn runs_of(&self, entry: &RoomEntry) -> Range<u64> {
        let begin = self.data_bytes + u64::from(entry.first_run) * RUN_BYTES;
        begin..begin + u64::from(entry.runs) * RUN_BYTES
    }

    /// Returns the byte range of the block hashes in the file.
    pub fn blocks_range(&self) -> Range<u64> {
        let pages = self.page_first_rooms.len() as u64;
        let begin = self.index_pages_offset() + u64::from(self.rooms) * ROOM_ENTRY_BYTES + pages * CRC_BYTES;
        begin..begin + u64::from(self.blocks) * 32
    }

    /// Decodes the part of a segment file's footer that lists the hash of each block of the file.
    pub fn decode_blocks(&self, owner: FileOwner, segment: u64, bytes: &[u8]) -> Result<Vec<[u8; 32]>, String> {
        if owner.index_crc(segment, self.blocks_range().start, bytes) != self.blocks_crc {
            return Err("block hashes whose checksum does not match".into());
        }
        Ok(bytes.chunks_exact(32).map(|hash| hash.try_into().expect("32 bytes")).collect())
    }
}
