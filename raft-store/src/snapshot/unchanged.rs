//! Tracks which row files the next snapshot can reuse from the last one. Without this, every snapshot would read and
//! write the rows of all idle rooms.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::manifest::RowsFile;
use crate::tables::RowSum;

/// A row file that a snapshot has written, with what the manifest does not record: its last key, and the hash, count
/// and size of its rows.
#[derive(Clone)]
pub(super) struct WrittenFile {
    pub file: RowsFile,
    pub last_key: Bytes,
    pub sum: RowSum,
}

/// The row files in whose key range no row has changed since they were written.
#[derive(Default)]
pub struct UnchangedFiles {
    /// The target file size, in bytes, with which these files were written. They can be reused only by a snapshot with
    /// the same target.
    end_distance: u64,
    by_first_key: BTreeMap<Bytes, WrittenFile>,
}

impl UnchangedFiles {
    pub(super) fn of(files: &[WrittenFile], end_distance: u64) -> Self {
        let by_first_key = files.iter().map(|written| (written.file.first_key.clone(), written.clone())).collect();
        Self { end_distance, by_first_key }
    }

    /// Records that the row `key` was added, changed or removed. The file whose key range contains it can no longer be
    /// reused.
    pub fn note_change(&mut self, key: &[u8]) {
        let before = self.by_first_key.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        if let Some((first_key, _)) = before.filter(|(_, written)| *key <= written.last_key[..]) {
            let first_key = first_key.clone();
            self.by_first_key.remove(&first_key);
        }
    }

    /// Returns the unchanged row file whose first row has the key `key`. Returns `None` if there is none, or if it was
    /// written with another target file size than `end_distance`.
    pub(super) fn file_starting_at(&self, key: &[u8], end_distance: u64) -> Option<&WrittenFile> {
        self.by_first_key.get(key).filter(|_| end_distance == self.end_distance)
    }
}
