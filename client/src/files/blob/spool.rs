//! Holds the sealed parts of a file of unknown size until its end shows whether the room can keep it. Only for
//! uploads that the nodes do not track.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;

/// Size in bytes of the largest file that is buffered locally before its upload. A larger one might fill the temporary
/// directory.
pub(super) const BYTES_MAX: u64 = 4 << 30;
/// Number of a buffered file's parts that stay in memory before the rest go to a temporary file. They amount to 8 MiB,
/// as much as an upload has in flight.
const PARTS_IN_MEMORY: usize = 32;

/// A queue of parts that is first filled and then emptied. The first parts stay in memory, and the rest go into an
/// unnamed temporary file.
#[derive(Default)]
pub(super) struct Spool {
    memory: VecDeque<Bytes>,
    file: Option<File>,
    /// The offset and length of each part in the file.
    extents: VecDeque<(u64, usize)>,
}

impl Spool {
    /// Appends a part. After an error, the earlier parts are still there.
    pub fn push(&mut self, part: &Bytes) -> io::Result<()> {
        if self.memory.len() < PARTS_IN_MEMORY {
            self.memory.push_back(part.clone());
            return Ok(());
        }
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile()?),
        };
        let offset = self.extents.back().map_or(0, |(offset, length)| offset + *length as u64);
        file.write_all_at(part, offset)?;
        self.extents.push_back((offset, part.len()));
        Ok(())
    }

    /// Takes the oldest part.
    pub fn pop(&mut self) -> io::Result<Option<Bytes>> {
        if let Some(part) = self.memory.pop_front() {
            return Ok(Some(part));
        }
        let (Some(file), Some((offset, length))) = (&self.file, self.extents.pop_front()) else { return Ok(None) };
        let mut part = vec![0; length];
        file.read_exact_at(&mut part, offset)?;
        Ok(Some(part.into()))
    }
}
