//! The in-memory index of a shard's segments: the files, the runs of the rooms in the open one, and the
//! newest bytes. The index of a sealed file is in its footer ([`super::lookup`]). This type does no I/O;
//! [`super::Segments`] reads and writes the files.

use std::collections::BTreeMap;
use std::ops::{Range, RangeBounds};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use unibus_machine::{Rewrite, StoredDelivery};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::SegmentEntry;
use super::footer::{self, RoomRuns, RunAt, Summary};
use super::format::{FileOwner, last_segment, record_bytes, rewrite_number};
use super::horizon::Horizon;
use crate::file_hash::FileHasher;

/// Size from which on a run is split, so that a read never scans more than this to find its first record.
const RUN_BYTES_MAX: u32 = 64 << 10;

/// Size of the allocations that appended bytes share; larger appends than a quarter of it get their own.
const BLOCK_BYTES: usize = 16 << 10;

/// Memory overhead of a chunk of the tail: its place in the map, at two thirds full.
const CHUNK_OVERHEAD: u64 = 72;

/// The files of a shard.
pub struct Ledger {
    owner: FileOwner,
    /// The sealed files on disk, by their last segment.
    sealed: BTreeMap<u64, Sealed>,
    /// The files that the log has decided on and that are not written yet, by their last segment. The files that they
    /// replace stay in `sealed` until then.
    pending: BTreeMap<u64, Arc<Rewrite>>,
    /// Number of rewritten files that have replaced others.
    replacements: u64,
    /// Lengths of the files that were dropped, by id, until [`dropped_bytes`](Self::dropped_bytes) forgets them.
    dropped: BTreeMap<u64, u64>,
    open: Option<OpenSegment>,
    /// Appended bytes by (segment, offset): all that are not written yet, and the newest written ones.
    tail: BTreeMap<(u64, u64), Bytes>,
    /// Approximate memory use of the tail, in bytes.
    tail_bytes: u64,
    /// The current allocation for appended bytes.
    block: BytesMut,
    /// The place up to which everything is written.
    written: (u64, u64),
    unwritten_bytes: u64,
}

/// A sealed file.
#[derive(Clone)]
pub struct Sealed {
    /// Length and hash.
    pub entry: SegmentEntry,
    /// The summary of its footer.
    pub summary: Arc<Summary>,
}

impl Sealed {
    /// The number of its last segment.
    pub fn last_segment(&self) -> u64 {
        last_segment(self.entry.id)
    }
}

/// The open file, to which records are appended.
pub struct OpenSegment {
    id: u64,
    hasher: FileHasher,
    rooms: BTreeMap<RoomId, RoomRuns>,
    /// The room of the last record.
    last: Option<RoomId>,
}

/// Bytes that are not written to their file yet.
pub struct Unwritten {
    /// The file.
    pub segment: u64,
    /// Their offset in the file.
    pub offset: u64,
    /// The bytes, in order.
    pub parts: Vec<Bytes>,
}

impl OpenSegment {
    /// Creates an empty file.
    pub fn new(id: u64) -> Self {
        Self { id, hasher: FileHasher::default(), rooms: BTreeMap::new(), last: None }
    }

    /// Size so far, in bytes.
    pub fn length(&self) -> u64 {
        self.hasher.length()
    }

    /// The manifest entry for the file as it is now.
    pub fn entry(&self, sealed: bool) -> SegmentEntry {
        let sum = self.hasher.sum();
        SegmentEntry { id: self.id, length: sum.length, hash: sum.hash, sealed }
    }

    /// Encodes the footer for the records so far.
    pub fn footer(&self, owner: FileOwner) -> (Summary, Bytes) {
        footer::encode(owner, self.id, self.length(), &self.rooms, &self.hasher.blocks())
    }

    /// Counts and hashes the next bytes.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
    }

    /// Adds a record to the runs of its room.
    pub fn index(&mut self, room: RoomId, sequence: Sequence, offset: u64, bytes: u32) -> Result<(), String> {
        let offset = u32::try_from(offset).map_err(|_| format!("a record at byte {offset}, expected below 4 GiB"))?;
        let index = self.rooms.entry(room).or_insert_with(|| RoomRuns {
            first: sequence,
            count: 0,
            runs: Vec::with_capacity(1),
        });
        if sequence != index.end() {
            let expected = index.end();
            return Err(format!("room {room}: sequence {sequence}, expected {expected}, which follows"));
        }
        index.count += 1;
        let follows = self.last.replace(room) == Some(room);
        match index.runs.last_mut().filter(|run| follows && run.bytes < RUN_BYTES_MAX) {
            Some(run) => {
                run.bytes += bytes;
                run.count += 1;
            }
            None => index.runs.push(RunAt { offset, bytes, count: 1 }),
        }
        Ok(())
    }
}

impl Ledger {
    /// Creates it without any file.
    pub fn new(owner: FileOwner) -> Self {
        Self {
            owner,
            sealed: BTreeMap::new(),
            pending: BTreeMap::new(),
            replacements: 0,
            dropped: BTreeMap::new(),
            open: None,
            tail: BTreeMap::new(),
            tail_bytes: 0,
            block: BytesMut::new(),
            written: (0, 0),
            unwritten_bytes: 0,
        }
    }

    /// Adds a sealed file that was found on disk.
    pub fn adopt_sealed(&mut self, entry: SegmentEntry, summary: Summary) {
        let last = last_segment(entry.id);
        self.sealed.insert(last, Sealed { entry, summary: Arc::new(summary) });
        self.written = self.written.max((last + 1, 0));
    }

    /// Adds the open file that was found on disk, with its records indexed.
    pub fn adopt_open(&mut self, open: OpenSegment) {
        self.written = (open.id, open.length());
        self.open = Some(open);
    }

    /// Appends records. `segment` must be the open file, or the next one.
    pub fn append(&mut self, segment: u64, room: RoomId, deliveries: &[StoredDelivery]) -> Result<(), String> {
        self.open_segment(segment)?;
        let mut out = self.space(deliveries.iter().map(record_bytes).sum::<u64>() as usize);
        let mut open = self.open.take().expect("opened above");
        let begin = open.length();
        for delivery in deliveries {
            let at = begin + out.len() as u64;
            self.owner.encode_record(segment, at, room, delivery, &mut out);
            open.index(room, delivery.sequence, at, record_bytes(delivery) as u32)?;
        }
        self.push(&mut open, out.freeze());
        self.open = Some(open);
        Ok(())
    }

    /// Seals the open file.
    pub fn cut(&mut self, segment: u64) -> Result<SegmentEntry, String> {
        let mut open = match self.open.take() {
            Some(open) if open.id == segment => open,
            other => {
                return Err(format!(
                    "cannot seal segment {segment}: the open segment is {:?}",
                    other.map(|open| open.id)
                ));
            }
        };
        let (summary, footer) = open.footer(self.owner);
        self.push(&mut open, footer);
        let entry = open.entry(true);
        self.sealed.insert(segment, Sealed { entry, summary: Arc::new(summary) });
        Ok(entry)
    }

    /// Removes the sealed file that ends with a segment, and returns the ids of the files on disk that it stood for.
    pub fn drop_sealed(&mut self, last: u64) -> Vec<u64> {
        let first = self.pending.remove(&last).map_or(last, |rewrite| rewrite.first);
        self.drop_range(first, last)
    }

    fn drop_range(&mut self, first: u64, last: u64) -> Vec<u64> {
        let dropped: Vec<_> = self.sealed.extract_if(first..=last, |_, _| true).map(|(_, file)| file.entry).collect();
        self.dropped.extend(dropped.iter().map(|entry| (entry.id, entry.length)));
        dropped.iter().map(|entry| entry.id).collect()
    }

    /// Bytes of dropped files beyond the horizon; the others are forgotten.
    pub fn dropped_bytes(&mut self, horizon: Horizon) -> u64 {
        self.dropped.retain(|id, _| !horizon.covers(*id));
        self.dropped.values().sum()
    }

    /// Notes a file that is to be written. Pending files that it replaces are never written.
    pub fn plan(&mut self, mut rewrite: Rewrite) {
        let last = last_segment(rewrite.id);
        for (_, earlier) in self.pending.extract_if(rewrite.first..=last, |_, _| true) {
            rewrite.omissions.extend(&earlier.omissions);
        }
        self.pending.insert(last, Arc::new(rewrite));
    }

    /// The files that are to be written, ascending.
    pub fn pending(&self) -> impl Iterator<Item = &Arc<Rewrite>> {
        self.pending.values()
    }

    /// True if the file with this id is still to be written.
    pub fn is_pending(&self, id: u64) -> bool {
        self.pending.get(&last_segment(id)).is_some_and(|rewrite| rewrite.id == id)
    }

    /// Puts a file that was written in place of those that it replaces, and returns their ids. Does nothing if the file
    /// is no longer wanted.
    pub fn replace(&mut self, entry: SegmentEntry, summary: Summary) -> Vec<u64> {
        if !self.is_pending(entry.id) {
            return Vec::new();
        }
        let last = last_segment(entry.id);
        let replaced = self.drop_sealed(last);
        self.sealed.insert(last, Sealed { entry, summary: Arc::new(summary) });
        self.replacements += 1;
        replaced
    }

    /// A number that changes whenever records move to another file.
    pub fn replacements(&self) -> u64 {
        self.replacements
    }

    fn open_segment(&mut self, segment: u64) -> Result<(), String> {
        match &self.open {
            Some(open) if open.id == segment => Ok(()),
            Some(open) => Err(format!("cannot append to segment {segment}: the open segment is {}", open.id)),
            None if self.sealed.last_key_value().is_some_and(|(last, _)| *last >= segment) => {
                Err(format!("cannot append to segment {segment}: it is sealed"))
            }
            None => {
                let mut open = OpenSegment::new(segment);
                self.push(&mut open, self.owner.encode_header(segment));
                self.open = Some(open);
                Ok(())
            }
        }
    }

    /// Allocates room for `bytes` bytes.
    fn space(&mut self, bytes: usize) -> BytesMut {
        if bytes > BLOCK_BYTES / 4 {
            return BytesMut::with_capacity(bytes);
        }
        if self.block.capacity() < bytes {
            self.block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        let rest = self.block.split_off(bytes);
        std::mem::replace(&mut self.block, rest)
    }

    fn push(&mut self, open: &mut OpenSegment, bytes: Bytes) {
        self.tail_bytes += bytes.len() as u64 + CHUNK_OVERHEAD;
        self.unwritten_bytes += bytes.len() as u64;
        let at = (open.id, open.length());
        open.extend(&bytes);
        self.tail.insert(at, bytes);
    }

    /// The sealed files, ascending.
    pub fn all_sealed(&self) -> impl DoubleEndedIterator<Item = &Sealed> {
        self.sealed.values()
    }

    /// The sealed file with this id.
    pub fn sealed(&self, id: u64) -> Option<&Sealed> {
        self.sealed.get(&last_segment(id)).filter(|sealed| sealed.entry.id == id)
    }

    /// The sealed files whose last segment is in a range, ascending.
    pub fn sealed_in(&self, segments: impl RangeBounds<u64>) -> impl DoubleEndedIterator<Item = &Sealed> {
        self.sealed.range(segments).map(|(_, sealed)| sealed)
    }

    /// True if there is such a file, sealed or open.
    pub fn lists(&self, id: u64) -> bool {
        self.sealed(id).is_some() || self.open.as_ref().is_some_and(|open| open.id == id)
    }

    /// The runs of a room in the open file, with the file's id.
    pub fn open_runs(&self, room: RoomId) -> Option<(u64, &RoomRuns)> {
        self.open.as_ref().and_then(|open| Some((open.id, open.rooms.get(&room)?)))
    }

    /// The manifest entries of all files as they are now; the open one comes last, with the hash of its
    /// current bytes.
    pub fn manifest(&self) -> Vec<SegmentEntry> {
        let open = self.open.as_ref().map(|open| open.entry(false));
        self.sealed.values().map(|sealed| sealed.entry).chain(open).collect()
    }

    /// True if a sealed file is completely written.
    pub fn is_written(&self, id: u64) -> bool {
        self.sealed(id).is_some_and(|sealed| rewrite_number(id) > 0 || self.written >= (id, sealed.entry.length))
    }

    /// Number of bytes that are not written yet.
    pub fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes
    }

    /// The bytes that are not written yet, by file.
    pub fn unwritten(&self) -> Vec<Unwritten> {
        let mut out: Vec<Unwritten> = vec![];
        for ((segment, offset), bytes) in self.tail.range(self.written..) {
            match out.last_mut().filter(|last| last.segment == *segment) {
                Some(last) => last.parts.push(bytes.clone()),
                None => out.push(Unwritten { segment: *segment, offset: *offset, parts: vec![bytes.clone()] }),
            }
        }
        out
    }

    /// Notes that everything before (segment, offset) is written. Drops the oldest written bytes from memory
    /// while the tail takes more than `tail_bytes_max`.
    pub fn written(&mut self, upto: (u64, u64), tail_bytes_max: u64) {
        self.unwritten_bytes -= self.tail.range(self.written..upto).map(|(_, bytes)| bytes.len() as u64).sum::<u64>();
        self.written = upto;
        while self.tail_bytes > tail_bytes_max {
            let Some(first) = self.tail.first_entry().filter(|first| *first.key() < upto) else { break };
            self.tail_bytes -= first.remove().len() as u64 + CHUNK_OVERHEAD;
        }
    }

    /// The part of `range` that is in memory, up to the end of the range, with the offset where it begins.
    pub fn in_memory(&self, segment: u64, range: Range<u64>) -> (u64, Bytes) {
        let end = range.end;
        let mut begin = end;
        let mut parts = vec![];
        for ((_, offset), bytes) in self.tail.range((segment, 0)..(segment, end)).rev() {
            let chunk_end = offset + bytes.len() as u64;
            if chunk_end <= range.start || chunk_end < begin {
                break;
            }
            let from = range.start.max(*offset);
            parts.push(bytes.slice((from - offset) as usize..(begin.min(chunk_end) - offset) as usize));
            begin = from;
        }
        (begin, join(parts))
    }
}

/// Joins parts that were collected from last to first.
fn join(mut parts: Vec<Bytes>) -> Bytes {
    match parts.len() {
        0 => Bytes::new(),
        1 => parts.remove(0),
        _ => {
            parts.reverse();
            parts.concat().into()
        }
    }
}
