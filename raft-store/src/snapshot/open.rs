//! Chooses the base from which a group starts: the saved state, either its tables or a snapshot, on which the log is
//! replayed.

use std::collections::BTreeSet;
use std::path::Path;

use super::manifest::{self, Manifest};
use super::rows::RowPages;
use super::{
    SnapshotData, Snapshots, files, installed_snapshot_handle, listed_segment_ids, snapshots_dir, stage, verify_rows,
};
use crate::env::{Disk, Env, create_dir_durable};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::open_whole;
use crate::repair::Repair;
use crate::segment::{FileOwner, SegmentEntry, Segments, segment_path, segments_dir};

/// Maximum number of consecutive snapshots that are fetched from peers while the same file stays missing.
///
/// Attempts that fail because of different files are not limited. They happen when the peers delete one of a snapshot's
/// segment files before this node has fetched it.
const SNAPSHOT_FETCHES_MAX: usize = 5;

/// The saved state from which a group starts, and on which it replays its log.
pub struct Base<E: Env> {
    /// The valid snapshots.
    pub snapshots: Snapshots<E>,
    /// The manifest and the rows of the newest snapshot. `None` if there is no snapshot, or if the tables on disk are
    /// used instead.
    pub rows: Option<(Manifest, RowPages<E>)>,
    /// True if the group starts from its tables on disk and not from a snapshot.
    pub is_tree: bool,
    /// The segment files, truncated to the lengths that they had in the saved state.
    pub segments: Segments<E>,
}

impl<E: Env> Snapshots<E> {
    /// Opens a group's snapshots, and chooses the saved state from which the group starts. That is the newer of the
    /// last checkpoint, which `tree` describes, and the newest valid snapshot.
    ///
    /// The state must include `purged`, the last index that was purged from the log. `repair` fetches damaged segments,
    /// and a peer's snapshot if no local state is usable.
    pub async fn open(
        env: &E,
        group_dir: &Path,
        owner: FileOwner,
        tail_bytes_max: u64,
        purged: Option<u64>,
        tree: Option<&Manifest>,
        repair: Option<&Repair<E>>,
    ) -> Result<Base<E>, StoreError> {
        let (dir, segments_dir) = (snapshots_dir(group_dir), segments_dir(group_dir));
        create_dir_durable(env.disk(), &dir).await.map_err(io_at("create", &dir))?;
        create_dir_durable(env.disk(), &segments_dir).await.map_err(io_at("create", &segments_dir))?;
        Box::pin(stage::resume_staged_install(env, &dir, &segments_dir, owner)).await?;
        let opening =
            StartingStateSelector { env, owner, dir: &dir, segments_dir: &segments_dir, tail_bytes_max, repair };
        let mut based = Box::pin(opening.select_starting_state(purged, tree)).await;
        let mut lacking = Vec::new();
        for round in 0.. {
            let (Err(StoreError::Damaged(damage)), Some(repair)) = (&based, repair) else { break };
            lacking.retain(|path| *path == damage.path);
            lacking.push(damage.path.clone());
            if lacking.len() > SNAPSHOT_FETCHES_MAX {
                break;
            }

            if round > 0 {
                repair.early(repair.wait(round, "a segment of the state that was fetched")).await;
            }
            tracing::warn!(group = %owner.group, damage = %damage.finding(), "the state is fetched from the other nodes");
            if !repair.early(repair.base(owner, &dir, &segments_dir, purged)).await? {
                break;
            }
            based = Box::pin(opening.select_starting_state(purged, tree)).await;
        }
        based
    }

    /// Removes all snapshots in the directory of a group, because their contents cannot be trusted.
    pub async fn discard_all(env: &E, group_dir: &Path) -> Result<(), StoreError> {
        let dir = snapshots_dir(group_dir);
        if !env.disk().exists(&dir).await.map_err(io_at("look for", &dir))? {
            return Ok(());
        }
        env.disk().remove_dir_all(&dir).await.map_err(io_at("remove", &dir))?;
        env.disk().sync_dir(group_dir).await.map_err(io_at("sync", group_dir))
    }
}

/// The directories and settings needed to choose the saved state from which a group starts.
struct StartingStateSelector<'a, E: Env> {
    env: &'a E,
    owner: FileOwner,
    dir: &'a Path,
    segments_dir: &'a Path,
    tail_bytes_max: u64,
    repair: Option<&'a Repair<E>>,
}

impl<E: Env> StartingStateSelector<'_, E> {
    /// Finds the newest usable saved state on this node.
    async fn select_starting_state(&self, purged: Option<u64>, tree: Option<&Manifest>) -> Result<Base<E>, StoreError> {
        let (found, mut damage) = self.read_valid_manifests().await?;
        // A tree below the log's beginning is no base, and opening it would cut the segments.
        let mut based = self.try_start_from_checkpoint(tree.filter(|tree| tree.index() >= purged), &found).await?;
        let is_tree = based.is_some();
        let mut kept: Vec<SnapshotData> = vec![];
        for data in found.iter().rev() {
            match Box::pin(self.check_snapshot(data, based.is_none(), &found)).await {
                Ok(segments) => {
                    based = based.or(segments.map(|segments| (data.manifest.clone(), segments)));
                    kept.insert(0, data.clone());
                }
                // A power cut can bring back a manifest whose files stay removed. The sweep below removes it again.
                Err(StoreError::Damaged(found)) if !kept.is_empty() && !self.exists(&found.path).await? => {
                    tracing::info!(group = %self.owner.group, path = %data.path.display(), "an older snapshot is incomplete, and is not needed");
                }
                Err(StoreError::Damaged(found)) => {
                    self.quarantine_snapshot(data, &found).await?;
                    damage = Some(found);
                }
                Err(error) => return Err(error),
            }
        }
        let index = based.as_ref().and_then(|(manifest, _)| manifest.index());
        if index < purged {
            let found = format!("snapshots only up to index {index:?}, while the log begins after {:?}", purged);
            let missing = Damage::new(self.dir, 0, found, "a snapshot that reaches the beginning of the log");
            return Err(damage.unwrap_or(missing).into());
        }
        if kept.last().is_some_and(|newest| newest.index() < purged) {
            // The log does not continue from it. Raft builds a new one at its start if there is none.
            kept.clear();
        }
        stage::discard_stale_staging(self.env, self.dir, self.owner, index).await?;
        let (manifest, segments) = match based {
            Some((manifest, segments)) => (Some(manifest), segments),
            None => (None, self.load_segments(&[], &[]).await?),
        };
        let newest = kept.last().filter(|_| !is_tree);
        let pages = newest.map(|data| RowPages::new(self.env.clone(), self.owner, data.rows.clone()));
        let rows = manifest.filter(|_| !is_tree).zip(pages);
        let snapshots = Snapshots::new(self.env.clone(), self.owner, self.dir.into(), self.segments_dir.into(), kept);
        files::remove_unlisted_snapshot_files(self.env, &snapshots.dir, &snapshots.snapshots_in_use()).await?;
        Ok(Base { snapshots, rows, is_tree, segments })
    }

    /// Reads all snapshot manifests, and renames the damaged ones. Returns the valid snapshots, oldest first, and the
    /// last damage found.
    async fn read_valid_manifests(&self) -> Result<(Vec<SnapshotData>, Option<Damage>), StoreError> {
        let (mut found, mut damage) = (vec![], None);
        for name in files::manifests(self.env, self.dir).await? {
            let path = self.dir.join(name);
            match manifest::read(self.env, &path, self.owner).await {
                Ok(read) => found.push(installed_snapshot_handle(read, path, self.dir, self.segments_dir)),
                Err(StoreError::Damaged(error)) => {
                    self.quarantine_damaged_file(&path, &error).await?;
                    damage = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok((found, damage))
    }

    /// Tries to start the group from its last checkpoint, by opening the segment files that the checkpoint lists.
    /// Returns `None` if a snapshot is newer than the checkpoint, or if those files are damaged.
    async fn try_start_from_checkpoint(
        &self,
        tree: Option<&Manifest>,
        found: &[SnapshotData],
    ) -> Result<Option<(Manifest, Segments<E>)>, StoreError> {
        let newest = found.last().and_then(SnapshotData::index);
        let Some(manifest) = tree.filter(|tree| tree.index() >= newest) else { return Ok(None) };
        match self.load_segments(&manifest.segments, found).await {
            Ok(segments) => Ok(Some((manifest.clone(), segments))),
            Err(StoreError::Damaged(error)) => {
                tracing::warn!(group = %self.owner.group, error = %error.finding(), "cannot use the tables, trying a snapshot");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Checks that a snapshot's files exist. If the group starts from this snapshot (`is_base`), also verifies all rows
    /// and opens the segments.
    async fn check_snapshot(
        &self,
        data: &SnapshotData,
        is_base: bool,
        found: &[SnapshotData],
    ) -> Result<Option<Segments<E>>, StoreError> {
        if !is_base {
            for (path, sum) in data.files() {
                open_whole(self.env, path, sum.length).await?;
            }
            return Ok(None);
        }
        verify_rows(self.env, self.owner, data).await?;
        self.load_segments(&data.manifest.segments, found).await.map(Some)
    }

    async fn load_segments(
        &self,
        manifest: &[SegmentEntry],
        found: &[SnapshotData],
    ) -> Result<Segments<E>, StoreError> {
        let keep = listed_segment_ids(found);
        let mut mended = BTreeSet::new();
        loop {
            let dir = self.segments_dir.to_path_buf();
            let loaded = Segments::load(self.env.clone(), dir, self.owner, self.tail_bytes_max, manifest, &keep).await;
            let Err(StoreError::Damaged(damage)) = &loaded else { return loaded };
            let damaged = manifest.iter().find(|entry| segment_path(self.segments_dir, entry.id) == damage.path);
            // The same segment again means that the repair did not help.
            let damaged = damaged.filter(|entry| mended.insert(entry.id));
            let Some((repair, entry)) = self.repair.zip(damaged) else { return loaded };
            tracing::warn!(group = %self.owner.group, damage = %damage.finding(), "a segment is fetched from the other nodes");
            let mut wanted = self.find_incomplete_segments(manifest).await?;
            wanted.retain(|other| mended.insert(other.id));
            wanted.insert(0, *entry);
            if !repair.early(Box::pin(repair.segments(self.owner.group, &wanted))).await? {
                return loaded;
            }
        }
    }

    /// The segments whose files are missing or too short, oldest first.
    async fn find_incomplete_segments(&self, manifest: &[SegmentEntry]) -> Result<Vec<SegmentEntry>, StoreError> {
        let mut incomplete = Vec::new();
        for entry in manifest {
            match open_whole(self.env, &segment_path(self.segments_dir, entry.id), entry.length).await {
                Ok(_) => {}
                Err(StoreError::Damaged(_)) => incomplete.push(*entry),
                Err(error) => return Err(error),
            }
        }
        Ok(incomplete)
    }

    async fn quarantine_snapshot(&self, data: &SnapshotData, damage: &Damage) -> Result<(), StoreError> {
        if data.rows.iter().any(|(_, path)| *path == damage.path) && self.exists(&damage.path).await? {
            self.quarantine_damaged_file(&damage.path, damage).await?;
        }
        self.quarantine_damaged_file(&data.path, damage).await
    }

    async fn exists(&self, path: &Path) -> Result<bool, StoreError> {
        self.env.disk().exists(path).await.map_err(io_at("look for", path))
    }

    /// Renames a damaged file, so that it is kept for analysis but not used.
    async fn quarantine_damaged_file(&self, path: &Path, error: &Damage) -> Result<(), StoreError> {
        tracing::error!(group = %self.owner.group, error = %error.finding(), "cannot use this snapshot, trying an older one");
        let to = path.with_extension("damaged");
        self.env.disk().rename(path, &to).await.map_err(io_at("rename", path))?;
        self.env.disk().sync_dir(self.dir).await.map_err(io_at("sync", self.dir))
    }
}
