//! `unibus-node dev --fresh`: replaces the cluster in a directory, and keeps the other files there.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::Path;

use super::lock_cluster_dir;
use crate::commands::install::{ROOT_FILE, ROOT_UNFINISHED_FILE};

/// The entries of the directory that belong to the cluster, besides the nodes' folders: the certificate authorities,
/// and the credentials of the first admin and of the root.
const CLUSTER_ENTRIES: [&str; 6] =
    ["ca", "admin.identity", "admin.trust", "admin.root", ROOT_FILE, ROOT_UNFINISHED_FILE];
/// The folder in which the new cluster is written and the old one is deleted. An interruption during these slow steps
/// thus leaves one whole cluster.
const SCRATCH_DIR: &str = ".unibus-fresh";

/// Replaces the cluster in `dir` with the one that `create` writes to a new folder. Refuses a directory that `dev` did
/// not create.
pub(super) fn replace_cluster(dir: &Path, create: impl FnOnce(&Path) -> Result<(), String>) -> Result<(), String> {
    if !dir.join("ca/peer-ca.crt").exists() || !dir.join("n1/node.toml").exists() {
        return Err(format!(
            "--fresh: {} was not made by `unibus-node dev`; the directory was not wiped",
            dir.display()
        ));
    }
    let _lock = lock_cluster_dir(dir)?;
    let failed = |error: io::Error| format!("--fresh: replace the cluster in {}: {error}", dir.display());

    let scratch = dir.join(SCRATCH_DIR);
    let (old, new) = (scratch.join("old"), scratch.join("new"));
    if scratch.exists() {
        fs::remove_dir_all(&scratch).map_err(failed)?;
    }
    fs::create_dir_all(&old).map_err(failed)?;
    create(&new)?;

    let (old_names, other_names): (Vec<_>, Vec<_>) =
        list_names(dir).map_err(failed)?.into_iter().partition(|name| belongs_to_cluster(&dir.join(name)));
    let new_names = list_names(&new).map_err(failed)?;
    if let Some(taken) = new_names.iter().find(|name| other_names.contains(name)) {
        fs::remove_dir_all(&scratch).map_err(failed)?;
        return Err(format!(
            "--fresh: {} is not part of the cluster, and the new cluster needs that name; move it away. Nothing was \
             deleted",
            dir.join(taken).display()
        ));
    }

    for name in old_names {
        fs::rename(dir.join(&name), old.join(&name)).map_err(failed)?;
    }
    for name in new_names {
        fs::rename(new.join(&name), dir.join(&name)).map_err(failed)?;
    }
    fs::remove_dir_all(&scratch).map_err(failed)
}

fn list_names(dir: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
}

fn belongs_to_cluster(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_node_name = name.strip_prefix('n').is_some_and(|number| number.parse::<u32>().is_ok());
    CLUSTER_ENTRIES.contains(&name) || (is_node_name && path.join("node.toml").exists())
}

#[cfg(test)]
mod tests {
    use super::super::create_cluster_dir;
    use super::*;

    #[test]
    fn only_the_files_of_the_cluster_are_replaced() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("dev");
        let authority = || fs::read(dir.join("ca/peer-ca.crt")).unwrap();
        create_cluster_dir(&dir, 2, 1).unwrap();
        for name in ["admin.identity", "admin.root", ROOT_FILE, "admin.py", "bob.identity", "n3"] {
            fs::write(dir.join(name), name).unwrap();
        }
        let before = authority();

        let refused = replace_cluster(&dir, |new| create_cluster_dir(new, 3, 1)).unwrap_err();
        assert!(refused.contains("n3 is not part of the cluster"), "{refused}");
        assert_eq!(authority(), before);

        replace_cluster(&dir, |new| create_cluster_dir(new, 1, 1)).unwrap();
        let mut names = list_names(&dir).unwrap();
        names.sort();
        assert_eq!(names, ["admin.py", "bob.identity", "ca", "dev.lock", "n1", "n3"]);
        assert_ne!(authority(), before);
    }
}
