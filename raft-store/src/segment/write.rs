//! Writes appended bytes to the segment files, and syncs them.
//!
//! A background task writes, so that `apply` can go on. `apply` waits for a write only when that task has fallen
//! behind, and never for a sync. Bytes stay in memory until they are written, so readers always find them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::{SegmentEntry, Segments, load};
use crate::env::{Disk, DiskFile, Env, OpenMode, WatchReceiver, sleep, spawn};
use crate::error::StoreError;
use crate::faults::Faults;
use crate::space::is_full;

/// Number of written bytes after which the kernel is asked to start writeback. Otherwise one fsync of hundreds of
/// megabytes would delay all other syncs.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// Minimum number of bytes that are buffered in memory before a write. A write for each message would cost more than
/// all other work of storing it.
const WRITE_BYTES_MIN: u64 = 256 << 10;
/// Number of unwritten bytes from which `apply` waits for the write. It covers one large log entry that is being
/// written, and another that is applied meanwhile.
const WRITE_BEHIND_BYTES_MAX: u64 = 2 << 20;
/// Maximum bytes per shard that are buffered in memory while the disk is full.
const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;
/// Delay before another attempt to write to a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Serialises the writes to a shard's segment files, and tracks what has been synced.
#[derive(Default)]
pub(super) struct Writer {
    /// Held while files are written or replaced.
    write_lock: tokio::sync::Mutex<()>,
    /// Held during a background write, and while background writes are paused. It is taken before `write_lock`.
    background_lock: tokio::sync::Mutex<()>,
    state: Arc<Mutex<SyncState>>,
}

#[derive(Default)]
struct SyncState {
    /// Files with unsynced bytes, and their lengths when last written.
    unsynced_lengths: BTreeMap<u64, u64>,
    /// Number of segment files created so far.
    files_created: u64,
    /// Number of created segment files whose directory entries are synced.
    files_with_durable_name: u64,
    /// The id of the file being written, and the offset up to which the kernel has been asked to start writeback.
    writeback_position: (u64, u64),
    /// The place to which a failed sync is reported as a fatal error. It is fatal because the kernel may have dropped
    /// the unwritten pages, and no later sync would report that.
    faults: Option<Faults>,
    sync_failure: Option<String>,
    /// True if the last write failed because the disk was full.
    is_full: bool,
    /// True once the store is stopping, after which writes no longer wait for disk space.
    is_stopping: bool,
}

impl SyncState {
    fn require_no_sync_failure(&self) -> io::Result<()> {
        self.sync_failure.as_ref().map_or(Ok(()), |sync_failure| Err(io::Error::other(sync_failure.clone())))
    }

    fn record_sync_failure(&mut self, segment: u64, error: &io::Error) {
        let sync_failure = format!(
            "sync of segment {segment} failed: {error}; a failed sync cannot be retried safely, so the node must stop"
        );
        if let Some(faults) = &self.faults {
            faults.report(sync_failure.clone());
        }
        self.sync_failure.get_or_insert(sync_failure);
    }

    fn record_disk_full(&mut self, error: &io::Error) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_full, true) {
            tracing::warn!(%error, "cannot write segments; they are kept in memory and will be tried again");
        }
        if self.is_stopping { Err(io::Error::other("the store stops while the disk is full")) } else { Ok(()) }
    }

    fn mark_synced(&mut self, segment: u64, end: u64) {
        if self.unsynced_lengths.get(&segment) == Some(&end) {
            self.unsynced_lengths.remove(&segment);
        }
    }
}

fn lock(state: &Mutex<SyncState>) -> MutexGuard<'_, SyncState> {
    state.lock()
}

impl<E: Env> Segments<E> {
    /// Sets where failed syncs are reported.
    pub fn report_to(&self, faults: Faults) {
        lock(&self.writer.state).faults = Some(faults);
    }

    /// Reloads the segments from the `manifest` of an installed snapshot. Removes unlisted files, except those in
    /// `keep`.
    pub async fn reload(&self, manifest: &[SegmentEntry], keep: &BTreeSet<u64>) -> Result<(), StoreError> {
        let _turn = self.writer.write_lock.lock().await;
        let catalog = Box::pin(load::load(&self.env, &self.dir, self.owner, manifest, keep)).await?;
        *self.catalog() = catalog;
        self.index_cache().clear();
        let mut files = self.files();
        files.by_segment.clear();
        files.epoch += 1;
        lock(&self.writer.state).unsynced_lengths.clear();
        Ok(())
    }

    /// Asks the background task to write the appended bytes, once enough are buffered.
    ///
    /// If too many bytes are unwritten, this call writes them itself, like [`flush`](Self::flush). That limit lies
    /// within the cache of the newest messages, so writing in the background takes no additional memory.
    pub(crate) async fn request_write(&self) -> io::Result<()> {
        let unwritten = self.catalog().unwritten_bytes();
        if unwritten >= WRITE_BEHIND_BYTES_MAX.min(self.tail_bytes_max) {
            return self.flush().await;
        }
        if unwritten >= self.write_bytes_min() {
            self.write_requests.update(|requests| *requests += 1);
        }
        Ok(())
    }

    /// Carries out the writes that [`request_write`](Self::request_write) asks for, until one fails. A full disk is no
    /// failure: the next request tries again.
    pub(crate) async fn run_background_writes(&self) -> io::Result<()> {
        let mut requests = self.write_requests.subscribe();
        let mut done = 0;
        while let Ok(asked) = requests.wait_until(|asked| *asked > done).await {
            done = asked;
            let _turn = self.writer.background_lock.lock().await;
            self.flush().await?;
        }
        Ok(())
    }

    /// Waits for the current background write, and holds back further ones until the returned guard is dropped.
    pub(crate) async fn pause_background_writes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.writer.background_lock.lock().await
    }

    /// Returns the number of unwritten bytes from which a write begins. Half of a small cache stays free for the bytes
    /// that are appended during the write.
    fn write_bytes_min(&self) -> u64 {
        WRITE_BYTES_MIN.min(self.tail_bytes_max / 2)
    }

    /// Writes appended bytes to their files once enough are buffered. Until then, reads get them from memory.
    ///
    /// While the disk is full, the bytes stay in memory, and above a limit this call waits for space. Nothing is lost,
    /// since the log has the data.
    pub async fn flush(&self) -> io::Result<()> {
        loop {
            if self.catalog().unwritten_bytes() < self.write_bytes_min() {
                return Ok(());
            }
            match self.write_all_buffered().await {
                Err(error) if is_full(&error) => {
                    lock(&self.writer.state).record_disk_full(&error)?;
                    if self.catalog().unwritten_bytes() <= UNWRITTEN_BYTES_MAX {
                        return Ok(());
                    }
                    sleep::<E>(DISK_FULL_RETRY_DELAY).await;
                }
                written => {
                    lock(&self.writer.state).is_full = false;
                    return written;
                }
            }
        }
    }

    /// Writes out all appended bytes, however few, without syncing them.
    pub(crate) async fn write_all_buffered(&self) -> io::Result<()> {
        let _turn = self.writer.write_lock.lock().await;
        self.write_buffered_bytes().await
    }

    /// Makes writes fail instead of waiting for disk space. Called when the store stops.
    pub(crate) fn give_up_waiting(&self) {
        lock(&self.writer.state).is_stopping = true;
    }

    /// Returns whether the store is stopping.
    pub(super) fn is_stopping(&self) -> bool {
        lock(&self.writer.state).is_stopping
    }

    /// Writes out all appended bytes and makes them durable, while `apply` continues.
    pub async fn sync(&self) -> io::Result<()> {
        let (todo, files_created) = {
            let _turn = self.writer.write_lock.lock().await;
            self.write_buffered_bytes().await?;
            // Taken within the turn, since bytes that are only being written must not count as synced.
            let state = lock(&self.writer.state);
            state.require_no_sync_failure()?;
            (state.unsynced_lengths.clone(), state.files_created)
        };
        for (segment, end) in todo {
            let synced = self.open_file_handle(segment, OpenMode::Write).await?.sync_data().await;
            let mut state = lock(&self.writer.state);
            match synced {
                Ok(()) => state.mark_synced(segment, end),
                Err(error) => state.record_sync_failure(segment, &error),
            }
            state.require_no_sync_failure()?;
        }
        if lock(&self.writer.state).files_with_durable_name < files_created {
            self.env.disk().sync_dir(&self.dir).await?;
            let mut state = lock(&self.writer.state);
            state.files_with_durable_name = state.files_with_durable_name.max(files_created);
        }
        Ok(())
    }

    async fn write_buffered_bytes(&self) -> io::Result<()> {
        let todo = self.catalog().unwritten_chunks();
        for write in todo {
            let (segment, begin) = (write.segment, write.offset);
            let end = begin + write.parts.iter().map(|part| part.len() as u64).sum::<u64>();
            lock(&self.writer.state).unsynced_lengths.insert(segment, end);
            let file = self.open_file_handle(segment, OpenMode::Create).await?;
            lock(&self.writer.state).files_created += u64::from(begin == 0);
            file.write_at(begin, write.parts).await?;
            self.catalog().mark_written_up_to((segment, end), self.tail_bytes_max);
            self.start_writeback_or_sync(segment, end, file);
        }
        Ok(())
    }

    /// Starts moving a segment file's written bytes, up to the offset `end`, to the disk in the background. A complete
    /// file is synced. For an incomplete one, the kernel is asked to start writeback once enough new bytes have
    /// accumulated.
    fn start_writeback_or_sync(&self, segment: u64, end: u64, file: <E::Disk as Disk>::File) {
        if self.sealed(segment).is_some_and(|entry| entry.length == end) {
            let state = self.writer.state.clone();
            spawn::<E>(async move {
                let synced = file.sync_data().await;
                match synced {
                    Ok(()) => lock(&state).mark_synced(segment, end),
                    Err(error) => lock(&state).record_sync_failure(segment, &error),
                }
            });
            return;
        }
        let begin = {
            let mut state = lock(&self.writer.state);
            let begin = if state.writeback_position.0 == segment { state.writeback_position.1 } else { 0 };
            if end.saturating_sub(begin) < WRITEBACK_BYTES {
                return;
            }
            state.writeback_position = (segment, end);
            begin
        };
        spawn::<E>(async move { drop(file.writeback(begin, end - begin).await) });
    }
}
