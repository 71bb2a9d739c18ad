//! Builds a rewritten segment file by copying the surviving records from the files that it replaces.
//!
//! The result depends only on the records and the omissions, so every replica gets the same bytes. Only runs
//! (consecutive records of one room) with surviving records are read. A mostly deleted file therefore costs little, and
//! damage in its deleted part does not matter.

use std::io;

use bytes::{Bytes, BytesMut};
use unibus_machine::{Gaps, Omissions, StoredDelivery};
use unibus_proto::delivery::{expired, expires_ms, put_expires_ms};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::footer::Summary;
use super::format::{FileOwner, Run};
use super::ledger::{OpenSegment, Sealed};
use super::{SegmentEntry, Segments, TimelineError};
use crate::env::{Disk, DiskFile, Env};
use crate::mutants;
use crate::pace::RateLimiter;

/// Bytes that are read, hashed and written at a time. The thread runs no other task while it hashes them.
const COPY_CHUNK_BYTES: u64 = 256 << 10;
/// Maximum gap in bytes between two ranges of a segment file that are still fetched in a single read. A second read
/// costs about as much as reading this many unneeded bytes.
const READ_GAP_BYTES_MAX: u64 = 16 << 10;

/// The reason why a rewritten segment file could not be built.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    /// An old file cannot be read.
    #[error(transparent)]
    Read(#[from] TimelineError),
    /// The old files cannot be decoded, or their records do not produce the file that the log entry describes.
    #[error("{0}")]
    UnexpectedContent(String),
    /// The new file cannot be written.
    #[error("write the new file: {0}")]
    Write(#[from] io::Error),
}

/// Describes a rewritten segment file that has been built.
pub(crate) struct RewrittenFile {
    /// The new file's id, length and hash.
    pub entry: SegmentEntry,
    /// The earliest expiry time, in ms, among the file's messages whose content is still stored, or 0 if none of them
    /// expires. It is measured by the log's timestamps.
    pub expires_ms: u64,
    pub(super) summary: Summary,
}

/// A run (consecutive records of one room) of which at least one record is copied to the new file.
struct KeptRun {
    room: RoomId,
    /// The room's lowest sequence that is copied.
    from: Sequence,
    /// The first sequence of the run.
    first: Sequence,
    run: Run,
}

impl KeptRun {
    fn end(&self) -> u64 {
        self.run.offset + u64::from(self.run.bytes)
    }
}

impl<E: Env> Segments<E> {
    /// Builds the compacted segment file `id` by copying the records of `sources`, leaving out the deleted data that
    /// `omissions` and `gaps` list. Writes the result to `file` if one is given, and otherwise only computes its length and hash.
    pub(super) async fn copy_surviving_records(
        &self,
        sources: &[Sealed],
        (id, omissions, gaps): (u64, &Omissions, &Gaps),
        file: Option<&<E::Disk as Disk>::File>,
        rate_limiter: &RateLimiter<E>,
    ) -> Result<RewrittenFile, CopyError> {
        let mut new = RewriteFileBuilder::new(self.owner, id, file);
        let mut unpaid = 0;
        for source in sources {
            let kept = self.find_kept_runs(source, omissions, gaps).await?;
            let mut rest = &kept[..];
            while !rest.is_empty() {
                let (piece, later) = rest.split_at(count_runs_in_one_read(rest));
                rest = later;
                let begin = piece[0].run.offset;
                let bytes = self.read_file_range(source.entry.id, begin..piece[piece.len() - 1].end()).await?;
                for kept in piece {
                    let own = bytes.slice((kept.run.offset - begin) as usize..(kept.end() - begin) as usize);
                    for delivery in self.decode_run(kept.room, (kept.first, kept.run), kept.from, own)? {
                        for delivery in surviving_entries(kept, delivery, omissions, gaps)? {
                            new.push(kept.room, delivery, omissions)?;
                        }
                    }
                }
                unpaid += (bytes.len() as u64).max(READ_GAP_BYTES_MAX);
                if unpaid >= COPY_CHUNK_BYTES {
                    new.flush().await?;
                    rate_limiter.wait(std::mem::take(&mut unpaid)).await;
                }
            }
        }
        new.finish().await
    }

    /// Returns the runs (consecutive records of one room) in `source` that still have undeleted records, in file order.
    async fn find_kept_runs(
        &self,
        source: &Sealed,
        omissions: &Omissions,
        gaps: &Gaps,
    ) -> Result<Vec<KeptRun>, TimelineError> {
        let mut kept = Vec::new();
        for (room, runs) in self.read_file_index(source).await? {
            let floor = omissions.floors.get(&room).copied().unwrap_or(0);
            let from = Sequence(floor.saturating_add(u64::from(mutants::is("rewrite-drops-one-more"))));
            let has_kept_records = |(first, run): &(Sequence, Run)| {
                let above_floor = first.0.max(from.0)..first.0 + u64::from(run.count);
                run.bytes > 0 && gaps.count_in(room, above_floor.clone()) < above_floor.end - above_floor.start
            };
            let runs = runs.from(source.entry.id, from).filter(has_kept_records);
            kept.extend(runs.map(|(first, run)| KeptRun { room, from, first, run }));
        }
        kept.sort_unstable_by_key(|kept| kept.run.offset);
        Ok(kept)
    }
}

/// Returns what is copied of `entry`. The record of a run stays whole only if none of its messages loses anything.
fn surviving_entries(
    kept: &KeptRun,
    entry: StoredDelivery,
    omissions: &Omissions,
    gaps: &Gaps,
) -> Result<Vec<StoredDelivery>, CopyError> {
    let room = kept.room;
    let all = entry.sequences();
    let above_floor = all.start.max(kept.from.0)..all.end;
    let in_gaps = gaps.count_in(room, above_floor.clone());
    if in_gaps == above_floor.end - above_floor.start {
        return Ok(Vec::new());
    }

    let has_erased = omissions.erased.range((room, all.start)..(room, all.end)).next().is_some();
    let has_expired = (1..=omissions.expired_ms).contains(&expires_ms(&entry.bytes));
    let has_deleted = (above_floor != all || in_gaps > 0) && !mutants::is("rewrite-keeps-deleted-of-run");
    if !(has_deleted || has_erased || has_expired) {
        return Ok(vec![entry]);
    }
    let mut singles = entry.split(above_floor).map_err(|error| undecodable(&entry, &error))?;
    singles.retain(|single| gaps.count_in(room, single.sequences()) == 0);
    Ok(singles)
}

fn undecodable(entry: &StoredDelivery, error: &prost::DecodeError) -> CopyError {
    CopyError::UnexpectedContent(format!("sequence {} does not decode: {error}", entry.sequence))
}

/// Returns how many runs at the start of `runs` lie close enough together for one read. The result is at least 1.
fn count_runs_in_one_read(runs: &[KeptRun]) -> usize {
    let begin = runs[0].run.offset;
    let is_near = |pair: &&[KeptRun]| {
        pair[1].run.offset <= pair[0].end() + READ_GAP_BYTES_MAX && pair[1].end() - begin <= COPY_CHUNK_BYTES
    };
    1 + runs.windows(2).take_while(is_near).count()
}

/// A rewritten segment file that is being built.
struct RewriteFileBuilder<'a, F> {
    owner: FileOwner,
    id: u64,
    file: Option<&'a F>,
    /// Tracks the new file's contents: the index of all records added so far, and the hash of the bytes that are no
    /// longer in `buffer`.
    open: OpenSegment,
    buffer: BytesMut,
    expires_ms: Option<u64>,
}

impl<'a, F: DiskFile> RewriteFileBuilder<'a, F> {
    fn new(owner: FileOwner, id: u64, file: Option<&'a F>) -> Self {
        let buffer = BytesMut::from(owner.encode_header(id));
        Self { owner, id, file, open: OpenSegment::new(id), buffer, expires_ms: None }
    }

    fn push(&mut self, room: RoomId, mut delivery: StoredDelivery, omissions: &Omissions) -> Result<(), CopyError> {
        match expires_ms(&delivery.bytes) {
            _ if omissions.erased.contains(&(room, delivery.sequence.0)) => {
                delivery.bytes = encode_without_content(&delivery, 0)?
            }
            0 => {}
            at_ms if at_ms <= omissions.expired_ms => delivery.bytes = encode_without_content(&delivery, at_ms)?,
            at_ms => self.expires_ms = Some(self.expires_ms.map_or(at_ms, |first_ms| first_ms.min(at_ms))),
        }
        let at = self.open.length() + self.buffer.len() as u64;
        self.owner.encode_record(self.id, at, room, &delivery, &mut self.buffer);
        self.open.index_gap_before(room, delivery.sequence).map_err(CopyError::UnexpectedContent)?;
        self.open.index_record(room, &delivery, at).map_err(CopyError::UnexpectedContent)
    }

    async fn flush(&mut self) -> io::Result<()> {
        let at = self.open.length();
        let bytes = self.buffer.split().freeze();
        self.open.extend(&bytes);
        if let Some(file) = self.file.filter(|_| !bytes.is_empty()) {
            let length = bytes.len() as u64;
            file.write_at(at, vec![bytes]).await?;
            // Only a hint. Without it, the sync at the end would hold up the syncs of the log.
            file.writeback(at, length).await.ok();
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<RewrittenFile, CopyError> {
        self.flush().await?;
        let (summary, footer) = self.open.footer(self.owner);
        self.buffer.extend_from_slice(&footer);
        self.flush().await?;
        Ok(RewrittenFile { entry: self.open.entry(true), expires_ms: self.expires_ms.unwrap_or(0), summary })
    }
}

/// Encodes `delivery` without its content. The result records `expires_ms` as its expiry time, unless that is 0.
fn encode_without_content(delivery: &StoredDelivery, expires_ms: u64) -> Result<Bytes, CopyError> {
    let mut bytes = BytesMut::from(expired(&delivery.bytes).map_err(|error| undecodable(delivery, &error))?);
    put_expires_ms(expires_ms, &mut bytes);
    Ok(bytes.freeze())
}
