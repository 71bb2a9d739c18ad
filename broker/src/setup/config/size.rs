//! The size limit of the files that configure a node.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use unibus_broker_core::certificates::bundle;
use zeroize::Zeroizing;

/// Maximum size of a configuration file, a bundle, a key, a token or a file of certificates. The bundle of the largest
/// plan is less than a tenth of it.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Fails if the file at `path`, or the bundle that contains it, exceeds the size limit. Any other fault is left to the
/// code that reads the file.
pub fn check_file_size(path: &Path) -> io::Result<()> {
    check_size(fs::metadata(bundle::on_disk(path)).map_or(0, |found| found.len()))
}

/// Reads a file from a folder or from a bundle. Fails beyond the size limit, also if the file is a device or a pipe.
pub(super) fn read_limited(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    check_file_size(path)?;
    if bundle::on_disk(path).is_file() {
        return bundle::read(path);
    }
    let mut bytes = Zeroizing::new(Vec::new());
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    check_size(bytes.len() as u64)?;
    Ok(bytes)
}

fn check_size(bytes: u64) -> io::Result<()> {
    if bytes <= FILE_BYTES_MAX {
        return Ok(());
    }
    let message =
        format!("the file exceeds the {} MiB limit; check that the path names the right file", FILE_BYTES_MAX >> 20);
    Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
}
