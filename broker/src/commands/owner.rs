//! Switches from root to the node's system user. Commands started as root continue as that user, because the node could
//! not open files that they created as root.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::Access;
use rustix::process::geteuid;
use unibus_raft_store::identity::LOCK;

use crate::setup::bundle;
use crate::setup::config::NodeFile;

/// Name of the root-owned folder that a file system creates at its mount point. The ownership check skips it.
const LOST_AND_FOUND: &str = "lost+found";
const GROUP_READ_BIT: u32 = 0o040;

/// The user and group that own a node's keys.
#[derive(Clone, Copy)]
struct Owner {
    user: u32,
    group: u32,
}

impl Owner {
    /// Returns the system user that owns the node's keys, if this process runs as root and should switch to that user.
    /// Returns `None` if the process is not root or the owner is. For a node bundle that root owns and shares with a
    /// group, the owner of the data directory counts instead.
    fn find_non_root(config: &Path, file: &NodeFile) -> Option<Self> {
        let key = fs::metadata(bundle::on_disk(&relative_to_config(config, &file.tls.sign_key))).ok()?;
        let is_mounted = key.uid() == 0 && key.mode() & GROUP_READ_BIT != 0 && bundle::containing(config).is_some();
        let user = match is_mounted {
            true => file.data_dir.join(LOCK).ancestors().find_map(|path| fs::metadata(path).ok())?.uid(),
            false => key.uid(),
        };
        (geteuid().is_root() && user != 0).then(|| Self { user, group: key.gid() })
    }

    /// Executes the current command again as this user, and normally does not return. Returns `Ok` if the user may not
    /// execute the program's file; this process has then switched to the user itself. Must be called before any thread
    /// is started.
    fn switch_user(self) -> Result<(), String> {
        let Self { user, group } = self;
        eprintln!("unibus-node: continuing as user {user}, who owns the node's keys");
        let error = match std::env::current_exe() {
            Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).uid(user).gid(group).exec(),
            Err(error) => error,
        };
        match geteuid().as_raw() == user {
            true => Ok(()),
            false => Err(format!("switch to user {user}: {error}; run the command as that user")),
        }
    }

    fn create_data_dir(self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir.parent().unwrap_or(dir))?;
        DirBuilder::new().mode(0o700).create(dir)?;
        lchown(dir, Some(self.user), Some(self.group))
    }
}

fn relative_to_config(config: &Path, name: &Path) -> PathBuf {
    config.parent().unwrap_or(Path::new("")).join(name)
}

/// Switches to the owner of the node's keys, if this process is root. Use it for commands that write nothing.
pub(super) fn switch_user_for_reading(config: &Path, file: &NodeFile) -> Result<(), String> {
    Owner::find_non_root(config, file).map_or(Ok(()), Owner::switch_user)
}

/// Switches to the owner of the node's keys, if this process is root, and first creates the data directory for that
/// user if it is missing. A node whose data belongs to root keeps running as root.
pub(super) fn switch_user_for_writing(config: &Path, file: &NodeFile) -> Result<(), String> {
    let Some(owner) = Owner::find_non_root(config, file) else { return check_root_may_write(config, file) };
    let dir = relative_to_config(config, &file.data_dir);
    match fs::metadata(dir.join(LOCK)).or_else(|_| fs::metadata(&dir)) {
        Ok(data) if data.uid() == 0 => return Ok(()),
        Ok(_) => {}
        // Loading the configuration refuses such a path.
        Err(_) if file.data_dir.starts_with("~") => {}
        Err(_) => {
            owner.create_data_dir(&dir).map_err(|error| format!("data_dir: create {}: {error}", dir.display()))?
        }
    }
    owner.switch_user()
}

/// Fails if this process is root and would write into a data directory that belongs to a user who cannot read the node
/// bundle.
fn check_root_may_write(config: &Path, file: &NodeFile) -> Result<(), String> {
    let Some(bundle) = bundle::containing(config).filter(|_| geteuid().is_root()) else { return Ok(()) };
    let data = fs::metadata(file.data_dir.join(LOCK)).or_else(|_| fs::metadata(&file.data_dir));
    match data.map_or(0, |data| data.uid()) {
        0 => Ok(()),
        user => Err(format!(
            "data_dir: {} belongs to user {user}, who could not use files that root writes there, and only root can \
             read the bundle; run chown {user} {}",
            file.data_dir.display(),
            bundle.display()
        )),
    }
}

/// Fails if the data directory contains a file that the current system user neither owns nor may write.
pub(super) fn check_data_dir_ownership(data_dir: &Path) -> Result<(), String> {
    let user = geteuid().as_raw();
    let Some((path, owner)) = find_unwritable_file(data_dir, user) else { return Ok(()) };
    Err(format!(
        "data_dir: {} belongs to user {owner}, but the node runs as user {user}; as root, run chown -R {user} {}",
        path.display(),
        data_dir.display()
    ))
}

/// Returns the path and owner of the first file below `dir` that `user` neither owns nor may write.
fn find_unwritable_file(dir: &Path, user: u32) -> Option<(PathBuf, u32)> {
    let entries = fs::read_dir(dir).ok()?.flatten();
    entries.filter(|entry| entry.file_name() != LOST_AND_FOUND).find_map(|entry| {
        let path = entry.path();
        let found = entry.metadata().ok()?;
        if found.uid() != user && rustix::fs::access(&path, Access::READ_OK | Access::WRITE_OK).is_err() {
            return Some((path, found.uid()));
        }
        if found.is_dir() { find_unwritable_file(&path, user) } else { None }
    })
}
