//! The files of rows that the next snapshot can take over from the last one. Without them, every snapshot would
//! read and write the rows of all quiet rooms.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::manifest::RowsFile;
use crate::tables::RowSum;

/// A file of rows, with what its manifest does not record.
#[derive(Clone)]
pub(super) struct WrittenFile {
    pub file: RowsFile,
    pub last_key: Bytes,
    pub sum: RowSum,
}

/// Files between whose first and last key no row has changed since they were written.
#[derive(Default)]
pub struct UnchangedFiles {
    /// The distance by which the ends of the files were chosen.
    end_distance: u64,
    by_first_key: BTreeMap<Bytes, WrittenFile>,
}

impl UnchangedFiles {
    pub(super) fn of(files: &[WrittenFile], end_distance: u64) -> Self {
        let by_first_key = files.iter().map(|written| (written.file.first_key.clone(), written.clone())).collect();
        Self { end_distance, by_first_key }
    }

    /// Forgets the file into which a row belongs that is added, changed or removed.
    pub fn note_change(&mut self, key: &[u8]) {
        let before = self.by_first_key.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        if let Some((first_key, _)) = before.filter(|(_, written)| *key <= written.last_key[..]) {
            let first_key = first_key.clone();
            self.by_first_key.remove(&first_key);
        }
    }

    /// The file that a writer with this distance would write from the row `key` on.
    pub(super) fn starting_at(&self, key: &[u8], end_distance: u64) -> Option<&WrittenFile> {
        self.by_first_key.get(key).filter(|_| end_distance == self.end_distance)
    }
}
