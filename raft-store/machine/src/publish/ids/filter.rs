//! A Bloom filter over the positions of a shard's message ids, which spares almost every new id its lookup in the index.
//!
//! The filter is only a cache. It is not stored, differs between replicas, and never changes a result. It is built from
//! the chunks, a few with each log entry that carries ids, and is used once it has read them all. It cannot forget, so
//! it is built again when it has taken as many ids as it was made for.

use std::sync::atomic::{AtomicUsize, Ordering};

use unibus_proto::id::RoomId;
use unibus_proto::row::IdLogRow;

use super::index::position_of;
use super::log::read_chunk;
use crate::key::{Key, ordinal, range_of_kind};
use crate::rows::{self, Rows};

/// Number of words that the filters of this process may still allocate, out of 64 MiB. A filter takes at most half of
/// them, so the first gets enough for a full room. The later ones are less exact, which costs reads of the index.
static FREE_WORDS: AtomicUsize = AtomicUsize::new((64 << 20) / size_of::<u64>());
/// Number of ids per word of a filter at its capacity. Then 2 % of new ids are looked up in vain.
const IDS_PER_WORD: u64 = 6;
/// Number of bits that an id sets in its word.
const BITS_PER_ID: u32 = 5;
/// Number of lookups that pay for reading one chunk into the filter. That adds about half to their cost, and the filter of
/// a full room is complete after 200,000 of them.
const LOOKUPS_PER_CHUNK: usize = 4;
/// A filter is freed once its shard has shrunk by this factor.
const SHRINKAGE_MAX: u64 = 4;

#[derive(Default)]
pub(crate) struct IdFilter {
    /// Empty while there is no filter.
    words: Vec<u64>,
    /// The room and the chunk that are read next, until the filter is complete.
    unread: Option<(RoomId, u64)>,
    /// Number of the shard's ids when the filter was made.
    ids_at_start: u64,
    /// Number of ids that the filter can still take.
    capacity_left: u64,
    /// Number of lookups by the current log entry.
    lookups: usize,
}

impl IdFilter {
    /// Returns false only if no chunk of the room has an id at `position`.
    pub(super) fn may_contain(&self, room: RoomId, position: u32) -> bool {
        if self.words.is_empty() || self.unread.is_some() {
            return true;
        }
        let (index, mask) = self.bits_of(room, position);
        self.words[index] & mask == mask
    }

    /// Counts a lookup. Lookups pay for building the filter, so an idle shard has none.
    pub(super) fn count_lookup(&mut self) {
        self.lookups += 1;
    }

    /// Adds a new id.
    pub(super) fn insert(&mut self, room: RoomId, position: u32) {
        self.capacity_left = self.capacity_left.saturating_sub(1);
        self.set_bits(room, position);
    }

    fn set_bits(&mut self, room: RoomId, position: u32) {
        if !self.words.is_empty() {
            let (index, mask) = self.bits_of(room, position);
            self.words[index] |= mask;
        }
    }

    /// Returns the word and the bits of an id. They lie in one word, so that a lookup has one cache miss.
    fn bits_of(&self, room: RoomId, position: u32) -> (usize, u64) {
        // The finaliser of SplitMix64.
        let mut mixed = u128::from_be_bytes(room.0) as u64 ^ u64::from(position);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;

        let index = ((mixed >> 32) * self.words.len() as u64) >> 32;
        let mask = (0..BITS_PER_ID).fold(0, |mask, bit| mask | (1 << ((mixed >> (6 * bit)) % 64)));
        (index as usize, mask)
    }

    /// Builds, replaces or frees the filter of a shard with `ids` ids. Call it after each log entry, when all new ids
    /// are in `rows`.
    pub(crate) fn maintain(&mut self, rows: &dyn Rows, ids: u64) {
        let lookups = std::mem::take(&mut self.lookups);
        if ids <= self.ids_at_start / SHRINKAGE_MAX {
            self.free();
        }
        if lookups > 0 && ids > 0 && self.capacity_left == 0 {
            self.start_over(ids);
        }
        for _ in 0..lookups.div_ceil(LOOKUPS_PER_CHUNK) {
            let Some(next) = self.unread else { break };
            self.unread = self.read_chunk_from(rows, next);
        }
    }

    /// Replaces the filter with an empty one that can take at least half as many again as the shard's `ids`.
    fn start_over(&mut self, ids: u64) {
        self.free();
        let growth_min = ids.div_ceil(2);
        let wanted = (ids + growth_min).div_ceil(IDS_PER_WORD).next_power_of_two() as usize;
        let mut granted = 0;
        let reserve = |free: usize| {
            granted = wanted.min(free / 2);
            Some(free - granted)
        };
        FREE_WORDS.fetch_update(Ordering::Relaxed, Ordering::Relaxed, reserve).ok();

        self.words = vec![0; granted];
        self.unread = Some((RoomId([0; 16]), 0));
        self.ids_at_start = ids;
        self.capacity_left = (granted as u64 * IDS_PER_WORD).saturating_sub(ids).max(growth_min);
    }

    fn free(&mut self) {
        if !self.words.is_empty() {
            FREE_WORDS.fetch_add(std::mem::take(&mut self.words).len(), Ordering::Relaxed);
        }
        self.unread = None;
        self.ids_at_start = 0;
        self.capacity_left = 0;
    }

    /// Adds the first chunk at or after the given one. Returns the place from which to go on, or `None` at the end.
    fn read_chunk_from(&mut self, rows: &dyn Rows, (from_room, from_chunk): (RoomId, u64)) -> Option<(RoomId, u64)> {
        let (_, to) = range_of_kind(ordinal::ID_LOG);
        let (key, value) = rows.scan(&Key::IdLog(from_room).encode(), &to, 1).pop()?;
        let Some(Key::IdLog(room)) = Key::parse(&key) else { unreachable!("{key:?} among the logs of ids") };
        let log: IdLogRow = rows::decode(&key, value);
        let number = log.first_chunk.max(if room == from_room { from_chunk } else { 0 });
        if number < log.end_chunk {
            read_chunk(rows, room, number).hashes().for_each(|hash| self.set_bits(room, position_of(&hash)));
        }

        if number + 1 < log.end_chunk {
            return Some((room, number + 1));
        }
        Some((RoomId(u128::from_be_bytes(room.0).checked_add(1)?.to_be_bytes()), 0))
    }
}

impl Drop for IdFilter {
    fn drop(&mut self) {
        self.free();
    }
}
