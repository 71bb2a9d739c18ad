//! Caches the gate's configuration files, so that a transient read error does not disable the gate.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{io, mem};

use rustix::io::Errno;
use zeroize::Zeroizing;

use crate::base::exit::Failure;
use crate::base::input::{CONFIG_BYTES_MAX, read_file};

/// The OS errors that count as transient, because they come from the process or the storage and not from the file. Any
/// other error may mean that the operator has withdrawn the file on purpose.
const TRANSIENT_ERRORS: [Errno; 7] =
    [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::IO, Errno::STALE, Errno::TIMEDOUT, Errno::AGAIN];

/// Reads the gate's configuration, secret and certificate files, and caches their content. If a read fails with a
/// transient error during a reload, the content from the previous reload is used.
#[derive(Default)]
pub struct FileCache {
    previous_round: BTreeMap<PathBuf, Zeroizing<Vec<u8>>>,
    current_round: BTreeMap<PathBuf, Zeroizing<Vec<u8>>>,
    /// The errors of the current reload, by path, for the files whose cached content had to be used instead.
    transient_errors: BTreeMap<PathBuf, io::Error>,
}

impl FileCache {
    /// Starts a reload of the gate's files, and drops the cached content of files that the previous reload did not
    /// read.
    pub fn begin_round(&mut self) {
        self.previous_round = mem::take(&mut self.current_round);
        self.transient_errors.clear();
    }

    /// Reads a file. After a transient error, it returns the content cached by the previous reload, if there is any.
    pub fn read(&mut self, path: &Path) -> io::Result<&[u8]> {
        self.cache_or_fall_back(path, read_file(path, CONFIG_BYTES_MAX))
    }

    fn cache_or_fall_back(&mut self, path: &Path, found: io::Result<Vec<u8>>) -> io::Result<&[u8]> {
        let content = match (found, self.previous_round.get(path)) {
            (Ok(content), _) => Zeroizing::new(content),
            (Err(error), Some(earlier)) if is_transient(&error) => {
                self.transient_errors.insert(path.to_owned(), error);
                earlier.clone()
            }
            (Err(error), _) => return Err(error),
        };
        self.current_round.insert(path.to_owned(), content);
        Ok(self.current_round[path].as_slice())
    }

    /// Returns a failure for each file that the current reload could not read, and whose cached content it used
    /// instead.
    pub fn failures(&self) -> Vec<Failure> {
        let describe = |(path, error): (&PathBuf, &io::Error)| {
            Failure::local(format!("read {}: {error}; the gate keeps the file's last content", path.display()))
        };
        self.transient_errors.iter().map(describe).collect()
    }
}

fn is_transient(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| TRANSIENT_ERRORS.contains(&errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a round with one file, and returns its content and the number of failures.
    fn round(contents: &mut FileCache, found: Result<&str, Errno>) -> (Option<String>, usize) {
        contents.begin_round();
        let found = found.map(|text| text.as_bytes().to_vec()).map_err(io::Error::from);
        let content = contents.cache_or_fall_back(Path::new("file"), found).ok();
        let content = content.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        (content, contents.failures().len())
    }

    #[test]
    fn only_a_transient_error_keeps_the_last_content() {
        let mut contents = FileCache::default();
        assert_eq!(round(&mut contents, Err(Errno::MFILE)), (None, 0));

        for withdrawal in [Errno::NOENT, Errno::ACCESS, Errno::ISDIR] {
            assert_eq!(round(&mut contents, Ok("token")), (Some("token".to_owned()), 0));
            for transient in TRANSIENT_ERRORS {
                assert_eq!(round(&mut contents, Err(transient)), (Some("token".to_owned()), 1));
            }

            assert_eq!(round(&mut contents, Err(withdrawal)), (None, 0));
            assert_eq!(round(&mut contents, Err(Errno::MFILE)), (None, 0), "a withdrawn file does not come back");
        }
    }
}
