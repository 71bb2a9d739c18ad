//! The WAL's single writer task. It takes all queued requests, writes them as one frame with one sync, and completes
//! them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use unibus_proto::id::GroupId;

use super::files::{FileSet, padding};
use super::frame::{ALIGN, BLOCK, Header, Record, Row, encode_head, frame_bytes, payload_offset};
use super::ledger::Ledger;
use super::recover::End;
use super::shared::{Append, FileOf, Group, Request, Shared, lock};
use super::{Done, LogEntry};
use crate::env::{DiskFile, Env, sleep, timeout};
use crate::mutants;
use crate::space::is_full;

/// Delay before another attempt when the disk has no space for a new file.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of frames after a large frame that are also padded to a disk block. Another large frame is likely to follow,
/// and should start on a block boundary.
const PADDED_FRAMES_AFTER_LARGE: u64 = 8;

/// The task that writes queued requests to the WAL's files.
pub(super) struct Writer<E: Env> {
    pub shared: Arc<Shared<E>>,
    pub queue: mpsc::UnboundedReceiver<Request>,
    pub files: FileSet<E>,
    pub file: FileOf<E>,
    pub ledger: Ledger,
    pub end: End,
    /// Frames up to this frame number are padded to the end of a disk block.
    pub padded_until: u64,
}

/// A batch of requests that is written as one frame with one sync.
#[derive(Default)]
struct WriteBatch {
    rows: Vec<Row>,
    payload: Vec<Bytes>,
    payload_bytes: u64,
    /// The appends in this batch, each with the offset of its first payload within the frame's payloads.
    appends: Vec<(Append, u64)>,
    callbacks: Vec<Done>,
    shutdown: Option<oneshot::Sender<()>>,
    retire_files_reply: Option<oneshot::Sender<Option<u64>>>,
    has_purge_or_truncation: bool,
}

impl WriteBatch {
    fn add_request(&mut self, request: Request) {
        match request {
            Request::Append(append) => self.add_append(append),
            Request::Record(row, done) => {
                self.has_purge_or_truncation |= matches!(row.record, Record::Purge(_) | Record::Truncate(_));
                self.rows.push(row);
                self.callbacks.extend(done);
            }
            Request::Barrier(done) => self.callbacks.push(done),
            Request::Wake => {}
            Request::RetireFiles(reply) => self.retire_files_reply = Some(reply),
            Request::Shutdown(reply) => self.shutdown = Some(reply),
        }
    }

    fn add_append(&mut self, append: Append) {
        let start = self.payload_bytes;
        for LogEntry { log_id, form, payload, crc } in &append.entries {
            let (record, length) = (Record::Entry(*log_id, *form), payload.len() as u32);
            self.rows.push(Row { group: append.group.id, record, length, crc: *crc });
            self.payload_bytes += u64::from(length);
            if length > 0 {
                self.payload.push(payload.clone());
            }
        }
        self.appends.push((append, start));
    }

    /// Pads the frame, which begins at `offset`, to the end of a disk block.
    fn pad_to_block_end(&mut self, offset: u64) {
        let end = offset + payload_offset(self.rows.len() + 1) + self.payload_bytes;
        let zeros = padding(end, BLOCK);
        let (length, crc) = (zeros.len() as u32, crc32c::crc32c(&zeros));
        self.rows.push(Row { group: GroupId::META, record: Record::Padding, length, crc });
        self.payload_bytes += u64::from(length);
        self.payload.push(zeros);
    }

    /// Returns whether the batch holds no request yet, so that nobody waits for it.
    fn is_empty(&self) -> bool {
        let is_asked = self.shutdown.is_some() || self.retire_files_reply.is_some();
        self.rows.is_empty() && self.callbacks.is_empty() && self.appends.is_empty() && !is_asked
    }

    /// Acknowledges the requests before they are on disk. Only a deliberately planted bug uses this, to prove that
    /// tests catch it.
    fn acknowledge_before_sync(&mut self) {
        for (append, _) in &mut self.appends {
            std::mem::replace(&mut append.done, Box::new(drop))(Ok(()));
        }
        self.callbacks.drain(..).for_each(|done| done(Ok(())));
    }

    fn complete(&mut self, result: &io::Result<()>) {
        let again = || match result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        for (Append { permit, done, .. }, _) in self.appends.drain(..) {
            drop(permit);
            done(again());
        }
        self.callbacks.drain(..).for_each(|done| done(again()));
    }
}

impl<E: Env> Writer<E> {
    /// Writes until the WAL is shut down, every handle is gone, or the disk fails.
    pub async fn run(mut self) {
        while let Some(mut round) = self.collect_next_batch().await {
            let written = self.write_batch(&mut round).await;
            if let Err(error) = written {
                return self.fail_all_requests(round, error).await;
            }
            if let Some(reply) = round.shutdown.take() {
                if !self.end.covered && self.write_batch(&mut WriteBatch::default()).await.is_err() {
                    tracing::warn!("the last WAL frame was written but not covered by a watermark");
                }
                let _ = reply.send(());
                return;
            }
        }
    }

    /// Waits for requests and collects them into a batch. The batch is empty if a frame is due only to save a commit
    /// index or to prove that the last frame was complete.
    async fn collect_next_batch(&mut self) -> Option<WriteBatch> {
        if !self.end.covered {
            // The round for the watermark takes commit indexes along, so they need not wake this task.
            self.shared.is_frame_due.store(true, Ordering::Release);
        }
        let mut round = WriteBatch::default();
        while round.is_empty() {
            let first = match self.shared.is_frame_due.load(Ordering::Acquire) {
                true => timeout::<E, _>(self.shared.config.cover_after, self.queue.recv()).await,
                false => Some(self.queue.recv().await),
            };
            match first {
                Some(Some(request)) => round.add_request(request),
                Some(None) => return None,
                None => return Some(round),
            }
        }
        while round.payload_bytes < self.shared.config.round_bytes && round.shutdown.is_none() {
            let Ok(request) = self.queue.try_recv() else { break };
            round.add_request(request);
        }
        Some(round)
    }

    async fn write_batch(&mut self, round: &mut WriteBatch) -> io::Result<()> {
        self.shared.record_write_start();
        let groups = self.shared.all_groups();
        let pads = self.should_pad(round);
        let padding = if pads { BLOCK } else { 0 };
        let frame = frame_bytes(round.rows.len() + groups.len() + 1, round.payload_bytes) + padding;
        if self.end.last_frame.1 + frame > self.end.file_bytes {
            (self.file, self.end) = self.start_next_file_when_space(frame).await?;
        }
        let generation = self.end.tag.generation;
        round.rows.iter().for_each(|row| self.ledger.record(generation, row));
        let covers = round.rows.is_empty();
        self.add_commit_indexes(round, &groups);
        if pads {
            round.pad_to_block_end(self.end.last_frame.1);
        }
        if mutants::is("ack-before-fsync") {
            round.acknowledge_before_sync();
        }
        let (offset, bytes) = self.write_frame(round).await?;
        self.end.covered = covers;
        self.record_entry_locations(round, offset);
        self.shared.record_write_end(bytes, round.appends.iter().map(|(append, _)| append.entries.len()).sum());
        round.complete(&Ok(()));
        self.shared.evict(&groups);
        if round.has_purge_or_truncation {
            self.files.recycle_purged_files(&mut self.ledger, generation).await?;
        }
        if let Some(reply) = round.retire_files_reply.take() {
            let _ = reply.send(self.retire_files().await?);
        }
        Ok(())
    }

    /// Switches to a fresh file, and marks all used files to be deleted instead of reused. Returns the new file's
    /// serial number, or `None` if the disk has no space for it.
    async fn retire_files(&mut self) -> io::Result<Option<u64>> {
        let generation = self.end.tag.generation + 1;
        self.files.retire_files(generation);
        let (file, end) = match self.files.start_next_file(Some(&self.end), &self.ledger, 0).await {
            Err(error) if is_full(&error) => return Ok(None),
            advanced => advanced?,
        };
        self.file = file;
        self.end = end;
        self.shared.frames.store(self.end.number, Ordering::Relaxed);
        self.files.recycle_purged_files(&mut self.ledger, generation).await?;
        Ok(Some(generation))
    }

    /// Decides whether the next frame, which holds `round`, is padded to the end of a disk block.
    fn should_pad(&mut self, round: &WriteBatch) -> bool {
        let number = self.end.number + 1;
        if round.payload_bytes >= self.shared.config.padded_from {
            self.padded_until = number + PADDED_FRAMES_AFTER_LARGE;
        }
        number <= self.padded_until
    }

    /// Starts the next file, with room for a frame of `frame` bytes. Waits while the disk has no space for it.
    /// Meanwhile no request completes, not even a vote, since requests are processed in order.
    async fn start_next_file_when_space(&self, frame: u64) -> io::Result<(FileOf<E>, End)> {
        loop {
            match self.files.start_next_file(Some(&self.end), &self.ledger, frame).await {
                Err(error) if is_full(&error) && !self.shared.fails_when_full.load(Ordering::Acquire) => {
                    let why = format!("{} has no space for a new file of the log: {error}", self.shared.dir.display());
                    if self.shared.stalled().is_none() {
                        tracing::warn!("{why}; trying again, and nothing is acknowledged until the write succeeds");
                    }
                    self.shared.set_stall_reason(Some(why));
                    sleep::<E>(DISK_FULL_RETRY_DELAY).await;
                }
                advanced => {
                    if self.shared.stalled().is_some() {
                        self.shared.set_stall_reason(None);
                    }
                    return advanced;
                }
            }
        }
    }

    /// Adds each group's new commit index to the batch `round`. A commit index is left for a later batch if the entry
    /// that it refers to is in neither this batch nor an earlier one.
    fn add_commit_indexes(&mut self, round: &mut WriteBatch, groups: &[Arc<Group>]) {
        self.shared.is_frame_due.store(false, Ordering::Release);
        for group in groups {
            let mut index = lock(&group.index);
            let news = index.committed.filter(|_| index.committed_is_news);
            let written = self.ledger.group(group.id).last.map(|last| last.index);
            match news {
                Some(committed) if Some(committed.index) <= written => {
                    index.committed_is_news = false;
                    let row = Row::bare(group.id, Record::Committed(committed));
                    self.ledger.record(self.end.tag.generation, &row);
                    round.rows.push(row);
                }
                // Its entry must be written first; the next round tries again.
                Some(_) | None => {}
            }
        }
    }

    /// Writes and syncs the frame. Returns its offset and size.
    async fn write_frame(&mut self, round: &mut WriteBatch) -> io::Result<(u64, u64)> {
        let End { tag, number, crc, last_frame, .. } = self.end;
        let header = Header { tag, start: false, number: number + 1, watermark: number, previous_crc: crc };
        let (head, crc) = encode_head(&header, &round.rows);
        let padding = padding(head.len() as u64 + round.payload_bytes, ALIGN);
        let mut parts = Vec::with_capacity(round.payload.len() + 2);
        parts.push(head);
        parts.append(&mut round.payload);
        parts.push(padding);
        let (offset, bytes) = (last_frame.1, frame_bytes(round.rows.len(), round.payload_bytes));
        let written = self.file.write_at_sync(offset, parts).await;
        if !mutants::is("failed-sync-ignored") {
            written?;
        }
        self.end = End { number: number + 1, crc, last_frame: (offset, offset + bytes), ..self.end };
        self.shared.frames.store(self.end.number, Ordering::Relaxed);
        Ok((offset, bytes))
    }

    /// Records in each group's index where the entries of `round` were written. `offset` is the start of the frame.
    fn record_entry_locations(&self, round: &WriteBatch, offset: u64) {
        let generation = self.end.tag.generation;
        let payload = offset + payload_offset(round.rows.len());
        for (append, start) in &round.appends {
            lock(&append.group.index).written(append.ticket, &append.entries, generation, payload + start);
        }
    }

    /// Fails all current and future requests. A failed sync is never retried: the kernel may have dropped the
    /// pages and would report success.
    async fn fail_all_requests(mut self, mut round: WriteBatch, error: io::Error) {
        let file = self.shared.dir.join(super::recover::file_name(self.end.tag.generation));
        let message = format!(
            "write WAL: {}: {error}; the write is not retried and the process must stop: check the disk \
                     (dmesg), then start the node, which recovers what was acknowledged",
            file.display()
        );
        self.shared.fail(message.clone());
        self.queue.close();
        round.complete(&Err(io::Error::new(error.kind(), message.clone())));
        while let Some(request) = self.queue.recv().await {
            let mut round = WriteBatch::default();
            round.add_request(request);
            round.complete(&Err(io::Error::other(message.clone())));
        }
    }
}
