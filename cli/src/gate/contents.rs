//! The last content of the gate's files, which bridges errors that say nothing about a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io, mem};

use rustix::io::Errno;
use zeroize::Zeroizing;

use crate::base::exit::Failure;

/// Errors of the process or of the storage. Any other error may be the operator's way to withdraw a file.
const TRANSIENT: [Errno; 7] =
    [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::IO, Errno::STALE, Errno::TIMEDOUT, Errno::AGAIN];

/// Reads files in rounds. A file with a transient error keeps its content from the round before.
#[derive(Default)]
pub struct Contents {
    earlier: BTreeMap<PathBuf, Zeroizing<Vec<u8>>>,
    current: BTreeMap<PathBuf, Zeroizing<Vec<u8>>>,
    /// The transient errors of this round.
    bridged: BTreeMap<PathBuf, io::Error>,
}

impl Contents {
    /// Begins a round, and forgets the files that the last one has not read.
    pub fn begin_round(&mut self) {
        self.earlier = mem::take(&mut self.current);
        self.bridged.clear();
    }

    /// Returns the content of a file.
    pub fn read(&mut self, path: &Path) -> io::Result<&[u8]> {
        self.record(path, fs::read(path))
    }

    fn record(&mut self, path: &Path, found: io::Result<Vec<u8>>) -> io::Result<&[u8]> {
        let content = match (found, self.earlier.get(path)) {
            (Ok(content), _) => Zeroizing::new(content),
            (Err(error), Some(earlier)) if is_transient(&error) => {
                self.bridged.insert(path.to_owned(), error);
                earlier.clone()
            }
            (Err(error), _) => return Err(error),
        };
        self.current.insert(path.to_owned(), content);
        Ok(self.current[path].as_slice())
    }

    /// The errors of the files that have kept their content in this round.
    pub fn failures(&self) -> Vec<Failure> {
        let describe = |(path, error): (&PathBuf, &io::Error)| {
            Failure::local(format!("read {}: {error}; the gate keeps the file's last content", path.display()))
        };
        self.bridged.iter().map(describe).collect()
    }
}

fn is_transient(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| TRANSIENT.contains(&errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a round with one file, and returns its content and the number of failures.
    fn round(contents: &mut Contents, found: Result<&str, Errno>) -> (Option<String>, usize) {
        contents.begin_round();
        let found = found.map(|text| text.as_bytes().to_vec()).map_err(io::Error::from);
        let content = contents.record(Path::new("file"), found).ok();
        let content = content.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        (content, contents.failures().len())
    }

    #[test]
    fn only_a_transient_error_keeps_the_last_content() {
        let mut contents = Contents::default();
        assert_eq!(round(&mut contents, Err(Errno::MFILE)), (None, 0));

        for withdrawal in [Errno::NOENT, Errno::ACCESS, Errno::ISDIR] {
            assert_eq!(round(&mut contents, Ok("token")), (Some("token".to_owned()), 0));
            for transient in TRANSIENT {
                assert_eq!(round(&mut contents, Err(transient)), (Some("token".to_owned()), 1));
            }

            assert_eq!(round(&mut contents, Err(withdrawal)), (None, 0));
            assert_eq!(round(&mut contents, Err(Errno::MFILE)), (None, 0), "a withdrawn file does not come back");
        }
    }
}
