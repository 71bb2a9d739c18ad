//! System calls that only Linux has, with fallbacks for other systems.

use std::fs::File;
use std::io;
use std::path::Path;

/// Asks the kernel to drop the clean pages of `file` from its cache. Does nothing on other systems.
#[cfg(feature = "backup")]
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(crate) fn evict_from_page_cache(file: &File) {
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).ok();
}

/// Copies the access control list of the file at `from`, if it has one.
#[cfg(target_os = "linux")]
pub(crate) fn copy_acl(from: &Path, to: &File) -> io::Result<()> {
    use rustix::fs::{XattrFlags, fsetxattr, getxattr};

    const ACL_XATTR_NAME: &str = "system.posix_acl_access";
    /// Maximum size of an extended attribute: the kernel's `XATTR_SIZE_MAX`.
    const XATTR_BYTES_MAX: usize = 64 << 10;

    let mut list = vec![0_u8; XATTR_BYTES_MAX];
    let Ok(length) = getxattr(from, ACL_XATTR_NAME, &mut list[..]) else { return Ok(()) };
    Ok(fsetxattr(to, ACL_XATTR_NAME, &list[..length], XattrFlags::empty())?)
}

/// Does nothing, because systems other than Linux store access control lists differently.
#[cfg(not(target_os = "linux"))]
pub(crate) fn copy_acl(_from: &Path, _to: &File) -> io::Result<()> {
    Ok(())
}
