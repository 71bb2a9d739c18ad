//! Direct writes, which bypass the page cache.
//!
//! Data that is synced at once and not read back gains nothing from the cache: it would be copied into pages, found
//! dirty again page by page, and queued behind all other writeback.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::io::Errno;

/// The offset and length of a direct write must be multiples of this sector size. A disk with larger sectors refuses
/// the write, and the page cache is used instead.
const SECTOR_BYTES: u64 = 512;
/// Alignment of the write buffer, which satisfies any disk. A large write is also split at multiples of this size.
const PAGE_BYTES: usize = 4096;
/// Maximum size of one direct write call. Larger calls would not be faster.
const WRITE_BYTES_MAX: usize = 1 << 20;

thread_local! {
    static WRITE_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Writes to a file through a second descriptor that bypasses the page cache. That descriptor is opened on first use.
#[derive(Default)]
pub struct DirectWriter {
    file: OnceLock<Option<File>>,
    is_unsupported: AtomicBool,
}

impl DirectWriter {
    /// Writes `parts` to `file` at `offset`, bypassing the page cache. Returns false if that is not possible; the
    /// caller must then do an ordinary write.
    pub fn write(&self, file: &File, offset: u64, parts: &[Bytes]) -> io::Result<bool> {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        let whole_sectors = offset.is_multiple_of(SECTOR_BYTES) && (bytes as u64).is_multiple_of(SECTOR_BYTES);
        if bytes == 0 || !whole_sectors || self.is_unsupported.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let Some(direct) = self.file.get_or_init(|| crate::os::open_direct(file)) else { return Ok(false) };
        match WRITE_BUFFER.with_borrow_mut(|piece| write_through_aligned_buffer(direct, offset, parts, piece)) {
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => {
                self.is_unsupported.store(true, Ordering::Relaxed);
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }
}

fn write_through_aligned_buffer(file: &File, mut offset: u64, parts: &[Bytes], memory: &mut Vec<u8>) -> io::Result<()> {
    memory.resize(WRITE_BYTES_MAX + PAGE_BYTES, 0);
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    let memory = &mut memory[start..start + WRITE_BYTES_MAX];
    let (mut filled, mut end) = (0, WRITE_BYTES_MAX - offset as usize % PAGE_BYTES);
    for part in parts {
        let mut rest = &part[..];
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(end - filled));
            memory[filled..filled + now.len()].copy_from_slice(now);
            (filled, rest) = (filled + now.len(), later);
            if filled == end {
                file.write_all_at(&memory[..end], offset)?;
                (offset, filled, end) = (offset + end as u64, 0, WRITE_BYTES_MAX);
            }
        }
    }
    if filled > 0 { file.write_all_at(&memory[..filled], offset) } else { Ok(()) }
}
