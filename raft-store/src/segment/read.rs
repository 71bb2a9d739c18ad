//! Reads a room's messages from memory or from the segment files, and verifies each record.

use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use unibus_machine::StoredDelivery;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::format::Run;
use super::lookup::RecordLocation;
use super::{Segments, TimelineError, segment_path};
use crate::env::{DiskFile, Env, Instant, OpenMode, now, sleep};

/// Maximum time for which a read waits for a damaged file to be repaired. After it, the read fails.
const REPAIR_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl<E: Env> Segments<E> {
    /// Like [`read`](Self::read), but if the data is damaged, waits a few seconds for its repair.
    pub async fn read_mended(
        &self,
        room: RoomId,
        from: Sequence,
        bytes_max: usize,
        count_max: usize,
    ) -> Result<Vec<StoredDelivery>, TimelineError> {
        let mut waits = None;
        loop {
            let read = self.read(room, from, bytes_max, count_max).await;
            let Err(damage @ TimelineError::Corrupt(_)) = &read else { return read };
            // A read may meet several damaged files, which are repaired one after another.
            let found = damage.to_string();
            waits.take_if(|(known, _)| *known != found);
            if waits.get_or_insert_with(|| (found, now::<E>())).1.elapsed() >= REPAIR_WAIT_TIMEOUT {
                return read;
            }
            sleep::<E>(REPAIR_POLL_INTERVAL).await;
        }
    }

    /// Reads the deliveries of `room`, starting at the sequence `from`. Stops at `count_max` sequences and
    /// `bytes_max` bytes, but returns at least one delivery if there is any. The result is empty if `from` is the room's next
    /// sequence. The record of a run is returned whole, even if it begins before `from` or ends beyond the count.
    pub async fn read(
        &self,
        room: RoomId,
        from: Sequence,
        bytes_max: usize,
        count_max: usize,
    ) -> Result<Vec<StoredDelivery>, TimelineError> {
        let mut batch = DeliveryBatch::new(bytes_max, count_max);
        let mut next = from;
        while !batch.is_full() {
            next = match self.locate_records(room, next).await? {
                RecordLocation::Open(runs) => self.read_runs(room, runs.into_iter(), next, &mut batch).await?,
                RecordLocation::Sealed(segment, runs) => {
                    self.read_runs(room, runs.from(segment, next), next, &mut batch).await?
                }
                RecordLocation::EndOfTimeline => break,
            };
        }
        Ok(batch.deliveries)
    }

    async fn read_runs(
        &self,
        room: RoomId,
        runs: impl Iterator<Item = (Sequence, Run)> + Send,
        mut next: Sequence,
        batch: &mut DeliveryBatch,
    ) -> Result<Sequence, TimelineError> {
        let mut runs = runs.peekable();
        while let Some((first, mut run)) = runs.next() {
            if run.bytes == 0 {
                // These records were deleted after the caller had looked.
                return Err(TimelineError::NotFound);
            }
            // Adjacent runs are read together, since each read is a trip to the I/O threads and back.
            while batch.has_room_after_run(&run, first, next)
                && let Some((_, adjacent)) = runs.next_if(|(_, other)| run.is_before(other))
            {
                run.bytes += adjacent.bytes;
                run.count += adjacent.count;
            }
            next = self.read_run(room, (first, run), next, batch).await?;
            batch.close_if_nearly_full();
            if batch.is_full() {
                break;
            }
        }
        Ok(next)
    }

    async fn read_run(
        &self,
        room: RoomId,
        (first, run): (Sequence, Run),
        from: Sequence,
        batch: &mut DeliveryBatch,
    ) -> Result<Sequence, TimelineError> {
        let bytes = self.read_file_range(run.segment, run.offset..run.offset + u64::from(run.bytes)).await?;
        self.decode_run_into(room, first, from, &run, bytes, batch)
    }

    /// Decodes and verifies a run of records, and returns those that reach the sequence `from`.
    pub(super) fn decode_run(
        &self,
        room: RoomId,
        (first, run): (Sequence, Run),
        from: Sequence,
        bytes: Bytes,
    ) -> Result<Vec<StoredDelivery>, TimelineError> {
        let mut all = DeliveryBatch::new(usize::MAX, usize::MAX);
        self.decode_run_into(room, first, from, &run, bytes, &mut all)?;
        Ok(all.deliveries)
    }

    /// Decodes and verifies a run of records, and adds those that reach the sequence `from` to `batch`, until it is
    /// full. Returns the next sequence to read.
    fn decode_run_into(
        &self,
        room: RoomId,
        first: Sequence,
        from: Sequence,
        run: &Run,
        mut bytes: Bytes,
        batch: &mut DeliveryBatch,
    ) -> Result<Sequence, TimelineError> {
        let mut offset = run.offset;
        let mut expected = first;
        while expected.0 < first.0 + u64::from(run.count) {
            let record = match self.owner.decode_record(run.segment, offset, &bytes) {
                Ok(Some(record)) => record,
                Ok(None) => return Err(self.report_corruption(run.segment, offset, "a record that is cut off")),
                Err(found) => return Err(self.report_corruption(run.segment, offset, &found)),
            };
            if record.room != room || record.delivery.sequence != expected {
                let found = format!("room {} sequence {}", record.room, record.delivery.sequence);
                return Err(self.report_corruption(
                    run.segment,
                    offset,
                    &format!("{found}, not room {room} sequence {expected}"),
                ));
            }
            let end = Sequence(record.delivery.sequences().end);
            if end > from && !batch.push(record.delivery, end.0 - expected.max(from).0) {
                break;
            }
            expected = end;
            offset += record.size;
            bytes.advance(record.size as usize);
        }
        Ok(expected)
    }

    /// Reads a byte range of a segment file. The part that is still in memory is not read from disk.
    pub(super) async fn read_file_range(&self, segment: u64, range: Range<u64>) -> Result<Bytes, TimelineError> {
        let (begin, newest) = self.catalog().buffered_suffix(segment, range.clone());
        let missing = (begin - range.start) as usize;
        if missing == 0 {
            return Ok(newest);
        }
        let read = async {
            let file = self.open_file_handle(segment, OpenMode::Read).await?;
            file.read_at(range.start, missing).await
        };
        let older = read.await.map_err(|e| self.report_corruption(segment, range.start, &e.to_string()))?;
        if newest.is_empty() {
            return Ok(older);
        }
        let mut all = BytesMut::with_capacity(older.len() + newest.len());
        all.extend_from_slice(&older);
        all.extend_from_slice(&newest);
        Ok(all.freeze())
    }

    pub(super) fn report_corruption(&self, segment: u64, offset: u64, found: &str) -> TimelineError {
        self.mark_damaged(segment);
        let path = segment_path(self.dir(), segment);
        TimelineError::Corrupt(format!(
            "{} is damaged at byte {offset}: found {found}; the damaged data is not served, so read from another node",
            path.display()
        ))
    }
}

/// The messages that one read has collected, with the limits on their number and size.
struct DeliveryBatch {
    deliveries: Vec<StoredDelivery>,
    /// Number of the requested sequences that `deliveries` have.
    count: usize,
    bytes: usize,
    bytes_max: usize,
    count_max: usize,
    is_closed_early: bool,
}

impl DeliveryBatch {
    fn new(bytes_max: usize, count_max: usize) -> Self {
        Self { deliveries: vec![], count: 0, bytes: 0, bytes_max, count_max: count_max.max(1), is_closed_early: false }
    }

    fn is_full(&self) -> bool {
        self.is_closed_early
            || self.count >= self.count_max
            || (!self.deliveries.is_empty() && self.bytes >= self.bytes_max)
    }

    /// Returns whether the batch will still be below its limits after the records of `run` are added. The run begins at
    /// the sequence `first`, and only its records from the sequence `from` on are added.
    fn has_room_after_run(&self, run: &Run, first: Sequence, from: Sequence) -> bool {
        let before = from.0.saturating_sub(first.0) as usize;
        let count = self.count + (run.count as usize).saturating_sub(before);
        count < self.count_max && self.bytes + (run.bytes as usize) < self.bytes_max
    }

    /// Marks the batch as full once it has reached three quarters of its byte limit. Call it after each run
    /// (consecutive records of one room). This avoids ending a batch in the middle of a run, which the next read would
    /// have to read and verify again from its start.
    fn close_if_nearly_full(&mut self) {
        self.is_closed_early |= self.bytes >= self.bytes_max / 4 * 3 && !self.deliveries.is_empty();
    }

    /// Adds a delivery that has `count` of the requested sequences. Returns false if there is no room for it.
    fn push(&mut self, delivery: StoredDelivery, count: u64) -> bool {
        let bytes = self.bytes + delivery.bytes.len();
        if self.is_full() || (!self.deliveries.is_empty() && bytes > self.bytes_max) {
            self.bytes = self.bytes_max.max(self.bytes);
            return false;
        }
        self.bytes = bytes;
        self.count += count as usize;
        self.deliveries.push(delivery);
        true
    }
}
