//! The names of snapshot files, and the removal of files that are no longer needed.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::SnapshotData;
use crate::env::{Disk, Env, remove_in_steps, spawn};
use crate::error::{StoreError, io_at};
use crate::segment::{Horizon, segment_id};
use crate::types::LogId;

/// File name suffix of a snapshot's manifest.
pub const MANIFEST_SUFFIX: &str = ".snapshot";
/// File name suffix of a snapshot's row file.
pub const ROWS_SUFFIX: &str = ".rows";
/// Suffix of a file that is being written.
pub const TMP_SUFFIX: &str = ".tmp";
/// Suffix of a segment file that is being deleted. If the node stops halfway, it finishes the deletion at its next
/// start.
const DELETING_SUFFIX: &str = ".gone";

/// Returns the file name of the manifest of a snapshot that ends with the entry `last`. The names sort by log index.
pub fn manifest_name(last: Option<LogId>) -> String {
    match last {
        Some(id) => format!("{:020}-{}-{}{MANIFEST_SUFFIX}", id.index + 1, id.leader_id.term, id.leader_id.node_id),
        None => format!("{:020}-0-0{MANIFEST_SUFFIX}", 0),
    }
}

/// The manifests in a directory, oldest first.
pub async fn manifests<E: Env>(env: &E, dir: &Path) -> Result<Vec<String>, StoreError> {
    let mut names = env.disk().list(dir).await.map_err(io_at("list", dir))?;
    names.retain(|name| name.ends_with(MANIFEST_SUFFIX));
    Ok(names)
}

/// Removes the manifests, row files and temporary files that no snapshot in `listed` needs. A failed removal is only
/// logged, and is retried after the next snapshot.
pub async fn remove_unlisted_snapshot_files<E: Env>(
    env: &E,
    dir: &Path,
    listed: &[SnapshotData],
) -> Result<(), StoreError> {
    let needed: BTreeSet<&Path> = listed
        .iter()
        .flat_map(|data| data.rows.iter().map(|(_, path)| path.as_path()).chain([data.path.as_path()]))
        .collect();
    for name in env.disk().list(dir).await.map_err(io_at("list", dir))? {
        let path = dir.join(&name);
        let is_ours = [MANIFEST_SUFFIX, ROWS_SUFFIX, TMP_SUFFIX].iter().any(|suffix| name.ends_with(suffix));
        if is_ours && !needed.contains(path.as_path()) {
            remove_file_or_warn(env, &path).await;
        }
    }
    Ok(())
}

/// Deletes the segment files that are not in `needed` and were created before the newest snapshot. `horizon` tells
/// which files those are. Newer files are left alone.
pub async fn remove_unneeded_segments<E: Env>(
    env: &E,
    dir: &Path,
    horizon: Horizon,
    needed: &BTreeSet<u64>,
) -> Result<(), StoreError> {
    let mut gone = vec![];
    for name in env.disk().list(dir).await.map_err(io_at("list", dir))? {
        if segment_id(&name).is_some_and(|id| horizon.covers(id) && !needed.contains(&id)) {
            let (path, to) = (dir.join(&name), dir.join(format!("{name}{DELETING_SUFFIX}")));
            match env.disk().rename(&path, &to).await {
                Ok(()) => gone.push(to),
                failed => log_failed_removal(&path, failed),
            }
        }
    }
    if !gone.is_empty() {
        spawn::<E>(remove_files_in_steps(env.clone(), gone));
    }
    Ok(())
}

async fn remove_files_in_steps<E: Env>(env: E, paths: Vec<PathBuf>) {
    for path in paths {
        log_failed_removal(&path, remove_in_steps::<E>(env.disk(), &path, || true).await);
    }
}

/// The ids of the segments that snapshots list.
pub fn listed_segment_ids<'a>(listed: impl IntoIterator<Item = &'a SnapshotData>) -> BTreeSet<u64> {
    listed.into_iter().flat_map(|data| data.manifest.segments.iter().map(|entry| entry.id)).collect()
}

/// Returns the ids of the segment files in `dir`, including those that are being deleted.
pub async fn segment_ids_in_dir<E: Env>(env: &E, dir: &Path) -> Result<BTreeSet<u64>, StoreError> {
    let names = env.disk().list(dir).await.map_err(io_at("list", dir))?;
    Ok(names.iter().filter_map(|name| segment_id(name.strip_suffix(DELETING_SUFFIX).unwrap_or(name))).collect())
}

async fn remove_file_or_warn<E: Env>(env: &E, path: &Path) {
    log_failed_removal(path, env.disk().remove_file(path).await);
}

fn log_failed_removal(path: &Path, removed: io::Result<()>) {
    if let Some(error) = removed.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(path = %path.display(), %error, "cannot remove a file that is no longer needed");
    }
}
