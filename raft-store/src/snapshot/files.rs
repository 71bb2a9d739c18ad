//! The names of snapshot files, and the removal of files that are no longer needed.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::SnapshotData;
use crate::env::{Disk, Env, remove_in_steps, spawn};
use crate::error::{StoreError, io_at};
use crate::segment::{Horizon, segment_id};
use crate::types::LogId;

/// Suffix of a manifest.
pub const SUFFIX: &str = ".snapshot";
/// Suffix of a file of rows.
pub const ROWS_SUFFIX: &str = ".rows";
/// Suffix of a file that is being written.
pub const TMP_SUFFIX: &str = ".tmp";
/// Suffix of a segment that is being removed. If the node stops before this is done, the next start removes
/// the rest.
const GONE_SUFFIX: &str = ".gone";

/// The name of a manifest. Names sort by index.
pub fn manifest_name(last: Option<LogId>) -> String {
    match last {
        Some(id) => format!("{:020}-{}-{}{SUFFIX}", id.index + 1, id.leader_id.term, id.leader_id.node_id),
        None => format!("{:020}-0-0{SUFFIX}", 0),
    }
}

/// The manifests in a directory, oldest first.
pub async fn manifests<E: Env>(env: &E, dir: &Path) -> Result<Vec<String>, StoreError> {
    let mut names = env.disk().list(dir).await.map_err(io_at("list", dir))?;
    names.retain(|name| name.ends_with(SUFFIX));
    Ok(names)
}

/// Removes the manifests, files of rows and unfinished files that none of `listed` needs. A file that cannot
/// be removed only takes space; the next snapshot tries again.
pub async fn sweep_rows<E: Env>(env: &E, dir: &Path, listed: &[SnapshotData]) -> Result<(), StoreError> {
    let needed: BTreeSet<&Path> = listed
        .iter()
        .flat_map(|data| data.rows.iter().map(|(_, path)| path.as_path()).chain([data.path.as_path()]))
        .collect();
    for name in env.disk().list(dir).await.map_err(io_at("list", dir))? {
        let path = dir.join(&name);
        let is_ours = [SUFFIX, ROWS_SUFFIX, TMP_SUFFIX].iter().any(|suffix| name.ends_with(suffix));
        if is_ours && !needed.contains(path.as_path()) {
            remove(env, &path).await;
        }
    }
    Ok(())
}

/// Removes the segment files within `horizon` that were dropped, which are those that no snapshot needs. Later
/// files are newer than the newest snapshot and are left alone.
pub async fn sweep_segments<E: Env>(
    env: &E,
    dir: &Path,
    horizon: Horizon,
    needed: &BTreeSet<u64>,
) -> Result<(), StoreError> {
    let mut gone = vec![];
    for name in env.disk().list(dir).await.map_err(io_at("list", dir))? {
        if segment_id(&name).is_some_and(|id| horizon.covers(id) && !needed.contains(&id)) {
            let (path, to) = (dir.join(&name), dir.join(format!("{name}{GONE_SUFFIX}")));
            match env.disk().rename(&path, &to).await {
                Ok(()) => gone.push(to),
                failed => note(&path, failed),
            }
        }
    }
    if !gone.is_empty() {
        spawn::<E>(remove_large(env.clone(), gone));
    }
    Ok(())
}

async fn remove_large<E: Env>(env: E, paths: Vec<PathBuf>) {
    for path in paths {
        note(&path, remove_in_steps::<E>(env.disk(), &path, || true).await);
    }
}

/// The ids of the segments that snapshots list.
pub fn segments_of<'a>(listed: impl IntoIterator<Item = &'a SnapshotData>) -> BTreeSet<u64> {
    listed.into_iter().flat_map(|data| data.manifest.segments.iter().map(|entry| entry.id)).collect()
}

/// The ids of the segment files in a directory, with those that are being removed.
pub async fn segments_in<E: Env>(env: &E, dir: &Path) -> Result<BTreeSet<u64>, StoreError> {
    let names = env.disk().list(dir).await.map_err(io_at("list", dir))?;
    Ok(names.iter().filter_map(|name| segment_id(name.strip_suffix(GONE_SUFFIX).unwrap_or(name))).collect())
}

async fn remove<E: Env>(env: &E, path: &Path) {
    note(path, env.disk().remove_file(path).await);
}

fn note(path: &Path, removed: io::Result<()>) {
    if let Some(error) = removed.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(path = %path.display(), %error, "cannot remove a file that is no longer needed");
    }
}
