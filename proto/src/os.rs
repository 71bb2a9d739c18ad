//! System calls that only Linux has, with fallbacks for other systems.

use std::fs::File;

/// Asks the kernel to drop the clean pages of `file` from its cache. Does nothing on other systems.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(crate) fn evict(file: &File) {
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).ok();
}
