//! Exports snapshots for a backup. Their files are kept until the export ends, and are verified as they are read.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{MutexGuard, SemaphorePermit};

use crate::checkpoint::Current;
use crate::env::{Disk, DiskFile, Env, OpenMode, timeout};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::{FileHasher, FileSum};
use crate::group::Group;
use crate::replica::Begun;
use crate::snapshot::SnapshotData;

/// Bytes per read of an exported file: small enough not to block a shared connection, large enough to need few reads.
const READ_CHUNK_BYTES: u64 = 256 << 10;
/// Maximum wait for one group's tree while others are locked. It is enough for a checkpoint, but not for the installation
/// of a large snapshot.
const TREE_WAIT_MAX: Duration = Duration::from_secs(5);

/// A group's snapshot that is being exported for a backup. Its files are not deleted until [`end`](Self::end).
pub struct Exported<E: Env> {
    env: E,
    group: Group<E>,
    data: SnapshotData,
}

/// Reads and verifies one file of an exported snapshot.
pub struct ExportedFile<E: Env> {
    file: <E::Disk as Disk>::File,
    path: PathBuf,
    expected: FileSum,
    hasher: FileHasher,
}

impl<E: Env> Group<E> {
    /// Builds a snapshot that includes every entry applied before the call, and protects its files from deletion.
    pub async fn export(&self, env: &E) -> Result<Exported<E>, StoreError> {
        let applied = self.applied_index();
        let mut built = self.build_snapshot().await?;
        // A checkpoint that failed, as on a full disk, is completed first, and has only what was applied by then.
        while built.index().unwrap_or(0) < applied {
            built = self.build_snapshot().await?;
        }
        Ok(self.export_built(env, &built))
    }

    fn export_built(&self, env: &E, built: &SnapshotData) -> Exported<E> {
        Exported { env: env.clone(), group: self.clone(), data: self.0.replica.snapshots.export(built) }
    }
}

/// The groups of a store, locked so that their snapshots can begin at one instant. While it exists, they write no other
/// checkpoint and build no other snapshot.
pub struct LockedGroups<'a, E: Env> {
    trees: Vec<(&'a Group<E>, MutexGuard<'a, Current<E>>)>,
    turn: SemaphorePermit<'a>,
}

impl<'a, E: Env> LockedGroups<'a, E> {
    /// Locks `groups`, which must not be empty. Each writes a checkpoint first, so that little is left to freeze.
    /// Returns `None` if the tree of a group stays busy.
    pub async fn new(groups: &[&'a Group<E>]) -> Result<Option<Self>, StoreError> {
        for group in groups {
            drop(group.0.replica.checkpoint(&group.0.synced).await?);
        }
        let turn = groups[0].turn_to_build().await?;
        let mut trees = Vec::new();
        for &group in groups {
            let Some(tree) = timeout::<E, _>(TREE_WAIT_MAX, group.0.replica.checkpoints.hold()).await else {
                return Ok(None);
            };
            trees.push((group, tree));
        }
        Ok(Some(Self { trees, turn }))
    }

    /// Fixes the snapshots at what each group has applied now, without any I/O. Returns false if a group cannot begin a
    /// checkpoint now; the groups must then be locked anew.
    pub fn freeze(&self) -> bool {
        self.trees.iter().all(|(group, tree)| group.0.replica.begin_checkpoint(tree) == Begun::Now)
    }

    /// Builds the snapshots that [`freeze`](Self::freeze) has fixed, and puts them into `exported`, by group. The caller
    /// must end them, also after an error.
    pub async fn export(mut self, env: &E, exported: &mut Vec<Exported<E>>) -> Result<(), StoreError> {
        for (group, tree) in &mut self.trees {
            group.0.replica.finish_checkpoint(tree, &group.0.synced).await?;
        }
        // A group that needs a checkpoint would soon stop applying entries. Of the others, the quickest comes first.
        let rank = |group: &Group<E>| (!group.0.replica.needs_checkpoint(), group.0.replica.row_bytes());
        while let Some(next) = (0..self.trees.len()).min_by_key(|&at| rank(self.trees[at].0)) {
            let (group, tree) = self.trees.remove(next);
            let built = group.build_snapshot_of(tree, &self.turn).await?;
            exported.push(group.export_built(env, &built));
        }
        exported.sort_by_key(|snapshot| snapshot.group.id());
        Ok(())
    }
}

impl<E: Env> Exported<E> {
    /// Returns the group to which the snapshot belongs.
    pub fn group(&self) -> &Group<E> {
        &self.group
    }

    /// Returns the index of the last log entry in the snapshot.
    pub fn index(&self) -> u64 {
        self.data.index().unwrap_or(0)
    }

    /// The contents of the manifest file, which is the same on all nodes.
    pub fn manifest(&self) -> Bytes {
        self.data.encoded.clone()
    }

    /// Returns the length and hash of each file in the snapshot, segments first.
    pub fn files(&self) -> impl Iterator<Item = FileSum> + '_ {
        self.data.files().map(|(_, sum)| sum)
    }

    /// Opens the snapshot's file with this hash. Returns `None` if the snapshot has no such file.
    pub async fn open(&self, hash: &[u8]) -> Result<Option<ExportedFile<E>>, StoreError> {
        let Some((path, expected)) = self.data.files().find(|(_, sum)| sum.hash == hash) else { return Ok(None) };
        let file = self.env.disk().open(path, OpenMode::Read).await.map_err(io_at("open", path))?;
        Ok(Some(ExportedFile { file, path: path.into(), expected, hasher: FileHasher::default() }))
    }

    /// Reports the file with this hash as missing or damaged, so that the node repairs it.
    pub fn suspect(&self, hash: &[u8]) {
        if let Some((path, _)) = self.data.files().find(|(_, sum)| sum.hash == hash) {
            self.group.0.replica.report_damaged_snapshot_file(&self.data, path);
        }
    }

    /// Ends the export, and deletes the snapshot's files that nothing else needs.
    pub async fn end(self) {
        self.group.0.replica.snapshots.release(self.data).await;
    }
}

impl<E: Env> ExportedFile<E> {
    /// Reads the next chunk, or returns `None` at the end of the file. If the file's hash is wrong, returns an error
    /// instead of the last chunk, so that no receiver mistakes the file for complete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let at = self.hasher.length();
        let mut piece = None;
        if at < self.expected.length {
            let length = READ_CHUNK_BYTES.min(self.expected.length - at);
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
