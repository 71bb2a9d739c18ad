//! Disk space that only snapshots keep in use, and how it is freed when no further entries lead to new
//! snapshots.
//!
//! Retention drops a segment from the state at once, but its file stays while one of the two kept snapshots
//! lists it, and until a snapshot is newer than the drop: a start from an older one would need the file. In a busy group, the next two snapshots free it. Without new entries there is no second one,
//! since it would equal the first. Instead, the older snapshot is deleted after the newer one was read back
//! and found valid. The node can then still start from the newer one, and from the tables, which are at least
//! as new.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;

use super::{KEPT, SnapshotData, Snapshots, files, manifest, segments_of, stage, verify_rows};
use crate::env::{Disk, Env};
use crate::error::{StoreError, io_at};
use crate::segment::Segments;

impl<E: Env> Snapshots<E> {
    /// Bytes of segment files that `segments` has dropped but that a snapshot still lists, or that no snapshot is
    /// newer than.
    pub(crate) fn spare_bytes(&self, segments: &Segments<E>) -> u64 {
        let newest = self.current().and_then(|newest| newest.index());
        let mut spare = BTreeMap::new();
        // A snapshot that is being received may list segments that this node does not have yet.
        for data in self.followed().iter().filter(|data| data.index() <= newest) {
            let dropped = data.manifest.segments.iter().filter(|entry| !segments.lists(entry.id));
            spare.extend(dropped.map(|entry| (entry.id, entry.length)));
        }
        spare.values().sum::<u64>() + segments.dropped_bytes(self.horizon())
    }

    /// Removes files that only older snapshots than `newest` list, when nothing was applied since that one.
    /// Returns false if `newest` is damaged: it must be written again, and nothing is removed.
    pub(crate) async fn shed(&self, newest: &SnapshotData) -> Result<bool, StoreError> {
        let _changing = self.changing.lock().await;
        if self.current().is_none_or(|current| current.path != newest.path) {
            return Ok(true);
        }
        if self.is_damaged.swap(false, Ordering::Relaxed) {
            return Ok(false);
        }
        let needed = segments_of([newest]);
        if self.older().is_some_and(|older| !segments_of([&older]).is_subset(&needed)) {
            return self.retire_older().await;
        }
        // A snapshot that was being sent may have kept files until now.
        self.sweep(newest).await;
        Ok(true)
    }

    /// Notes that a file of rows is damaged, so that the next snapshot is written even if nothing was applied.
    /// Returns false if the newest snapshot does not list the file, which may then have been removed on purpose.
    pub(crate) fn suspect_rows(&self, path: &Path) -> bool {
        let is_listed = self.current().is_some_and(|newest| newest.rows.iter().any(|(_, listed)| listed == path));
        self.is_damaged.fetch_or(is_listed, Ordering::Relaxed);
        is_listed
    }

    /// Deletes the older snapshot if it ends before `index`, which the newest one must reach, and removes the files that
    /// nothing lists. Returns false if the newest one is damaged: it must be built again, and nothing is removed.
    pub(crate) async fn forget_before(&self, index: u64) -> Result<bool, StoreError> {
        let _changing = self.changing.lock().await;
        if self.older().is_some_and(|older| older.index() < Some(index)) {
            let is_valid = self.retire_older().await?;
            self.is_damaged.store(!is_valid, Ordering::Relaxed);
            return Ok(is_valid);
        }
        if let Some(newest) = self.current() {
            self.sweep(&newest).await;
        }
        Ok(true)
    }

    /// True if a snapshot that is kept or being sent needs the log at `index`.
    pub(crate) fn needs_log(&self, index: u64) -> bool {
        self.followed().iter().any(|data| data.index() < Some(index))
    }

    /// The segment files on disk that were dropped or replaced before the newest snapshot. Files that it does not name
    /// stay removed after a power cut.
    pub(crate) async fn obsolete_segments(&self) -> Result<BTreeSet<u64>, StoreError> {
        let _changing = self.changing.lock().await;
        let current = segments_of(&self.current());
        let mut found = files::segments_in(&self.env, &self.segments_dir).await?;
        self.env.disk().sync_dir(&self.segments_dir).await.map_err(io_at("sync", &self.segments_dir))?;
        found.retain(|id| self.horizon().covers(*id) && !current.contains(id));
        Ok(found)
    }

    /// True if the directory has files of rows that no snapshot from `index` on lists. If it has none, they stay removed
    /// after a power cut.
    pub(crate) async fn has_rows_before(&self, index: u64) -> Result<bool, StoreError> {
        let _changing = self.changing.lock().await;
        let names = self.env.disk().list(&self.dir).await.map_err(io_at("list", &self.dir))?;
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))?;
        let listed = self.listed();
        let newer = listed.iter().filter(|data| data.index() >= Some(index));
        let needed: BTreeSet<_> = newer.flat_map(|data| &data.rows).map(|(file, _)| file.name()).collect();
        Ok(names.iter().any(|name| name.ends_with(files::ROWS_SUFFIX) && !needed.contains(name)))
    }

    /// Deletes the older snapshot when there is no space to write another one. The log still begins after the
    /// older one and continues from the newer one. The caller must hold the lock on changes.
    pub(super) async fn make_space(&self) {
        if let Err(error) = self.retire_older().await {
            tracing::warn!(group = %self.owner.group, %error, "cannot remove the older snapshot");
        }
    }

    /// Stops keeping the files of snapshots that are only being sent or backed up. A transfer that needs one of
    /// them fails, and the next one continues with what the receiver has, for a newer snapshot.
    pub(crate) fn forget_sent(&self) {
        let mut known = self.known.lock();
        let kept: Vec<_> = self.kept().iter().map(|data| data.path.clone()).collect();
        known.retain(|data| {
            let data = data.upgrade().map(SnapshotData);
            data.is_some_and(|data| kept.contains(&data.path) || stage::is_staged(&self.dir, &data))
        });
        drop(known);
        self.exported.lock().clear();
    }

    /// Deletes the older snapshot if the newest is valid. Returns whether it is.
    async fn retire_older(&self) -> Result<bool, StoreError> {
        let Some((older, newest)) = self.older().zip(self.current()) else { return Ok(true) };
        match self.read_back(&newest).await {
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
        self.sweep(&newest).await;
        Ok(true)
    }

    /// The older of two kept snapshots.
    fn older(&self) -> Option<SnapshotData> {
        let kept = self.kept();
        kept.len().checked_sub(KEPT).map(|older| kept[older].clone())
    }

    async fn read_back(&self, data: &SnapshotData) -> Result<(), StoreError> {
        manifest::read(&self.env, &data.path, self.owner).await?;
        verify_rows(&self.env, self.owner, data).await
    }
}
