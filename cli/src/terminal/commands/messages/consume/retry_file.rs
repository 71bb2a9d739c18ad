//! The file to which a failing job's command can write how many seconds to wait before the retry.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::base::output::hex;
use crate::base::random::fill;

/// Maximum number of bytes that are read from the file. Any valid delay is shorter.
const BYTES_MAX: u64 = 64;

/// A file with a random name, in which a job's command can state how long to wait before the job is retried. The file
/// exists only if the command creates it, so other jobs need no writable disk. Dropping this value deletes the file.
pub struct RetryFile(PathBuf);

impl RetryFile {
    pub fn new() -> Self {
        let mut name = [0; 16];
        fill(&mut name);
        let path = std::env::temp_dir().join(format!("unibus-retry-{}", hex(&name)));
        Self(std::path::absolute(&path).unwrap_or(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The delay that the command has written; `None` if the file is missing or blank.
    pub fn delay(&self) -> Result<Option<Duration>, String> {
        let text = match File::open(&self.0).and_then(|file| io::read_to_string(file.take(BYTES_MAX))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| error.to_string())?,
        };
        match text.trim().parse() {
            Ok(seconds) => Ok(Some(Duration::from_secs(seconds))),
            Err(_) if text.trim().is_empty() => Ok(None),
            Err(_) => Err(format!("found {:?}, expected a whole number of seconds", text.trim())),
        }
    }
}

impl Drop for RetryFile {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.0));
    }
}
