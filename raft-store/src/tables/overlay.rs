//! The rows changed since the last checkpoint.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

/// Approximate overhead per row beside its key and value: map nodes, handles, allocations.
const ROW_OVERHEAD_BYTES: usize = 128;

/// Approximate memory use of a row, in bytes.
pub(super) fn row_bytes(key: &[u8], value: Option<&Bytes>) -> usize {
    ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

/// The rows that were changed in memory and are not in the tree on disk yet. A deleted row has the value `None`.
#[derive(Default)]
pub struct Overlay {
    rows: BTreeMap<Bytes, Option<Bytes>>,
    bytes: usize,
}

impl Overlay {
    /// Returns `None` if `key` was not changed, `Some(None)` if it was deleted, and otherwise its new value.
    pub fn get(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        self.rows.get(key).map(Option::as_ref)
    }

    /// Records a row's new value, or its deletion if `value` is `None`.
    pub fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        self.bytes += row_bytes(&key, value.as_ref());
        let size = row_bytes(&key, None);
        if let Some(before) = self.rows.insert(key, value) {
            self.bytes -= size + before.map_or(0, |before| before.len());
        }
    }

    /// Returns the changed rows with `from <= key < to`, in ascending order. A deleted row has the value `None`.
    pub fn range<'a>(&'a self, from: &[u8], to: &[u8]) -> impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)> {
        let bounds = (Bound::Included(from), Bound::Excluded(to));
        self.rows.range::<[u8], _>(bounds).map(|(key, value)| (key, value.as_ref()))
    }

    /// All changed rows, ascending.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Bytes, Option<&Bytes>)> {
        self.rows.iter().map(|(key, value)| (key, value.as_ref()))
    }

    /// Consumes the set of changes, and returns it as a map from key to new value, with `None` for a deleted row.
    pub fn into_rows(self) -> BTreeMap<Bytes, Option<Bytes>> {
        self.rows
    }

    /// Overrides the overlay's reported memory use, for tests.
    #[cfg(test)]
    pub(crate) fn claim_bytes(&mut self, bytes: usize) {
        self.bytes = bytes;
    }

    /// Approximate memory use, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
