//! System calls that only Linux has, with fallbacks for other systems.

use std::fs::File;
use std::io;

/// Reserves disk space for `bytes` from `offset` on, without changing the file's length. Does nothing on systems and
/// file systems that cannot reserve space.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(crate) fn reserve(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, offset, bytes) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {}
        reserved => reserved?,
    }
    Ok(())
}
