//! Renewing a tree that is in use: its rows are copied into a new tree, which then takes its place. Only this removes
//! old values from sled's files, and the files that sled leaks when it replaces large pages.
//!
//! The copy advances in steps, in the order of the keys. The tree is held only during a step, so checkpoints and
//! snapshots go on, and a checkpoint also writes its changes to the part that is copied already. The new tree takes
//! effect when the checkpoint file names it. After a crash, the start removes the tree that the file does not name.

use std::io;

use bytes::Bytes;
use unibus_machine::key::ordinal;

use super::{Checkpoints, Current, Home, PAGE_ROWS, SPACE_FACTOR, TreeOf, in_time};
use crate::env::{Disk, Env};
use crate::error::{StoreError, io_at};
use crate::tables::{Overlay, RowSum};
use crate::tree::{Tree, TreeWrite, Trees};

/// Rows per read. This many of the largest values fill a batch.
const READ_ROWS: usize = 16;
/// Size at which a batch of rows is written.
const BATCH_BYTES: u64 = 1 << 20;
/// sled gives a page its own file from 128 KiB on, and a page has up to 16 rows.
const LARGE_ROW_BYTES: u64 = 8 << 10;
/// Bytes that checkpoints write per byte that is copied to free space. This limits the cost of such renewals.
const WRITTEN_PER_COPIED: u64 = 2;
/// Least bytes of large rows that are written between two renewals, so that a small tree is not renewed all the time.
const LARGE_BYTES_MIN: u64 = 16 << 20;
/// Ratio of files to rows above which a tree is oversized. It is usually 2.4.
const OVERSIZE_FACTOR: u64 = 4;
/// Approximate size of a row's checksum and lengths in a tree.
const ROW_OVERHEAD_BYTES: u64 = 32;
/// Space that a tree may take in addition. The largest checkpoint reserves 52 MiB.
const SLACK_BYTES: u64 = 64 << 20;

/// A summary of the changes to a tree, which tells whether a renewal is due.
#[derive(Default)]
pub(super) struct Wear {
    /// True if the files may have values of keys, locks or schedules that the rows no longer have.
    has_old_values: bool,
    /// Bytes of large rows that checkpoints have written.
    large_bytes: u64,
    /// Bytes of rows that checkpoints have written since the files last had an acceptable size.
    unmeasured_bytes: u64,
}

impl Wear {
    /// The wear of a tree that an earlier process has written.
    pub(super) const UNKNOWN: Self = Self { has_old_values: true, large_bytes: 0, unmeasured_bytes: u64::MAX };

    fn note_change(&mut self, key: &[u8], value: Option<&Bytes>) {
        let bytes = row_bytes(key, value);
        self.has_old_values |= matches!(key.first(), Some(&(ordinal::ENTRY | ordinal::CHANGE)));
        self.unmeasured_bytes = self.unmeasured_bytes.saturating_add(bytes);
        if bytes >= LARGE_ROW_BYTES {
            self.large_bytes += bytes;
        }
    }
}

/// A new tree that has the rows of the current one up to a key.
pub(super) struct Successor<E: Env> {
    number: u64,
    tree: TreeOf<E>,
    last_key: Option<Bytes>,
    sum: RowSum,
    wear: Wear,
    /// Bytes that checkpoints have written after `last_key` since the last step. The next step copies that much more,
    /// so that the copy ends under any load.
    backlog_bytes: u64,
}

/// The limits of one step of a renewal.
#[derive(Clone, Copy)]
pub(crate) struct RenewalStep {
    /// Bytes of rows to copy.
    pub bytes: u64,
    /// Bytes of the disk that the complete copy must leave free.
    pub free_bytes: u64,
}

fn row_bytes(key: &[u8], value: Option<&Bytes>) -> u64 {
    (key.len() + value.map_or(0, Bytes::len)) as u64
}

impl<E: Env> Current<E> {
    /// True if the files may have values of keys, locks or schedules that the rows no longer have.
    pub(crate) fn has_old_values(&self) -> bool {
        self.wear.has_old_values
    }
}

impl<E: Env> Checkpoints<E> {
    /// True if a renewal is worth its cost for the files that it frees.
    pub(crate) async fn is_worn(&self) -> bool {
        let mut current = self.hold().await;
        let sum = current.marker.sum;
        let written_min = WRITTEN_PER_COPIED * sum.bytes;
        if current.wear.large_bytes >= written_min.max(LARGE_BYTES_MIN) {
            return true;
        }
        if current.wear.unmeasured_bytes < written_min {
            return false;
        }

        let used = self.home.env.disk().used_bytes(&self.home.tree_dir(current.number)).await;
        let is_oversized = used > OVERSIZE_FACTOR * (sum.bytes + ROW_OVERHEAD_BYTES * sum.rows) + SLACK_BYTES;
        if !is_oversized {
            current.wear.unmeasured_bytes = 0;
        }
        is_oversized
    }

    /// Begins or continues a renewal. Returns true once the new tree is the current one: the caller must then move its
    /// readers to the new [`rows`](Self::rows), and call [`remove_unused`](Self::remove_unused).
    ///
    /// Any error ends the renewal and frees its space. Only [`StoreError::Tables`] means that the current tree is damaged.
    pub(crate) async fn renew(&self, current: &mut Current<E>, step: RenewalStep) -> Result<bool, StoreError> {
        let renewed = Box::pin(self.home.renew(current, step)).await;
        if renewed.is_err() {
            self.remove_unused(current).await.ok();
        }
        renewed
    }

    /// Durably removes all trees but the current one, including that of an unfinished renewal.
    pub(crate) async fn remove_unused(&self, current: &mut Current<E>) -> Result<(), StoreError> {
        current.successor = None;
        self.home.remove_others(current.number).await
    }

    /// Notes the rows of a checkpoint, and passes them on to a running renewal. If that fails, the renewal starts over.
    pub(super) async fn note_saved(&self, current: &mut Current<E>, rows: &Overlay) {
        rows.iter().for_each(|(key, value)| current.wear.note_change(key, value));
        let Some(mut successor) = current.successor.take() else { return };
        match self.home.mirror(&mut successor, rows).await {
            Ok(()) => current.successor = Some(successor),
            Err(error) => {
                tracing::warn!(group = %self.home.owner.group, %error, "the renewal of the tables starts over");
                self.remove_unused(current).await.ok();
            }
        }
    }
}

impl<E: Env> Home<E> {
    async fn renew(&self, current: &mut Current<E>, step: RenewalStep) -> Result<bool, StoreError> {
        let begun = current.successor.take();
        let copied_bytes = begun.as_ref().map_or(0, |successor| successor.sum.bytes);
        self.check_renewal_space(current.marker.sum.bytes.saturating_sub(copied_bytes), step).await?;
        let mut successor = match begun {
            Some(successor) => successor,
            None => self.begin_successor(current).await?,
        };

        let target_bytes = copied_bytes + step.bytes + std::mem::take(&mut successor.backlog_bytes);
        while successor.sum.bytes < target_bytes {
            let batch = self.read_batch(current, &mut successor, target_bytes)?;
            if batch.is_empty() {
                self.switch(current, successor).await?;
                return Ok(true);
            }
            self.write_batch(&successor, batch).await?;
        }
        // A single large sync at the end would delay the syncs of the log.
        in_time::<E, _>("a sync", successor.tree.sync()).await.map_err(|why| self.not_renewed(why))?;
        current.successor = Some(successor);
        Ok(false)
    }

    async fn check_renewal_space(&self, bytes: u64, step: RenewalStep) -> Result<(), StoreError> {
        let need = step.free_bytes.max(self.free_bytes).saturating_add(SPACE_FACTOR * bytes);
        let free = self.measure_space().await?;
        if free >= need {
            return Ok(());
        }
        let found = format!("{free} bytes are free, but {need} are needed: free space or enlarge the disk");
        Err(io_at("renew the tables in", &self.dir)(io::Error::new(io::ErrorKind::StorageFull, found)))
    }

    async fn begin_successor(&self, current: &mut Current<E>) -> Result<Successor<E>, StoreError> {
        let number = current.next_number();
        let dir = self.tree_dir(number);
        let trees = self.env.trees();
        let opened = in_time::<E, _>("creating a tree", trees.open(&dir, self.config.cache_bytes)).await;
        let tree = opened.map_err(|why| self.not_renewed(why))?;
        Ok(Successor { number, tree, last_key: None, sum: RowSum::default(), wear: Wear::default(), backlog_bytes: 0 })
    }

    /// Reads the next rows that the successor lacks, and counts them as copied.
    fn read_batch(
        &self,
        current: &Current<E>,
        successor: &mut Successor<E>,
        target_bytes: u64,
    ) -> Result<Vec<TreeWrite>, StoreError> {
        let rows = self.rows(&current.tree);
        let target_bytes = target_bytes.min(successor.sum.bytes + BATCH_BYTES);
        let mut batch = vec![];
        while batch.len() < PAGE_ROWS && successor.sum.bytes < target_bytes {
            let page = rows.page(successor.last_key.as_deref(), READ_ROWS);
            let page = page.map_err(|error| self.failed(error.to_string()))?;
            let Some((last_key, _)) = page.last() else { break };
            successor.last_key = Some(last_key.clone());
            for (key, value) in page {
                successor.sum.add(&key, &value);
                batch.push(self.sealed((key, Some(value))));
            }
        }
        Ok(batch)
    }

    async fn write_batch(&self, successor: &Successor<E>, batch: Vec<TreeWrite>) -> Result<(), StoreError> {
        let bytes = batch.iter().map(|(key, value)| row_bytes(key, value.as_ref())).sum();
        self.reserve(&successor.tree, bytes).await?;
        in_time::<E, _>("writing rows", successor.tree.write(batch)).await.map_err(|why| self.not_renewed(why))
    }

    /// Writes the changes of a checkpoint that fall into the copied part.
    async fn mirror(&self, successor: &mut Successor<E>, changes: &Overlay) -> Result<(), StoreError> {
        let copied = self.rows(&successor.tree);
        let mut batch = vec![];
        for (key, value) in changes.iter() {
            if Some(key) > successor.last_key.as_ref() {
                successor.backlog_bytes += row_bytes(key, value);
                continue;
            }
            if let Some(before) = copied.get(key).map_err(|error| self.not_renewed(error.to_string()))? {
                successor.sum.subtract(key, &before);
            }
            if let Some(value) = value {
                successor.sum.add(key, value);
            }
            successor.wear.note_change(key, value);
            batch.push(self.sealed((key.clone(), value.cloned())));
            if batch.len() == PAGE_ROWS {
                self.write_batch(successor, std::mem::take(&mut batch)).await?;
            }
        }
        if batch.is_empty() { Ok(()) } else { self.write_batch(successor, batch).await }
    }

    /// Makes a complete successor the current tree.
    async fn switch(&self, current: &mut Current<E>, successor: Successor<E>) -> Result<(), StoreError> {
        let Successor { number, tree, sum, wear, .. } = successor;
        let marker = &current.marker;
        if sum != marker.sum {
            return Err(self.failed(format!("its rows add up to {sum:?}, but its marker records {:?}", marker.sum)));
        }
        self.put(&tree, std::iter::empty(), marker).await.map_err(|why| self.not_renewed(why))?;
        self.name(number, marker).await?;

        current.number = number;
        current.tree = tree;
        current.wear = wear;
        Ok(())
    }

    /// A failure of the new tree, which does not affect the current one.
    fn not_renewed(&self, why: String) -> StoreError {
        io_at("renew the tables in", &self.dir)(io::Error::other(why))
    }
}
