//! Applies a change of a plan as a whole: files are first written to a folder beside their destination, and moved
//! once all of them exist. A replaced file keeps its owner and mode, and a new one belongs to the plan's owner.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;
use unibus_proto::files::inherit_access;

use super::PlanError;
use super::folder::create_dir;

const NAME: &str = ".new";

/// A folder for files that are not in their places yet; deleted on drop.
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
    /// Creates the folder for a new plan in `out`, which must not exist yet.
    pub fn beside(out: &Path) -> Result<Self, PlanError> {
        let mut name = out.file_name().unwrap_or_default().to_owned();
        name.push(NAME);
        Self::make(out.with_file_name(name), None)
    }

    /// Creates the folder for a change of the plan in `out`. Another command that changes the plan waits until this
    /// one has ended.
    pub fn within(out: &Path) -> Result<Self, PlanError> {
        let locked = File::open(out).and_then(|dir| {
            rustix::fs::flock(&dir, FlockOperation::LockExclusive)?;
            Ok(dir)
        });
        let lock = locked.map_err(|error| PlanError::Ledger { path: out.into(), cause: error.to_string() })?;
        Self::make(out.join(NAME), Some(lock))
    }

    fn make(dir: PathBuf, lock: Option<File>) -> Result<Self, PlanError> {
        match fs::remove_dir_all(&dir) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(PlanError::Write { path: dir, cause }),
            _ => {}
        }
        create_dir(&dir)?;
        Ok(Self { dir, _lock: lock })
    }

    /// The folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Moves the whole folder to `out`.
    pub fn become_plan(self, out: &Path) -> Result<(), PlanError> {
        rename(&self.dir, out)
    }

    /// Moves the folder `name` into the plan in `out`.
    pub fn move_folder(&self, name: &str, out: &Path) -> Result<PathBuf, PlanError> {
        let folder = out.join(name);
        let staged = self.dir.join(name);
        for file in names(&staged)? {
            give_to_owner_of(out, &staged.join(file))?;
        }
        give_to_owner_of(out, &staged)?;
        rename(&staged, &folder)?;
        Ok(folder)
    }

    /// Moves the files of the folder `name` into that of the plan in `out`, and replaces files of the same name.
    pub fn move_files(&self, name: &str, out: &Path) -> Result<PathBuf, PlanError> {
        let (from, to) = (self.dir.join(name), out.join(name));
        if !to.exists() {
            create_dir(&to)?;
            give_to_owner_of(out, &to)?;
        }
        for file in names(&from)? {
            let [staged, path] = [&from, &to].map(|folder| folder.join(&file));
            give_to_owner_of(&to, &staged)?;
            let inherited = File::open(&staged).and_then(|fresh| inherit_access(&fresh, &path));
            inherited.map_err(|cause| PlanError::Write { path: path.clone(), cause })?;
            rename(&staged, &path)?;
        }
        Ok(to)
    }
}

/// The names of the files in a folder, sorted.
pub(super) fn names(dir: &Path) -> Result<Vec<PathBuf>, PlanError> {
    let read = || fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into())).collect::<io::Result<Vec<_>>>();
    let mut names = read().map_err(|cause| PlanError::Write { path: dir.into(), cause })?;
    names.sort();
    Ok(names)
}

/// Gives a new file to the owner of `folder`, if root has written it.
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
