//! Keeps a group's rows in a tree on disk, and updates that tree in crash-safe checkpoints.
//!
//! A checkpoint at log index C takes three steps. First, the rows changed since the previous checkpoint and the marker
//! of C are durably written to the checkpoint file ([`file`]). Then the same rows are written to the tree and synced.
//! Finally the marker is written to the tree. A tree therefore has the marker of C only if it has all rows of C, and
//! after a crash the checkpoint file completes an interrupted checkpoint. The tree does not change between checkpoints,
//! so snapshots are built from it.
//!
//! Durability does not rely on the tree. At startup, the tree is discarded unread if the previous start ended while
//! opening it. It is also discarded if its marker or the sum of its rows differs from the checkpoint file's. A
//! discarded tree is rebuilt from the newest snapshot and the log.

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard};

use crate::env::{Disk, Env, OpenMode, create_dir_durable, sleep, timeout};
use crate::error::{StoreError, io_at};
use crate::mutants;
use crate::segment::FileOwner;
use crate::snapshot::{RowPages, UnchangedFiles};
use crate::space::is_full;
use crate::tables::{CheckedRows, MARKER_KEY, Overlay, RowSum, Seal};
use crate::tree::{DAMAGED, Tree, TreeWrite, Trees};

mod file;
mod marker;
mod open;
mod renewal;
#[cfg(test)]
mod tests;

pub use marker::Marker;
pub(crate) use renewal::RenewalStep;
use renewal::{ReplacementTree, WriteStats};

/// Name of the flag file that marks this replica as diverged from the majority, until its state has been replaced.
const DIVERGED_FLAG_FILE: &str = "disowned";
/// Name of the flag file that exists while a group's tree (its on-disk key-value map) is being opened and verified.
const OPENING_FLAG_FILE: &str = "tree-opening";
/// Prefix of the directory name of a tree (the on-disk map of rows). The name ends with the tree's number. The
/// checkpoint file names the current tree.
const TREE_DIR_PREFIX: &str = "tree-";
/// Timeout for opening, writing or syncing a tree (the on-disk map of rows). It exists because sled can hang in a busy
/// loop.
const TREE_TIMEOUT: Duration = Duration::from_secs(60);
/// Slowest expected read rate, which even a throttled network disk reaches. The timeout for opening a tree grows by the
/// time needed to read the tree's files at this rate.
const OPEN_BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// Number of rows in one batch that is written to or read from a group's on-disk key-value map (its tree).
const PAGE_ROWS: usize = 1024;
/// Interval between checks of the free disk space, while a group waits for space to rebuild its on-disk key-value map.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Estimated bytes of disk space that a group's on-disk key-value map needs for each byte of rows written to it.
const DISK_BYTES_PER_ROW_BYTE: u64 = 3;
/// Lower and upper bound of the disk space, in bytes, that a checkpoint must leave free. The margin exists because the
/// on-disk key-value map is lost if it runs out of space during a write. Most of the map's space is allocated in
/// advance ([`Tree::reserve`]), so the margin need not exceed the size of the log between two checkpoints.
const FREE_MARGIN_BYTES: std::ops::RangeInclusive<u64> = (1 << 20)..=(16 << 20);

/// Returns how much disk space a checkpoint must leave free, if the log grows by `log_bytes` between two checkpoints.
pub(crate) fn free_margin_bytes(log_bytes: u64) -> u64 {
    log_bytes.clamp(*FREE_MARGIN_BYTES.start(), *FREE_MARGIN_BYTES.end())
}

/// The settings of a group's tree, the on-disk map that stores its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeConfig {
    /// Memory for pages of the tree, in bytes.
    pub cache_bytes: u64,
    /// Size limit, in bytes of rows, up to which the on-disk map is verified before its first use. A larger map is
    /// verified in the background.
    pub check_bytes: u64,
}

/// Manages a group's tree, the on-disk map of its rows: opens the tree, writes checkpoints to it, and rebuilds it.
pub struct Checkpoints<E: Env> {
    tree_directory: TreeDirectory<E>,
    current: Mutex<Current<E>>,
}

/// The directory that holds a group's trees, and the settings needed to open a tree.
struct TreeDirectory<E: Env> {
    env: E,
    owner: FileOwner,
    dir: PathBuf,
    config: TreeConfig,
    seal: Seal,
    /// Disk space that must remain free after a checkpoint is written, in bytes.
    free_bytes: u64,
}

/// The tree (on-disk map of rows) that is in use, and the description of its last checkpoint. Nobody else changes the
/// tree while this is locked.
pub struct Current<E: Env> {
    number: u64,
    tree: TreeOf<E>,
    marker: Marker,
    /// The last snapshot's files of rows in which no row has changed since. The next snapshot reuses these files
    /// instead of writing them again.
    pub(crate) unchanged_row_files: UnchangedFiles,
    write_stats: WriteStats,
    /// The new tree (on-disk key-value map) into which all rows are being copied, if a copy is running. It replaces the
    /// current tree when it is complete.
    replacement: Option<ReplacementTree<E>>,
    /// The highest serial number that has been given to one of the group's trees (on-disk key-value maps).
    last_tree_number: u64,
}

type TreeOf<E> = <<E as Env>::Trees as Trees>::Tree;

impl<E: Env> Current<E> {
    fn new(number: u64, tree: TreeOf<E>, marker: Marker, write_stats: WriteStats) -> Self {
        Self {
            number,
            tree,
            marker,
            unchanged_row_files: UnchangedFiles::default(),
            write_stats,
            replacement: None,
            last_tree_number: number,
        }
    }

    /// Allocates the serial number for a new tree (on-disk key-value map). Numbers are not reused, since an abandoned
    /// tree may still be closing.
    fn allocate_tree_number(&mut self) -> u64 {
        self.last_tree_number += 1;
        self.last_tree_number
    }

    /// Returns the marker that describes the last checkpoint in the tree: its log position, row hash and segment files.
    pub fn marker(&self) -> &Marker {
        &self.marker
    }
}

impl<E: Env> Checkpoints<E> {
    /// Opens the tree in a group's directory. A tree that fails verification is replaced with an empty one.
    pub async fn open(env: &E, dir: &Path, owner: FileOwner, config: TreeConfig) -> Result<Self, StoreError> {
        create_dir_durable(env.disk(), dir).await.map_err(io_at("create", dir))?;
        let (seal, free_bytes) = (Seal::new(owner), *FREE_MARGIN_BYTES.end());
        let tree_directory = TreeDirectory { env: env.clone(), owner, dir: dir.into(), config, seal, free_bytes };
        let current = Mutex::new(Box::pin(tree_directory.open()).await?);
        Ok(Self { tree_directory, current })
    }

    /// Sets how much disk space a checkpoint must leave free: `log_bytes`, clamped to between 1 and 16 MiB. `log_bytes`
    /// is the size of the log between two checkpoints. With a larger margin, a small disk might never get the
    /// checkpoint that lets it delete files.
    pub fn leaving_free(mut self, log_bytes: u64) -> Self {
        self.tree_directory.free_bytes = free_margin_bytes(log_bytes);
        self
    }

    /// Locks the current tree, which then stays at its last checkpoint until the guard is dropped.
    pub async fn hold(&self) -> MutexGuard<'_, Current<E>> {
        self.current.lock().await
    }

    /// Returns a reader for the tree's rows that verifies each row's checksum.
    pub fn rows(&self, current: &Current<E>) -> CheckedRows {
        self.tree_directory.rows(&current.tree)
    }

    /// Returns whether the tree (on-disk key-value map) is so large that its verification was skipped at startup.
    pub fn is_unverified(&self, current: &Current<E>) -> bool {
        current.marker.sum.bytes > self.tree_directory.config.check_bytes
    }

    /// Writes a checkpoint to the tree. `marker` describes it, and `rows` are the changes since the previous
    /// checkpoint. After [`StoreError::Tables`] the tree cannot be trusted; after any other error the call may be
    /// repeated.
    pub async fn save(&self, current: &mut Current<E>, marker: Marker, rows: &Overlay) -> Result<(), StoreError> {
        let tree_directory = &self.tree_directory;
        tree_directory.require_space_for_rows(rows.bytes() as u64).await?;
        // Reserved before anything is written, so that other writers cannot make the tree run out of space.
        tree_directory.reserve_tree_space(&current.tree, rows.bytes() as u64).await?;
        let named = (current.number, current.marker.name(), &marker);
        file::write_checkpoint_file(&tree_directory.env, &tree_directory.dir, tree_directory.owner, named, rows)
            .await?;
        if !mutants::is("changed-rows-unnoticed") {
            rows.iter().for_each(|(key, _)| current.unchanged_row_files.note_change(key));
        }
        let changed = rows.iter().map(|(key, value)| (key.clone(), value.cloned()));
        tree_directory
            .write_rows_and_marker(&current.tree, changed, &marker)
            .await
            .map_err(|why| tree_directory.unusable_tables_error(why))?;
        current.marker = marker;
        Box::pin(self.record_checkpoint_writes(current, rows)).await;
        Ok(())
    }

    /// Waits until the disk has space for a new tree with `bytes` of rows. Running out of space while that tree is
    /// written would stop the node.
    pub async fn wait_for_space(&self, bytes: u64) -> Result<(), StoreError> {
        while let Err(error) = self.tree_directory.require_space_for_rows(bytes).await {
            self.tree_directory.wait_if_full(error).await?;
        }
        Ok(())
    }

    /// Replaces the group's tree (on-disk key-value map) with a new one that contains `rows`. `marker` describes the
    /// checkpoint that these rows represent.
    pub async fn rebuild(
        &self,
        current: &mut Current<E>,
        marker: Marker,
        rows: Option<RowPages<E>>,
    ) -> Result<(), StoreError> {
        self.remove_unused_trees(current).await?;
        let rebuilt = Box::pin(self.tree_directory.build_tree(current.allocate_tree_number(), marker, rows)).await?;
        // Other writers may have filled the disk meanwhile, and only the checkpoint file is missing.
        while let Err(error) = self.tree_directory.make_tree_current(rebuilt.number, &rebuilt.marker).await {
            self.tree_directory.wait_if_full(error).await?;
        }
        let old = std::mem::replace(current, rebuilt);
        self.tree_directory.remove_tree(old.number).await
    }

    /// Checks that the hash, count and size of the tree's rows match those recorded at its last checkpoint. The error
    /// describes the difference.
    pub async fn verify(&self, current: &Current<E>) -> Result<(), String> {
        self.tree_directory.verify_row_sum(&current.tree, &current.marker).await
    }

    /// Marks the tree as damaged, so that the node discards it at the next start.
    pub async fn condemn(&self) -> Result<(), StoreError> {
        self.tree_directory.create_flag_file(DAMAGED).await
    }

    /// Marks this replica as diverged from the majority. At the next start, the node discards the tree and all other
    /// local state that the replica derived from the log.
    pub async fn mark_diverged(&self) -> Result<(), StoreError> {
        self.tree_directory.create_flag_file(DIVERGED_FLAG_FILE).await
    }

    /// Returns whether `mark_diverged` has marked this replica as diverged from the majority.
    pub async fn is_diverged(&self) -> Result<bool, StoreError> {
        self.tree_directory.flag_file_exists(DIVERGED_FLAG_FILE).await
    }

    /// Removes the divergence mark that `mark_diverged` has set. Call it only after the diverged state has been
    /// replaced.
    pub async fn clear_diverged(&self) -> Result<(), StoreError> {
        self.tree_directory.remove_flag_file(DIVERGED_FLAG_FILE).await
    }
}

impl<E: Env> TreeDirectory<E> {
    fn rows(&self, tree: &TreeOf<E>) -> CheckedRows {
        CheckedRows::new(Arc::new(tree.clone()), self.seal.clone())
    }

    async fn measure_free_bytes(&self) -> Result<u64, StoreError> {
        self.env.disk().free_bytes(&self.dir).await.map_err(io_at("measure the space of", &self.dir))
    }

    async fn require_space_for_rows(&self, bytes: u64) -> Result<(), StoreError> {
        let need = DISK_BYTES_PER_ROW_BYTE * bytes + self.free_bytes;
        let free = self.measure_free_bytes().await?;
        if free >= need {
            return Ok(());
        }
        let found = format!(
            "{free} bytes are free, but a checkpoint needs {need}: free space or enlarge the disk. The checkpoint is \
             retried automatically, and until then the group applies only the entries that fit into memory"
        );
        Err(io_at("write a checkpoint in", &self.dir)(io::Error::new(io::ErrorKind::StorageFull, found)))
    }

    async fn reserve_tree_space(&self, tree: &TreeOf<E>, bytes: u64) -> Result<(), StoreError> {
        tree.reserve(bytes).await.map_err(io_at("reserve space for the tables in", &self.dir))
    }

    /// Writes a checkpoint to `tree`. The rows are synced before the checkpoint's description (`marker`) is written and
    /// synced, so a tree that has the marker also has all the rows.
    async fn write_rows_and_marker(
        &self,
        tree: &TreeOf<E>,
        mut rows: impl Iterator<Item = TreeWrite> + Send,
        marker: &Marker,
    ) -> Result<(), String> {
        loop {
            let batch: Vec<_> = rows.by_ref().take(PAGE_ROWS).map(|row| self.append_checksum_to_row(row)).collect();
            if batch.is_empty() {
                break;
            }
            with_tree_timeout::<E, _>("writing rows", tree.write(batch)).await?;
        }
        with_tree_timeout::<E, _>("a sync", tree.sync()).await?;
        let marker = self.append_checksum_to_row((Bytes::copy_from_slice(&MARKER_KEY), Some(marker.encode())));
        with_tree_timeout::<E, _>("writing the marker", tree.write(vec![marker])).await?;
        with_tree_timeout::<E, _>("a sync", tree.sync()).await
    }

    fn append_checksum_to_row(&self, (key, value): TreeWrite) -> TreeWrite {
        let value = value.map(|value| self.seal.seal(&key, &value));
        (key, value)
    }

    /// Builds a new tree (on-disk key-value map) that contains `rows`. The group uses it only after the checkpoint file
    /// has been updated to point to it.
    async fn build_tree(
        &self,
        number: u64,
        marker: Marker,
        rows: Option<RowPages<E>>,
    ) -> Result<Current<E>, StoreError> {
        let tree = loop {
            self.remove_tree(number).await?;
            match self.open_tree(number).await? {
                Ok(tree) => break tree,
                Err(error) if is_full(&error) => {
                    self.wait_if_full(io_at("make", &self.tree_dir(number))(error)).await?;
                }
                Err(error) => return Err(self.unusable_tables_error(format!("a new tree does not open: {error}"))),
            }
        };
        let sum = match rows {
            Some(rows) => self.load_rows_into_tree(&tree, rows).await?,
            None => RowSum::default(),
        };
        if sum.hash != marker.sum.hash {
            return Err(self.unusable_tables_error(format!(
                "the rows for rebuilding the tables have the hash {}, expected {}",
                sum.hash, marker.sum.hash
            )));
        }
        let marker = Marker { sum, ..marker };
        self.write_rows_and_marker(&tree, std::iter::empty(), &marker)
            .await
            .map_err(|why| self.unusable_tables_error(why))?;
        Ok(Current::new(number, tree, marker, WriteStats::default()))
    }

    /// Writes a checkpoint file that names the tree `number`, which makes that tree the current one.
    async fn make_tree_current(&self, number: u64, marker: &Marker) -> Result<(), StoreError> {
        let named = (number, marker.name(), marker);
        file::write_checkpoint_file(&self.env, &self.dir, self.owner, named, &Overlay::default()).await
    }

    /// Sleeps briefly if `error` means that the disk is full, so that the caller can retry. Returns any other error.
    async fn wait_if_full(&self, error: StoreError) -> Result<(), StoreError> {
        match &error {
            StoreError::Io { source, .. } if is_full(source) => {
                tracing::warn!(group = %self.owner.group, %error, "the tables are waiting for disk space");
                sleep::<E>(SPACE_POLL_INTERVAL).await;
                Ok(())
            }
            _ => Err(error),
        }
    }

    async fn load_rows_into_tree(&self, tree: &TreeOf<E>, mut rows: RowPages<E>) -> Result<RowSum, StoreError> {
        let mut sum = RowSum::default();
        while let Some(page) = rows.next().await? {
            page.iter().for_each(|(key, value)| sum.add(key, value));
            let bytes = page.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
            while let Err(error) = self.reserve_tree_space(tree, bytes).await {
                self.wait_if_full(error).await?;
            }
            let rows = page.into_iter().map(|(key, value)| self.append_checksum_to_row((key, Some(value)))).collect();
            with_tree_timeout::<E, _>("writing rows", tree.write(rows))
                .await
                .map_err(|why| self.unusable_tables_error(why))?;
        }
        Ok(sum)
    }

    async fn verify_row_sum(&self, tree: &TreeOf<E>, marker: &Marker) -> Result<(), String> {
        let rows = self.rows(tree);
        let mut sum = RowSum::default();
        let mut last: Option<Bytes> = None;
        loop {
            let page = rows.page(last.as_deref(), PAGE_ROWS).map_err(|error| error.to_string())?;
            let Some((key, _)) = page.last() else { break };
            last = Some(key.clone());
            page.iter().for_each(|(key, value)| sum.add(key, value));
            // Yields to other tasks of the thread, since a large tree takes seconds.
            sleep::<E>(Duration::ZERO).await;
        }
        let expected = marker.sum;
        if sum == expected {
            Ok(())
        } else {
            Err(format!("its rows add up to {sum:?}, but its marker records {expected:?}"))
        }
    }

    /// Opens the tree (on-disk key-value map) with the serial number `number`. The outer error means that opening timed
    /// out. The inner error means that the tree must be discarded.
    async fn open_tree(&self, number: u64) -> Result<io::Result<TreeOf<E>>, StoreError> {
        let dir = self.tree_dir(number);
        let trees = self.env.trees();
        let mut opening = pin!(trees.open(&dir, self.config.cache_bytes));
        if let Some(opened) = timeout::<E, _>(TREE_TIMEOUT, &mut opening).await {
            return Ok(opened);
        }

        // sled reads all that was written since it was last opened, so a large tree may be slow without hanging.
        let bytes = self.env.disk().used_bytes(&dir).await;
        let reading = Duration::from_secs(bytes / OPEN_BYTES_PER_SECOND_MIN);
        tracing::info!(group = %self.owner.group, bytes, "the tables are still being opened");
        let opened = timeout::<E, _>(reading, opening).await;
        opened.ok_or_else(|| {
            self.unusable_tables_error(format!("{} did not open in {:?}", dir.display(), TREE_TIMEOUT + reading))
        })
    }

    fn unusable_tables_error(&self, why: String) -> StoreError {
        StoreError::Tables { group: self.owner.group, why }
    }

    fn tree_dir(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{TREE_DIR_PREFIX}{number}"))
    }

    async fn remove_tree(&self, number: u64) -> Result<(), StoreError> {
        let dir = self.tree_dir(number);
        if !self.env.disk().exists(&dir).await.map_err(io_at("look for", &dir))? {
            return Ok(());
        }
        self.env.disk().remove_dir_all(&dir).await.map_err(io_at("remove", &dir))?;
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))
    }

    async fn create_flag_file(&self, name: &str) -> Result<(), StoreError> {
        let path = self.dir.join(name);
        self.env.disk().open(&path, OpenMode::Create).await.map_err(io_at("create", &path))?;
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))
    }

    async fn remove_flag_file(&self, name: &str) -> Result<(), StoreError> {
        if self.flag_file_exists(name).await? {
            let path = self.dir.join(name);
            self.env.disk().remove_file(&path).await.map_err(io_at("remove", &path))?;
            self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))?;
        }
        Ok(())
    }

    async fn flag_file_exists(&self, name: &str) -> Result<bool, StoreError> {
        let path = self.dir.join(name);
        self.env.disk().exists(&path).await.map_err(io_at("look for", &path))
    }
}

async fn with_tree_timeout<E: Env, T: Send>(
    what: &str,
    work: impl Future<Output = io::Result<T>> + Send,
) -> Result<T, String> {
    match timeout::<E, _>(TREE_TIMEOUT, work).await {
        Some(done) => done.map_err(|error| format!("{what}: {error}")),
        None => Err(format!("{what} took longer than {TREE_TIMEOUT:?}")),
    }
}
