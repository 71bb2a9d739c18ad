//! Frees disk space that only old snapshots keep in use, when no new entries arrive to trigger further snapshots.
//!
//! Retention drops a segment from the state at once. Its file stays while a retained snapshot lists it, and until a
//! snapshot is newer than the drop, since a start from an older snapshot would need the file. In a busy group, the next
//! two snapshots free it. An idle group gets no second snapshot, since that would equal the first. Instead, the older
//! snapshot is deleted once the newer one has been read back and found valid. The node can then still start from the
//! newer snapshot, or from the tables, which are at least as new.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;

use super::{RETAINED_SNAPSHOTS, SnapshotData, Snapshots, files, listed_segment_ids, manifest, stage, verify_rows};
use crate::env::{Disk, Env};
use crate::error::{StoreError, io_at};
use crate::segment::Segments;

impl<E: Env> Snapshots<E> {
    /// Returns the total size in bytes of the segment files that the shard no longer needs but cannot delete yet.
    /// Either a snapshot still lists such a file, or no snapshot has been built since the file became unneeded.
    pub(crate) fn reclaimable_bytes(&self, segments: &Segments<E>) -> u64 {
        let newest = self.current().and_then(|newest| newest.index());
        let mut spare = BTreeMap::new();
        // A snapshot that is being received may list segments that this node does not have yet.
        for data in self.snapshots_needing_log().iter().filter(|data| data.index() <= newest) {
            let dropped = data.manifest.segments.iter().filter(|entry| !segments.lists(entry.id));
            spare.extend(dropped.map(|entry| (entry.id, entry.length)));
        }
        spare.values().sum::<u64>() + segments.dropped_bytes(self.horizon())
    }

    /// Deletes the files that only snapshots older than `newest` need. Call it when nothing was applied since `newest`.
    /// If `newest` is damaged, deletes nothing and returns false, and the caller must write it again.
    pub(crate) async fn delete_older_files(&self, newest: &SnapshotData) -> Result<bool, StoreError> {
        let _changing = self.files_lock.lock().await;
        if self.current().is_none_or(|current| current.path != newest.path) {
            return Ok(true);
        }
        if self.is_damaged.swap(false, Ordering::Relaxed) {
            return Ok(false);
        }
        let needed = listed_segment_ids([newest]);
        if self.older_snapshot().is_some_and(|older| !listed_segment_ids([&older]).is_subset(&needed)) {
            return self.delete_older_if_newest_valid().await;
        }
        // A snapshot that was being sent may have kept files until now.
        self.remove_unused_files(newest).await;
        Ok(true)
    }

    /// Records that a row file is damaged, so that the snapshot is written again even if nothing was applied. Returns
    /// false if the newest snapshot does not list the file, which may then have been deleted on purpose.
    pub(crate) fn mark_row_file_damaged(&self, path: &Path) -> bool {
        let is_listed = self.current().is_some_and(|newest| newest.rows.iter().any(|(_, listed)| listed == path));
        self.is_damaged.fetch_or(is_listed, Ordering::Relaxed);
        is_listed
    }

    /// Deletes the older of the two retained snapshots if it ends before the log index `index`, along with unneeded
    /// files. The newest snapshot must include `index`. If the newest is damaged, deletes nothing and returns false,
    /// and the caller must build that snapshot again.
    pub(crate) async fn delete_snapshot_before(&self, index: u64) -> Result<bool, StoreError> {
        let _changing = self.files_lock.lock().await;
        if self.older_snapshot().is_some_and(|older| older.index() < Some(index)) {
            let is_valid = self.delete_older_if_newest_valid().await?;
            self.is_damaged.store(!is_valid, Ordering::Relaxed);
            return Ok(is_valid);
        }
        if let Some(newest) = self.current() {
            self.remove_unused_files(&newest).await;
        }
        Ok(true)
    }

    /// Returns whether a snapshot that is retained or being sent ends before `index`, and so still needs that log
    /// entry.
    pub(crate) fn needs_log_entry(&self, index: u64) -> bool {
        self.snapshots_needing_log().iter().any(|data| data.index() < Some(index))
    }

    /// Returns the ids of the segment files that are still on disk but were dropped or replaced before the newest
    /// snapshot. Also syncs the directory, so that deleted files cannot reappear after a power cut.
    pub(crate) async fn obsolete_segments(&self) -> Result<BTreeSet<u64>, StoreError> {
        let _changing = self.files_lock.lock().await;
        let current = listed_segment_ids(&self.current());
        let mut found = files::segment_ids_in_dir(&self.env, &self.segments_dir).await?;
        self.env.disk().sync_dir(&self.segments_dir).await.map_err(io_at("sync", &self.segments_dir))?;
        found.retain(|id| self.horizon().covers(*id) && !current.contains(id));
        Ok(found)
    }

    /// Returns whether the disk still has row files that belong only to snapshots older than the log index `index`, or
    /// to no snapshot. Also syncs the directory, so that deleted files cannot reappear after a power cut.
    pub(crate) async fn has_row_files_before(&self, index: u64) -> Result<bool, StoreError> {
        let _changing = self.files_lock.lock().await;
        let names = self.env.disk().list(&self.dir).await.map_err(io_at("list", &self.dir))?;
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))?;
        let listed = self.snapshots_in_use();
        let newer = listed.iter().filter(|data| data.index() >= Some(index));
        let needed: BTreeSet<_> = newer.flat_map(|data| &data.rows).map(|(file, _)| file.name()).collect();
        Ok(names.iter().any(|name| name.ends_with(files::ROWS_SUFFIX) && !needed.contains(name)))
    }

    /// Deletes the older retained snapshot because the disk has no space for a new one. The log still reaches back far
    /// enough for the newer one. The caller must hold the lock on snapshot files.
    pub(super) async fn delete_older_to_free_space(&self) {
        if let Err(error) = self.delete_older_if_newest_valid().await {
            tracing::warn!(group = %self.owner.group, %error, "cannot remove the older snapshot");
        }
    }

    /// Stops protecting the files of snapshots that are only being sent or backed up. A transfer that needs a deleted
    /// file fails. The next transfer sends a newer snapshot, and reuses what the receiver already has.
    pub(crate) fn unpin_transferred_snapshots(&self) {
        let mut in_use = self.in_use.lock();
        let kept: Vec<_> = self.kept().iter().map(|data| data.path.clone()).collect();
        in_use.retain(|data| {
            let data = data.upgrade().map(SnapshotData);
            data.is_some_and(|data| kept.contains(&data.path) || stage::is_staged(&self.dir, &data))
        });
        drop(in_use);
        self.exported.lock().clear();
    }

    /// Verifies the newest snapshot, and deletes the older one if it is valid. Returns false if the newest is damaged.
    async fn delete_older_if_newest_valid(&self) -> Result<bool, StoreError> {
        let Some((older, newest)) = self.older_snapshot().zip(self.current()) else { return Ok(true) };
        match self.verify_on_disk(&newest).await {
            Ok(()) => {}
            Err(StoreError::Damaged(error)) => {
                tracing::error!(group = %self.owner.group, error = %error.finding(), "the newest snapshot is damaged; the older one is kept");
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        tracing::debug!(group = %self.owner.group, index = ?older.index(), "removed the older snapshot early to free its files");
        self.kept().retain(|data| data.path != older.path);
        // Its files stay while a clone exists.
        drop(older);
        self.remove_unused_files(&newest).await;
        Ok(true)
    }

    /// Returns the older of the two retained snapshots, or `None` if there are fewer than two.
    fn older_snapshot(&self) -> Option<SnapshotData> {
        let kept = self.kept();
        kept.len().checked_sub(RETAINED_SNAPSHOTS).map(|older| kept[older].clone())
    }

    async fn verify_on_disk(&self, data: &SnapshotData) -> Result<(), StoreError> {
        manifest::read(&self.env, &data.path, self.owner).await?;
        verify_rows(&self.env, self.owner, data).await
    }
}
