//! The in-memory files of a crash disk, which track what is synced and what survives a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use super::SeededRng;

/// Size in bytes of a sector, the unit that survives a crash completely or not at all.
const SECTOR_BYTES: usize = 512;

/// The contents of a simulated file: its current bytes, its synced bytes, and the unsynced sectors.
#[derive(Clone, Debug, Default)]
pub(super) struct FileContent {
    pub(super) current: Vec<u8>,
    pub(super) synced: Vec<u8>,
    pub(super) unsynced_sectors: BTreeSet<usize>,
}

impl FileContent {
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.current.len() < end {
            self.current.resize(end, 0);
        }
        self.current[offset..end].copy_from_slice(bytes);
        if !bytes.is_empty() {
            self.unsynced_sectors.extend(offset / SECTOR_BYTES..=(end - 1) / SECTOR_BYTES);
        }
    }

    pub(super) fn sync(&mut self) {
        self.synced.resize(self.current.len(), 0);
        for sector in std::mem::take(&mut self.unsynced_sectors) {
            let range = sector * SECTOR_BYTES..((sector + 1) * SECTOR_BYTES).min(self.current.len());
            if !range.is_empty() {
                self.synced[range.clone()].copy_from_slice(&self.current[range]);
            }
        }
    }

    pub(super) fn crash(&mut self, coin: &mut impl FnMut() -> bool) {
        if coin() {
            self.synced.resize(self.current.len(), 0);
        }
        for sector in std::mem::take(&mut self.unsynced_sectors) {
            let range =
                sector * SECTOR_BYTES..((sector + 1) * SECTOR_BYTES).min(self.current.len()).min(self.synced.len());
            if coin() && !range.is_empty() {
                self.synced[range.clone()].copy_from_slice(&self.current[range]);
            }
        }
        self.current.clone_from(&self.synced);
    }
}

/// Maps each path to the id of its file.
pub(super) type FileIdsByPath = BTreeMap<PathBuf, u64>;

/// The files of a crash disk, and the failures that a test has scheduled.
#[derive(Debug)]
pub(super) struct State {
    pub(super) rng: SeededRng,
    pub(super) contents: BTreeMap<u64, FileContent>,
    pub(super) names: FileIdsByPath,
    pub(super) synced_names: FileIdsByPath,
    /// A copy of all file names after each change since the last directory sync. A crash may restore any of them.
    pub(super) unsynced_names: Vec<FileIdsByPath>,
    pub(super) last_file_id: u64,
    /// Number of operations that remain until the power fails.
    pub(super) operations_until_power_cut: Option<u64>,
    pub(super) operations: u64,
    /// Creating a file fails as on a full disk if its path contains this text. An empty text makes every write fail.
    pub(super) full_path_pattern: Option<String>,
    /// Limit on the total size of all files, in bytes.
    pub(super) capacity: Option<u64>,
    /// Number of operations that remain until one fails, and the error with which it fails.
    pub(super) scheduled_failure: Option<(u64, io::ErrorKind)>,
}

impl State {
    pub(super) fn new(rng: SeededRng) -> Self {
        Self {
            rng,
            contents: BTreeMap::new(),
            names: FileIdsByPath::new(),
            synced_names: FileIdsByPath::new(),
            unsynced_names: vec![],
            last_file_id: 0,
            operations_until_power_cut: None,
            operations: 0,
            full_path_pattern: None,
            capacity: None,
            scheduled_failure: None,
        }
    }

    pub(super) fn free_bytes_left(&self) -> u64 {
        let used = self.names.values().filter_map(|id| self.contents.get(id)).map(|content| content.current.len());
        self.capacity.map_or(1 << 40, |capacity| capacity.saturating_sub(used.sum::<usize>() as u64))
    }

    /// Checks that there is space for a file to grow to `len` bytes.
    pub(super) fn check_space_to_grow(&mut self, id: u64, len: u64) -> io::Result<()> {
        let growth = len.saturating_sub(self.content(id).current.len() as u64);
        if growth > self.free_bytes_left() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    pub(super) fn check_not_full(&self, path: &str) -> io::Result<()> {
        let full_path_pattern =
            self.full_path_pattern.as_ref().is_some_and(|full_path_pattern| path.contains(full_path_pattern.as_str()));
        if full_path_pattern { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Counts an operation that changes something. Returns an error if the power is gone or a failure is due.
    pub(super) fn count_operation(&mut self) -> io::Result<()> {
        self.operations += 1;
        match &mut self.scheduled_failure {
            Some((0, kind)) => {
                let kind = *kind;
                self.scheduled_failure = None;
                return Err(io::Error::new(kind, "the disk fails once"));
            }
            Some((left, _)) => *left -= 1,
            None => {}
        }
        match &mut self.operations_until_power_cut {
            Some(0) => Err(io::Error::other("the power is gone")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    pub(super) fn file_id_of(&self, path: &Path) -> io::Result<u64> {
        self.names.get(path).copied().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("{path:?}")))
    }

    pub(super) fn record_name_change(&mut self) {
        self.unsynced_names.push(self.names.clone());
    }

    pub(super) fn content(&mut self, id: u64) -> &mut FileContent {
        self.contents.entry(id).or_default()
    }
}
