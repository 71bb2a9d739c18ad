//! A cache of rows from the tree, in two generations. When the young generation is full, it becomes the old one, and
//! the rows of the previous old generation that nobody has read meanwhile are dropped.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::overlay::{Overlay, row_bytes};

/// Caches rows of the tree by key. A cached `None` means that the tree does not have the key.
pub(super) struct RowCache {
    young: BTreeMap<Bytes, Option<Bytes>>,
    old: BTreeMap<Bytes, Option<Bytes>>,
    young_bytes: usize,
    bytes_max: usize,
}

impl RowCache {
    /// Creates an empty cache of about `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self { young: BTreeMap::new(), old: BTreeMap::new(), young_bytes: 0, bytes_max }
    }

    /// Returns `None` if `key` is not cached, and `Some(None)` if the tree is known not to have it.
    pub fn get(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(known) = self.young.get(key) {
            return Some(known.clone());
        }
        let (key, value) = self.old.remove_entry(key)?;
        self.insert(key, value.clone());
        Some(value)
    }

    /// Caches the value that the tree has for `key`, or `None` if the tree does not have the key.
    pub fn insert(&mut self, key: Bytes, value: Option<Bytes>) {
        self.young_bytes += row_bytes(&key, value.as_ref());
        self.young.insert(key, value);
        if self.young_bytes > self.bytes_max / 2 {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
    }

    /// Removes a key whose value in the tree will soon change. Returns the same as [`RowCache::get`].
    pub fn take(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        let old = self.old.remove(key);
        self.young.remove(key).or(old)
    }

    /// Replaces the older half of the cache with `overlay`, the rows that were just written to the tree. If `overlay`
    /// is missing or too large, empties that half, since its values may be outdated.
    pub fn adopt(&mut self, overlay: Option<Overlay>) {
        let small = overlay.filter(|overlay| overlay.bytes() <= self.bytes_max / 2);
        self.old = small.map(Overlay::into_rows).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_stays_within_its_bound_and_keeps_what_is_asked_for() {
        let mut cache = RowCache::new(8_000);
        let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
        cache.insert(key(0), Some(Bytes::from_static(b"hot")));
        for n in 1..10_000 {
            cache.insert(key(n), None);
            assert_eq!(cache.get(&key(0)), Some(Some(Bytes::from_static(b"hot"))));
        }
        assert!(cache.young.len() + cache.old.len() < 100);
        assert_eq!(cache.get(&key(1)), None);
        assert_eq!(cache.get(&key(9_999)), Some(None), "known not to be there");
        assert_eq!(cache.take(&key(0)), Some(Some(Bytes::from_static(b"hot"))));
        assert_eq!(cache.get(&key(0)), None);
    }
}
