//! The tree of a group on disk, and its checkpoints.
//!
//! A checkpoint at index C takes three steps. First, the rows changed since the previous checkpoint and the
//! marker of C are durably written to a file of our own ([`file`]). Then the same rows are written to the
//! tree and made durable, and finally the marker in the tree. So a tree says C only if it holds C, and after
//! a crash between two checkpoints the file brings it to the newer one. Between checkpoints the tree does not
//! change: it is the source of snapshots.
//!
//! Nothing relies on the tree. At the start it is discarded unread if the previous start did not get through
//! opening it, and later if its marker or the sum of its rows differs from the file's. A discarded tree is
//! rebuilt from the newest snapshot and the log.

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
use renewal::{Successor, Wear};

/// File that exists from the moment when most nodes have another state until this node has theirs.
const DISOWNED: &str = "disowned";
/// File that exists while a tree is opened and verified.
const OPENING: &str = "tree-opening";
/// Prefix of the directories of trees, before their number. The checkpoint file names the current one.
const TREE: &str = "tree-";
/// Longest time for opening, writing or syncing a tree. After it, the tree counts as hanging: sled is known
/// to spin.
const PATIENCE: Duration = Duration::from_secs(60);
/// Opening a tree may also take the time to read its files at this rate, which even a throttled network disk reaches.
const OPEN_BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// Rows per write or read of the tree.
const PAGE_ROWS: usize = 1024;
/// Interval between checks of the free space while a snapshot waits for it.
const SPACE_RETRY: Duration = Duration::from_secs(1);
/// Bytes of disk space that a byte of rows may need.
const SPACE_FACTOR: u64 = 3;
/// Space that a checkpoint leaves free beside what it writes, since a tree that runs out of space during a
/// write is lost. Most of its space is allocated in advance ([`Tree::reserve`]), so groups with less log
/// between checkpoints need to leave only that much.
const FREE_BYTES: std::ops::RangeInclusive<u64> = (1 << 20)..=(16 << 20);

/// The settings of a group's tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeConfig {
    /// Memory for pages of the tree, in bytes.
    pub cache_bytes: u64,
    /// Largest tree, in bytes of rows, that is verified before it is used; a larger one is verified while it
    /// is used.
    pub check_bytes: u64,
}

/// The tree of a group with its checkpoints.
pub struct Checkpoints<E: Env> {
    home: Home<E>,
    current: Mutex<Current<E>>,
}

/// The directory of a group's trees, with what opening one needs.
struct Home<E: Env> {
    env: E,
    owner: FileOwner,
    dir: PathBuf,
    config: TreeConfig,
    seal: Seal,
    /// Space that a checkpoint leaves free beside what it writes, in bytes.
    free_bytes: u64,
}

/// The current tree with its checkpoint. The tree does not change while this is locked.
pub struct Current<E: Env> {
    number: u64,
    tree: TreeOf<E>,
    marker: Marker,
    /// The files of the last snapshot whose rows the tree still has.
    pub(crate) unchanged: UnchangedFiles,
    wear: Wear,
    /// The new tree of a running renewal.
    successor: Option<Successor<E>>,
    /// The highest number that a tree has had.
    last_number: u64,
}

type TreeOf<E> = <<E as Env>::Trees as Trees>::Tree;

impl<E: Env> Current<E> {
    fn new(number: u64, tree: TreeOf<E>, marker: Marker, wear: Wear) -> Self {
        Self { number, tree, marker, unchanged: UnchangedFiles::default(), wear, successor: None, last_number: number }
    }

    /// Takes the number for a new tree. Numbers are not reused, since an abandoned tree may still be closing.
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// The checkpoint of the tree.
    pub fn marker(&self) -> &Marker {
        &self.marker
    }
}

impl<E: Env> Checkpoints<E> {
    /// Opens the tree in the directory of a group. If it cannot be verified, a blank one takes its place.
    pub async fn open(env: &E, dir: &Path, owner: FileOwner, config: TreeConfig) -> Result<Self, StoreError> {
        create_dir_durable(env.disk(), dir).await.map_err(io_at("create", dir))?;
        let (seal, free_bytes) = (Seal::new(owner), *FREE_BYTES.end());
        let home = Home { env: env.clone(), owner, dir: dir.into(), config, seal, free_bytes };
        let current = Mutex::new(Box::pin(home.open()).await?);
        Ok(Self { home, current })
    }

    /// Sets the amount of log between checkpoints. They leave no more space free than that; otherwise a small
    /// disk with low marks might never get the checkpoint after which its files are freed.
    pub fn leaving_free(mut self, log_bytes: u64) -> Self {
        self.home.free_bytes = log_bytes.clamp(*FREE_BYTES.start(), *FREE_BYTES.end());
        self
    }

    /// Locks the tree at its checkpoint.
    pub async fn hold(&self) -> MutexGuard<'_, Current<E>> {
        self.current.lock().await
    }

    /// The rows of the tree.
    pub fn rows(&self, current: &Current<E>) -> CheckedRows {
        self.home.rows(&current.tree)
    }

    /// True if the tree was too large to be verified at the start.
    pub fn is_unverified(&self, current: &Current<E>) -> bool {
        current.marker.sum.bytes > self.home.config.check_bytes
    }

    /// Brings the tree to the checkpoint `marker`, which differs from the previous one by `rows`. After
    /// [`StoreError::Tables`] the tree cannot be trusted; after any other error the call may be repeated.
    pub async fn save(&self, current: &mut Current<E>, marker: Marker, rows: &Overlay) -> Result<(), StoreError> {
        let home = &self.home;
        home.check_space(rows.bytes() as u64).await?;
        // Reserved before anything is written, so that other writers cannot make the tree run out of space.
        home.reserve(&current.tree, rows.bytes() as u64).await?;
        let named = (current.number, current.marker.name(), &marker);
        file::write(&home.env, &home.dir, home.owner, named, rows).await?;
        if !mutants::is("changed-rows-unnoticed") {
            rows.iter().for_each(|(key, _)| current.unchanged.note_change(key));
        }
        let changed = rows.iter().map(|(key, value)| (key.clone(), value.cloned()));
        home.put(&current.tree, changed, &marker).await.map_err(|why| home.failed(why))?;
        current.marker = marker;
        Box::pin(self.note_saved(current, rows)).await;
        Ok(())
    }

    /// Waits until there is space for another tree with `bytes` of rows. Running out of space while it is
    /// written would end the node.
    pub async fn wait_for_space(&self, bytes: u64) -> Result<(), StoreError> {
        while let Err(error) = self.home.check_space(bytes).await {
            self.home.wait_if_full(error).await?;
        }
        Ok(())
    }

    /// Replaces the tree with a new one that has these rows.
    pub async fn rebuild(
        &self,
        current: &mut Current<E>,
        marker: Marker,
        rows: Option<RowPages<E>>,
    ) -> Result<(), StoreError> {
        self.remove_unused(current).await?;
        let rebuilt = Box::pin(self.home.build(current.next_number(), marker, rows)).await?;
        // Other writers may have filled the disk meanwhile, and only the checkpoint file is missing.
        while let Err(error) = self.home.name(rebuilt.number, &rebuilt.marker).await {
            self.home.wait_if_full(error).await?;
        }
        let old = std::mem::replace(current, rebuilt);
        self.home.remove_tree(old.number).await
    }

    /// Verifies the sum of the tree's rows. The error describes the difference.
    pub async fn verify(&self, current: &Current<E>) -> Result<(), String> {
        self.home.verify(&current.tree, &current.marker).await
    }

    /// Makes the next start discard the tree.
    pub async fn condemn(&self) -> Result<(), StoreError> {
        self.home.set(DAMAGED).await
    }

    /// Makes the next start discard the tree and all other local state of this replica that came from the
    /// log.
    pub async fn disown(&self) -> Result<(), StoreError> {
        self.home.set(DISOWNED).await
    }

    /// True if the next start discards them.
    pub async fn is_disowned(&self) -> Result<bool, StoreError> {
        self.home.is_set(DISOWNED).await
    }

    /// Ends this, once the tree holds a state from elsewhere.
    pub async fn own(&self) -> Result<(), StoreError> {
        self.home.clear(DISOWNED).await
    }
}

impl<E: Env> Home<E> {
    fn rows(&self, tree: &TreeOf<E>) -> CheckedRows {
        CheckedRows::new(Arc::new(tree.clone()), self.seal.clone())
    }

    async fn measure_space(&self) -> Result<u64, StoreError> {
        self.env.disk().free_bytes(&self.dir).await.map_err(io_at("measure the space of", &self.dir))
    }

    async fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        let need = SPACE_FACTOR * bytes + self.free_bytes;
        let free = self.measure_space().await?;
        if free >= need {
            return Ok(());
        }
        let found = format!(
            "{free} bytes are free, but a checkpoint needs {need}: free space or enlarge the disk. The checkpoint is \
             retried automatically, and until then the group applies only the entries that fit into memory"
        );
        Err(io_at("write a checkpoint in", &self.dir)(io::Error::new(io::ErrorKind::StorageFull, found)))
    }

    async fn reserve(&self, tree: &TreeOf<E>, bytes: u64) -> Result<(), StoreError> {
        tree.reserve(bytes).await.map_err(io_at("reserve space for the tables in", &self.dir))
    }

    /// Writes the rows and then the marker, each durable before the next step.
    async fn put(
        &self,
        tree: &TreeOf<E>,
        mut rows: impl Iterator<Item = TreeWrite> + Send,
        marker: &Marker,
    ) -> Result<(), String> {
        loop {
            let batch: Vec<_> = rows.by_ref().take(PAGE_ROWS).map(|row| self.sealed(row)).collect();
            if batch.is_empty() {
                break;
            }
            in_time::<E, _>("writing rows", tree.write(batch)).await?;
        }
        in_time::<E, _>("a sync", tree.sync()).await?;
        let marker = self.sealed((Bytes::copy_from_slice(&MARKER_KEY), Some(marker.encode())));
        in_time::<E, _>("writing the marker", tree.write(vec![marker])).await?;
        in_time::<E, _>("a sync", tree.sync()).await
    }

    fn sealed(&self, (key, value): TreeWrite) -> TreeWrite {
        let value = value.map(|value| self.seal.seal(&key, &value));
        (key, value)
    }

    /// Builds a new tree with these rows. The checkpoint file does not name it yet.
    async fn build(&self, number: u64, marker: Marker, rows: Option<RowPages<E>>) -> Result<Current<E>, StoreError> {
        let tree = loop {
            self.remove_tree(number).await?;
            match self.open_tree(number).await? {
                Ok(tree) => break tree,
                Err(error) if is_full(&error) => {
                    self.wait_if_full(io_at("make", &self.tree_dir(number))(error)).await?;
                }
                Err(error) => return Err(self.failed(format!("a new tree does not open: {error}"))),
            }
        };
        let sum = match rows {
            Some(rows) => self.load(&tree, rows).await?,
            None => RowSum::default(),
        };
        if sum.hash != marker.sum.hash {
            return Err(self.failed(format!(
                "the rows for rebuilding the tables have the hash {}, expected {}",
                sum.hash, marker.sum.hash
            )));
        }
        let marker = Marker { sum, ..marker };
        self.put(&tree, std::iter::empty(), &marker).await.map_err(|why| self.failed(why))?;
        Ok(Current::new(number, tree, marker, Wear::default()))
    }

    /// Makes a new tree the current one.
    async fn name(&self, number: u64, marker: &Marker) -> Result<(), StoreError> {
        let named = (number, marker.name(), marker);
        file::write(&self.env, &self.dir, self.owner, named, &Overlay::default()).await
    }

    /// Waits a while if `error` says that the disk is full, so that the caller can try again. Returns other
    /// errors.
    async fn wait_if_full(&self, error: StoreError) -> Result<(), StoreError> {
        match &error {
            StoreError::Io { source, .. } if is_full(source) => {
                tracing::warn!(group = %self.owner.group, %error, "the tables are waiting for disk space");
                sleep::<E>(SPACE_RETRY).await;
                Ok(())
            }
            _ => Err(error),
        }
    }

    async fn load(&self, tree: &TreeOf<E>, mut rows: RowPages<E>) -> Result<RowSum, StoreError> {
        let mut sum = RowSum::default();
        while let Some(page) = rows.next().await? {
            page.iter().for_each(|(key, value)| sum.add(key, value));
            let bytes = page.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
            while let Err(error) = self.reserve(tree, bytes).await {
                self.wait_if_full(error).await?;
            }
            let rows = page.into_iter().map(|(key, value)| self.sealed((key, Some(value)))).collect();
            in_time::<E, _>("writing rows", tree.write(rows)).await.map_err(|why| self.failed(why))?;
        }
        Ok(sum)
    }

    async fn verify(&self, tree: &TreeOf<E>, marker: &Marker) -> Result<(), String> {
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

    /// Opens a tree. The inner error means that it must be discarded, the outer one that it hangs.
    async fn open_tree(&self, number: u64) -> Result<io::Result<TreeOf<E>>, StoreError> {
        let dir = self.tree_dir(number);
        let trees = self.env.trees();
        let mut opening = pin!(trees.open(&dir, self.config.cache_bytes));
        if let Some(opened) = timeout::<E, _>(PATIENCE, &mut opening).await {
            return Ok(opened);
        }

        // sled reads all that was written since it was last opened, so a large tree may be slow without hanging.
        let bytes = self.env.disk().used_bytes(&dir).await;
        let reading = Duration::from_secs(bytes / OPEN_BYTES_PER_SECOND_MIN);
        tracing::info!(group = %self.owner.group, bytes, "the tables are still being opened");
        let opened = timeout::<E, _>(reading, opening).await;
        opened.ok_or_else(|| self.failed(format!("{} did not open in {:?}", dir.display(), PATIENCE + reading)))
    }

    fn failed(&self, why: String) -> StoreError {
        StoreError::Tables { group: self.owner.group, why }
    }

    fn tree_dir(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{TREE}{number}"))
    }

    async fn remove_tree(&self, number: u64) -> Result<(), StoreError> {
        let dir = self.tree_dir(number);
        if !self.env.disk().exists(&dir).await.map_err(io_at("look for", &dir))? {
            return Ok(());
        }
        self.env.disk().remove_dir_all(&dir).await.map_err(io_at("remove", &dir))?;
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))
    }

    async fn set(&self, name: &str) -> Result<(), StoreError> {
        let path = self.dir.join(name);
        self.env.disk().open(&path, OpenMode::Create).await.map_err(io_at("create", &path))?;
        self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))
    }

    async fn clear(&self, name: &str) -> Result<(), StoreError> {
        if self.is_set(name).await? {
            let path = self.dir.join(name);
            self.env.disk().remove_file(&path).await.map_err(io_at("remove", &path))?;
            self.env.disk().sync_dir(&self.dir).await.map_err(io_at("sync", &self.dir))?;
        }
        Ok(())
    }

    async fn is_set(&self, name: &str) -> Result<bool, StoreError> {
        let path = self.dir.join(name);
        self.env.disk().exists(&path).await.map_err(io_at("look for", &path))
    }
}

async fn in_time<E: Env, T: Send>(what: &str, work: impl Future<Output = io::Result<T>> + Send) -> Result<T, String> {
    match timeout::<E, _>(PATIENCE, work).await {
        Some(done) => done.map_err(|error| format!("{what}: {error}")),
        None => Err(format!("{what} took longer than {PATIENCE:?}")),
    }
}
