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

/// Offset and length of a direct write are multiples of this sector size; a disk with larger sectors refuses the
/// write, and the cache is used.
const SECTOR_BYTES: u64 = 512;
/// Buffers start at a page, which satisfies any disk, and a write in several pieces is split at pages.
const PAGE_BYTES: usize = 4096;
/// Most bytes of one write: large enough that more would not be faster.
const PIECE_BYTES: usize = 1 << 20;

thread_local! {
    static PIECE: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A file's second descriptor, which bypasses the cache. Opened on first use.
#[derive(Default)]
pub struct Direct {
    file: OnceLock<Option<File>>,
    refused: AtomicBool,
}

impl Direct {
    /// Writes `parts` to `file` from `offset` on. Returns false when that cannot be done directly, and has to go
    /// through the cache.
    pub fn write(&self, file: &File, offset: u64, parts: &[Bytes]) -> io::Result<bool> {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        let whole_sectors = offset.is_multiple_of(SECTOR_BYTES) && (bytes as u64).is_multiple_of(SECTOR_BYTES);
        if bytes == 0 || !whole_sectors || self.refused.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let Some(direct) = self.file.get_or_init(|| crate::os::open_direct(file)) else { return Ok(false) };
        match PIECE.with_borrow_mut(|piece| write(direct, offset, parts, piece)) {
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => {
                self.refused.store(true, Ordering::Relaxed);
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }
}

fn write(file: &File, mut offset: u64, parts: &[Bytes], memory: &mut Vec<u8>) -> io::Result<()> {
    memory.resize(PIECE_BYTES + PAGE_BYTES, 0);
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    let memory = &mut memory[start..start + PIECE_BYTES];
    let (mut filled, mut end) = (0, PIECE_BYTES - offset as usize % PAGE_BYTES);
    for part in parts {
        let mut rest = &part[..];
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(end - filled));
            memory[filled..filled + now.len()].copy_from_slice(now);
            (filled, rest) = (filled + now.len(), later);
            if filled == end {
                file.write_all_at(&memory[..end], offset)?;
                (offset, filled, end) = (offset + end as u64, 0, PIECE_BYTES);
            }
        }
    }
    if filled > 0 { file.write_all_at(&memory[..filled], offset) } else { Ok(()) }
}
