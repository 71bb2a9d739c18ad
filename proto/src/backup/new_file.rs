//! A file of a backup while it is written.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use super::{BackupError, create, io_at};
use crate::file_hash::{FileHasher, FileSum};

/// Bytes between two syncs, if the disk keeps up. With one sync for a whole file, nodes on the same disk would wait for all
/// of it with each message.
const SYNC_BYTES: usize = 512 << 10;

/// A file that is being written. It gets its name when it is complete, verified and on disk.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    part: PathBuf,
    path: PathBuf,
    expected: FileSum,
    hasher: FileHasher,
    /// Bytes since the last sync was asked for.
    unsynced: usize,
    syncs: Syncs,
}

impl NewFile {
    pub(super) fn create(part: PathBuf, path: PathBuf, expected: FileSum) -> Result<Self, BackupError> {
        let file = create(&part)?;
        let syncs = file.try_clone().and_then(Syncs::start).map_err(io_at("create", &part))?;
        Ok(Self { file, part, path, expected, hasher: FileHasher::default(), unsynced: 0, syncs })
    }

    /// Appends bytes.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.hasher.update(bytes);
        self.file.write_all(bytes).map_err(io_at("write", &self.part))?;
        self.unsynced += bytes.len();
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.syncs.ask();
        }
        Ok(())
    }

    /// True if all bytes are there, right or wrong.
    pub fn is_full(&self) -> bool {
        self.hasher.length() >= self.expected.length
    }

    /// Removes a file that is not wanted after all.
    pub fn discard(self) -> Result<(), BackupError> {
        fs::remove_file(&self.part).map_err(io_at("remove", &self.part))
    }

    /// Verifies the file, and makes it durable under its name.
    pub fn finish(self) -> Result<(), BackupError> {
        if self.hasher.sum() != self.expected {
            let (found, expected) =
                ("content with a different hash".into(), "the content that the node announced".into());
            let path = self.path.clone();
            self.discard()?;
            return Err(BackupError::Damaged { path, found, expected });
        }
        self.syncs.end().and_then(|()| self.file.sync_all()).map_err(io_at("sync", &self.part))?;
        fs::rename(&self.part, &self.path).map_err(io_at("rename", &self.part))
    }
}

/// A thread that syncs a file while more is written.
#[derive(Debug)]
struct Syncs {
    asked: SyncSender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl Syncs {
    fn start(file: File) -> io::Result<Self> {
        let (asked, asks) = sync_channel(1);
        let sync = move || {
            asks.iter().try_for_each(|()| {
                file.sync_data()?;
                // Nobody reads it soon. In memory it would take the place of what the nodes read.
                crate::os::evict(&file);
                Ok(())
            })
        };
        Ok(Self { asked, thread: thread::Builder::new().name("backup-sync".into()).spawn(sync)? })
    }

    /// Asks for a sync. If one is queued already, that one has these bytes too; if the thread has ended, `end` returns
    /// the reason.
    fn ask(&self) {
        self.asked.try_send(()).ok();
    }

    /// Waits for the last sync.
    fn end(self) -> io::Result<()> {
        drop(self.asked);
        self.thread.join().map_err(|_| io::Error::other("the thread that syncs the file has panicked"))?
    }
}
