//! Writes one data file of a backup.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use super::{BackupError, create_private_file, io_error};
use unibus_proto::file_hash::{FileHasher, FileSum};

/// Number of bytes that are written between two requests to sync the file. A single sync at the end would stall the
/// nodes on the same disk, whose messages would wait until the whole file is flushed.
const SYNC_INTERVAL_BYTES: usize = 512 << 10;

/// A backup's data file that is being written. It gets its final name once it is complete, verified and on disk.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    partial_path: PathBuf,
    path: PathBuf,
    expected: FileSum,
    hasher: FileHasher,
    /// Number of bytes written since the last sync was requested.
    unsynced_bytes: usize,
    sync_thread: SyncThread,
}

impl NewFile {
    pub(super) fn create(partial_path: PathBuf, path: PathBuf, expected: FileSum) -> Result<Self, BackupError> {
        let file = create_private_file(&partial_path)?;
        let sync_thread = file.try_clone().and_then(SyncThread::start).map_err(io_error("create", &partial_path))?;
        Ok(Self { file, partial_path, path, expected, hasher: FileHasher::default(), unsynced_bytes: 0, sync_thread })
    }

    /// Appends bytes to the data file, and adds them to its hash.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.hasher.update(bytes);
        self.file.write_all(bytes).map_err(io_error("write", &self.partial_path))?;
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= SYNC_INTERVAL_BYTES {
            self.unsynced_bytes = 0;
            self.sync_thread.request_sync();
        }
        Ok(())
    }

    /// Returns whether the expected number of bytes has been written. Does not verify them.
    pub fn is_full(&self) -> bool {
        self.hasher.length() >= self.expected.length
    }

    /// Abandons the file, and deletes what was written.
    pub fn discard(self) -> Result<(), BackupError> {
        fs::remove_file(&self.partial_path).map_err(io_error("remove", &self.partial_path))
    }

    /// Verifies the file's hash, syncs the file, and renames it to its final name. A file with the wrong hash is
    /// deleted.
    pub fn finish(self) -> Result<(), BackupError> {
        if self.hasher.sum() != self.expected {
            let (found, expected) =
                ("content with a different hash".into(), "the content that the node announced".into());
            let path = self.path.clone();
            self.discard()?;
            return Err(BackupError::Damaged { path, found, expected });
        }
        self.sync_thread.join().and_then(|()| self.file.sync_all()).map_err(io_error("sync", &self.partial_path))?;
        fs::rename(&self.partial_path, &self.path).map_err(io_error("rename", &self.partial_path))
    }
}

/// A background thread that syncs a file to disk while the caller continues to write.
#[derive(Debug)]
struct SyncThread {
    sender: SyncSender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl SyncThread {
    fn start(file: File) -> io::Result<Self> {
        let (sender, receiver) = sync_channel(1);
        let sync = move || {
            receiver.iter().try_for_each(|()| {
                file.sync_data()?;
                // Nobody reads the backup soon, and in the page cache it would displace the data that the nodes read.
                crate::os::evict_from_page_cache(&file);
                Ok(())
            })
        };
        Ok(Self { sender, thread: thread::Builder::new().name("backup-sync".into()).spawn(sync)? })
    }

    /// Requests a sync without waiting for it. A sync that is already queued covers the new bytes too. If the thread
    /// has failed, `join` returns the error.
    fn request_sync(&self) {
        self.sender.try_send(()).ok();
    }

    /// Waits until the requested syncs are done, and returns the thread's error if it failed.
    fn join(self) -> io::Result<()> {
        drop(self.sender);
        self.thread.join().map_err(|_| io::Error::other("the thread that syncs the file has panicked"))?
    }
}
