//! Stores the rows of a group's state machine in three layers: an in-memory overlay with the changes since the last
//! checkpoint, a bounded cache, and the tree on disk, which stays at that checkpoint and may be larger than memory.
//!
//! A checkpoint seals the overlay and opens a second one. While the sealed one is written to the tree, it
//! still serves its rows, so readers see no difference. Wrong data from the tree is never returned: the
//! replica stops, and the next start discards the tree.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use unibus_machine::Rows;

use crate::faults::Faults;

mod cache;
mod checked;
mod gaps;
mod hash;
#[cfg(any(test, feature = "testing"))]
mod memory;
mod overlay;
mod scan;
#[cfg(test)]
mod tests;

use cache::RowCache;
pub use checked::{CheckedRows, FIRST_ROW, MARKER_KEY, Seal};
use gaps::Gaps;
pub use hash::StateHash;
#[cfg(any(test, feature = "testing"))]
pub use memory::MemoryTables;
pub use overlay::Overlay;

/// A consistent copy of the rows, ascending by key.
pub type FrozenRows = BTreeMap<Bytes, Bytes>;

/// The hash, count and total size of a set of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowSum {
    /// The state hash of the rows, which is the sum of their individual hashes.
    pub hash: StateHash,
    /// Number of rows.
    pub rows: u64,
    /// Total size of keys and values, in bytes.
    pub bytes: u64,
}

impl RowSum {
    /// Adds one row's hash and size to the totals, and counts the row.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.hash.add_row(key, value);
        self.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }

    /// Returns the combined hash, count and size of the two sets of rows that `self` and `other` describe.
    pub(crate) fn plus(mut self, other: Self) -> Self {
        self.hash.add(other.hash);
        self.rows += other.rows;
        self.bytes += other.bytes;
        self
    }

    pub(crate) fn subtract(&mut self, key: &[u8], value: &[u8]) {
        self.hash.subtract_row(key, value);
        self.rows -= 1;
        self.bytes -= (key.len() + value.len()) as u64;
    }
}

/// The rows of a group's state machine: in-memory changes over a tree on disk. See the [module documentation](self).
pub struct Tables {
    open: Overlay,
    sealed: Option<Arc<Overlay>>,
    cache: Mutex<RowCache>,
    gaps: Mutex<Gaps>,
    tree: CheckedRows,
    sum: RowSum,
    /// The rows that have changed since the hash and totals in `sum` were last updated. Each key maps to the row's old
    /// value, which is still counted in `sum`.
    unhashed_changes: BTreeMap<Bytes, Option<Bytes>>,
    damage: Faults,
}

impl Tables {
    /// Creates a state machine's row storage on top of the on-disk map `tree`. `sum` is the hash, count and size of the
    /// map's rows. Damage that is found while reading is reported to `damage`.
    pub fn new(tree: CheckedRows, sum: RowSum, cache_bytes: usize, damage: Faults) -> Self {
        Self {
            open: Overlay::default(),
            sealed: None,
            cache: Mutex::new(RowCache::new(cache_bytes)),
            gaps: Mutex::default(),
            tree,
            sum,
            unhashed_changes: BTreeMap::new(),
            damage,
        }
    }

    /// Returns the hash of all current rows. Only the rows changed since the last call are hashed again.
    pub fn state_hash(&mut self) -> StateHash {
        self.sum().hash
    }

    /// Returns the hash, count and size of all current rows. Only the rows changed since the last call are hashed
    /// again.
    pub fn sum(&mut self) -> RowSum {
        for (key, before) in std::mem::take(&mut self.unhashed_changes) {
            if let Some(before) = before {
                self.sum.subtract(&key, &before);
            }
            if let Some(now) = self.get(&key) {
                self.sum.add(&key, &now);
            }
        }
        self.sum
    }

    /// Returns the total size of all rows in bytes, as of the last call to `sum` or `state_hash`.
    pub fn summed_bytes(&self) -> u64 {
        self.sum.bytes
    }

    /// Returns the approximate memory use in bytes of the rows changed since the last checkpoint began.
    pub fn open_bytes(&self) -> usize {
        self.open.bytes()
    }

    /// Hands the rows changed in memory over to a checkpoint, which writes them to disk. Further changes are collected
    /// separately. Panics if the previous checkpoint is not written yet.
    pub fn seal(&mut self) -> Arc<Overlay> {
        assert!(self.sealed.is_none(), "a checkpoint is finished before the next one begins");
        let sealed = Arc::new(std::mem::take(&mut self.open));
        self.sealed = Some(sealed.clone());
        sealed
    }

    /// Records that a checkpoint has written the rows from [`seal`](Self::seal) to disk. If another reference to those
    /// rows still exists, returns them, so that the caller can drop them without blocking readers.
    pub fn written(&mut self) -> Option<Arc<Overlay>> {
        let (overlay, shared) = match Arc::try_unwrap(self.sealed.take()?) {
            Ok(overlay) => (Some(overlay), None),
            Err(shared) => (None, Some(shared)),
        };
        self.cache().adopt(overlay);
        shared
    }

    /// Switches to another tree, which must contain the same rows.
    pub(crate) fn switch_tree(&mut self, tree: CheckedRows) {
        self.tree = tree;
    }

    fn set_row(&mut self, key: Bytes, value: Option<Bytes>) {
        let before = match self.open.get(&key) {
            Some(changed) => changed.cloned(),
            None => self.take_from_lower_layers(&key),
        };
        if before.is_none() && value.is_none() {
            return;
        }
        self.unhashed_changes.entry(key.clone()).or_insert(before);
        self.open.set(key, value);
    }

    /// Looks up `key` in the pending checkpoint, the cache and the on-disk map, ignoring newer changes in memory.
    /// Evicts the key from the cache, since its value is about to change.
    fn take_from_lower_layers(&self, key: &[u8]) -> Option<Bytes> {
        let cached = self.cache().take(key);
        if let Some(changed) = self.sealed.as_ref().and_then(|sealed| sealed.get(key)) {
            return changed.cloned();
        }
        cached.unwrap_or_else(|| self.tree.get(key).unwrap_or_else(|error| self.panic_on_damage(&error)))
    }

    fn read_through_cache(&self, key: &[u8]) -> Option<Bytes> {
        if let Some(known) = self.cache().get(key) {
            return known;
        }
        let value = self.tree.get(key).unwrap_or_else(|error| self.panic_on_damage(&error));
        self.cache().insert(Bytes::copy_from_slice(key), value.clone());
        value
    }

    /// Reports damage in the tree and panics, since no correct value can be returned.
    fn panic_on_damage(&self, error: &std::io::Error) -> ! {
        self.damage.report(format!("tables: {error}; the tree is discarded at the next start, which rebuilds it"));
        panic!("tables: {error}");
    }

    fn cache(&self) -> MutexGuard<'_, RowCache> {
        self.cache.lock()
    }
}

impl Rows for Tables {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let sealed = || self.sealed.as_ref().and_then(|sealed| sealed.get(key));
        match self.open.get(key).or_else(sealed) {
            Some(changed) => changed.cloned(),
            None => self.read_through_cache(key),
        }
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) {
        self.gaps.get_mut().note_row(&key);
        self.set_row(key.into(), Some(value));
    }

    fn delete(&mut self, key: &[u8]) {
        self.set_row(Bytes::copy_from_slice(key), None);
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        let from = from.max(&FIRST_ROW);
        let gap_end = self.gaps.lock().end_after(from);
        let start = gap_end.as_deref().unwrap_or(from);
        if start >= to || limit == 0 {
            return vec![];
        }

        let layers = [Some(&self.open), self.sealed.as_deref()];
        let scanned = scan::merge_layers(&self.tree, layers, (start, to), limit);
        let scanned = scanned.unwrap_or_else(|error| self.panic_on_damage(&error));
        if scanned.leading_deletions >= gaps::DELETED_ROWS_MIN {
            self.gaps.lock().add(from, scanned.rows.first().map_or(to, |(key, _)| &key[..]));
        }
        scanned.rows
    }
}
