//! Collects and installs a snapshot from another node.
//!
//! The files are collected in the directory `staging`, next to the offered `manifest`. Each has its final name, with
//! `.part` appended until it is complete. They survive a broken connection and a restart: bytes that match the next
//! offer from any node are kept, and others are removed. Once all files are verified and synced, `manifest` is renamed
//! to `commit`, which installs the snapshot. The files are then moved to their final places, and after a crash the next
//! start finishes that move.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::files::manifest_name;
use super::manifest::{self, Manifest};
use super::{SnapshotData, SnapshotFiles, verify_rows};
use crate::env::{Disk, DiskFile, Env, OpenMode, create_dir_durable, write_whole};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::{self, FileHasher, FileSum, open_whole};
use crate::segment::{FileOwner, SegmentEntry, segment_path};

const STAGING_DIR: &str = "staging";
const STAGED_MANIFEST_FILE: &str = "manifest";
const COMMITTED_MANIFEST_FILE: &str = "commit";
const PARTIAL_FILE_SUFFIX: &str = ".part";
/// Bytes per read while a file is copied.
const READ_CHUNK_BYTES: u64 = 1 << 20;

/// A snapshot whose files are being collected in the staging directory.
pub(crate) struct Staging<E: Env> {
    env: E,
    dir: PathBuf,
    owner: FileOwner,
    data: SnapshotData,
}

/// A file that is being received.
pub(crate) struct StagedFile<E: Env> {
    env: E,
    file: <E::Disk as Disk>::File,
    path: PathBuf,
    part: PathBuf,
    expected: FileSum,
    hasher: FileHasher,
}

pub(super) fn staging_dir(snapshots: &Path) -> PathBuf {
    snapshots.join(STAGING_DIR)
}

pub(super) fn is_staged(snapshots: &Path, data: &SnapshotData) -> bool {
    data.path == staging_dir(snapshots).join(STAGED_MANIFEST_FILE)
}

impl<E: Env> Staging<E> {
    /// Starts collecting the snapshot with the manifest `encoded`, and reuses files that already exist. `own` tells
    /// whether this node already has a segment file in its final place.
    pub async fn begin(
        env: &E,
        snapshots: &Path,
        segments_dir: &Path,
        owner: FileOwner,
        encoded: Bytes,
        own: impl Fn(&SegmentEntry) -> bool,
    ) -> Result<Self, StoreError> {
        let dir = staging_dir(snapshots);
        let path = dir.join(STAGED_MANIFEST_FILE);
        let damaged = |found| Damage::new(&path, 0, found, "the manifest of a snapshot of this group");
        let (manifest, rows) = manifest::decode(owner, &encoded).map_err(damaged)?;
        create_dir_durable(env.disk(), &dir).await.map_err(io_at("create", &dir))?;
        let mut placed = vec![];
        for file in rows {
            // The file belongs to a snapshot of this node, or was moved here by an interrupted install.
            let here = snapshots.join(file.name());
            let exists = env.disk().exists(&here).await.map_err(io_at("look for", &here))?;
            let whole = exists && hash_file_prefix(env, &here, file.sum.length).await? == Some(file.sum);
            let there = dir.join(file.name());
            placed.push((file, if whole { here } else { there }));
        }
        let segment = |entry: &SegmentEntry| {
            let own = own(entry).then(|| segment_path(segments_dir, entry.id));
            (*entry, own.unwrap_or_else(|| segment_path(&dir, entry.id)))
        };
        let segments = manifest.segments.iter().map(segment).collect();
        let data = SnapshotData::of(SnapshotFiles { manifest, rows: placed, encoded, path, segments });
        let staging = Self { env: env.clone(), dir, owner, data };
        staging.remove_unlisted_files().await?;
        let SnapshotFiles { encoded, path, .. } = &**staging.data();
        write_whole(env.disk(), &staging.dir, STAGED_MANIFEST_FILE, encoded.clone())
            .await
            .map_err(io_at("write", path))?;
        Ok(staging)
    }

    /// The snapshot that is being collected. Its files are not removed while a clone exists.
    pub fn data(&self) -> &SnapshotData {
        &self.data
    }

    /// Removes files that do not belong to this snapshot.
    async fn remove_unlisted_files(&self) -> Result<(), StoreError> {
        let names = self.env.disk().list(&self.dir).await.map_err(io_at("list", &self.dir))?;
        for path in names.into_iter().map(|name| self.dir.join(name)) {
            let whole = path.to_string_lossy().strip_suffix(PARTIAL_FILE_SUFFIX).map_or(path.clone(), PathBuf::from);
            if !self.data.files().any(|(of, _)| *of == whole) {
                self.env.disk().remove_file(&path).await.map_err(io_at("remove", &path))?;
            }
        }
        Ok(())
    }

    /// Returns the number of bytes that must still be written to complete the snapshot.
    pub async fn missing_bytes(&self) -> Result<u64, StoreError> {
        let mut missing = 0;
        for (path, expected) in self.data.files().filter(|(path, _)| path.parent() == Some(&self.dir)) {
            // Wrong bytes in existing files are overwritten.
            let there = self.length(path).await?.max(self.length(&partial_path(path)).await?);
            missing += expected.length.saturating_sub(there);
        }
        Ok(missing)
    }

    /// Length of a file; 0 if it does not exist.
    async fn length(&self, path: &Path) -> Result<u64, StoreError> {
        if !self.env.disk().exists(path).await.map_err(io_at("look for", path))? {
            return Ok(0);
        }
        let file = self.env.disk().open(path, OpenMode::Read).await.map_err(io_at("open", path))?;
        file.len().await.map_err(io_at("measure", path))
    }

    /// Returns whether the file needs no transfer, because this node already has it or an earlier transfer has
    /// completed it.
    pub async fn has_complete_file(&self, path: &Path, expected: FileSum) -> Result<bool, StoreError> {
        if path.parent() != Some(&self.dir) {
            return Ok(true);
        }
        if !self.env.disk().exists(path).await.map_err(io_at("look for", path))? {
            return Ok(false);
        }
        if hash_file_prefix(&self.env, path, expected.length).await? == Some(expected) {
            return Ok(true);
        }
        // The file is from an earlier offer, and the segment has grown since. Its beginning may still be
        // right.
        let part = partial_path(path);
        self.env.disk().rename(path, &part).await.map_err(io_at("rename", path))?;
        Ok(false)
    }

    /// Opens a file to start or resume receiving it, and hashes the bytes received so far. If there are none, starts
    /// with a copy of the local file `seed`.
    pub async fn file(&self, path: &Path, expected: FileSum, seed: Option<&Path>) -> Result<StagedFile<E>, StoreError> {
        let (env, part) = (self.env.clone(), partial_path(path));
        let file = env.disk().open(&part, OpenMode::Create).await.map_err(io_at("create", &part))?;
        let mut file = StagedFile { env, file, path: path.into(), part, expected, hasher: FileHasher::default() };
        file.hash_existing_bytes().await?;
        if let Some(seed) = seed.filter(|_| file.hasher.length() == 0) {
            file.copy(seed, true).await?;
        }
        Ok(file)
    }

    /// Verifies the rows against the manifest's state hash, and syncs the staging directory. All files must be
    /// complete.
    pub async fn complete(&self) -> Result<SnapshotData, StoreError> {
        verify_rows(&self.env, self.owner, &self.data).await?;
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))?;
        Ok(self.data.clone())
    }

    /// Installs the collected snapshot as the newest one of a group that is not open.
    pub async fn adopt(self, snapshots: &Path, segments_dir: &Path) -> Result<(), StoreError> {
        let data = Box::pin(self.complete()).await?;
        commit_staged_snapshot(&self.env, &data.encoded, snapshots, segments_dir, self.owner).await.map(drop)
    }

    /// Collects the files by copying them from `from`, the same snapshot elsewhere on this machine.
    pub(super) async fn copy_from(&self, from: &SnapshotData) -> Result<SnapshotData, StoreError> {
        let sources: Vec<_> = from.files().map(|(path, _)| path.to_path_buf()).collect();
        for ((path, expected), source) in self.data.files().zip(sources) {
            if !self.has_complete_file(path, expected).await? {
                let mut file = self.file(path, expected, None).await?;
                // It is unknown which bytes from before a crash are right.
                file.cut(0).expect("the beginning is the end of no block");
                file.copy(&source, false).await?;
                file.finish().await?;
            }
        }
        self.complete().await
    }
}

fn partial_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(PARTIAL_FILE_SUFFIX);
    name.into()
}

impl<E: Env> StagedFile<E> {
    /// Hashes the bytes that were received before a restart.
    async fn hash_existing_bytes(&mut self) -> Result<(), StoreError> {
        let length = self.file.len().await.map_err(io_at("measure", &self.part))?.min(self.expected.length);
        file_hash::read(&mut self.hasher, &self.file, length).await.map_err(io_at("read", &self.part))
    }

    async fn copy(&mut self, from: &Path, short: bool) -> Result<(), StoreError> {
        let source = match short {
            false => open_whole(&self.env, from, self.expected.length).await?,
            true if !self.env.disk().exists(from).await.map_err(io_at("look for", from))? => return Ok(()),
            true => self.env.disk().open(from, OpenMode::Read).await.map_err(io_at("open", from))?,
        };
        let length = source.len().await.map_err(io_at("measure", from))?.min(self.expected.length);
        while self.hasher.length() < length {
            let (at, piece) = (self.hasher.length(), READ_CHUNK_BYTES.min(length - self.hasher.length()));
            let bytes = source.read_at(at, piece as usize).await.map_err(io_at("read", from))?;
            self.write(bytes).await?;
        }
        Ok(())
    }

    /// Returns the hashes of the complete blocks received so far. The sender compares them to find where to resume.
    pub fn blocks(&self) -> Vec<[u8; 32]> {
        self.hasher.whole_blocks().to_vec()
    }

    /// Discards the bytes from the offset `length` on, which must be a multiple of the block size.
    pub fn cut(&mut self, length: u64) -> Result<(), String> {
        self.hasher.cut(length)
    }

    /// Returns the number of bytes received so far.
    pub fn length(&self) -> u64 {
        self.hasher.length()
    }

    /// True if the file is complete and matches its hash.
    pub fn is_complete_and_valid(&self) -> bool {
        self.has_expected_length() && self.hasher.sum() == self.expected
    }

    /// Returns whether the file has its expected length. The hash is not checked.
    pub fn has_expected_length(&self) -> bool {
        self.length() == self.expected.length
    }

    /// Appends received bytes to the file. Fails if the file would exceed its expected length.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), StoreError> {
        let (at, length) = (self.hasher.length(), bytes.len() as u64);
        if at + length > self.expected.length {
            let found = format!("{} bytes", at + length);
            return Err(Damage::new(&self.part, at, found, format!("{} bytes", self.expected.length)).into());
        }
        self.hasher.update(&bytes);
        self.file.write_at(at, vec![bytes]).await.map_err(io_at("write", &self.part))?;
        // Only a hint, so that the sync at the end finds less to do.
        self.file.writeback(at, length).await.ok();
        Ok(())
    }

    /// Verifies the file, and makes it durable under its final name.
    pub async fn finish(self) -> Result<(), StoreError> {
        if self.hasher.sum() != self.expected {
            self.env.disk().remove_file(&self.part).await.map_err(io_at("remove", &self.part))?;
            return Err(Damage::new(&self.path, 0, "content with a different hash", "the hash in the manifest").into());
        }
        self.file.set_len(self.expected.length).await.map_err(io_at("cut", &self.part))?;
        self.file.sync_data().await.map_err(io_at("sync", &self.part))?;
        self.env.disk().rename(&self.part, &self.path).await.map_err(io_at("rename", &self.path))
    }
}

/// The length and hash of the first `length` bytes of a file; `None` if it is shorter.
async fn hash_file_prefix<E: Env>(env: &E, path: &Path, length: u64) -> Result<Option<FileSum>, StoreError> {
    let file = env.disk().open(path, OpenMode::Read).await.map_err(io_at("open", path))?;
    if file.len().await.map_err(io_at("measure", path))? < length {
        return Ok(None);
    }
    let mut hasher = FileHasher::default();
    file_hash::read(&mut hasher, &file, length).await.map_err(io_at("read", path))?;
    Ok(Some(hasher.sum()))
}

/// Installs a completely received snapshot with one rename, and moves its files from the staging directory to their
/// final places. Returns the path of the manifest.
pub(super) async fn commit_staged_snapshot<E: Env>(
    env: &E,
    encoded: &Bytes,
    snapshots: &Path,
    segments_dir: &Path,
    owner: FileOwner,
) -> Result<PathBuf, StoreError> {
    let staged = staging_dir(snapshots);
    let decided = staged.join(COMMITTED_MANIFEST_FILE);
    let (_, _, found) = manifest::read(env, &staged.join(STAGED_MANIFEST_FILE), owner).await?;
    if found != encoded {
        return Err(Damage::new(&staged, 0, "another snapshot", "the snapshot that is being installed").into());
    }
    env.disk().rename(&staged.join(STAGED_MANIFEST_FILE), &decided).await.map_err(io_at("rename", &decided))?;
    env.disk().sync_dir(&staged).await.map_err(io_at("sync", &staged))?;
    move_staged_files(env, snapshots, segments_dir, owner).await
}

async fn move_staged_files<E: Env>(
    env: &E,
    snapshots: &Path,
    segments_dir: &Path,
    owner: FileOwner,
) -> Result<PathBuf, StoreError> {
    let staged = staging_dir(snapshots);
    let decided = staged.join(COMMITTED_MANIFEST_FILE);
    let (manifest, rows, _) = manifest::read(env, &decided, owner).await?;
    let rows = rows.iter().map(|file| (staged.join(file.name()), snapshots.join(file.name())));
    let segments = manifest.segments.iter();
    let segments = segments.map(|entry| (segment_path(&staged, entry.id), segment_path(segments_dir, entry.id)));
    for (from, to) in rows.chain(segments) {
        if env.disk().exists(&from).await.map_err(io_at("look for", &from))? {
            env.disk().rename(&from, &to).await.map_err(io_at("rename", &to))?;
        }
    }
    env.disk().sync_dir(segments_dir).await.map_err(io_at("sync", segments_dir))?;
    env.disk().sync_dir(snapshots).await.map_err(io_at("sync", snapshots))?;
    let path = snapshots.join(manifest_name(manifest.meta.last_log_id));
    env.disk().rename(&decided, &path).await.map_err(io_at("rename", &path))?;
    env.disk().sync_dir(snapshots).await.map_err(io_at("sync", snapshots))?;
    env.disk().remove_dir_all(&staged).await.map_err(io_at("remove", &staged))?;
    Ok(path)
}

/// Finishes installing a snapshot that was committed before a crash. An uncommitted snapshot is kept for resuming if
/// its manifest is readable, and removed otherwise.
pub(super) async fn resume_staged_install<E: Env>(
    env: &E,
    snapshots: &Path,
    segments_dir: &Path,
    owner: FileOwner,
) -> Result<(), StoreError> {
    let staged = staging_dir(snapshots);
    let decided = staged.join(COMMITTED_MANIFEST_FILE);
    if env.disk().exists(&decided).await.map_err(io_at("look for", &decided))? {
        return move_staged_files(env, snapshots, segments_dir, owner).await.map(drop);
    }
    if read_staged_manifest(env, snapshots, owner).await?.is_none() {
        env.disk().remove_dir_all(&staged).await.map_err(io_at("remove", &staged))?;
    }
    Ok(())
}

/// The manifest of the snapshot that is being collected; `None` if there is none or it is damaged.
async fn read_staged_manifest<E: Env>(
    env: &E,
    snapshots: &Path,
    owner: FileOwner,
) -> Result<Option<Manifest>, StoreError> {
    let path = staging_dir(snapshots).join(STAGED_MANIFEST_FILE);
    if !env.disk().exists(&path).await.map_err(io_at("look for", &path))? {
        return Ok(None);
    }
    match manifest::read(env, &path, owner).await {
        Ok((manifest, ..)) => Ok(Some(manifest)),
        Err(StoreError::Damaged(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Removes the staged snapshot if it is not newer than `index`.
pub(super) async fn discard_stale_staging<E: Env>(
    env: &E,
    snapshots: &Path,
    owner: FileOwner,
    index: Option<u64>,
) -> Result<(), StoreError> {
    let staged = staging_dir(snapshots);
    if read_staged_manifest(env, snapshots, owner).await?.is_some_and(|manifest| manifest.index() <= index) {
        env.disk().remove_dir_all(&staged).await.map_err(io_at("remove", &staged))?;
    }
    Ok(())
}
