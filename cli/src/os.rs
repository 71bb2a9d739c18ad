//! System calls and kernel files that only Linux has, with fallbacks for other systems.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// The operating system and, on Linux, the version of its kernel.
pub fn description() -> String {
    fs::read_to_string("/proc/version").map_or_else(|_| std::env::consts::OS.into(), |text| text.trim().into())
}

/// The file that standard input reads; `None` if it is no file, or the system does not tell.
pub fn stdin_path() -> Option<PathBuf> {
    fs::read_link("/proc/self/fd/0").ok().filter(|path| path.is_file())
}

/// Returns true if the process is known to ignore the signal with this number.
pub fn ignores_signal(number: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    ignored & 1 << (number - 1) != 0
}

/// Bytes that the empty `pipe` takes without blocking.
#[cfg(target_os = "linux")]
pub fn pipe_capacity(pipe: &OwnedFd) -> Option<usize> {
    // Every pipe takes a page.
    Some(rustix::pipe::fcntl_getpipe_size(pipe).unwrap_or(4_096))
}

/// Always `None`: on other systems, the writer of a pipe learns neither its size nor how much is unread.
#[cfg(not(target_os = "linux"))]
pub fn pipe_capacity(_: &OwnedFd) -> Option<usize> {
    None
}
