//! The rows of a group's machine, in three layers: an overlay with the changes since the last checkpoint, a
//! bounded cache of rows, and the tree, which is frozen at that checkpoint and larger than memory.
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
mod hash;
#[cfg(any(test, feature = "testing"))]
mod memory;
mod overlay;
mod scan;
#[cfg(test)]
mod tests;

use cache::RowCache;
pub use checked::{CheckedRows, FIRST_ROW, MARKER_KEY, Seal};
pub use hash::StateHash;
#[cfg(any(test, feature = "testing"))]
pub use memory::MemoryTables;
pub use overlay::Overlay;

/// A consistent copy of the rows, ascending by key.
pub type FrozenRows = BTreeMap<Bytes, Bytes>;

/// The sum over all rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowSum {
    /// The state hash.
    pub hash: StateHash,
    /// Number of rows.
    pub rows: u64,
    /// Total size of keys and values, in bytes.
    pub bytes: u64,
}

impl RowSum {
    /// Adds a row.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.hash.add_row(key, value);
        self.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }

    /// The sum of these and other rows.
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

/// The rows; see the [module documentation](self).
pub struct Tables {
    open: Overlay,
    sealed: Option<Arc<Overlay>>,
    cache: Mutex<RowCache>,
    tree: CheckedRows,
    sum: RowSum,
    /// Rows changed since `sum` was computed, with the values that it includes for them.
    dirty: BTreeMap<Bytes, Option<Bytes>>,
    damage: Faults,
}

impl Tables {
    /// Creates the tables over `tree`, whose rows have the sum `sum`. Damage that is found while reading is
    /// reported to `damage`.
    pub fn new(tree: CheckedRows, sum: RowSum, cache_bytes: usize, damage: Faults) -> Self {
        Self {
            open: Overlay::default(),
            sealed: None,
            cache: Mutex::new(RowCache::new(cache_bytes)),
            tree,
            sum,
            dirty: BTreeMap::new(),
            damage,
        }
    }

    /// The hash of all current rows. Costs only the rows changed since the last call.
    pub fn state_hash(&mut self) -> StateHash {
        self.sum().hash
    }

    /// The sum over all current rows. Costs only the rows changed since the last call.
    pub fn sum(&mut self) -> RowSum {
        for (key, before) in std::mem::take(&mut self.dirty) {
            if let Some(before) = before {
                self.sum.subtract(&key, &before);
            }
            if let Some(now) = self.get(&key) {
                self.sum.add(&key, &now);
            }
        }
        self.sum
    }

    /// Size of all rows at the last summation, in bytes.
    pub fn summed_bytes(&self) -> u64 {
        self.sum.bytes
    }

    /// Approximate memory use of the open overlay, in bytes.
    pub fn open_bytes(&self) -> usize {
        self.open.bytes()
    }

    /// Seals the overlay and opens another one. The previously sealed one must be written.
    pub fn seal(&mut self) -> Arc<Overlay> {
        assert!(self.sealed.is_none(), "a checkpoint is finished before the next one begins");
        let sealed = Arc::new(std::mem::take(&mut self.open));
        self.sealed = Some(sealed.clone());
        sealed
    }

    /// Notes that the tree holds the sealed rows. Returns the overlay if it is still shared, so that the
    /// caller can drop it when nobody waits.
    pub fn written(&mut self) -> Option<Arc<Overlay>> {
        let (overlay, shared) = match Arc::try_unwrap(self.sealed.take()?) {
            Ok(overlay) => (Some(overlay), None),
            Err(shared) => (None, Some(shared)),
        };
        self.cache().adopt(overlay);
        shared
    }

    /// Continues over another tree that has the same rows.
    pub(crate) fn move_to(&mut self, tree: CheckedRows) {
        self.tree = tree;
    }

    fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        let before = match self.open.get(&key) {
            Some(changed) => changed.cloned(),
            None => self.take_below(&key),
        };
        if before.is_none() && value.is_none() {
            return;
        }
        self.dirty.entry(key.clone()).or_insert(before);
        self.open.set(key, value);
    }

    /// Takes the current value below the open overlay, which is about to hide it. No cache needs it any more.
    fn take_below(&self, key: &[u8]) -> Option<Bytes> {
        let cached = self.cache().take(key);
        if let Some(changed) = self.sealed.as_ref().and_then(|sealed| sealed.get(key)) {
            return changed.cloned();
        }
        cached.unwrap_or_else(|| self.tree.get(key).unwrap_or_else(|error| self.stop(&error)))
    }

    fn stored(&self, key: &[u8]) -> Option<Bytes> {
        if let Some(known) = self.cache().get(key) {
            return known;
        }
        let value = self.tree.get(key).unwrap_or_else(|error| self.stop(&error));
        self.cache().insert(Bytes::copy_from_slice(key), value.clone());
        value
    }

    /// Panics, since no answer is known to be right.
    fn stop(&self, error: &std::io::Error) -> ! {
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
            None => self.stored(key),
        }
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) {
        self.change(key.into(), Some(value));
    }

    fn delete(&mut self, key: &[u8]) {
        self.change(Bytes::copy_from_slice(key), None);
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        let from = from.max(&FIRST_ROW);
        if from >= to || limit == 0 {
            return vec![];
        }
        let layers = [Some(&self.open), self.sealed.as_deref()];
        scan::merge(&self.tree, layers, (from, to), limit).unwrap_or_else(|error| self.stop(&error))
    }
}
