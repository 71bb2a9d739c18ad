//! The segment files, which store a shard's messages in the order in which they were applied. The state machine decides
//! where each file ends.
//!
//! Between snapshots the files need no fsync, since the write-ahead log holds the same data. At startup they are
//! truncated to the lengths in the snapshot, and replaying the log writes the same bytes again. Every read verifies the
//! checksum, room and sequence of each record. A mismatch is reported as [`TimelineError::Corrupt`], and the data is
//! never returned.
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
use ledger::SegmentCatalog;
use lookup::IndexCache;
pub use unibus_proto::stored::FileOwner;
use unibus_proto::stored::{footer, segment as format};
use write::Writer;

/// Number of files that are kept open; a shard rarely reads more at the same time.
const OPEN_FILES_MAX: usize = 64;

/// Describes one segment file in a manifest: its id, length and hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentEntry {
    /// The file's id in the shard.
    pub id: u64,
    /// Length in bytes: the whole of a sealed file, or the part of the open file that the manifest covers.
    pub length: u64,
    /// Hash of the first `length` bytes, as computed for a [`FileSum`](crate::file_hash::FileSum).
    pub hash: [u8; 32],
    /// True if the file is complete.
    pub sealed: bool,
}

/// The reason why a room's stored messages cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimelineError {
    /// The requested sequence is outside the range that the room has stored.
    #[error("the position is outside the timeline, which reaches from {floor} to {head}")]
    OutOfRange {
        /// The room's oldest stored sequence.
        floor: Sequence,
        /// The room's newest sequence.
        head: Sequence,
    },
    /// The data on disk is damaged, and is not returned.
    #[error("{0}")]
    Corrupt(String),
    /// The shard stores nothing of this room.
    #[error("the shard stores no such room")]
    NotFound,
}

/// Writes and reads the segment files that store one shard's messages.
pub struct Segments<E: Env> {
    env: E,
    owner: FileOwner,
    dir: PathBuf,
    tail_bytes_max: u64,
    catalog: Mutex<SegmentCatalog>,
    index: Mutex<IndexCache>,
    files: Mutex<OpenFiles<E>>,
    writer: Writer,
    /// Number of writes that `apply` has asked for. A change wakes the task that writes in the background.
    write_requests: Watched<E, u64>,
    /// Ids of the files in which a read or the scrubber has found damage.
    damaged: Watched<E, BTreeSet<u64>>,
    /// Number of rewrites (compactions of segment files) that the log has ordered since the node started. A change
    /// wakes the task that writes the new files.
    planned: Watched<E, u64>,
}

/// A cache of open file handles, keyed by segment id.
struct OpenFiles<E: Env> {
    by_segment: BTreeMap<u64, <E::Disk as Disk>::File>,
    /// A counter that increases when a snapshot is installed or files are dropped. A handle that was opened across such
    /// a change is not cached, since its file may have been deleted.
    epoch: u64,
}

/// The directory of a group's segments.
pub fn segments_dir(group_dir: &Path) -> PathBuf {
    group_dir.join("segments")
}

/// Returns the path of the segment file `id` in `dir`.
pub fn segment_path(dir: &Path, id: u64) -> PathBuf {
    let last = format::last_segment(id);
    dir.join(match format::rewrite_number(id) {
        0 => format!("{last:012}.segment"),
        rewrite => format!("{last:012}-{rewrite}.segment"),
    })
}

/// Parses the id from the name of a segment file.
pub fn segment_id(name: &str) -> Option<u64> {
    let stem = name.strip_suffix(".segment")?;
    let (last, rewrite) = stem.split_once('-').unwrap_or((stem, "0"));
    Some(format::rewritten_id(last.parse().ok()?, rewrite.parse().ok()?))
}

impl<E: Env> Segments<E> {
    /// Opens the segment files in `dir` that `manifest` lists. Bytes and files that it does not list are removed,
    /// except the files in `keep`. If a listed file is damaged, nothing is changed.
    pub async fn load(
        env: E,
        dir: PathBuf,
        owner: FileOwner,
        tail_bytes_max: u64,
        manifest: &[SegmentEntry],
        keep: &BTreeSet<u64>,
    ) -> Result<Self, StoreError> {
        let catalog = Box::pin(load::load(&env, &dir, owner, manifest, keep)).await?;
        Ok(Self {
            env,
            owner,
            dir,
            tail_bytes_max,
            catalog: Mutex::new(catalog),
            index: Mutex::new(IndexCache::new()),
            files: Mutex::new(OpenFiles { by_segment: BTreeMap::new(), epoch: 0 }),
            writer: Writer::default(),
            write_requests: Watched::new(0),
            damaged: Watched::new(BTreeSet::new()),
            planned: Watched::new(0),
        })
    }

    /// Returns the directory of the segment files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Appends records in memory; [`flush`](Self::flush) writes them out.
    pub fn append(&self, segment: u64, room: RoomId, deliveries: &[StoredDelivery]) -> Result<(), String> {
        self.catalog().append(segment, room, deliveries)
    }

    /// Completes the open segment file, which then never changes, and returns its length and hash. Fails if `segment`
    /// is not the open one.
    pub fn cut(&self, segment: u64) -> Result<SegmentEntry, String> {
        self.catalog().cut(segment)
    }

    /// Returns the length and hash of the sealed (completed) segment file `id`, or `None` if there is no such file.
    pub fn sealed(&self, id: u64) -> Option<SegmentEntry> {
        self.catalog().sealed(id).map(|sealed| sealed.entry)
    }

    /// Returns whether the segment file `id`, sealed or open, is still in use.
    pub fn lists(&self, id: u64) -> bool {
        self.catalog().lists(id)
    }

    /// Stops using a completed segment file, and returns whether the file existed. `last` is the number of the file's
    /// last segment. Call it once none of the file's records is in use. The file is deleted from disk later, when no
    /// snapshot lists it.
    pub fn drop_sealed(&self, last: u64) -> bool {
        let dropped = self.catalog().drop_sealed(last);
        self.close_files(&dropped);
        !dropped.is_empty()
    }

    /// Clears the index cache and closes the files `ids`, because a deleted file keeps its disk space while it is open.
    fn close_files(&self, ids: &[u64]) {
        self.index_cache().clear();
        let mut files = self.files();
        files.by_segment.retain(|id, _| !ids.contains(id));
        files.epoch += 1;
    }

    /// Returns the total size in bytes of the segment files that became unneeded since the node started. Only files
    /// created after `horizon`, a point in the shard's history, are counted.
    pub(crate) fn dropped_bytes(&self, horizon: Horizon) -> u64 {
        self.catalog().dropped_bytes(horizon)
    }

    /// Number of bytes in memory that are not written yet.
    #[cfg(test)]
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.catalog().unwritten_bytes()
    }

    /// Returns the id, current length and hash of every segment file, as a snapshot's manifest lists them.
    pub fn manifest(&self) -> Vec<SegmentEntry> {
        self.catalog().manifest()
    }

    async fn open_file_handle(&self, segment: u64, mode: OpenMode) -> io::Result<<E::Disk as Disk>::File> {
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
            if files.by_segment.len() >= OPEN_FILES_MAX {
                files.by_segment.pop_first();
            }
            files.by_segment.insert(segment, file.clone());
        }
        Ok(file)
    }

    fn catalog(&self) -> MutexGuard<'_, SegmentCatalog> {
        self.catalog.lock()
    }

    fn index_cache(&self) -> MutexGuard<'_, IndexCache> {
        self.index.lock()
    }

    fn files(&self) -> MutexGuard<'_, OpenFiles<E>> {
        self.files.lock()
    }
}

#[cfg(test)]
mod tests;
