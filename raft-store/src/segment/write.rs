//! Writing the files out and syncing them. `apply` never waits for more than a write.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::{SegmentEntry, Segments, load};
use crate::env::{Disk, DiskFile, Env, OpenMode, sleep, spawn};
use crate::error::StoreError;
use crate::faults::Faults;
use crate::space::is_full;

/// Number of bytes after which the kernel is asked to start writing: an fsync of hundreds of megabytes would
/// hold up all others.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// Number of bytes that are collected in memory before a write. A write for each message would cost more than
/// the rest of its way to the file.
const WRITE_BYTES_MIN: u64 = 256 << 10;
/// Limit on the bytes per shard that stay in memory while the disk is full.
const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;
/// Delay before another attempt to write to a full disk.
const FULL_RETRY: Duration = Duration::from_millis(200);

/// The state of writing and syncing.
#[derive(Default)]
pub(super) struct Writer {
    /// Held while files are written or replaced.
    turn: tokio::sync::Mutex<()>,
    state: Arc<Mutex<Written>>,
}

#[derive(Default)]
struct Written {
    /// Files with unsynced bytes, and their lengths when last written.
    unsynced: BTreeMap<u64, u64>,
    /// Number of files created, and how many of them have a durable name.
    made: u64,
    named: u64,
    /// The file that is being written, and its length when the kernel was last asked to write.
    handed_over: (u64, u64),
    /// Gets failed syncs: the pages may be lost, and no later sync would report that.
    faults: Option<Faults>,
    failed: Option<String>,
    /// True if the last write found no space.
    is_full: bool,
    /// True once the store stops.
    gives_up: bool,
}

impl Written {
    fn check(&self) -> io::Result<()> {
        self.failed.as_ref().map_or(Ok(()), |failed| Err(io::Error::other(failed.clone())))
    }

    fn fail(&mut self, segment: u64, error: &io::Error) {
        let failed = format!(
            "sync of segment {segment} failed: {error}; a failed sync cannot be retried safely, so the node must stop"
        );
        if let Some(faults) = &self.faults {
            faults.report(failed.clone());
        }
        self.failed.get_or_insert(failed);
    }

    fn note_full(&mut self, error: &io::Error) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_full, true) {
            tracing::warn!(%error, "cannot write segments; they are kept in memory and will be tried again");
        }
        if self.gives_up { Err(io::Error::other("the store stops while the disk is full")) } else { Ok(()) }
    }

    fn synced(&mut self, segment: u64, end: u64) {
        if self.unsynced.get(&segment) == Some(&end) {
            self.unsynced.remove(&segment);
        }
    }
}

fn lock(state: &Mutex<Written>) -> MutexGuard<'_, Written> {
    state.lock()
}

impl<E: Env> Segments<E> {
    /// Sets where failed syncs are reported.
    pub fn report_to(&self, faults: Faults) {
        lock(&self.writer.state).faults = Some(faults);
    }

    /// Replaces the files with those of an installed snapshot. Other files are removed, except `keep`.
    pub async fn reload(&self, manifest: &[SegmentEntry], keep: &BTreeSet<u64>) -> Result<(), StoreError> {
        let _turn = self.writer.turn.lock().await;
        let ledger = Box::pin(load::load(&self.env, &self.dir, self.owner, manifest, keep)).await?;
        *self.ledger() = ledger;
        self.index().clear();
        let mut files = self.files();
        files.by_segment.clear();
        files.epoch += 1;
        lock(&self.writer.state).unsynced.clear();
        Ok(())
    }

    /// Writes out appended bytes once there are enough of them; until then, reads take them from memory.
    /// While the disk is full they stay in memory, and beyond a limit `apply` waits. Nothing is lost, since
    /// the log has the data.
    pub async fn flush(&self) -> io::Result<()> {
        loop {
            if self.ledger().unwritten_bytes() < WRITE_BYTES_MIN.min(self.tail_bytes_max) {
                return Ok(());
            }
            match self.write_all().await {
                Err(error) if is_full(&error) => {
                    lock(&self.writer.state).note_full(&error)?;
                    if self.ledger().unwritten_bytes() <= UNWRITTEN_BYTES_MAX {
                        return Ok(());
                    }
                    sleep::<E>(FULL_RETRY).await;
                }
                written => {
                    lock(&self.writer.state).is_full = false;
                    return written;
                }
            }
        }
    }

    /// Writes out all appended bytes, however few, without syncing them.
    pub(crate) async fn write_all(&self) -> io::Result<()> {
        let _turn = self.writer.turn.lock().await;
        self.write_out().await
    }

    /// Stops waiting for space, because the store stops.
    pub(crate) fn give_up_waiting(&self) {
        lock(&self.writer.state).gives_up = true;
    }

    /// True once the store stops.
    pub(super) fn gives_up(&self) -> bool {
        lock(&self.writer.state).gives_up
    }

    /// Writes out all appended bytes and makes them durable, while `apply` continues.
    pub async fn sync(&self) -> io::Result<()> {
        let (todo, made) = {
            let _turn = self.writer.turn.lock().await;
            self.write_out().await?;
            // Taken within the turn, since bytes that are only being written must not count as synced.
            let state = lock(&self.writer.state);
            state.check()?;
            (state.unsynced.clone(), state.made)
        };
        for (segment, end) in todo {
            let synced = self.file(segment, OpenMode::Write).await?.sync_data().await;
            let mut state = lock(&self.writer.state);
            match synced {
                Ok(()) => state.synced(segment, end),
                Err(error) => state.fail(segment, &error),
            }
            state.check()?;
        }
        if lock(&self.writer.state).named < made {
            self.env.disk().sync_dir(&self.dir).await?;
            let mut state = lock(&self.writer.state);
            state.named = state.named.max(made);
        }
        Ok(())
    }

    async fn write_out(&self) -> io::Result<()> {
        let todo = self.ledger().unwritten();
        for write in todo {
            let (segment, begin) = (write.segment, write.offset);
            let end = begin + write.parts.iter().map(|part| part.len() as u64).sum::<u64>();
            lock(&self.writer.state).unsynced.insert(segment, end);
            let file = self.file(segment, OpenMode::Create).await?;
            lock(&self.writer.state).made += u64::from(begin == 0);
            file.write_at(begin, write.parts).await?;
            self.ledger().written((segment, end), self.tail_bytes_max);
            self.hand_over(segment, end, file);
        }
        Ok(())
    }

    /// Asks the kernel to write the newest bytes, or syncs a complete file.
    fn hand_over(&self, segment: u64, end: u64, file: <E::Disk as Disk>::File) {
        if self.sealed(segment).is_some_and(|entry| entry.length == end) {
            let state = self.writer.state.clone();
            spawn::<E>(async move {
                let synced = file.sync_data().await;
                match synced {
                    Ok(()) => lock(&state).synced(segment, end),
                    Err(error) => lock(&state).fail(segment, &error),
                }
            });
            return;
        }
        let begin = {
            let mut state = lock(&self.writer.state);
            let begin = if state.handed_over.0 == segment { state.handed_over.1 } else { 0 };
            if end.saturating_sub(begin) < WRITEBACK_BYTES {
                return;
            }
            state.handed_over = (segment, end);
            begin
        };
        spawn::<E>(async move { drop(file.writeback(begin, end - begin).await) });
    }
}
