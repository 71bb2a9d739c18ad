//! Background verification of sealed files, since data that nobody reads may be damaged long before it is
//! needed. Damage found here or by readers is listed for repair.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;

use super::ledger::Sealed;
use super::{SegmentEntry, Segments, segment_path};
use crate::env::{DiskFile, Env, OpenMode, WatchReceiver};
use crate::file_hash::{BLOCK_BYTES, FileHasher};
use crate::watched::WatchReceiverOf;

/// Bytes per read while a file is verified.
const READ_CHUNK_BYTES: u64 = 256 << 10;

impl<E: Env> Segments<E> {
    /// Returns the ids of the sealed files that are completely written, in ascending order.
    pub fn scrubbable(&self) -> Vec<u64> {
        let catalog = self.catalog();
        let written = |sealed: &&Sealed| catalog.is_written(sealed.entry.id);
        catalog.sealed_files().filter(written).map(|sealed| sealed.entry.id).collect()
    }

    /// Returns the ids of the sealed files that were found damaged and are still in use.
    pub fn damaged(&self) -> Vec<u64> {
        let damaged = self.damaged.subscribe().borrow_watched().clone();
        damaged.into_iter().filter(|id| self.sealed(*id).is_some()).collect()
    }

    /// Returns a watcher for the ids of the damaged files.
    pub(crate) fn damage(&self) -> WatchReceiverOf<E, BTreeSet<u64>> {
        self.damaged.subscribe()
    }

    /// Marks a sealed file as damaged, which triggers its repair, unless it is marked already. If the repair fails, the
    /// next scrub of the file triggers another attempt.
    pub(crate) fn mark_damaged(&self, id: u64) {
        if self.sealed(id).is_some() && !self.damaged().contains(&id) {
            self.damaged.update(|damaged| _ = damaged.insert(id));
        }
    }

    /// Marks a file as repaired. Its handle is closed, since the repair may have created a new file of the same name.
    pub(crate) fn mark_repaired(&self, id: u64) {
        self.close_files(&[id]);
        self.damaged.update(|damaged| _ = damaged.remove(&id));
    }

    /// Verifies the hash of a sealed file. After each read, awaits `pause` with the number of bytes read. Returns a
    /// description of the damage, or `None` if the file is intact or no longer exists.
    pub async fn scrub<F: Future<Output = ()>>(&self, id: u64, pause: impl Fn(u64) -> F) -> Option<String> {
        let sealed = self.catalog().sealed(id).cloned()?;
        let found =
            self.verify_sealed_file(&sealed, pause).await.unwrap_or_else(|error| Some(format!("read: {error}")));
        // The result means nothing if the file was dropped or replaced meanwhile.
        let found = found.filter(|_| self.sealed(id) == Some(sealed.entry))?;
        let path = segment_path(self.dir(), id);
        tracing::warn!(group = %self.owner.group, path = %path.display(), found, "sealed segment is damaged; reads are verified and never return the damaged part");
        self.damaged.update(|damaged| _ = damaged.insert(id));
        Some(found)
    }

    async fn verify_sealed_file<F: Future<Output = ()>>(
        &self,
        sealed: &Sealed,
        pause: impl Fn(u64) -> F,
    ) -> io::Result<Option<String>> {
        let SegmentEntry { id, length, hash, .. } = sealed.entry;
        let file = self.open_file_handle(id, OpenMode::Read).await?;
        let mut hasher = FileHasher::default();
        while hasher.length() < length {
            let piece = READ_CHUNK_BYTES.min(length - hasher.length());
            hasher.update(&file.read_at(hasher.length(), piece as usize).await?);
            pause(piece).await;
        }
        if hasher.sum().hash == hash {
            return Ok(None);
        }
        let range = sealed.summary.blocks_range();
        let bytes = file.read_at(range.start, (range.end - range.start) as usize).await?;
        Ok(Some(match sealed.summary.decode_blocks(self.owner, id, &bytes) {
            Ok(blocks) => describe_first_damaged_block(&blocks, &hasher.blocks(), sealed.summary.data_bytes),
            Err(found) => found,
        }))
    }
}

fn describe_first_damaged_block(expected: &[[u8; 32]], found: &[[u8; 32]], data_bytes: u64) -> String {
    // In the file, the footer continues in the last block of the records.
    let whole = (data_bytes / BLOCK_BYTES) as usize;
    match expected.iter().zip(found).take(whole).position(|(expected, found)| expected != found) {
        Some(block) => format!("the 64 KiB starting at byte {} do not match their hash", block as u64 * BLOCK_BYTES),
        None => format!("the bytes starting at byte {} do not match their hash", whole as u64 * BLOCK_BYTES),
    }
}
