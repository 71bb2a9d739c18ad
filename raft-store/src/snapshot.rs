//! A group's snapshots. Each holds the rows at one log index, in a checksummed format, and lists the segment files that
//! belong to that state.
//!
//! A snapshot consists of a manifest and the files that it lists: segments, and row files, which each hold a key range
//! and are named after their hash. The last two snapshots are retained, and the log is purged only up to the older one,
//! so that a node can start from either. The older one is deleted early if that frees disk space (`spare.rs`). A file
//! is deleted when no retained snapshot and no running transfer needs it. A snapshot from a peer is staged
//! (`stage.rs`), verified by its hashes, and installed with one rename.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use unibus_machine::key::Key;
use unibus_proto::row::GroupRow;

use crate::env::{Disk, Env, create_dir_durable, write_whole};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::FileSum;
use crate::segment::{FileOwner, Horizon, SegmentEntry, Segments, segment_path, segments_dir};
use crate::tables::StateHash;
use crate::types::SnapshotMeta;
use crate::watched::{WatchReceiverOf, Watched};

mod files;
mod manifest;
mod open;
mod rows;
mod spare;
mod stage;
mod unchanged;

pub(crate) use files::ROWS_SUFFIX;
pub use manifest::{Manifest, RowsFile};
pub use open::Base;
pub use rows::{PAGE_ROWS, RowPages, RowSource};
pub(crate) use stage::{StagedFile, Staging};
pub(crate) use unchanged::UnchangedFiles;
pub use unibus_proto::stored::rows::RowPage;

use files::{listed_segment_ids, manifest_name};

/// Number of snapshots that are kept.
const RETAINED_SNAPSHOTS: usize = 2;

/// A handle to a snapshot on disk, which openraft passes around. The snapshot's files are not deleted while a clone of
/// the handle exists.
#[derive(Clone, Debug)]
pub struct SnapshotData(Arc<SnapshotFiles>);

/// The manifest of a snapshot, and the paths of its files.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    /// The manifest: the state that the snapshot covers, and its segments.
    pub manifest: Manifest,
    /// The row files with their paths, in key order.
    pub rows: Vec<(RowsFile, PathBuf)>,
    /// The segment files of the manifest with their paths.
    pub segments: Vec<(SegmentEntry, PathBuf)>,
    /// Path of the manifest file.
    pub path: PathBuf,
    /// The contents of the manifest file.
    pub encoded: Bytes,
}

impl std::ops::Deref for SnapshotData {
    type Target = SnapshotFiles;

    fn deref(&self) -> &SnapshotFiles {
        &self.0
    }
}

impl SnapshotData {
    fn of(files: SnapshotFiles) -> Self {
        Self(Arc::new(files))
    }

    /// Decodes the manifest `encoded` of a snapshot in a backup. `place` maps a file's length and hash to its path.
    pub(crate) fn of_backup(
        owner: FileOwner,
        encoded: Bytes,
        path: PathBuf,
        place: impl Fn(FileSum) -> PathBuf,
    ) -> Result<Self, Damage> {
        let damaged = |found| Damage::new(&path, 0, found, format!("a snapshot of {} of its cluster", owner.group));
        let (manifest, rows) = manifest::decode(owner, &encoded).map_err(damaged)?;
        let rows = rows.into_iter().map(|file| (file.clone(), place(file.sum))).collect();
        let segments = manifest.segments.iter();
        let segments =
            segments.map(|entry| (*entry, place(FileSum { length: entry.length, hash: entry.hash }))).collect();
        Ok(Self::of(SnapshotFiles { manifest, rows, segments, path, encoded }))
    }

    /// Returns the log id of the snapshot's last entry, and the membership at that entry.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.manifest.meta
    }

    /// Returns the index of the last log entry in the snapshot.
    pub fn index(&self) -> Option<u64> {
        self.manifest.index()
    }

    /// Returns the path and the expected length and hash of every file except the manifest. Segments come first,
    /// because a partly received segment is also useful for a later snapshot.
    pub fn files(&self) -> impl Iterator<Item = (&Path, FileSum)> {
        let segments = self.segments.iter().map(|(entry, path)| {
            let sum = FileSum { length: entry.length, hash: entry.hash };
            (path.as_path(), sum)
        });
        segments.chain(self.rows.iter().map(|(file, path)| (path.as_path(), file.sum)))
    }
}

/// The snapshots of one group.
pub struct Snapshots<E: Env> {
    env: E,
    owner: FileOwner,
    dir: PathBuf,
    segments_dir: PathBuf,
    /// The retained snapshots, oldest first.
    kept: Mutex<Vec<SnapshotData>>,
    /// Weak handles to all snapshots that may be in use: those that are retained, being sent, or being received.
    in_use: Mutex<Vec<Weak<SnapshotFiles>>>,
    /// Snapshots that are being backed up. They keep their files, but do not keep the log from being purged.
    exported: Mutex<Vec<Weak<SnapshotFiles>>>,
    /// Tells which segment files had been created before the newest snapshot. Only those files are deleted when no
    /// snapshot lists them, since newer files are still in use.
    horizon: Mutex<Horizon>,
    /// True if the newest snapshot was found damaged and has not been written again yet.
    is_damaged: AtomicBool,
    /// Held while snapshot files are created or removed.
    files_lock: tokio::sync::Mutex<()>,
    /// Held while a snapshot is received.
    receive_lock: tokio::sync::Mutex<()>,
    /// Counts the snapshots that leaders have offered. A new offer cancels the reception of an earlier one.
    offer_count: Watched<E, u64>,
}

impl<E: Env> Snapshots<E> {
    fn new(env: E, owner: FileOwner, dir: PathBuf, segments_dir: PathBuf, kept: Vec<SnapshotData>) -> Self {
        let (files_lock, receive_lock) = (tokio::sync::Mutex::new(()), tokio::sync::Mutex::new(()));
        let in_use = Mutex::new(kept.iter().map(|data| Arc::downgrade(&data.0)).collect());
        let horizon = Mutex::new(Horizon::of(listed_segment_ids(&kept)));
        let is_damaged = AtomicBool::new(false);
        let offer_count = Watched::new(0);
        let (kept, exported) = (Mutex::new(kept), Mutex::default());
        Self {
            env,
            owner,
            dir,
            segments_dir,
            kept,
            in_use,
            exported,
            horizon,
            is_damaged,
            files_lock,
            receive_lock,
            offer_count,
        }
    }

    /// Returns the newest retained snapshot, if there is one.
    pub fn current(&self) -> Option<SnapshotData> {
        self.kept().last().cloned()
    }

    /// The index of each kept snapshot, with the BLAKE3 hash of its manifest.
    pub(crate) fn manifests(&self) -> Vec<(u64, [u8; 32])> {
        let of = |data: &SnapshotData| (data.index().unwrap_or(0), blake3::hash(&data.encoded).into());
        self.kept().iter().map(of).collect()
    }

    /// Returns the index up to which the log may be purged. This is normally the last index of the older of the two
    /// retained snapshots. While an even older snapshot is being sent, it is that snapshot's last index, since the
    /// receiver needs the log from there.
    pub fn purge_bound(&self) -> Option<u64> {
        let older = {
            let kept = self.kept();
            kept.len().checked_sub(RETAINED_SNAPSHOTS).and_then(|older| kept[older].index())?
        };
        Some(self.snapshots_needing_log().iter().filter_map(SnapshotData::index).fold(older, u64::min))
    }

    /// Returns a handle that protects the snapshot's files from deletion during a backup. Pass it to
    /// [`release`](Self::release) afterwards. If it is merely dropped, the files stay until the next snapshot.
    pub(crate) fn export(&self, data: &SnapshotData) -> SnapshotData {
        let exported = SnapshotData::of(SnapshotFiles::clone(data));
        let mut all = self.exported.lock();
        all.retain(|data| data.strong_count() > 0);
        all.push(Arc::downgrade(&exported.0));
        exported
    }

    /// Returns the ids of the segment files that any retained snapshot or running transfer needs.
    pub fn listed_segments(&self) -> BTreeSet<u64> {
        listed_segment_ids(&self.snapshots_in_use())
    }

    /// Writes a snapshot of `rows`. The segments in its manifest must be durable already.
    pub async fn save(&self, manifest: Manifest, rows: &dyn RowSource) -> Result<SnapshotData, StoreError> {
        self.save_reusing_unchanged_files(manifest, rows, &mut UnchangedFiles::default()).await
    }

    /// Like `save`, but reuses the `unchanged` row files instead of writing them again. Afterwards `unchanged` lists
    /// the files of the new snapshot.
    pub(crate) async fn save_reusing_unchanged_files(
        &self,
        manifest: Manifest,
        rows: &dyn RowSource,
        unchanged: &mut UnchangedFiles,
    ) -> Result<SnapshotData, StoreError> {
        let _changing = self.files_lock.lock().await;
        if let Some(current) = self.current().filter(|current| current.index() > manifest.index()) {
            // It was installed while this call waited.
            return Ok(current);
        }
        match Box::pin(self.write(manifest, rows, unchanged)).await {
            Ok(data) => {
                self.retain_as_newest(data.clone(), read_horizon_from_rows(rows).await.unwrap_or_default()).await?;
                Ok(data)
            }
            Err(error) => {
                // The files that were written may take the space that is missing.
                files::remove_unlisted_snapshot_files(&self.env, &self.dir, &self.snapshots_in_use()).await.ok();
                if error.is_disk_full() {
                    self.delete_older_to_free_space().await;
                }
                Err(error)
            }
        }
    }

    async fn write(
        &self,
        manifest: Manifest,
        rows: &dyn RowSource,
        unchanged: &mut UnchangedFiles,
    ) -> Result<SnapshotData, StoreError> {
        let files = rows::write(&self.env, &self.dir, self.owner, rows, unchanged).await?;
        // The manifest must not exist before the files that it lists.
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))?;
        let encoded = manifest::encode(self.owner, &manifest, &files);
        let name = manifest_name(manifest.meta.last_log_id);
        let path = self.dir.join(&name);
        write_whole(self.env.disk(), &self.dir, &name, encoded.clone()).await.map_err(io_at("write", &path))?;
        Ok(installed_snapshot_handle((manifest, files, encoded), path, &self.dir, &self.segments_dir))
    }

    /// Starts or resumes receiving a snapshot from a peer. `encoded` is the snapshot's manifest. Completed files that
    /// already exist in `segments` are not transferred again. This does not cancel an earlier transfer;
    /// [`begin_receiving`](Self::begin_receiving) does.
    pub(crate) async fn stage(&self, encoded: Bytes, segments: &Segments<E>) -> Result<Staging<E>, StoreError> {
        let _changing = self.files_lock.lock().await;
        let own = |entry: &SegmentEntry| entry.sealed && segments.sealed(entry.id) == Some(*entry);
        let staging =
            Box::pin(Staging::begin(&self.env, &self.dir, &self.segments_dir, self.owner, encoded, own)).await?;
        self.register_snapshot_in_use(staging.data());
        Ok(staging)
    }

    /// Cancels any running download of a snapshot, and takes the lock that allows only one download at a time. Also
    /// returns a watcher that wakes when a leader offers another snapshot, even if the offer came while this call
    /// waited for the lock.
    pub(crate) async fn begin_receiving(&self) -> (WatchReceiverOf<E, u64>, tokio::sync::MutexGuard<'_, ()>) {
        self.offer_count.update(|offer_count| *offer_count += 1);
        let offer_count = self.offer_count.subscribe();
        (offer_count, self.receive_lock.lock().await)
    }

    /// Maps the path of a segment file in the staging directory, where a snapshot is received, to its final path. The
    /// file at the final path may be missing or incomplete.
    pub(crate) fn installed_segment_path(&self, staged: &Path) -> Option<PathBuf> {
        let id = crate::segment::segment_id(&staged.file_name()?.to_string_lossy())?;
        Some(segment_path(&self.segments_dir, id))
    }

    /// Installs a peer's snapshot as this group's newest, atomically with a single rename. Local segment files that the
    /// snapshot reuses must already be durable.
    pub(crate) async fn install(&self, data: &SnapshotData) -> Result<(SnapshotData, RowPages<E>), StoreError> {
        let _changing = self.files_lock.lock().await;
        if !stage::is_staged(&self.dir, data) {
            let none = |_: &SegmentEntry| false;
            let encoded = data.encoded.clone();
            let staging =
                Box::pin(Staging::begin(&self.env, &self.dir, &self.segments_dir, self.owner, encoded, none)).await?;
            Box::pin(staging.copy_from(data)).await?;
        }
        let path = Box::pin(stage::commit_staged_snapshot(
            &self.env,
            &data.encoded,
            &self.dir,
            &self.segments_dir,
            self.owner,
        ))
        .await?;
        let read = manifest::read(&self.env, &path, self.owner).await?;
        let installed = installed_snapshot_handle(read, path, &self.dir, &self.segments_dir);
        self.kept().clear();
        self.retain_as_newest(installed.clone(), Horizon::default()).await?;
        let rows = RowPages::new(self.env.clone(), self.owner, installed.rows.clone());
        Ok((installed, rows))
    }

    /// Makes `data` the newest retained snapshot, and deletes the files that are no longer needed. `horizon` says how
    /// many segment files the shard had created by that snapshot. Pass the default if that is unknown.
    async fn retain_as_newest(&self, data: SnapshotData, horizon: Horizon) -> Result<(), StoreError> {
        {
            let mut kept = self.kept();
            kept.retain(|other| other.path != data.path);
            kept.push(data.clone());
            let surplus = kept.len().saturating_sub(RETAINED_SNAPSHOTS);
            kept.drain(..surplus);
        }
        // Must come first, or `unpin_transferred_snapshots` would treat the snapshot as one that is only being sent.
        self.register_snapshot_in_use(&data);
        let horizon = self.horizon().join(horizon).join(Horizon::of(listed_segment_ids([&data])));
        *self.horizon.lock() = horizon;
        self.remove_unused_files(&data).await;
        // A snapshot that was being received may be out of date now.
        stage::discard_stale_staging(&self.env, &self.dir, self.owner, data.index()).await
    }

    /// Removes the files that no snapshot lists.
    async fn remove_unused_files(&self, newest: &SnapshotData) {
        let listed = self.snapshots_in_use();
        let rows = files::remove_unlisted_snapshot_files(&self.env, &self.dir, &listed).await;
        let needed = listed_segment_ids(listed.iter().chain([newest]));
        let segments = files::remove_unneeded_segments(&self.env, &self.segments_dir, self.horizon(), &needed).await;
        if let Err(error) = rows.and(segments) {
            // Files that stay only take space; the next snapshot tries again.
            tracing::warn!(group = %self.owner.group, %error, "cannot remove old snapshots");
        }
    }

    /// Drops the handle of a snapshot that was being transferred, and deletes the files that nothing needs any more.
    pub(crate) async fn release(&self, data: SnapshotData) {
        drop(data);
        if let (Ok(_changing), Some(newest)) = (self.files_lock.try_lock(), self.current()) {
            self.remove_unused_files(&newest).await;
        }
    }

    fn register_snapshot_in_use(&self, data: &SnapshotData) {
        let mut in_use = self.in_use.lock();
        in_use.retain(|data| data.strong_count() > 0);
        in_use.push(Arc::downgrade(&data.0));
    }

    /// All snapshots whose files are in use.
    fn snapshots_in_use(&self) -> Vec<SnapshotData> {
        let exported = self.exported.lock();
        let exported = exported.iter().filter_map(Weak::upgrade).map(SnapshotData);
        self.snapshots_needing_log().into_iter().chain(exported).collect()
    }

    /// Returns the snapshots that need the log after them: those that are retained, being sent, or being received.
    fn snapshots_needing_log(&self) -> Vec<SnapshotData> {
        let in_use = self.in_use.lock();
        in_use.iter().filter_map(Weak::upgrade).map(SnapshotData).collect()
    }

    fn horizon(&self) -> Horizon {
        *self.horizon.lock()
    }

    fn kept(&self) -> MutexGuard<'_, Vec<SnapshotData>> {
        self.kept.lock()
    }
}

/// Copies the snapshot `from` into the directory of a group that is not open, and makes it the group's newest. Verifies
/// every byte.
pub(crate) async fn import<E: Env>(
    env: &E,
    group_dir: &Path,
    owner: FileOwner,
    from: &SnapshotData,
) -> Result<(), StoreError> {
    let (dir, segments_dir) = (snapshots_dir(group_dir), segments_dir(group_dir));
    create_dir_durable(env.disk(), &dir).await.map_err(io_at("create", &dir))?;
    create_dir_durable(env.disk(), &segments_dir).await.map_err(io_at("create", &segments_dir))?;
    let none = |_: &SegmentEntry| false;
    let staging = Box::pin(Staging::begin(env, &dir, &segments_dir, owner, from.encoded.clone(), none)).await?;
    Box::pin(staging.copy_from(from)).await?;
    Box::pin(stage::commit_staged_snapshot(env, &from.encoded, &dir, &segments_dir, owner)).await.map(drop)
}

/// Reads from a snapshot's rows how many segment files the shard had created, by appending or by compaction. The
/// snapshot's manifest cannot tell this, because it omits files that were dropped.
async fn read_horizon_from_rows(rows: &dyn RowSource) -> Result<Horizon, StoreError> {
    let first = rows.scan(None, 1).await?.pop();
    let group = first.filter(|(key, _)| key[..] == Key::Group.encode()[..]);
    let group = group.and_then(|(_, row)| GroupRow::decode(row).ok()).unwrap_or_default();
    Ok(Horizon { segments: group.segment, rewrites: group.rewrites })
}

/// The directory of a group's snapshots.
pub(crate) fn snapshots_dir(group_dir: &Path) -> PathBuf {
    group_dir.join("snapshots")
}

/// Returns the path of the newest snapshot manifest in `dir`, without checking it for damage.
pub(crate) async fn newest_manifest_path<E: Env>(env: &E, dir: &Path) -> Option<PathBuf> {
    files::manifests(env, dir).await.ok()?.pop().map(|name| dir.join(name))
}

/// Returns the name of the row file with this hash.
pub(crate) fn row_file_name(hash: &[u8; 32]) -> String {
    let hex = hash.iter().map(|byte| format!("{byte:02x}"));
    hex.chain([ROWS_SUFFIX.to_owned()]).collect()
}

/// Creates the handle of an installed snapshot, whose row files are in `dir` and whose segments are in `segments_dir`.
fn installed_snapshot_handle(
    (manifest, rows, encoded): (Manifest, Vec<RowsFile>, Bytes),
    path: PathBuf,
    dir: &Path,
    segments_dir: &Path,
) -> SnapshotData {
    let rows = rows.into_iter().map(|file| (file.clone(), dir.join(file.name()))).collect();
    let segments = manifest.segments.iter().map(|entry| (*entry, segment_path(segments_dir, entry.id))).collect();
    SnapshotData::of(SnapshotFiles { manifest, rows, segments, path, encoded })
}

/// Reads all rows once, and verifies that they are complete and match the state hash.
async fn verify_rows<E: Env>(env: &E, owner: FileOwner, data: &SnapshotData) -> Result<(), StoreError> {
    let mut pages = RowPages::new(env.clone(), owner, data.rows.clone());
    let mut sum = StateHash::default();
    while let Some(page) = pages.next().await? {
        page.iter().for_each(|(key, value)| sum.add_row(key, value));
    }
    if sum == data.manifest.state_hash {
        return Ok(());
    }
    Err(Damage::new(&data.path, 0, "rows that do not add up to the state hash", "the rows that were written").into())
}

#[cfg(test)]
mod tests;
