//! Maps the *position* of a message id, the first 32 bits of its hash, to the chunks that may hold the id.
//!
//! The index is a trie of pages with 16 children each, and every page holds entries. New entries go to the root. A page
//! that overflows hands the entries of its fullest child down to that child. Pages are thus rewritten for a hundred
//! entries at a time, and never for one. A lookup reads one page per level, which makes five in a full room. Ids that
//! were chosen to share a prefix only make their branch deeper, by four levels at most.
//!
//! The entries of a deleted chunk are dropped whenever their page is written. A sweep removes them from the other pages.

use unibus_proto::id::RoomId;
use unibus_proto::row::{IdIndexRow, IdLogRow};

use super::IdHash;
use crate::key::Key;
use crate::rows::{self, Rows};

/// Maximum number of chunks of a room, since an entry has 16 bits for its chunk.
pub(super) const CHUNKS_MAX: u64 = 1 << CHUNK_BITS;
const CHUNK_BITS: u32 = u16::BITS;
/// Number of bits of a position that select a child.
const DIGIT_BITS: u32 = 4;
const CHILDREN: u32 = 1 << DIGIT_BITS;
/// Depth of the pages that cover a single position.
const DEPTH_MAX: u32 = u32::BITS / DIGIT_BITS;

pub(super) fn position_of(hash: &IdHash) -> u32 {
    u32::from_be_bytes(*hash.first_chunk().expect("a hash is longer"))
}

/// A position in the high bits, and in the low bits the distance of its chunk from the room's oldest one.
type Entry = u64;

/// The place of a page in the trie.
#[derive(Clone, Copy)]
struct Node {
    depth: u32,
    /// The first position that the page covers.
    start: u64,
}

impl Node {
    const ROOT: Self = Self { depth: 0, start: 0 };

    /// The position after the last one that the page covers.
    fn end(self) -> u64 {
        self.start + (1 << (u32::BITS - self.depth * DIGIT_BITS))
    }

    fn child(self, digit: u32) -> Self {
        let span = (self.end() - self.start) >> DIGIT_BITS;
        Self { depth: self.depth + 1, start: self.start + u64::from(digit) * span }
    }

    /// Returns the digit of the child that covers `position`.
    fn digit_of(self, position: u32) -> u32 {
        (position >> (u32::BITS - (self.depth + 1) * DIGIT_BITS)) % CHILDREN
    }

    fn key(self, room: RoomId) -> Key<'static> {
        Key::IdIndex(room, (u64::from(self.depth) << u32::BITS) | self.start)
    }

    /// Size of a stored entry, which lacks the leading bytes that all positions of the page share.
    fn entry_bytes(self) -> usize {
        ((u32::BITS + CHUNK_BITS) / 8 - self.depth * DIGIT_BITS / 8) as usize
    }

    /// Decodes a stored entry. Its chunk still counts from the first chunk of its row.
    fn decode(self, stored: &[u8]) -> Entry {
        (self.start << CHUNK_BITS) | stored.iter().fold(0, |entry, byte| (entry << 8) | u64::from(*byte))
    }

    /// Returns the range of the ascending `entries` that the page covers.
    fn range_in(self, entries: &[Entry]) -> std::ops::Range<usize> {
        let first_at = |position| entries.partition_point(|entry| entry >> CHUNK_BITS < position);
        first_at(self.start)..first_at(self.end())
    }
}

/// A decoded page, without the entries of deleted chunks.
struct Page {
    children: u32,
    entries: Vec<Entry>,
    /// Number of entries in the row, including those of deleted chunks.
    stored: usize,
}

impl Page {
    fn read(rows: &dyn Rows, room: RoomId, log: &IdLogRow, node: Node) -> Self {
        let row: IdIndexRow = rows::get(rows, &node.key(room)).unwrap_or_default();
        let deleted = log.first_chunk - row.first_chunk;
        let stored = row.entries.chunks_exact(node.entry_bytes()).map(|stored| node.decode(stored));
        let mut page = Self { children: row.children, entries: Vec::with_capacity(stored.len()), stored: stored.len() };
        page.entries.extend(stored.filter(|entry| entry % CHUNKS_MAX >= deleted).map(|entry| entry - deleted));
        page
    }

    /// Stores the page, or deletes it if it is empty. Returns whether it exists.
    fn write(self, rows: &mut dyn Rows, room: RoomId, log: &mut IdLogRow, node: Node) -> bool {
        log.indexed = log.indexed + self.entries.len() as u64 - self.stored as u64;
        if self.entries.is_empty() && self.children == 0 {
            rows::delete(rows, &node.key(room));
            return false;
        }

        let mut entries = Vec::with_capacity(self.entries.len() * node.entry_bytes());
        for entry in self.entries {
            entries.extend_from_slice(&entry.to_be_bytes()[size_of::<Entry>() - node.entry_bytes()..]);
        }
        let row = IdIndexRow { children: self.children, first_chunk: log.first_chunk, entries: entries.into() };
        rows::put(rows, &node.key(room), &row);
        true
    }

    fn digits(&self) -> impl Iterator<Item = u32> + use<> {
        let children = self.children;
        (0..CHILDREN).filter(move |digit| children & (1 << digit) != 0)
    }
}

/// Returns the chunks that have an id at `position`, in ascending order. The newest chunk is not indexed.
pub(super) fn find_chunks(rows: &dyn Rows, room: RoomId, log: &IdLogRow, position: u32) -> Vec<u64> {
    let mut chunks = Vec::new();
    let mut next = Some(Node::ROOT).filter(|_| log.indexed > 0);
    while let Some(node) = next {
        let row: IdIndexRow = rows::get(rows, &node.key(room)).expect("a listed page exists");
        let entries_from = |index| row.entries[index * node.entry_bytes()..].chunks_exact(node.entry_bytes());
        let mut low = 0;
        let mut high = row.entries.len() / node.entry_bytes();
        while low < high {
            let middle = low.midpoint(high);
            let entry = node.decode(entries_from(middle).next().expect("an entry below the end"));
            if entry >> CHUNK_BITS < u64::from(position) { low = middle + 1 } else { high = middle }
        }
        let entries = entries_from(low).map(|stored| node.decode(stored));
        let matches = entries.take_while(|entry| entry >> CHUNK_BITS == u64::from(position));
        chunks.extend(matches.map(|entry| row.first_chunk + entry % CHUNKS_MAX));

        let digit = (row.children != 0).then(|| node.digit_of(position));
        next = digit.filter(|digit| row.children & (1 << digit) != 0).map(|digit| node.child(digit));
    }
    chunks.retain(|chunk| *chunk >= log.first_chunk);
    chunks.sort_unstable();
    chunks.dedup();
    chunks
}

/// Changes the index of a room, and counts its entries in `log`.
pub(super) struct IndexWriter<'a> {
    pub(super) rows: &'a mut dyn Rows,
    pub(super) room: RoomId,
    pub(super) log: &'a mut IdLogRow,
    /// Maximum number of entries per page.
    pub(super) page_entries: usize,
}

impl IndexWriter<'_> {
    /// Adds the ids of a chunk.
    pub(super) fn add_chunk(&mut self, chunk: u64, hashes: impl Iterator<Item = IdHash>) {
        let distance = chunk - self.log.first_chunk;
        assert!(distance < CHUNKS_MAX, "a full room takes no ids");
        self.add(Node::ROOT, hashes.map(|hash| (u64::from(position_of(&hash)) << CHUNK_BITS) | distance).collect());
    }

    fn add(&mut self, node: Node, entries: Vec<Entry>) {
        let mut page = Page::read(self.rows, self.room, self.log, node);
        page.entries.extend(entries);
        // The stable sort merges sorted runs in linear time.
        page.entries.sort();

        while page.entries.len() > self.page_entries && node.depth < DEPTH_MAX {
            let ranges = (0..CHILDREN).map(|digit| (digit, node.child(digit).range_in(&page.entries)));
            let (digit, fullest) = ranges.max_by_key(|(_, range)| range.len()).expect("a page has children");
            self.add(node.child(digit), page.entries.drain(fullest).collect());
            page.children |= 1 << digit;
        }
        page.write(self.rows, self.room, self.log, node);
    }

    /// Removes the entries of deleted chunks from about `pages_left` pages, and subtracts the pages that it has read.
    /// Each call continues after the previous one.
    pub(super) fn sweep(&mut self, pages_left: &mut usize) {
        self.sweep_below(Node::ROOT, pages_left);
        self.log.swept_to %= Node::ROOT.end();
    }

    /// Sweeps a page and its descendants. Returns whether the page still exists.
    fn sweep_below(&mut self, node: Node, pages_left: &mut usize) -> bool {
        let mut page = Page::read(self.rows, self.room, self.log, node);
        let children_before = page.children;
        for digit in page.digits() {
            let child = node.child(digit);
            if *pages_left > 0 && child.end() > self.log.swept_to && !self.sweep_below(child, pages_left) {
                page.children &= !(1 << digit);
            }
        }
        // A page counts only once its children are done, so that any budget reaches the deepest page.
        if page.digits().all(|digit| node.child(digit).end() <= self.log.swept_to) {
            self.log.swept_to = node.end();
            *pages_left = pages_left.saturating_sub(1);
        }

        let is_unchanged = page.entries.len() == page.stored && page.children == children_before;
        is_unchanged || page.write(self.rows, self.room, self.log, node)
    }
}

/// Checks the pages of a room's index. Returns their number, and each live entry as a position and a chunk.
pub(super) fn check_pages(rows: &dyn Rows, room: RoomId, log: &IdLogRow) -> Result<(u64, Vec<(u32, u64)>), String> {
    let mut pages = 0;
    let mut stored = 0;
    let mut entries = Vec::new();
    let mut unread = Vec::from_iter(Some(Node::ROOT).filter(|_| log.indexed > 0));
    while let Some(node) = unread.pop() {
        let page = Page::read(rows, room, log, node);
        let is_valid = (page.stored > 0 || page.children != 0)
            && page.entries.is_sorted()
            && node.range_in(&page.entries).len() == page.entries.len();
        if !is_valid {
            return Err(format!("{:?} is missing or out of order", node.key(room)));
        }
        pages += 1;
        stored += page.stored as u64;
        let split = |entry: &Entry| ((entry >> CHUNK_BITS) as u32, log.first_chunk + entry % CHUNKS_MAX);
        entries.extend(page.entries.iter().map(split));
        unread.extend(page.digits().map(|digit| node.child(digit)));
    }
    if stored != log.indexed {
        return Err(format!("the index has {stored} entries, counted {}", log.indexed));
    }
    Ok((pages, entries))
}
