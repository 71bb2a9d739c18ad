//! Rewrites segment files without their deleted records. The leader plans a rewrite, and every replica carries it out.
//!
//! `apply` only records a rewrite as pending. The file is written in the background, and readers use the old files
//! until it is complete. No checkpoint is made in between, so a manifest never lists a file that does not exist, and a
//! node that crashes repeats the rewrite when it replays its log.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use unibus_machine::{Gaps, Omissions, Rewrite};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::copy::{CopyError, RewrittenFile};
use super::footer::{RoomRuns, Summary};
use super::format::last_segment;
use super::ledger::{PendingRewrite, Sealed};
use super::lookup::RecordLocation;
use super::{SegmentEntry, Segments, TimelineError, load, segment_path};
use crate::env::{Disk, DiskFile, Env, OpenMode, sleep};
use crate::error::StoreError;
use crate::pace::RateLimiter;
use crate::watched::WatchReceiverOf;

/// The temporary name of a rewritten file while it is being written.
const REWRITE_TEMP_FILE: &str = "rewrite.tmp";
/// Interval at which a waiting task checks whether the pending rewrites are written.
const REWRITE_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl SegmentEntry {
    /// Returns the id, length and hash of the compacted segment file that `rewrite` produces.
    pub(crate) fn of(rewrite: &Rewrite) -> Self {
        Self { id: rewrite.id, length: rewrite.length, hash: rewrite.hash, sealed: true }
    }
}

impl<E: Env> Segments<E> {
    /// Returns the number of records in a sealed file, and their total size in bytes. The number includes the records that a
    /// rewrite has left out between two others of their room.
    pub(crate) async fn count_records_and_bytes(&self, id: u64) -> Result<(u64, u64), TimelineError> {
        let sealed = self.sealed_file(id)?;
        let mut records = 0;
        for page in 0..sealed.summary.pages() {
            records +=
                self.read_footer_page(&sealed, page).await?.iter().map(|entry| u64::from(entry.count)).sum::<u64>();
        }
        Ok((records, sealed.summary.data_bytes - super::format::HEADER_BYTES))
    }

    /// Returns each room that has records in a sealed file, with the locations of those records.
    pub(crate) async fn read_rooms_in_file(&self, id: u64) -> Result<Vec<(RoomId, RoomRuns)>, TimelineError> {
        self.read_file_index(&self.sealed_file(id)?).await
    }

    /// Returns the id of the sealed file that contains a room's record `sequence`, or `None` if no sealed file does.
    pub(crate) async fn find_file_of_record(
        &self,
        room: RoomId,
        sequence: Sequence,
    ) -> Result<Option<u64>, TimelineError> {
        match self.locate_records(room, sequence).await {
            Ok(RecordLocation::Sealed(id, _)) => Ok(Some(id)),
            Err(damage @ TimelineError::Corrupt(_)) => Err(damage),
            _ => Ok(None),
        }
    }

    /// Computes the length and hash that a rewrite of sealed files would have, without writing it.
    pub(crate) async fn dry_run_rewrite(
        &self,
        sources: &[u64],
        (id, omissions, gaps): (u64, &Omissions, &Gaps),
        rate_limiter: &RateLimiter<E>,
    ) -> Result<RewrittenFile, CopyError> {
        let sources: Vec<_> = sources.iter().map(|id| self.sealed_file(*id)).collect::<Result<_, _>>()?;
        self.copy_surviving_records(&sources, (id, omissions, gaps), None, rate_limiter).await
    }

    fn sealed_file(&self, id: u64) -> Result<Sealed, TimelineError> {
        self.catalog().sealed(id).cloned().ok_or(TimelineError::NotFound)
    }

    /// Queues a rewrite (compaction) of segment files that the log has ordered, and wakes the task that writes the new
    /// file.
    pub fn plan(&self, rewrite: Rewrite) {
        self.plan_with_gaps(rewrite, Gaps::default());
    }

    /// Like [`plan`](Self::plan), for a file that also leaves out `gaps`.
    pub(crate) fn plan_with_gaps(&self, rewrite: Rewrite, gaps: Gaps) {
        self.catalog().plan(rewrite, gaps);
        self.planned.update(|planned| *planned += 1);
    }

    /// Returns a watcher for the number of rewrites that have been recorded as pending.
    pub(crate) fn planned(&self) -> WatchReceiverOf<E, u64> {
        self.planned.subscribe()
    }

    /// The rewrites whose files are not written yet.
    pub(crate) fn pending(&self) -> Vec<Arc<PendingRewrite>> {
        self.catalog().pending().cloned().collect()
    }

    /// Returns the sequences of `room`'s erased messages that are still in the segment files, because the rewrites that
    /// remove them are not written yet.
    pub(crate) fn erasing(&self, room: RoomId) -> BTreeSet<u64> {
        let catalog = self.catalog();
        let erased =
            catalog.pending().flat_map(|pending| pending.rewrite.omissions.erased.range((room, 0)..=(room, u64::MAX)));
        erased.map(|(_, sequence)| *sequence).collect()
    }

    /// Returns whether the disk has space for the pending rewrites plus `bytes`. Also returns true if the free space is
    /// unknown or the store is stopping.
    pub(crate) async fn has_space_for(&self, bytes: u64) -> bool {
        let needed = self.pending().iter().fold(bytes, |sum, pending| sum.saturating_add(pending.rewrite.length));
        self.is_stopping() || self.env.disk().free_bytes(&self.dir).await.ok().is_none_or(|free| free >= needed)
    }

    /// Waits until the files of all pending rewrites are written. Fails if the store stops first.
    pub(crate) async fn wait_for_rewrites(&self) -> io::Result<()> {
        while !self.pending().is_empty() {
            if self.is_stopping() {
                return Err(io::Error::other("the store stops while segments are rewritten"));
            }
            sleep::<E>(REWRITE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Carries out a queued rewrite (compaction): writes the new segment file from the old ones, and switches readers
    /// to it. Does nothing if a later log entry has made the rewrite unnecessary.
    pub(crate) async fn write_rewrite(
        &self,
        PendingRewrite { rewrite, gaps }: &PendingRewrite,
        rate_limiter: &RateLimiter<E>,
    ) -> Result<(), CopyError> {
        let sources: Vec<_> = {
            let catalog = self.catalog();
            if !catalog.is_pending(rewrite.id) {
                return Ok(());
            }
            catalog.sealed_files_in(rewrite.first..=last_segment(rewrite.id)).cloned().collect()
        };
        match self.write_rewritten_file(&sources, (rewrite, gaps), rate_limiter).await {
            Ok(summary) => self.switch_to_rewritten_file(rewrite, summary),
            Err(error) => {
                // The file takes space that may be missing. After a failed sync, its contents are unknown too.
                self.env.disk().remove_file(&self.rewrite_temp_path()).await.ok();
                if self.catalog().is_pending(rewrite.id) {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    async fn write_rewritten_file(
        &self,
        sources: &[Sealed],
        (rewrite, gaps): (&Rewrite, &Gaps),
        rate_limiter: &RateLimiter<E>,
    ) -> Result<Summary, CopyError> {
        let disk = self.env.disk();
        let file = disk.open(&self.rewrite_temp_path(), OpenMode::Truncate).await?;
        let copied = self
            .copy_surviving_records(sources, (rewrite.id, &rewrite.omissions, gaps), Some(&file), rate_limiter)
            .await?;
        if copied.entry != SegmentEntry::of(rewrite) {
            let found = copied.entry.length;
            return Err(CopyError::UnexpectedContent(format!(
                "its {found} bytes do not have the hash that the log records"
            )));
        }
        file.sync_data().await?;
        disk.rename(&self.rewrite_temp_path(), &segment_path(&self.dir, rewrite.id)).await?;
        disk.sync_dir(&self.dir).await?;
        Ok(copied.summary)
    }

    /// Switches readers to the file of a pending rewrite, after that file was fetched from peers.
    pub(crate) async fn adopt_fetched_rewrite(&self, rewrite: &Rewrite) -> Result<(), StoreError> {
        let summary = load::load_sealed_file(&self.env, &self.dir, self.owner, &SegmentEntry::of(rewrite)).await?;
        self.switch_to_rewritten_file(rewrite, summary);
        Ok(())
    }

    fn switch_to_rewritten_file(&self, rewrite: &Rewrite, summary: Summary) {
        let replaced = self.catalog().replace(SegmentEntry::of(rewrite), summary);
        self.close_files(&replaced);
    }

    fn rewrite_temp_path(&self) -> PathBuf {
        self.dir.join(REWRITE_TEMP_FILE)
    }
}
