//! The in-memory state of a shard's segments: the list of files, the index of the open file, and the newest bytes. The
//! index of a sealed file is in its footer ([`super::lookup`]). This module does no I/O; [`super::Segments`] reads and
//! writes the files.

use std::collections::BTreeMap;
use std::ops::{Range, RangeBounds};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use unibus_machine::{Gaps, Rewrite, StoredDelivery};
use unibus_proto::delivery::count_of;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::SegmentEntry;
use super::footer::{self, RoomRuns, RunAt, Summary};
use super::format::{FileOwner, last_segment, record_bytes, rewrite_number};
use super::horizon::Horizon;
use crate::file_hash::FileHasher;

/// Size in bytes at which a run is ended. A run is a series of one room's consecutive records that share one index
/// entry, so this limits how much a read must scan to find its first record.
const RUN_BYTES_MAX: u32 = 64 << 10;

/// Size of the buffers that small appends share. An append larger than a quarter of this size gets its own buffer.
const SHARED_BUFFER_BYTES: usize = 16 << 10;

/// Memory overhead in bytes of each appended chunk that is kept in memory: its slot in a map that is two thirds full.
const CHUNK_OVERHEAD_BYTES: u64 = 72;

/// The in-memory list of a shard's segment files, with the index of the open file and the most recently appended bytes.
pub struct SegmentCatalog {
    owner: FileOwner,
    /// The completed (sealed) segment files, keyed by segment number. A file that merges several segments is keyed by
    /// the last of them.
    sealed: BTreeMap<u64, Sealed>,
    /// The rewrites (compactions) that the log has ordered but whose new files are not written yet, keyed by the number
    /// of the last segment that each covers. The old files stay in `sealed` until then.
    pending_rewrites: BTreeMap<u64, Arc<PendingRewrite>>,
    /// Number of rewrites (compactions) whose new files have replaced the old ones.
    completed_rewrites: u64,
    /// The length in bytes of each segment file that the shard no longer needs, by file id.
    /// [`dropped_bytes`](Self::dropped_bytes) removes the outdated entries.
    dropped_lengths: BTreeMap<u64, u64>,
    open: Option<OpenSegment>,
    /// Appended bytes by (segment, offset): all that are not written yet, and the newest written ones.
    buffered_chunks: BTreeMap<(u64, u64), Bytes>,
    /// Approximate memory use in bytes of the appended data that is kept in memory.
    buffered_bytes: u64,
    /// The unused rest of the buffer that small appends share.
    shared_buffer: BytesMut,
    /// The segment and offset up to which all appended bytes are written to their files.
    written_up_to: (u64, u64),
    unwritten_bytes: u64,
}

/// A rewrite that the log has ordered, and whose file is not written yet.
pub struct PendingRewrite {
    pub rewrite: Rewrite,
    /// The deleted records above their rooms' floors that the new file leaves out.
    pub gaps: Gaps,
}

/// A sealed segment file, which is complete and never changes.
#[derive(Clone)]
pub struct Sealed {
    /// The file's id, length and hash.
    pub entry: SegmentEntry,
    /// The in-memory summary of the index in the file's footer.
    pub summary: Arc<Summary>,
}

impl Sealed {
    /// Returns the number of the last segment that the file contains. A rewritten file can contain several.
    pub fn last_segment(&self) -> u64 {
        last_segment(self.entry.id)
    }
}

/// The index and running hash of a segment file to which records are still appended.
pub struct OpenSegment {
    id: u64,
    hasher: FileHasher,
    rooms: BTreeMap<RoomId, RoomRuns>,
    /// The room of the last record.
    last_room: Option<RoomId>,
}

/// Appended bytes that are not written to their segment file yet.
pub struct UnwrittenBytes {
    /// Id of the segment file to which the bytes belong.
    pub segment: u64,
    /// Offset in the file at which the bytes begin.
    pub offset: u64,
    /// The bytes, in order.
    pub parts: Vec<Bytes>,
}

impl OpenSegment {
    /// Creates the index of an empty segment file.
    pub fn new(id: u64) -> Self {
        Self { id, hasher: FileHasher::default(), rooms: BTreeMap::new(), last_room: None }
    }

    /// Returns the file's current length in bytes.
    pub fn length(&self) -> u64 {
        self.hasher.length()
    }

    /// Returns the file's id with its current length and hash, as a snapshot's manifest lists it.
    pub fn entry(&self, sealed: bool) -> SegmentEntry {
        let sum = self.hasher.sum();
        SegmentEntry { id: self.id, length: sum.length, hash: sum.hash, sealed }
    }

    /// Encodes the file's footer, which indexes the records so far. Returns its in-memory summary and its bytes.
    pub fn footer(&self, owner: FileOwner) -> (Summary, Bytes) {
        footer::encode(owner, self.id, self.length(), &self.rooms, &self.hasher.blocks())
    }

    /// Adds `bytes` to the file's length and running hash.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
    }

    /// Records in the index that the file lacks the room's records between its previous one and `sequence`, if any.
    pub fn index_gap_before(&mut self, room: RoomId, sequence: Sequence) -> Result<(), String> {
        let Some(index) = self.rooms.get_mut(&room).filter(|index| sequence > index.end()) else { return Ok(()) };
        let span = u32::try_from(sequence.0 - index.first.0).ok().filter(|span| *span < u32::MAX);
        let span = span.ok_or_else(|| format!("room {room}: sequence {sequence} is too far from {}", index.first))?;
        index.runs.push(RunAt { offset: 0, bytes: 0, count: span - index.count });
        index.count = span;
        self.last_room = None;
        Ok(())
    }

    /// Adds the record of `entry` at `offset` to the file's index. Fails unless it follows the room's previous record.
    pub fn index_record(&mut self, room: RoomId, entry: &StoredDelivery, offset: u64) -> Result<(), String> {
        let sequence = entry.sequence;
        let count = count_of(&entry.bytes) as u32;
        let bytes = record_bytes(entry) as u32;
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
        index.count += count;
        let follows = self.last_room.replace(room) == Some(room);
        match index.runs.last_mut().filter(|run| follows && run.bytes < RUN_BYTES_MAX) {
            Some(run) => {
                run.bytes += bytes;
                run.count += count;
            }
            None => index.runs.push(RunAt { offset, bytes, count }),
        }
        Ok(())
    }
}

impl SegmentCatalog {
    /// Creates an empty list of segment files.
    pub fn new(owner: FileOwner) -> Self {
        Self {
            owner,
            sealed: BTreeMap::new(),
            pending_rewrites: BTreeMap::new(),
            completed_rewrites: 0,
            dropped_lengths: BTreeMap::new(),
            open: None,
            buffered_chunks: BTreeMap::new(),
            buffered_bytes: 0,
            shared_buffer: BytesMut::new(),
            written_up_to: (0, 0),
            unwritten_bytes: 0,
        }
    }

    /// Adds a sealed (completed) file that was found on disk at startup or after a snapshot was installed.
    pub fn add_sealed_file(&mut self, entry: SegmentEntry, summary: Summary) {
        let last = last_segment(entry.id);
        self.sealed.insert(last, Sealed { entry, summary: Arc::new(summary) });
        self.written_up_to = self.written_up_to.max((last + 1, 0));
    }

    /// Adds the open file that was found on disk, with its records indexed.
    pub fn set_open_file(&mut self, open: OpenSegment) {
        self.written_up_to = (open.id, open.length());
        self.open = Some(open);
    }

    /// Appends records in memory. `segment` must be the open segment or, if none is open, a new one.
    pub fn append(&mut self, segment: u64, room: RoomId, deliveries: &[StoredDelivery]) -> Result<(), String> {
        self.ensure_segment_open(segment)?;
        let mut out = self.allocate_buffer(deliveries.iter().map(record_bytes).sum::<u64>() as usize);
        let mut open = self.open.take().expect("opened above");
        let begin = open.length();
        for delivery in deliveries {
            let at = begin + out.len() as u64;
            self.owner.encode_record(segment, at, room, delivery, &mut out);
            open.index_record(room, delivery, at)?;
        }
        self.push(&mut open, out.freeze());
        self.open = Some(open);
        Ok(())
    }

    /// Completes the open segment file by appending its footer, and returns its length and hash. Fails if `segment` is
    /// not the open one.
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

    /// Removes a completed segment file from the list, even if it is a compacted file that is not written yet. `last`
    /// is the number of the file's last segment. Returns the ids of the files on disk that held its records.
    pub fn drop_sealed(&mut self, last: u64) -> Vec<u64> {
        let first = self.pending_rewrites.remove(&last).map_or(last, |pending| pending.rewrite.first);
        self.drop_sealed_range(first, last)
    }

    fn drop_sealed_range(&mut self, first: u64, last: u64) -> Vec<u64> {
        let dropped: Vec<_> = self.sealed.extract_if(first..=last, |_, _| true).map(|(_, file)| file.entry).collect();
        self.dropped_lengths.extend(dropped.iter().map(|entry| (entry.id, entry.length)));
        dropped.iter().map(|entry| entry.id).collect()
    }

    /// Returns the total size in bytes of the segment files that are no longer needed and were created after `horizon`,
    /// a point in the shard's history. Stops tracking the unneeded files that were created before it.
    pub fn dropped_bytes(&mut self, horizon: Horizon) -> u64 {
        self.dropped_lengths.retain(|id, _| !horizon.covers(*id));
        self.dropped_lengths.values().sum()
    }

    /// Records that a rewrite (compaction) of segment files is waiting to be written. Earlier waiting rewrites of the
    /// same segments are merged into this one, and their own files are never written.
    pub fn plan(&mut self, mut rewrite: Rewrite, mut gaps: Gaps) {
        let last = last_segment(rewrite.id);
        for (_, earlier) in self.pending_rewrites.extract_if(rewrite.first..=last, |_, _| true) {
            rewrite.omissions.extend(&earlier.rewrite.omissions);
            earlier.gaps.ranges().for_each(|(room, range)| gaps.insert(room, range));
        }
        self.pending_rewrites.insert(last, Arc::new(PendingRewrite { rewrite, gaps }));
    }

    /// Returns the rewrites whose files are not written yet, in segment order.
    pub fn pending(&self) -> impl Iterator<Item = &Arc<PendingRewrite>> {
        self.pending_rewrites.values()
    }

    /// Returns whether `id` is the file of a rewrite that is not written yet.
    pub fn is_pending(&self, id: u64) -> bool {
        self.pending_rewrites.get(&last_segment(id)).is_some_and(|pending| pending.rewrite.id == id)
    }

    /// Replaces the source files of a rewrite with its newly written file, and returns their ids. Does nothing if the
    /// rewrite is no longer pending.
    pub fn replace(&mut self, entry: SegmentEntry, summary: Summary) -> Vec<u64> {
        if !self.is_pending(entry.id) {
            return Vec::new();
        }
        let last = last_segment(entry.id);
        let replaced = self.drop_sealed(last);
        self.sealed.insert(last, Sealed { entry, summary: Arc::new(summary) });
        self.completed_rewrites += 1;
        replaced
    }

    /// Returns a counter that increases whenever a rewrite moves records to another file.
    pub fn completed_rewrites(&self) -> u64 {
        self.completed_rewrites
    }

    fn ensure_segment_open(&mut self, segment: u64) -> Result<(), String> {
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

    /// Returns an empty buffer with capacity for `bytes` bytes.
    fn allocate_buffer(&mut self, bytes: usize) -> BytesMut {
        if bytes > SHARED_BUFFER_BYTES / 4 {
            return BytesMut::with_capacity(bytes);
        }
        if self.shared_buffer.capacity() < bytes {
            self.shared_buffer = BytesMut::with_capacity(SHARED_BUFFER_BYTES);
        }
        let rest = self.shared_buffer.split_off(bytes);
        std::mem::replace(&mut self.shared_buffer, rest)
    }

    fn push(&mut self, open: &mut OpenSegment, bytes: Bytes) {
        self.buffered_bytes += bytes.len() as u64 + CHUNK_OVERHEAD_BYTES;
        self.unwritten_bytes += bytes.len() as u64;
        let at = (open.id, open.length());
        open.extend(&bytes);
        self.buffered_chunks.insert(at, bytes);
    }

    /// Returns the sealed (completed) segment files, oldest first.
    pub fn sealed_files(&self) -> impl DoubleEndedIterator<Item = &Sealed> {
        self.sealed.values()
    }

    /// Returns the sealed (completed) segment file with this id, if the shard still has it.
    pub fn sealed(&self, id: u64) -> Option<&Sealed> {
        self.sealed.get(&last_segment(id)).filter(|sealed| sealed.entry.id == id)
    }

    /// Returns the sealed (completed) files whose last segment number lies in `segments`, oldest first.
    pub fn sealed_files_in(&self, segments: impl RangeBounds<u64>) -> impl DoubleEndedIterator<Item = &Sealed> {
        self.sealed.range(segments).map(|(_, sealed)| sealed)
    }

    /// Returns whether the shard has a sealed or open segment file with this id.
    pub fn lists(&self, id: u64) -> bool {
        self.sealed(id).is_some() || self.open.as_ref().is_some_and(|open| open.id == id)
    }

    /// Returns the id of the open segment and the index of `room`'s records in it, or `None` if it has no such records.
    pub fn open_file_runs(&self, room: RoomId) -> Option<(u64, &RoomRuns)> {
        self.open.as_ref().and_then(|open| Some((open.id, open.rooms.get(&room)?)))
    }

    /// Returns the id, current length and hash of every segment file. The file that is still being appended to comes
    /// last.
    pub fn manifest(&self) -> Vec<SegmentEntry> {
        let open = self.open.as_ref().map(|open| open.entry(false));
        self.sealed.values().map(|sealed| sealed.entry).chain(open).collect()
    }

    /// Returns whether the sealed file `id` is completely written to disk, though not necessarily synced.
    pub fn is_written(&self, id: u64) -> bool {
        self.sealed(id).is_some_and(|sealed| rewrite_number(id) > 0 || self.written_up_to >= (id, sealed.entry.length))
    }

    /// Number of bytes that are not written yet.
    pub fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes
    }

    /// Returns the appended bytes that are not written yet, grouped by segment file.
    pub fn unwritten_chunks(&self) -> Vec<UnwrittenBytes> {
        let mut out: Vec<UnwrittenBytes> = vec![];
        for ((segment, offset), bytes) in self.buffered_chunks.range(self.written_up_to..) {
            match out.last_mut().filter(|last| last.segment == *segment) {
                Some(last) => last.parts.push(bytes.clone()),
                None => out.push(UnwrittenBytes { segment: *segment, offset: *offset, parts: vec![bytes.clone()] }),
            }
        }
        out
    }

    /// Records that all bytes before `upto`, a segment and an offset, are written. Then evicts the oldest written bytes
    /// from memory until at most `tail_bytes_max` remain.
    pub fn mark_written_up_to(&mut self, upto: (u64, u64), tail_bytes_max: u64) {
        self.unwritten_bytes -=
            self.buffered_chunks.range(self.written_up_to..upto).map(|(_, bytes)| bytes.len() as u64).sum::<u64>();
        self.written_up_to = upto;
        while self.buffered_bytes > tail_bytes_max {
            let Some(first) = self.buffered_chunks.first_entry().filter(|first| *first.key() < upto) else { break };
            self.buffered_bytes -= first.remove().len() as u64 + CHUNK_OVERHEAD_BYTES;
        }
    }

    /// Returns as much of the end of a byte `range` in a segment file as is still in memory, with the file offset at
    /// which those bytes begin.
    pub fn buffered_suffix(&self, segment: u64, range: Range<u64>) -> (u64, Bytes) {
        let end = range.end;
        let mut begin = end;
        let mut parts = vec![];
        for ((_, offset), bytes) in self.buffered_chunks.range((segment, 0)..(segment, end)).rev() {
            let chunk_end = offset + bytes.len() as u64;
            if chunk_end <= range.start || chunk_end < begin {
                break;
            }
            let from = range.start.max(*offset);
            parts.push(bytes.slice((from - offset) as usize..(begin.min(chunk_end) - offset) as usize));
            begin = from;
        }
        (begin, concat_reversed(parts))
    }
}

/// Concatenates `parts`, which are in reverse order.
fn concat_reversed(mut parts: Vec<Bytes>) -> Bytes {
    match parts.len() {
        0 => Bytes::new(),
        1 => parts.remove(0),
        _ => {
            parts.reverse();
            parts.concat().into()
        }
    }
}
