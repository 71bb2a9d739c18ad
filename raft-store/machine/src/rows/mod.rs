//! The storage interface of the machine: an ordered map from bytes to bytes.
//!
//! The machine defines the keys ([`crate::key`]) and values (`unibus_proto::row`); implementations of
//! [`Rows`] decide where they are stored: tables with an overlay in production, [`MemoryRows`] in tests.

pub mod key;

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use prost::Message;

use crate::key::Key;

/// An ordered map of rows. Reads see earlier writes.
///
/// The machine holds its rows as a trait object, so that its rules are compiled once, in this crate.
pub trait Rows: Any + Send + Sync {
    /// Returns the value that is stored under `key`, or `None` if there is none.
    fn get(&self, key: &[u8]) -> Option<Bytes>;
    /// Sets the value of a key.
    fn put(&mut self, key: Vec<u8>, value: Bytes);
    /// Removes a key, if it is there.
    fn delete(&mut self, key: &[u8]);
    /// Returns the first `limit` rows with `from <= key < to`, in ascending order of key.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Vec<(Bytes, Bytes)>;
}

/// An implementation of [`Rows`] that keeps all rows in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryRows(BTreeMap<Vec<u8>, Bytes>);

impl MemoryRows {
    /// All rows, ascending by key.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &Bytes)> {
        self.0.iter().map(|(key, value)| (key.as_slice(), value))
    }

    /// The number of rows.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// True if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Rows for MemoryRows {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(key).cloned()
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) {
        self.0.insert(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.0.remove(key);
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        if from >= to {
            return Vec::new();
        }
        let range = self.0.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        range.take(limit).map(|(key, value)| (Bytes::copy_from_slice(key), value.clone())).collect()
    }
}

/// Reads and decodes a row.
pub(crate) fn get<M: Message + Default>(rows: &dyn Rows, key: &Key<'_>) -> Option<M> {
    let key = key.encode();
    rows.get(&key).map(|value| decode(&key, value))
}

/// Encodes and writes a row.
pub(crate) fn put(rows: &mut dyn Rows, key: &Key<'_>, row: &impl Message) {
    rows.put(key.encode(), row.encode_to_vec().into());
}

/// Removes a row.
pub(crate) fn delete(rows: &mut dyn Rows, key: &Key<'_>) {
    rows.delete(&key.encode());
}

/// True if there is a row with this key.
pub(crate) fn exists(rows: &dyn Rows, key: &Key<'_>) -> bool {
    rows.get(&key.encode()).is_some()
}

/// Decodes a value that this machine wrote.
pub(crate) fn decode<M: Message + Default>(key: &[u8], value: Bytes) -> M {
    // Rows are checksummed where they are stored, so a row that does not decode was written by another
    // program.
    M::decode(value).unwrap_or_else(|error| {
        panic!("row {:?} ({key:02x?}) does not decode: {error}; discard the tables", Key::parse(key))
    })
}
