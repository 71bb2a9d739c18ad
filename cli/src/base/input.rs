//! Size limits for input, which turn an endless stream into an error, and checks for common mistakes in input.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use unibus_proto::code::ErrorCode;
use unibus_proto::limits::{BODY_BYTES_MAX, STATE_VALUE_BYTES_MAX};

use super::exit::{Failure, Result};

/// Maximum size of a file that is read into memory. It is enough for the export of 100,000 rooms.
pub const FILE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a file of settings, certificates or secrets. It is enough for a `gate.toml` with 20,000 tokens.
pub const CONFIG_BYTES_MAX: usize = 4 << 20;

/// A size limit for a message or a value, with the wording of the error for exceeding it.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimit {
    /// What error messages call the data, such as "message" or "value".
    pub noun: &'static str,
    /// The maximum size in bytes.
    pub bytes: usize,
    remedy: &'static str,
}

impl SizeLimit {
    /// The size limit for the body of a message.
    pub const MESSAGE: Self = Self {
        noun: "message",
        bytes: BODY_BYTES_MAX,
        remedy: "to send larger data, store it as a file: unibusctl blob put SUBJECT FILE",
    };
    /// The size limit for the value of a key.
    pub const VALUE: Self = Self {
        noun: "value",
        bytes: STATE_VALUE_BYTES_MAX,
        remedy: "store larger data with `unibusctl blob put SUBJECT FILE`, and use the id that it prints",
    };
    /// The size limit for the body of a scheduled message.
    pub const SCHEDULED: Self = Self { noun: "message", ..Self::VALUE };

    /// Fails if `data` exceeds this size limit. The error says what to do instead.
    pub fn check(self, data: &[u8]) -> Result<()> {
        if data.len() <= self.bytes {
            return Ok(());
        }
        Err(Failure::of_code(ErrorCode::Invalid, describe_exceeded_limit(self.noun, self.bytes)).remedy(self.remedy))
    }
}

/// Reads `source` to its end. Fails with [`io::ErrorKind::FileTooLarge`] if it has more than `bytes_max` bytes, which
/// should be a multiple of 1 KiB.
pub fn read_at_most(source: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    read_into(Vec::new(), source, bytes_max)
}

/// Like [`read_at_most`], for the file at `path`, which may be a device or a pipe.
pub fn read_file(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    // A buffer that grows would leave copies of a secret in memory.
    let size = file.metadata()?.len().min(bytes_max as u64) as usize;
    read_into(Vec::with_capacity(size + 1), file, bytes_max)
}

fn read_into(mut bytes: Vec<u8>, source: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    // One byte more than fits reveals that the input is too large.
    if source.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? > bytes_max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, describe_exceeded_limit("input", bytes_max)));
    }
    Ok(bytes)
}

/// Returns the `NAME` part if the argument `key` has the form `NAME=VALUE`. Trailing `=` signs, as in base64 padding,
/// do not count as the separator.
pub fn assigned_name(key: &str) -> Option<&str> {
    key.trim_end_matches('=').split_once('=').map(|(name, _)| name)
}

/// Returns `value` without its trailing line endings.
pub fn without_line_endings(mut value: &[u8]) -> &[u8] {
    while let [rest @ .., b'\n' | b'\r'] = value {
        value = rest;
    }
    value
}

/// Returns whether `value` is a single line of text followed by a line ending, which `echo` may have added unnoticed.
pub fn has_stray_newline(value: &[u8]) -> bool {
    let line = without_line_endings(value);
    line.len() < value.len() && !line.contains(&b'\n') && std::str::from_utf8(line).is_ok()
}

fn describe_exceeded_limit(noun: &str, bytes_max: usize) -> String {
    match bytes_max % (1 << 20) {
        0 => format!("the {noun} exceeds the {} MiB limit", bytes_max >> 20),
        _ => format!("the {noun} exceeds the {} KiB limit", bytes_max >> 10),
    }
}
