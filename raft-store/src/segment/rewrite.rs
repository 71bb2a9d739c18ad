//! Rewritten files: what the leader needs to plan one, and how every replica writes it.
//!
//! `apply` only notes a rewrite. The file is written in the background, and readers use the old files until it is
//! complete. No checkpoint is made in between, so a manifest never lists a file that does not exist, and a node that
//! crashes meets the rewrite again when it replays its log.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use unibus_machine::{Omissions, Rewrite};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::copy::{Copied, CopyError};
use super::footer::{RoomRuns, Summary};
use super::format::last_segment;
use super::ledger::Sealed;
use super::lookup::Found;
use super::{SegmentEntry, Segments, TimelineError, load, segment_path};
use crate::env::{Disk, DiskFile, Env, OpenMode, sleep};
use crate::error::StoreError;
use crate::pace::Pace;
use crate::watched::WatchReceiverOf;

/// The name of a file while it is written.
const UNFINISHED: &str = "rewrite.tmp";
/// Interval at which a task that waits for pending files checks them.
const POLL: Duration = Duration::from_millis(20);

impl SegmentEntry {
    /// The manifest entry of the file that a rewrite makes.
    pub(crate) fn of(rewrite: &Rewrite) -> Self {
        Self { id: rewrite.id, length: rewrite.length, hash: rewrite.hash, sealed: true }
    }
}

impl<E: Env> Segments<E> {
    /// The number of records in a sealed file, and their bytes.
    pub(crate) async fn size_of(&self, id: u64) -> Result<(u64, u64), TimelineError> {
        let sealed = self.sealed_file(id)?;
        let mut records = 0;
        for page in 0..sealed.summary.pages() {
            records += self.page(&sealed, page).await?.iter().map(|entry| u64::from(entry.count)).sum::<u64>();
        }
        Ok((records, sealed.summary.data_bytes - super::format::HEADER_BYTES))
    }

    /// The rooms of a sealed file with their runs.
    pub(crate) async fn rooms_of(&self, id: u64) -> Result<Vec<(RoomId, RoomRuns)>, TimelineError> {
        self.contents(&self.sealed_file(id)?).await
    }

    /// The id of the sealed file that has an entry; `None` if it is in the open one, or in none.
    pub(crate) async fn file_of(&self, room: RoomId, sequence: Sequence) -> Result<Option<u64>, TimelineError> {
        match self.locate(room, sequence).await {
            Ok(Found::Sealed(id, _)) => Ok(Some(id)),
            Err(damage @ TimelineError::Corrupt(_)) => Err(damage),
            _ => Ok(None),
        }
    }

    /// Computes the length and hash that a rewrite of sealed files would have, without writing it.
    pub(crate) async fn rehearse(
        &self,
        sources: &[u64],
        (id, omissions): (u64, &Omissions),
        pace: &Pace<E>,
    ) -> Result<Copied, CopyError> {
        let sources: Vec<_> = sources.iter().map(|id| self.sealed_file(*id)).collect::<Result<_, _>>()?;
        self.copy(&sources, (id, omissions), None, pace).await
    }

    fn sealed_file(&self, id: u64) -> Result<Sealed, TimelineError> {
        self.ledger().sealed(id).cloned().ok_or(TimelineError::NotFound)
    }

    /// Notes a rewrite that the log has decided on.
    pub fn plan(&self, rewrite: Rewrite) {
        self.ledger().plan(rewrite);
        self.planned.update(|planned| *planned += 1);
    }

    /// Follows the number of rewrites that were noted.
    pub(crate) fn planned(&self) -> WatchReceiverOf<E, u64> {
        self.planned.subscribe()
    }

    /// The rewrites whose files are not written yet.
    pub(crate) fn pending(&self) -> Vec<Arc<Rewrite>> {
        self.ledger().pending().cloned().collect()
    }

    /// The sequences of a room's messages that are erased in pending files, but not in the files that readers use.
    pub(crate) fn erasing(&self, room: RoomId) -> BTreeSet<u64> {
        let ledger = self.ledger();
        let erased = ledger.pending().flat_map(|rewrite| rewrite.omissions.erased.range((room, 0)..=(room, u64::MAX)));
        erased.map(|(_, sequence)| *sequence).collect()
    }

    /// True if the disk has space for the pending files and `bytes` more, or does not say, or if the store stops.
    pub(crate) async fn has_space_for(&self, bytes: u64) -> bool {
        let needed = self.pending().iter().fold(bytes, |sum, rewrite| sum.saturating_add(rewrite.length));
        self.gives_up() || self.env.disk().free_bytes(&self.dir).await.ok().is_none_or(|free| free >= needed)
    }

    /// Waits until no file is pending.
    pub(crate) async fn rewritten(&self) -> io::Result<()> {
        while !self.pending().is_empty() {
            if self.gives_up() {
                return Err(io::Error::other("the store stops while segments are rewritten"));
            }
            sleep::<E>(POLL).await;
        }
        Ok(())
    }

    /// Writes a pending file from the files that it replaces, and takes it into use. Does nothing if a later entry of
    /// the log has dropped or replaced it.
    pub(crate) async fn write_rewrite(&self, rewrite: &Rewrite, pace: &Pace<E>) -> Result<(), CopyError> {
        let sources: Vec<_> = {
            let ledger = self.ledger();
            if !ledger.is_pending(rewrite.id) {
                return Ok(());
            }
            ledger.sealed_in(rewrite.first..=last_segment(rewrite.id)).cloned().collect()
        };
        match self.write_file(&sources, rewrite, pace).await {
            Ok(summary) => self.take_into_use(rewrite, summary),
            Err(error) => {
                // The file takes space that may be missing. After a failed sync, its contents are unknown too.
                self.env.disk().remove_file(&self.unfinished()).await.ok();
                if self.ledger().is_pending(rewrite.id) {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    async fn write_file(&self, sources: &[Sealed], rewrite: &Rewrite, pace: &Pace<E>) -> Result<Summary, CopyError> {
        let disk = self.env.disk();
        let file = disk.open(&self.unfinished(), OpenMode::Truncate).await?;
        let copied = self.copy(sources, (rewrite.id, &rewrite.omissions), Some(&file), pace).await?;
        if copied.entry != SegmentEntry::of(rewrite) {
            let found = copied.entry.length;
            return Err(CopyError::Differs(format!("its {found} bytes do not have the hash that the log records")));
        }
        file.sync_data().await?;
        disk.rename(&self.unfinished(), &segment_path(&self.dir, rewrite.id)).await?;
        disk.sync_dir(&self.dir).await?;
        Ok(copied.summary)
    }

    /// Takes a pending file into use that was fetched from other nodes.
    pub(crate) async fn adopt_rewrite(&self, rewrite: &Rewrite) -> Result<(), StoreError> {
        let summary = load::load_sealed(&self.env, &self.dir, self.owner, &SegmentEntry::of(rewrite)).await?;
        self.take_into_use(rewrite, summary);
        Ok(())
    }

    fn take_into_use(&self, rewrite: &Rewrite, summary: Summary) {
        let replaced = self.ledger().replace(SegmentEntry::of(rewrite), summary);
        self.close(&replaced);
    }

    fn unfinished(&self) -> PathBuf {
        self.dir.join(UNFINISHED)
    }
}
