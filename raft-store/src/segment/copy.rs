//! Makes the bytes of a rewritten file from the files that it replaces.
//!
//! The result is a function of the records and the omissions alone, so every replica gets the same bytes. Only the runs
//! with records that stay are read: a sparse file costs little, and damage in its deleted part does not matter.

use std::io;

use bytes::{Bytes, BytesMut};
use unibus_machine::{Omissions, StoredDelivery};
use unibus_proto::delivery::{expired, expires_ms, put_expires_ms};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::footer::Summary;
use super::format::{FileOwner, Run, record_bytes};
use super::ledger::{OpenSegment, Sealed};
use super::{SegmentEntry, Segments, TimelineError};
use crate::env::{Disk, DiskFile, Env};
use crate::mutants;
use crate::pace::Pace;

/// Bytes that are read, hashed and written at a time. The thread serves nothing else while it hashes them.
const PIECE_BYTES: u64 = 256 << 10;
/// Largest gap between two runs that are read together, since a read costs about as much as this many bytes.
const GAP_BYTES: u64 = 16 << 10;

/// The reason why a file was not made.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    /// An old file cannot be read.
    #[error(transparent)]
    Read(#[from] TimelineError),
    /// The old files do not give the expected result.
    #[error("{0}")]
    Differs(String),
    /// The new file cannot be written.
    #[error("write the new file: {0}")]
    Write(#[from] io::Error),
}

/// The properties of a new file.
pub(crate) struct Copied {
    /// Length and hash.
    pub entry: SegmentEntry,
    /// Log time at which the first time to live of a message with content is over; 0 = none.
    pub expires_ms: u64,
    pub(super) summary: Summary,
}

/// A run with records that stay.
struct Kept {
    room: RoomId,
    /// The first sequence that stays.
    from: Sequence,
    /// The first sequence of the run.
    first: Sequence,
    run: Run,
}

impl Kept {
    fn end(&self) -> u64 {
        self.run.offset + u64::from(self.run.bytes)
    }
}

impl<E: Env> Segments<E> {
    /// Makes the file `id` of `sources`, and writes it to `file` if one is given.
    pub(super) async fn copy(
        &self,
        sources: &[Sealed],
        (id, omissions): (u64, &Omissions),
        file: Option<&<E::Disk as Disk>::File>,
        pace: &Pace<E>,
    ) -> Result<Copied, CopyError> {
        let mut new = NewFile::new(self.owner, id, file);
        let mut unpaid = 0;
        for source in sources {
            let kept = self.kept_runs(source, omissions).await?;
            let mut rest = &kept[..];
            while !rest.is_empty() {
                let (piece, later) = rest.split_at(together(rest));
                rest = later;
                let begin = piece[0].run.offset;
                let bytes = self.bytes(source.entry.id, begin..piece[piece.len() - 1].end()).await?;
                for kept in piece {
                    let own = bytes.slice((kept.run.offset - begin) as usize..(kept.end() - begin) as usize);
                    for delivery in self.decode_run(kept.room, (kept.first, kept.run), kept.from, own)? {
                        new.push(kept.room, delivery, omissions)?;
                    }
                }
                unpaid += (bytes.len() as u64).max(GAP_BYTES);
                if unpaid >= PIECE_BYTES {
                    new.flush().await?;
                    pace.wait(std::mem::take(&mut unpaid)).await;
                }
            }
        }
        new.finish().await
    }

    /// The runs of a file that have records at or above the floors, in the order of the file.
    async fn kept_runs(&self, source: &Sealed, omissions: &Omissions) -> Result<Vec<Kept>, TimelineError> {
        let mut kept = Vec::new();
        for (room, runs) in self.contents(source).await? {
            let floor = omissions.floors.get(&room).copied().unwrap_or(0);
            let from = Sequence(floor.saturating_add(u64::from(mutants::is("rewrite-drops-one-more"))));
            kept.extend(runs.from(source.entry.id, from).map(|(first, run)| Kept { room, from, first, run }));
        }
        kept.sort_unstable_by_key(|kept| kept.run.offset);
        Ok(kept)
    }
}

/// The number of runs at the beginning of a list that are read in one piece; at least one.
fn together(runs: &[Kept]) -> usize {
    let begin = runs[0].run.offset;
    let is_near =
        |pair: &&[Kept]| pair[1].run.offset <= pair[0].end() + GAP_BYTES && pair[1].end() - begin <= PIECE_BYTES;
    1 + runs.windows(2).take_while(is_near).count()
}

/// A file while it is made.
struct NewFile<'a, F> {
    owner: FileOwner,
    id: u64,
    file: Option<&'a F>,
    /// The index of all records, and the hash of the bytes before `buffer`.
    open: OpenSegment,
    buffer: BytesMut,
    expires_ms: Option<u64>,
}

impl<'a, F: DiskFile> NewFile<'a, F> {
    fn new(owner: FileOwner, id: u64, file: Option<&'a F>) -> Self {
        let buffer = BytesMut::from(owner.encode_header(id));
        Self { owner, id, file, open: OpenSegment::new(id), buffer, expires_ms: None }
    }

    fn push(&mut self, room: RoomId, mut delivery: StoredDelivery, omissions: &Omissions) -> Result<(), CopyError> {
        match expires_ms(&delivery.bytes) {
            _ if omissions.erased.contains(&(room, delivery.sequence.0)) => delivery.bytes = emptied(&delivery, 0)?,
            0 => {}
            at_ms if at_ms <= omissions.expired_ms => delivery.bytes = emptied(&delivery, at_ms)?,
            at_ms => self.expires_ms = Some(self.expires_ms.map_or(at_ms, |first_ms| first_ms.min(at_ms))),
        }
        let at = self.open.length() + self.buffer.len() as u64;
        self.owner.encode_record(self.id, at, room, &delivery, &mut self.buffer);
        self.open.index(room, delivery.sequence, at, record_bytes(&delivery) as u32).map_err(CopyError::Differs)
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

    async fn finish(mut self) -> Result<Copied, CopyError> {
        self.flush().await?;
        let (summary, footer) = self.open.footer(self.owner);
        self.buffer.extend_from_slice(&footer);
        self.flush().await?;
        Ok(Copied { entry: self.open.entry(true), expires_ms: self.expires_ms.unwrap_or(0), summary })
    }
}

/// A message without its content. It keeps the time at which it expired, unless that is 0.
fn emptied(delivery: &StoredDelivery, expires_ms: u64) -> Result<Bytes, CopyError> {
    let undecodable = |error| CopyError::Differs(format!("sequence {} does not decode: {error}", delivery.sequence));
    let mut bytes = BytesMut::from(expired(&delivery.bytes).map_err(undecodable)?);
    put_expires_ms(expires_ms, &mut bytes);
    Ok(bytes.freeze())
}
