//! Renews a tree that is in use: copies its rows into a new tree, which then replaces it. This is the only way to
//! remove old values from sled's files, and to remove the files that sled leaks when it replaces large pages.
//!
//! The copy advances in steps, in key order. The tree is locked only during a step, so checkpoints and snapshots
//! continue. A checkpoint also writes its changes to the part that is already copied. The new tree becomes current when
//! the checkpoint file names it. After a crash, the node removes the tree that this file does not name.

use std::io;

use bytes::Bytes;
use unibus_machine::key::ordinal;

use super::{Checkpoints, Current, DISK_BYTES_PER_ROW_BYTE, PAGE_ROWS, TreeDirectory, TreeOf, with_tree_timeout};
use crate::env::{Disk, Env};
use crate::error::{StoreError, io_at};
use crate::tables::{Overlay, RowSum};
use crate::tree::{Tree, TreeWrite, Trees, has_stub};

/// Number of rows per read while an on-disk key-value map is copied. It is small because this many rows of the maximum
/// size already fill one write batch.
const ROWS_PER_READ: usize = 16;
/// Size in bytes at which a batch of copied rows is written to the new tree.
const WRITE_BATCH_BYTES: u64 = 1 << 20;
/// Size in bytes from which a row counts as large. A page of 16 such rows reaches 128 KiB, the size from which the
/// database sled stores a page in a separate file.
const LARGE_ROW_BYTES: u64 = 8 << 10;
/// Limits how often a tree (on-disk key-value map) is copied into fresh files to free space. Before a copy, checkpoints
/// must have written this many bytes for each byte of rows in the tree.
const BYTES_WRITTEN_PER_BYTE_COPIED: u64 = 2;
/// Minimum bytes of large rows that must be written to a tree (on-disk key-value map) before they can trigger a copy
/// into fresh files. This keeps a small tree from being copied constantly.
const LARGE_ROW_WRITES_MIN_BYTES: u64 = 16 << 20;
/// A tree is oversized if its files exceed this multiple of the size of its rows. The usual ratio is 2.4.
const OVERSIZE_FACTOR: u64 = 4;
/// Approximate size of a row's checksum and lengths in a tree.
const ROW_OVERHEAD_BYTES: u64 = 32;
/// Extra disk space that a tree may use before it counts as oversized. The largest checkpoint reserves 52 MiB.
const OVERSIZE_SLACK_BYTES: u64 = 64 << 20;

/// Statistics about the writes to a tree, which decide when the tree is renewed (copied into fresh files).
#[derive(Default)]
pub(super) struct WriteStats {
    /// True if the tree's files may still contain deleted or overwritten values of keys, locks or schedules, or the
    /// digest of an erased message.
    has_old_values: bool,
    /// Bytes of large rows that checkpoints have written.
    large_row_bytes: u64,
    /// Bytes of rows that checkpoints have written since the tree's files were last measured and found small enough.
    bytes_since_size_check: u64,
}

impl WriteStats {
    /// The worst-case statistics, assumed for a tree that was written before this process started.
    pub(super) const UNKNOWN: Self =
        Self { has_old_values: true, large_row_bytes: 0, bytes_since_size_check: u64::MAX };

    fn note_change(&mut self, key: &[u8], value: Option<&Bytes>) {
        let bytes = row_bytes(key, value);
        self.has_old_values |= matches!(key.first(), Some(&(ordinal::ENTRY | ordinal::CHANGE | ordinal::ERASING)));
        self.bytes_since_size_check = self.bytes_since_size_check.saturating_add(bytes);
        if bytes >= LARGE_ROW_BYTES && !has_stub(key) {
            self.large_row_bytes += bytes;
        }
    }
}

/// A new tree (on-disk key-value map) into which the current tree's rows are being copied in key order. The rows up to
/// `last_key` are copied already.
pub(super) struct ReplacementTree<E: Env> {
    number: u64,
    tree: TreeOf<E>,
    last_key: Option<Bytes>,
    sum: RowSum,
    write_stats: WriteStats,
    /// Bytes of rows that checkpoints have written, since the last copy step, in the key range that is not copied yet.
    /// The next step copies that much extra, so that the copy finishes under any load.
    extra_bytes_to_copy: u64,
}

/// The limits of one step of a renewal, which copies a tree's rows into a new tree.
#[derive(Clone, Copy)]
pub(crate) struct RenewalStep {
    /// Bytes of rows to copy in this step.
    pub bytes: u64,
    /// Disk space in bytes that must remain free once the whole tree is copied.
    pub free_bytes: u64,
}

fn row_bytes(key: &[u8], value: Option<&Bytes>) -> u64 {
    (key.len() + value.map_or(0, Bytes::len)) as u64
}

impl<E: Env> Current<E> {
    /// Returns whether the tree's files may still contain deleted or overwritten values of keys, locks or schedules.
    pub(crate) fn has_old_values(&self) -> bool {
        self.write_stats.has_old_values
    }
}

impl<E: Env> Checkpoints<E> {
    /// Returns whether copying the tree's rows into a new tree would free enough disk space to be worth the cost.
    pub(crate) async fn needs_renewal(&self) -> bool {
        let mut current = self.hold().await;
        let sum = current.marker.sum;
        let written_min = BYTES_WRITTEN_PER_BYTE_COPIED * sum.bytes;
        if current.write_stats.large_row_bytes >= written_min.max(LARGE_ROW_WRITES_MIN_BYTES) {
            return true;
        }
        if current.write_stats.bytes_since_size_check < written_min {
            return false;
        }

        let used = self.tree_directory.env.disk().used_bytes(&self.tree_directory.tree_dir(current.number)).await;
        let is_oversized = used > OVERSIZE_FACTOR * (sum.bytes + ROW_OVERHEAD_BYTES * sum.rows) + OVERSIZE_SLACK_BYTES;
        if !is_oversized {
            current.write_stats.bytes_since_size_check = 0;
        }
        is_oversized
    }

    /// Runs one step of a renewal, starting one if necessary. Returns true once the new tree has become current. The
    /// caller must then move its readers to the new [`rows`](Self::rows), and call
    /// [`remove_unused_trees`](Self::remove_unused_trees).
    ///
    /// Any error ends the renewal and frees its space. Only [`StoreError::Tables`] means that the current tree is
    /// damaged.
    pub(crate) async fn run_renewal_step(
        &self,
        current: &mut Current<E>,
        step: RenewalStep,
    ) -> Result<bool, StoreError> {
        let renewed = Box::pin(self.tree_directory.run_renewal_step(current, step)).await;
        if renewed.is_err() {
            self.remove_unused_trees(current).await.ok();
        }
        renewed
    }

    /// Durably removes all of the group's trees (on-disk key-value maps) except the current one. A partly written copy
    /// is removed too.
    pub(crate) async fn remove_unused_trees(&self, current: &mut Current<E>) -> Result<(), StoreError> {
        current.replacement = None;
        self.tree_directory.remove_other_trees(current.number).await
    }

    /// Adds a checkpoint's rows to the write statistics of the tree (on-disk key-value map). If the tree is being
    /// copied into a new one, also writes the rows there. If that write fails, the copy starts over.
    pub(super) async fn record_checkpoint_writes(&self, current: &mut Current<E>, rows: &Overlay) {
        rows.iter().for_each(|(key, value)| current.write_stats.note_change(key, value));
        let Some(mut replacement) = current.replacement.take() else { return };
        match self.tree_directory.copy_changes_to_replacement(&mut replacement, rows).await {
            Ok(()) => current.replacement = Some(replacement),
            Err(error) => {
                tracing::warn!(
                    group = %self.tree_directory.owner.group, %error, "the renewal of the tables starts over"
                );
                self.remove_unused_trees(current).await.ok();
            }
        }
    }
}

impl<E: Env> TreeDirectory<E> {
    async fn run_renewal_step(&self, current: &mut Current<E>, step: RenewalStep) -> Result<bool, StoreError> {
        let begun = current.replacement.take();
        let copied_bytes = begun.as_ref().map_or(0, |replacement| replacement.sum.bytes);
        self.check_renewal_space(current.marker.sum.bytes.saturating_sub(copied_bytes), step).await?;
        let mut replacement = match begun {
            Some(replacement) => replacement,
            None => self.create_replacement_tree(current).await?,
        };

        let target_bytes = copied_bytes + step.bytes + std::mem::take(&mut replacement.extra_bytes_to_copy);
        while replacement.sum.bytes < target_bytes {
            let batch = self.read_rows_to_copy(current, &mut replacement, target_bytes)?;
            if batch.is_empty() {
                self.switch_to_replacement_tree(current, replacement).await?;
                return Ok(true);
            }
            self.write_to_replacement_tree(&replacement, batch).await?;
        }
        // A single large sync at the end would delay the syncs of the log.
        with_tree_timeout::<E, _>("a sync", replacement.tree.sync()).await.map_err(|why| self.renewal_error(why))?;
        current.replacement = Some(replacement);
        Ok(false)
    }

    async fn check_renewal_space(&self, bytes: u64, step: RenewalStep) -> Result<(), StoreError> {
        let need = step.free_bytes.max(self.free_bytes).saturating_add(DISK_BYTES_PER_ROW_BYTE * bytes);
        let free = self.measure_free_bytes().await?;
        if free >= need {
            return Ok(());
        }
        let found = format!("{free} bytes are free, but {need} are needed: free space or enlarge the disk");
        Err(io_at("renew the tables in", &self.dir)(io::Error::new(io::ErrorKind::StorageFull, found)))
    }

    async fn create_replacement_tree(&self, current: &mut Current<E>) -> Result<ReplacementTree<E>, StoreError> {
        let number = current.allocate_tree_number();
        let dir = self.tree_dir(number);
        let trees = self.env.trees();
        let opened = with_tree_timeout::<E, _>("creating a tree", trees.open(&dir, self.config.cache_bytes)).await;
        let tree = opened.map_err(|why| self.renewal_error(why))?;
        Ok(ReplacementTree {
            number,
            tree,
            last_key: None,
            sum: RowSum::default(),
            write_stats: WriteStats::default(),
            extra_bytes_to_copy: 0,
        })
    }

    /// Reads the next batch of rows that `replacement` lacks, and counts them as copied.
    fn read_rows_to_copy(
        &self,
        current: &Current<E>,
        replacement: &mut ReplacementTree<E>,
        target_bytes: u64,
    ) -> Result<Vec<TreeWrite>, StoreError> {
        let rows = self.rows(&current.tree);
        let target_bytes = target_bytes.min(replacement.sum.bytes + WRITE_BATCH_BYTES);
        let mut batch = vec![];
        while batch.len() < PAGE_ROWS && replacement.sum.bytes < target_bytes {
            let page = rows.page(replacement.last_key.as_deref(), ROWS_PER_READ);
            let page = page.map_err(|error| self.unusable_tables_error(error.to_string()))?;
            let Some((last_key, _)) = page.last() else { break };
            replacement.last_key = Some(last_key.clone());
            for (key, value) in page {
                replacement.sum.add(&key, &value);
                batch.push(self.append_checksum_to_row((key, Some(value))));
            }
        }
        Ok(batch)
    }

    async fn write_to_replacement_tree(
        &self,
        replacement: &ReplacementTree<E>,
        batch: Vec<TreeWrite>,
    ) -> Result<(), StoreError> {
        let bytes = batch.iter().map(|(key, value)| row_bytes(key, value.as_ref())).sum();
        self.reserve_tree_space(&replacement.tree, bytes).await?;
        with_tree_timeout::<E, _>("writing rows", replacement.tree.write(batch))
            .await
            .map_err(|why| self.renewal_error(why))
    }

    /// Writes a checkpoint's changes to the new tree (on-disk key-value map) that is being filled. Changes to keys that
    /// the copy has not reached yet are skipped.
    async fn copy_changes_to_replacement(
        &self,
        replacement: &mut ReplacementTree<E>,
        changes: &Overlay,
    ) -> Result<(), StoreError> {
        let copied = self.rows(&replacement.tree);
        let mut batch = vec![];
        for (key, value) in changes.iter() {
            if Some(key) > replacement.last_key.as_ref() {
                replacement.extra_bytes_to_copy += row_bytes(key, value);
                continue;
            }
            if let Some(before) = copied.get(key).map_err(|error| self.renewal_error(error.to_string()))? {
                replacement.sum.subtract(key, &before);
            }
            if let Some(value) = value {
                replacement.sum.add(key, value);
            }
            replacement.write_stats.note_change(key, value);
            batch.push(self.append_checksum_to_row((key.clone(), value.cloned())));
            if batch.len() == PAGE_ROWS {
                self.write_to_replacement_tree(replacement, std::mem::take(&mut batch)).await?;
            }
        }
        if batch.is_empty() { Ok(()) } else { self.write_to_replacement_tree(replacement, batch).await }
    }

    /// Verifies the completely copied `replacement`, and makes it the current tree.
    async fn switch_to_replacement_tree(
        &self,
        current: &mut Current<E>,
        replacement: ReplacementTree<E>,
    ) -> Result<(), StoreError> {
        let ReplacementTree { number, tree, sum, write_stats, .. } = replacement;
        let marker = &current.marker;
        if sum != marker.sum {
            return Err(self.unusable_tables_error(format!(
                "its rows add up to {sum:?}, but its marker records {:?}",
                marker.sum
            )));
        }
        self.write_rows_and_marker(&tree, std::iter::empty(), marker).await.map_err(|why| self.renewal_error(why))?;
        self.make_tree_current(number, marker).await?;

        current.number = number;
        current.tree = tree;
        current.write_stats = write_stats;
        Ok(())
    }

    /// Builds the error for a failure while rows are copied into a new tree (on-disk key-value map). Such a failure
    /// does not affect the current tree.
    fn renewal_error(&self, why: String) -> StoreError {
        io_at("renew the tables in", &self.dir)(io::Error::other(why))
    }
}
