//! Reads files and streams up to a size limit, so that a wrong path or an endless stream ends in an error. Input is
//! returned whole or not at all.

use std::fs::File;
use std::io::{self, Read};
use std::mem;
use std::path::Path;

use zeroize::Zeroizing;

/// Initial capacity of the buffer for input of unknown size. A usual secret fits, so the buffer is not reallocated and
/// leaves no copy behind.
const STREAM_BUFFER_BYTES: usize = 64 << 10;

/// Reads `source` to its end. `bytes_max` should be a multiple of 1 KiB.
///
/// # Errors
/// Fails with [`io::ErrorKind::FileTooLarge`] if the source has more than `bytes_max` bytes.
pub fn read_at_most(source: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    read_with_capacity(source, bytes_max, STREAM_BUFFER_BYTES)
}

/// Like [`read_at_most`], for the file at `path`, which may be a device or a pipe.
///
/// # Errors
/// Also fails if the file cannot be opened.
pub fn read_file(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    match file.metadata()?.len() {
        0 => read_at_most(file, bytes_max),
        size if size > bytes_max as u64 => Err(too_large(bytes_max)),
        size => read_with_capacity(file, bytes_max, size as usize + 1),
    }
}

/// Says that something, such as a "message", is larger than `bytes_max`.
pub fn describe_exceeded_limit(noun: &str, bytes_max: usize) -> String {
    match bytes_max % (1 << 20) {
        0 => format!("the {noun} exceeds the {} MiB limit", bytes_max >> 20),
        _ => format!("the {noun} exceeds the {} KiB limit", bytes_max >> 10),
    }
}

fn read_with_capacity(source: impl Read, bytes_max: usize, capacity: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(capacity));
    // One byte more than fits reveals that the input is too large.
    if source.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? > bytes_max {
        return Err(too_large(bytes_max));
    }
    Ok(mem::take(&mut *bytes))
}

fn too_large(bytes_max: usize) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, describe_exceeded_limit("input", bytes_max))
}
