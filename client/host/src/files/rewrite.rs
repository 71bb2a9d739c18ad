//! Replaces files atomically, without changing who may use them. A service can therefore still read a file that root
//! has rewritten.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use ring::rand::{self, SystemRandom};

use super::exposure::{GROUP_BITS, OTHERS_READ};

/// The mode of a file that only its owner may read.
pub const PRIVATE_MODE: u32 = 0o600;
/// The mode of a file without secrets, which the umask then restricts.
pub const PUBLIC_MODE: u32 = 0o666;

/// Replaces the content of a file atomically and durably, or creates the file with `new_mode`.
///
/// An existing file keeps its access rights as [`inherit_access`] describes. A symbolic link stays, and the file that
/// it points to is replaced.
pub fn rewrite(path: &Path, content: &[u8], new_mode: u32) -> io::Result<()> {
    let (path, mode) = match fs::canonicalize(path) {
        Ok(existing) => (existing, PRIVATE_MODE),
        Err(error) if error.kind() == ErrorKind::NotFound => (std::path::absolute(path)?, new_mode),
        Err(error) => return Err(error),
    };
    let random = rand::generate::<[u8; 8]>(&SystemRandom::new());
    let suffix = hex::encode(random.map_err(|_| io::Error::other("the system has no randomness"))?.expose());
    let fresh = path.with_added_extension(format!("{suffix}.tmp"));

    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&fresh)?;
    let replaced = inherit_access(&file, &path)
        .and_then(|()| file.write_all(content))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&fresh, &path));
    if replaced.is_err() {
        fs::remove_file(&fresh).ok();
    }
    replaced?;

    // Some file systems cannot sync a directory, and the file has been replaced either way.
    if let Some(dir) = path.parent() {
        File::open(dir).and_then(|dir| dir.sync_all()).ok();
    }
    Ok(())
}

/// Gives `fresh` the owner, group, mode and access control list of the file at `old`, which it is about to replace.
/// Does nothing if there is no such file.
///
/// Only root can change a file's owner. For other users, this function fails if the old owner or group would lose read
/// access.
pub fn inherit_access(fresh: &File, old: &Path) -> io::Result<()> {
    let before = match fs::metadata(old) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    inherit_owner(fresh, &before)?;
    if fresh.metadata()?.permissions() != before.permissions() {
        fresh.set_permissions(before.permissions())?;
    }
    crate::os::copy_acl(old, fresh)
}

fn inherit_owner(fresh: &File, before: &Metadata) -> io::Result<()> {
    // A sandboxed service may be forbidden to call chown, so it is called only if the owner or group differs.
    let now = fresh.metadata()?;
    let has_owner = now.uid() == before.uid() || fchown(fresh, Some(before.uid()), None).is_ok();
    let has_group = now.gid() == before.gid() || fchown(fresh, None, Some(before.gid())).is_ok();

    let owner_reads = has_owner || before.uid() == 0;
    let group_reads = has_group || before.mode() & GROUP_BITS == 0;
    if (owner_reads && group_reads) || before.mode() & OTHERS_READ != 0 {
        return Ok(());
    }
    let message = format!(
        "the file belongs to user {} and group {}, which would lose access if user {} replaced it; run the command \
         as root",
        before.uid(),
        before.gid(),
        now.uid()
    );
    Err(io::Error::new(ErrorKind::PermissionDenied, message))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    fn access(path: &Path) -> (u32, u32, u32) {
        let found = fs::metadata(path).unwrap();
        (found.uid(), found.gid(), found.mode() & 0o777)
    }

    #[test]
    fn a_rewritten_file_keeps_its_owner_group_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gate.toml");
        rewrite(&path, b"first", PRIVATE_MODE).unwrap();
        assert_eq!(access(&path).2, 0o600);

        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        if access(&path).0 == 0 {
            chown(&path, Some(65_533), Some(65_534)).unwrap();
        }
        let before = access(&path);
        rewrite(&path, b"second", PRIVATE_MODE).unwrap();

        assert_eq!(access(&path), before);
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
    }

    #[test]
    fn a_link_stays_and_its_target_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "target"].map(|name| dir.path().join(name));
        fs::write(&target, "first").unwrap();
        symlink("target", &link).unwrap();

        rewrite(&link, b"second", PRIVATE_MODE).unwrap();

        assert!(link.is_symlink());
        assert_eq!(fs::read(&target).unwrap(), b"second");
    }

    #[test]
    fn a_failed_rewrite_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("folder");
        fs::create_dir(&folder).unwrap();

        assert!(rewrite(&folder, b"text", PRIVATE_MODE).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
