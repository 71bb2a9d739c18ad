//! System calls and kernel files that only Linux has, with fallbacks for other systems.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use rustix::process::{Pid, getpid};

/// Returns the name of the operating system and, on Linux, its kernel version.
pub fn description() -> String {
    fs::read_to_string("/proc/version").map_or_else(|_| std::env::consts::OS.into(), |text| text.trim().into())
}

/// Returns the path of the file from which standard input reads. `None` if it is not a regular file, or is unknown.
pub fn stdin_path() -> Option<PathBuf> {
    fs::read_link("/proc/self/fd/0").ok().filter(|path| path.is_file())
}

/// Returns true if standard input is known to be redirected, as by `|`, and not inherited from the parent process.
pub fn has_own_stdin() -> bool {
    let parents = fs::read_link(format!("/proc/{}/fd/0", std::os::unix::process::parent_id()));
    parents.is_ok_and(|parents| fs::read_link("/proc/self/fd/0").is_ok_and(|own| own != parents))
}

/// Returns true if the process is known to ignore the signal with this number.
pub fn ignores_signal(number: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    ignored & 1 << (number - 1) != 0
}

/// Returns the number of bytes that can be written to the empty `pipe` without blocking.
#[cfg(target_os = "linux")]
pub fn pipe_capacity(pipe: &OwnedFd) -> Option<usize> {
    // Every pipe holds at least one page.
    Some(rustix::pipe::fcntl_getpipe_size(pipe).unwrap_or(4_096))
}

/// Returns `None`, because outside Linux the writer of a pipe can query neither its capacity nor its unread bytes.
#[cfg(not(target_os = "linux"))]
pub fn pipe_capacity(_: &OwnedFd) -> Option<usize> {
    None
}

/// Returns a path with which this program can be started again. On Linux, it works even after an upgrade has replaced
/// the executable.
pub fn own_executable() -> io::Result<PathBuf> {
    let link = PathBuf::from("/proc/self/exe");
    if link.exists() { Ok(link) } else { std::env::current_exe() }
}

/// Sets the process name that `ps` and `killall` use, of at most 15 bytes. This has no effect outside Linux.
pub fn set_process_name(name: &str) {
    drop(fs::write("/proc/self/comm", name));
}

/// Allows transparent huge pages again. mimalloc has disabled them, and the commands that this program starts would
/// inherit that. This has no effect outside Linux.
pub fn allow_huge_pages() {
    #[cfg(target_os = "linux")]
    rustix::thread::disable_transparent_huge_pages(false).ok();
}

/// Makes this process a subreaper, which becomes the parent of its orphaned descendants. Returns true if that succeeded
/// and [`children`] can list them.
#[cfg(target_os = "linux")]
pub fn adopt_orphans() -> bool {
    // A /proc of another PID namespace has other ids.
    let has_own_proc = fs::read_link("/proc/self").is_ok_and(|own| own.as_os_str() == &*std::process::id().to_string());
    has_own_proc && rustix::process::set_child_subreaper(Some(getpid())).is_ok()
}

/// Returns false, because outside Linux `init` adopts all orphaned processes.
#[cfg(not(target_os = "linux"))]
pub fn adopt_orphans() -> bool {
    false
}

/// Returns the ids of this process's children. The list is empty on systems without `/proc`.
pub fn children() -> Vec<Pid> {
    let own = getpid();
    processes_with_parents().filter(|(_, parent)| *parent == own).map(|(pid, _)| pid).collect()
}

/// Returns the ids of this process's descendants, parents before their children. The list is empty on systems without
/// `/proc`.
pub fn descendants() -> Vec<Pid> {
    let mut others: Vec<_> = processes_with_parents().collect();
    let mut family = vec![getpid()];
    let mut visited = 0;
    while let Some(&next) = family.get(visited) {
        family.extend(others.extract_if(.., |(_, parent)| *parent == next).map(|(pid, _)| pid));
        visited += 1;
    }
    family.split_off(1)
}

/// Lists all processes in `/proc` as pairs of process id and parent id.
fn processes_with_parents() -> impl Iterator<Item = (Pid, Pid)> {
    let parent_of = |pid: Pid| {
        // The fields are `PID (NAME) STATE PARENT ...`, and the name may contain any bytes.
        let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
        let parent = String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?;
        Pid::from_raw(parent)
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    processes.filter_map(move |pid| Some((pid, parent_of(pid)?)))
}
