//! Snapshots for a backup: their files are kept while they are read, and each is verified on the way.

use std::path::PathBuf;

use bytes::Bytes;

use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::{FileHasher, FileSum};
use crate::group::Group;
use crate::snapshot::SnapshotData;

/// Bytes per read: small enough to share a connection, large enough to be few.
const PIECE_BYTES: u64 = 256 << 10;

/// A snapshot of a group. Its files stay until [`end`](Self::end).
pub struct Exported<E: Env> {
    env: E,
    group: Group<E>,
    data: SnapshotData,
}

/// A file of a snapshot that is being read.
pub struct ExportedFile<E: Env> {
    file: <E::Disk as Disk>::File,
    path: PathBuf,
    expected: FileSum,
    hasher: FileHasher,
}

impl<E: Env> Group<E> {
    /// Builds a snapshot with everything that was applied before the call, and keeps its files.
    pub async fn export(&self, env: &E) -> Result<Exported<E>, StoreError> {
        let applied = self.applied_index();
        let mut built = self.build_snapshot().await?;
        // A checkpoint that failed, as on a full disk, is completed first, and has only what was applied by then.
        while built.index().unwrap_or(0) < applied {
            built = self.build_snapshot().await?;
        }
        let data = self.0.replica.snapshots.export(&built);
        Ok(Exported { env: env.clone(), group: self.clone(), data })
    }
}

impl<E: Env> Exported<E> {
    /// The group.
    pub fn group(&self) -> &Group<E> {
        &self.group
    }

    /// Index of the last entry that it covers.
    pub fn index(&self) -> u64 {
        self.data.index().unwrap_or(0)
    }

    /// The contents of the manifest file, which is the same on all nodes.
    pub fn manifest(&self) -> Bytes {
        self.data.encoded.clone()
    }

    /// The files that it lists, segments first.
    pub fn files(&self) -> impl Iterator<Item = FileSum> + '_ {
        self.data.files().map(|(_, sum)| sum)
    }

    /// Opens the file with this hash; `None` if the snapshot has none.
    pub async fn open(&self, hash: &[u8]) -> Result<Option<ExportedFile<E>>, StoreError> {
        let Some((path, expected)) = self.data.files().find(|(_, sum)| sum.hash == hash) else { return Ok(None) };
        let file = self.env.disk().open(path, OpenMode::Read).await.map_err(io_at("open", path))?;
        Ok(Some(ExportedFile { file, path: path.into(), expected, hasher: FileHasher::default() }))
    }

    /// Reports a file that is missing or whose bytes are wrong, so that the node repairs it.
    pub fn suspect(&self, hash: &[u8]) {
        if let Some((path, _)) = self.data.files().find(|(_, sum)| sum.hash == hash) {
            self.group.0.replica.suspect(&self.data, path);
        }
    }

    /// Removes the files that nothing else needs.
    pub async fn end(self) {
        self.group.0.replica.snapshots.release(self.data).await;
    }
}

impl<E: Env> ExportedFile<E> {
    /// Reads the next bytes; `None` after the last ones. A file with the wrong hash gives an error instead of its last
    /// bytes, so that no receiver takes it for complete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let at = self.hasher.length();
        let mut piece = None;
        if at < self.expected.length {
            let length = PIECE_BYTES.min(self.expected.length - at);
            let bytes = self.file.read_at(at, length as usize).await.map_err(io_at("read", &self.path))?;
            self.hasher.update(&bytes);
            piece = Some(bytes);
        }
        if self.hasher.length() == self.expected.length && self.hasher.sum() != self.expected {
            return Err(Damage::new(&self.path, 0, "content with a different hash", "the hash in the manifest").into());
        }
        Ok(piece)
    }
}
