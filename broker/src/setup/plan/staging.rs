//! Applies a change of a plan as a whole: files are first written to a folder beside their destination, and moved
//! once all of them exist. A replaced file keeps its owner and mode, and a new one belongs to the plan's owner.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;
use unibus_host::files::inherit_access;

use super::error::PlanError;
use super::folder::create_dir;

const STAGING_DIR_SUFFIX: &str = ".unibus-staging";

/// A temporary folder for a plan's new files until all of them are written. It is deleted on drop.
pub(super) struct Staging {
    dir: PathBuf,
    _lock: Option<File>,
}

impl Drop for Staging {
    fn drop(&mut self) {
        // The next command removes anything left behind.
        fs::remove_dir_all(&self.dir).ok();
    }
}

impl Staging {
    /// Creates the staging folder for a new plan, beside `out`, which must not exist yet.
    pub fn beside(out: &Path) -> Result<Self, PlanError> {
        let mut name = out.file_name().unwrap_or_default().to_owned();
        name.push(STAGING_DIR_SUFFIX);
        Self::create_empty(out.with_file_name(name), None)
    }

    /// Creates the staging folder inside the existing plan `out`, and locks the plan. Other commands that change the
    /// plan wait until this value is dropped.
    pub fn within(out: &Path) -> Result<Self, PlanError> {
        let locked = File::open(out).and_then(|dir| {
            rustix::fs::flock(&dir, FlockOperation::LockExclusive)?;
            Ok(dir)
        });
        let lock = locked.map_err(|error| PlanError::Ledger { path: out.into(), cause: error.to_string() })?;
        Self::create_empty(out.join(STAGING_DIR_SUFFIX), Some(lock))
    }

    fn create_empty(dir: PathBuf, lock: Option<File>) -> Result<Self, PlanError> {
        match fs::remove_dir_all(&dir) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(PlanError::Write { path: dir, cause }),
            _ => {}
        }
        create_dir(&dir)?;
        Ok(Self { dir, _lock: lock })
    }

    /// Returns the path of the staging folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Renames the whole staging folder to `out`.
    pub fn rename_to_plan(self, out: &Path) -> Result<(), PlanError> {
        rename(&self.dir, out)
    }

    /// Moves the staged subfolder `name` into the plan in `out`, and returns its new path.
    pub fn move_folder(&self, name: &str, out: &Path) -> Result<PathBuf, PlanError> {
        let folder = out.join(name);
        let staged = self.dir.join(name);
        for file in list_file_names(&staged)? {
            give_to_owner_of(out, &staged.join(file))?;
        }
        give_to_owner_of(out, &staged)?;
        rename(&staged, &folder)?;
        Ok(folder)
    }

    /// Moves the files of the staged subfolder `name` into the plan's subfolder with the same name, replacing existing
    /// files. Returns the path of that subfolder.
    pub fn move_files(&self, name: &str, out: &Path) -> Result<PathBuf, PlanError> {
        let (from, to) = (self.dir.join(name), out.join(name));
        if !to.exists() {
            create_dir(&to)?;
            give_to_owner_of(out, &to)?;
        }
        for file in list_file_names(&from)? {
            let [staged, path] = [&from, &to].map(|folder| folder.join(&file));
            give_to_owner_of(&to, &staged)?;
            let inherited = File::open(&staged).and_then(|fresh| inherit_access(&fresh, &path));
            inherited.map_err(|cause| PlanError::Write { path: path.clone(), cause })?;
            rename(&staged, &path)?;
        }
        Ok(to)
    }
}

/// Returns the sorted names of the files in `dir`.
pub(super) fn list_file_names(dir: &Path) -> Result<Vec<PathBuf>, PlanError> {
    let read = || fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into())).collect::<io::Result<Vec<_>>>();
    let mut names = read().map_err(|cause| PlanError::Write { path: dir.into(), cause })?;
    names.sort();
    Ok(names)
}

/// Changes the owner of the new file `path` to the owner of `folder`, if this process is root.
fn give_to_owner_of(folder: &Path, path: &Path) -> Result<(), PlanError> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let given = fs::metadata(folder).and_then(|owner| lchown(path, Some(owner.uid()), Some(owner.gid())));
    given.map_err(|cause| PlanError::Write { path: path.into(), cause })
}

fn rename(from: &Path, to: &Path) -> Result<(), PlanError> {
    fs::rename(from, to).map_err(|cause| PlanError::Write { path: to.into(), cause })
}
