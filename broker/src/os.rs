//! System calls and kernel files that only Linux has, with fallbacks for other systems.

#[cfg(target_os = "linux")]
pub(crate) use linux::*;
#[cfg(not(target_os = "linux"))]
pub(crate) use portable::*;

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::{self, File};
    use std::io;
    use std::net::{Ipv4Addr, UdpSocket};
    use std::num::NonZeroU64;
    use std::os::fd::{AsFd, AsRawFd};

    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::fs::{Advice, FallocateFlags, Mode, OFlags};
    use rustix::io::Errno;
    use rustix::process::{DumpableBehavior, set_dumpable_behavior};
    use rustix::time::ClockId;

    /// A clock that never goes back, and also runs while the machine is suspended.
    pub(crate) const BOOT_CLOCK: ClockId = ClockId::Boottime;
    /// Size in bytes of the field that holds a Unix socket's path (`sun_path` in unix(7)).
    pub(crate) const SUN_PATH_BYTES: usize = 108;

    /// Returns true if the kernel knows that the peer of a TCP socket has closed it, even if its data is still unread.
    pub(crate) fn has_hung_up(socket: &impl AsFd) -> bool {
        let mut sockets = [PollFd::new(socket, PollFlags::RDHUP)];
        poll(&mut sockets, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    /// Opens `file` again for writes that bypass the page cache; `None` if its file system does not allow that.
    pub(crate) fn open_direct(file: &File) -> Option<File> {
        let flags = OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        rustix::fs::open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags, Mode::empty()).ok().map(File::from)
    }

    /// Reserves disk space for the first `len` bytes and extends the file to them; returns false if its file system
    /// cannot reserve space.
    pub(crate) fn allocate(file: &File, len: u64) -> io::Result<bool> {
        match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts to write a byte range of `file` to the disk, without waiting. The range's dirty pages are queued for
    /// writing and stay cached, while its clean pages may be evicted. This stands in for `sync_file_range`, which has
    /// no safe Rust binding.
    pub(crate) fn start_writeback(file: &File, offset: u64, len: u64) -> io::Result<()> {
        Ok(rustix::fs::fadvise(file, offset, NonZeroU64::new(len), Advice::DontNeed)?)
    }

    /// Makes the process undumpable, which hides its memory from core dump handlers and from debuggers that do not run
    /// as root.
    pub(crate) fn make_undumpable() -> io::Result<()> {
        Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
    }

    /// Bytes of memory that a new program can use without swapping.
    pub(crate) fn available_memory() -> Option<u64> {
        let text = fs::read_to_string("/proc/meminfo").ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib << 10)
    }

    /// The largest value to which the kernel lets a service raise its limit of open files.
    pub(crate) fn kernel_open_files_max() -> Option<u64> {
        fs::read_to_string("/proc/sys/fs/nr_open").ok()?.trim().parse().ok()
    }

    /// Number of descriptors that this process has open.
    pub(crate) fn count_open_files() -> Option<u64> {
        const DIR: &str = "/proc/self/fd";
        // Since Linux 6.2, the size of this directory is the number of its entries.
        match fs::metadata(DIR).ok()?.len() {
            0 => Some(fs::read_dir(DIR).ok()?.count() as u64),
            count => Some(count),
        }
    }

    /// Returns the MTU of the loopback interface in bytes.
    pub(crate) fn loopback_mtu() -> Option<u32> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
        socket.connect(socket.local_addr().ok()?).ok()?;
        rustix::net::sockopt::ip_mtu(&socket).ok()
    }
}

/// Fallbacks for systems other than Linux. They are slower or report less, but writes are just as durable.
#[cfg(not(target_os = "linux"))]
mod portable {
    use std::fs::File;
    use std::io;

    use rustix::time::ClockId;

    /// A clock that never goes back. On macOS, it also runs while the machine is suspended.
    pub(crate) const BOOT_CLOCK: ClockId = ClockId::Monotonic;
    pub(crate) const SUN_PATH_BYTES: usize = 104;

    pub(crate) fn has_hung_up(_: &impl std::os::fd::AsFd) -> bool {
        false
    }

    pub(crate) fn open_direct(_: &File) -> Option<File> {
        None
    }

    pub(crate) fn allocate(_: &File, _len: u64) -> io::Result<bool> {
        Ok(false)
    }

    pub(crate) fn start_writeback(_: &File, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn make_undumpable() -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn available_memory() -> Option<u64> {
        None
    }

    pub(crate) fn kernel_open_files_max() -> Option<u64> {
        None
    }

    pub(crate) fn count_open_files() -> Option<u64> {
        None
    }

    pub(crate) fn loopback_mtu() -> Option<u32> {
        None
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::has_hung_up;

    #[test]
    #[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the kernel is under test")]
    fn only_a_closed_peer_has_hung_up() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();

        client.write_all(b"unread").unwrap();
        server.peek(&mut [0]).unwrap();
        assert!(!has_hung_up(&server));

        drop(client);
        server.read_to_end(&mut Vec::new()).unwrap();
        assert!(has_hung_up(&server));
    }
}
