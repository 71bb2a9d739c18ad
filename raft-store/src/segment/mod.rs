//! The message bodies of a shard, appended in apply order to files that are sealed where the machine says.
//!
//! Between snapshots the files need no fsync, since the write-ahead log holds the same data. At the start
//! they are cut to the lengths in the snapshot, and replay writes the rest again, with the same bytes. Every
//! read verifies checksum, room and sequence; data that does not match is never returned but reported as
//! [`TimelineError::Corrupt`].
//!
//! Sealed files never change. To get rid of deleted records, the log replaces them with a new file (`rewrite.rs`).

mod copy;
mod horizon;
mod ledger;
mod load;
mod lookup;
mod lru;
mod read;
mod rewrite;
mod scrub;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};
use unibus_machine::StoredDelivery;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use crate::env::{Disk, Env, OpenMode};
use crate::error::StoreError;
use crate::watched::Watched;

pub(crate) use copy::CopyError;
pub(crate) use horizon::Horizon;
use ledger::Ledger;
use lookup::IndexCache;
pub use unibus_proto::stored::FileOwner;
use unibus_proto::stored::{footer, segment as format};
use write::Writer;

/// Number of files that are kept open; a shard rarely reads more at the same time.
const FILES_MAX: usize = 64;

/// A segment file in a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentEntry {
    /// The file's id in the shard.
    pub id: u64,
    /// Size in bytes: all of a sealed file, or a prefix of the open one.
    pub length: u64,
    /// The hash of these bytes, from [`FileSum`](crate::file_hash::FileSum).
    pub hash: [u8; 32],
    /// True if the file is complete.
    pub sealed: bool,
}

/// The reason why a timeline cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimelineError {
    /// The sequence is not on the timeline.
    #[error("the position is outside the timeline, which reaches from {floor} to {head}")]
    OutOfRange {
        /// The oldest sequence.
        floor: Sequence,
        /// The newest sequence.
        head: Sequence,
    },
    /// The data on disk is damaged, and is not returned.
    #[error("{0}")]
    Corrupt(String),
    /// The shard stores nothing of this room.
    #[error("the shard stores no such room")]
    NotFound,
}

/// The segments of one shard.
pub struct Segments<E: Env> {
    env: E,
    owner: FileOwner,
    dir: PathBuf,
    tail_bytes_max: u64,
    ledger: Mutex<Ledger>,
    index: Mutex<IndexCache>,
    files: Mutex<OpenFiles<E>>,
    writer: Writer,
    /// Damaged files, found by reads and scrubbing.
    damaged: Watched<E, BTreeSet<u64>>,
    /// Number of rewrites that were applied since the start.
    planned: Watched<E, u64>,
}

/// Open files, by segment.
struct OpenFiles<E: Env> {
    by_segment: BTreeMap<u64, <E::Disk as Disk>::File>,
    /// Number of installed snapshots and dropped files. A file that was being opened during such a change may
    /// no longer have a name.
    epoch: u64,
}

/// The directory of a group's segments.
pub fn segments_dir(group_dir: &Path) -> PathBuf {
    group_dir.join("segments")
}

/// The file of segment `id` in `dir`.
pub fn segment_path(dir: &Path, id: u64) -> PathBuf {
    let last = format::last_segment(id);
    dir.join(match format::rewrite_number(id) {
        0 => format!("{last:012}.segment"),
        rewrite => format!("{last:012}-{rewrite}.segment"),
    })
}

/// The segment id from a file name.
pub fn segment_id(name: &str) -> Option<u64> {
    let stem = name.strip_suffix(".segment")?;
    let (last, rewrite) = stem.split_once('-').unwrap_or((stem, "0"));
    Some(format::rewritten_id(last.parse().ok()?, rewrite.parse().ok()?))
}

impl<E: Env> Segments<E> {
    /// Opens the files in `dir` that `manifest` lists. Everything beyond it is cut off or removed, except the
    /// files `keep`. If any listed file is damaged, nothing is changed.
    pub async fn load(
        env: E,
        dir: PathBuf,
        owner: FileOwner,
        tail_bytes_max: u64,
        manifest: &[SegmentEntry],
        keep: &BTreeSet<u64>,
    ) -> Result<Self, StoreError> {
        let ledger = Box::pin(load::load(&env, &dir, owner, manifest, keep)).await?;
        Ok(Self {
            env,
            owner,
            dir,
            tail_bytes_max,
            ledger: Mutex::new(ledger),
            index: Mutex::new(IndexCache::new()),
            files: Mutex::new(OpenFiles { by_segment: BTreeMap::new(), epoch: 0 }),
            writer: Writer::default(),
            damaged: Watched::new(BTreeSet::new()),
            planned: Watched::new(0),
        })
    }

    /// The directory of the files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Appends records in memory; [`flush`](Self::flush) writes them out.
    pub fn append(&self, segment: u64, room: RoomId, deliveries: &[StoredDelivery]) -> Result<(), String> {
        self.ledger().append(segment, room, deliveries)
    }

    /// Seals the open file.
    pub fn cut(&self, segment: u64) -> Result<SegmentEntry, String> {
        self.ledger().cut(segment)
    }

    /// The manifest entry of a sealed file.
    pub fn sealed(&self, id: u64) -> Option<SegmentEntry> {
        self.ledger().sealed(id).map(|sealed| sealed.entry)
    }

    /// True if there is such a file, sealed or open, with records that are still in use.
    pub fn lists(&self, id: u64) -> bool {
        self.ledger().lists(id)
    }

    /// Removes the sealed file that ends with a segment from the index, once none of its records is in use. The file
    /// itself is deleted when no snapshot lists it either.
    pub fn drop_sealed(&self, last: u64) -> bool {
        let dropped = self.ledger().drop_sealed(last);
        self.close(&dropped);
        !dropped.is_empty()
    }

    /// Forgets what is cached of files, and closes them: an open file keeps its space on disk even without a name.
    fn close(&self, ids: &[u64]) {
        self.index().clear();
        let mut files = self.files();
        files.by_segment.retain(|id, _| !ids.contains(id));
        files.epoch += 1;
    }

    /// Bytes of the files beyond a horizon that were dropped since the start of the node.
    pub(crate) fn dropped_bytes(&self, horizon: Horizon) -> u64 {
        self.ledger().dropped_bytes(horizon)
    }

    /// Number of bytes in memory that are not written yet.
    #[cfg(test)]
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.ledger().unwritten_bytes()
    }

    /// The manifest entries of all files as they are now.
    pub fn manifest(&self) -> Vec<SegmentEntry> {
        self.ledger().manifest()
    }

    async fn file(&self, segment: u64, mode: OpenMode) -> io::Result<<E::Disk as Disk>::File> {
        let (known, epoch) = {
            let files = self.files();
            (files.by_segment.get(&segment).cloned(), files.epoch)
        };
        if let Some(file) = known {
            return Ok(file);
        }
        // Readers and the writer share one handle, so it is opened for both.
        let mode = if mode == OpenMode::Read { OpenMode::Write } else { mode };
        let file = self.env.disk().open(&segment_path(&self.dir, segment), mode).await?;
        let is_listed = self.lists(segment);
        let mut files = self.files();
        if is_listed && files.epoch == epoch {
            if files.by_segment.len() >= FILES_MAX {
                files.by_segment.pop_first();
            }
            files.by_segment.insert(segment, file.clone());
        }
        Ok(file)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    fn index(&self) -> MutexGuard<'_, IndexCache> {
        self.index.lock()
    }

    fn files(&self) -> MutexGuard<'_, OpenFiles<E>> {
        self.files.lock()
    }
}

#[cfg(test)]
mod tests;
