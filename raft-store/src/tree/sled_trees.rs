//! Implements trees with sled 0.34, which no other file imports. Writes run on their own threads, since sled blocks and
//! may panic or hang. Reads are short and stay on the caller's thread.
//!
//! On Linux, `sled::flush` is `sync_file_range` and not fsync. So [`SledTree::sync`] itself syncs every file
//! and directory of the tree, through descriptors that were opened before sled wrote: only those are sure to
//! report a writeback error. Batches of sled are not used, since one holds a lock that every read of every
//! tree in the process waits for (docs/internals/storage.md has the figures).

use std::any::Any;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sled::{Config, Db};
use tokio::sync::oneshot;

use super::hang::{self, ReadCounters};
use super::value_file::{self, ValueFile, has_stub};
use super::{DAMAGED, Tree, TreeRead, TreeRow, TreeWrite, Trees};

/// Interval between attempts to lock a tree that may still be closing in this process.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
const LOCK_ATTEMPTS_MAX: usize = 250;

/// Name of the file to which sled writes rows.
const DB_FILE: &str = "db";
/// The directory in which sled gives each large page a file of its own, which it writes once.
const BLOBS_DIR: &str = "blobs";
/// Bytes of disk space that a write reserves for each byte of rows, in addition to `RESERVED_BYTES_MIN`. The database
/// sled needs the extra space because it writes pages and parts of pages into 512 KiB segments, and pads each segment.
const RESERVED_BYTES_PER_ROW_BYTE: u64 = 3;
const RESERVED_BYTES_MIN: u64 = 4 << 20;

/// Opens trees that are stored in the embedded database sled.
#[derive(Clone, Copy, Debug, Default)]
pub struct SledTrees;

/// A tree that is stored in the embedded database sled. Clones share the tree.
#[derive(Clone)]
pub struct SledTree(Arc<Shared>);

struct Shared {
    /// The open sled database. It is `None` only during `drop`.
    db: Option<Db>,
    values: ValueFile,
    dir: PathBuf,
    reads: Arc<ReadCounters>,
    /// Open descriptors of the tree's files and directories, by path, for syncing them. Blob files are excluded.
    open: Mutex<BTreeMap<PathBuf, File>>,
    /// The length of each blob file (a file in which sled stores one large page) when it was last synced. These files
    /// are not kept open, since there may be more than a process can open.
    synced_blobs: Mutex<BTreeMap<PathBuf, u64>>,
}

impl Trees for SledTrees {
    type Tree = SledTree;

    async fn open(&self, dir: &Path, cache_bytes: u64) -> io::Result<SledTree> {
        let dir = dir.to_owned();
        run_on_new_thread("unibus-tree-open", move || {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            sync_parent_dir(&dir)?;
            let db = open_db(&dir, cache_bytes)?;
            let stubs = db.range([*value_file::KINDS.start()]..[*value_file::KINDS.end() + 1]).values();
            let values = ValueFile::open(&dir, stubs.map(|stub| stub.map_err(to_io_error)))?;
            let open = Mutex::new(open_descriptors(&dir, BTreeMap::new())?);
            let reads = Arc::<ReadCounters>::default();
            hang::watch(&reads, &dir.with_file_name(DAMAGED));
            Ok(SledTree(Arc::new(Shared { db: Some(db), values, dir, reads, open, synced_blobs: Mutex::default() })))
        })
        .await
    }
}

/// Syncs the parent of the new directory `dir`. That parent is the group's directory, which exists already.
fn sync_parent_dir(dir: &Path) -> io::Result<()> {
    dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

fn open_db(dir: &Path, cache_bytes: u64) -> io::Result<Db> {
    // Checkpoints flush; nothing else needs to reach the disk.
    let config = Config::new().path(dir).cache_capacity(cache_bytes).flush_every_ms(None);
    let mut tries = 0;
    loop {
        match config.open() {
            Err(sled::Error::Io(error)) if error.to_string().contains("acquire lock") && tries < LOCK_ATTEMPTS_MAX => {
                tries += 1;
                #[allow(clippy::disallowed_methods, reason = "on a thread of its own, in production only")]
                thread::sleep(LOCK_RETRY_DELAY);
            }
            opened => return opened.map_err(to_io_error),
        }
    }
}

impl SledTree {
    fn db(&self) -> &Db {
        self.0.db.as_ref().expect("taken by drop only")
    }

    /// Returns the value of a row, given what sled holds for it.
    fn value_of(&self, key: &[u8], stored: &[u8]) -> io::Result<Bytes> {
        if has_stub(key) { self.0.values.read(stored) } else { Ok(Bytes::copy_from_slice(stored)) }
    }

    fn write_row(&self, (key, value): TreeWrite) -> io::Result<()> {
        let replaced = match value {
            Some(value) if has_stub(&key) => self.db().insert(&key, self.0.values.write(&value)?),
            Some(value) => self.db().insert(&key, &value[..]),
            None => self.db().remove(&key),
        };
        let replaced_stub = replaced.map_err(to_io_error)?.filter(|_| has_stub(&key));
        replaced_stub.map_or(Ok(()), |stub| self.0.values.retire(&stub))
    }

    /// Paths of all files and directories that are kept open for the next sync.
    #[cfg(test)]
    fn descriptors(&self) -> Vec<PathBuf> {
        self.0.open.lock().keys().cloned().collect()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Closing flushes and may block.
        let db = self.db.take();
        drop(thread::Builder::new().name("unibus-tree-close".into()).spawn(move || drop(db)));
    }
}

impl TreeRead for SledTree {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let _reading = self.0.reads.begin();
        let _pinned = self.0.values.pin();
        let stored = self.db().get(key).map_err(to_io_error)?;
        stored.map(|stored| self.value_of(key, &stored)).transpose()
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, limit: usize) -> io::Result<Vec<TreeRow>> {
        let _reading = self.0.reads.begin();
        let _pinned = self.0.values.pin();
        let rows = match to {
            Some(to) if from >= to => return Ok(vec![]),
            Some(to) => self.db().range(from..to),
            None => self.db().range(from..),
        };
        let copied = rows.take(limit).map(|row| {
            let (key, stored) = row.map_err(to_io_error)?;
            Ok((Bytes::copy_from_slice(&key), self.value_of(&key, &stored)?))
        });
        copied.collect()
    }
}

impl Tree for SledTree {
    async fn reserve(&self, bytes: u64) -> io::Result<()> {
        let tree = self.clone();
        run_on_new_thread("unibus-tree-reserve", move || {
            tree.0.values.reserve(bytes)?;
            let file = OpenOptions::new().write(true).open(tree.0.dir.join(DB_FILE))?;
            let (end, bytes) = (file.metadata()?.len(), RESERVED_BYTES_PER_ROW_BYTE * bytes + RESERVED_BYTES_MIN);
            // Allocates beyond the end, where sled writes next. The file keeps its length, since sled reads
            // that back.
            crate::os::reserve(&file, end, bytes)
        })
        .await
    }

    async fn write(&self, rows: Vec<TreeWrite>) -> io::Result<()> {
        let tree = self.clone();
        run_on_new_thread("unibus-tree-write", move || rows.into_iter().try_for_each(|row| tree.write_row(row))).await
    }

    async fn sync(&self) -> io::Result<()> {
        let tree = self.clone();
        run_on_new_thread("unibus-tree-sync", move || {
            tree.0.values.sync()?;
            tree.db().flush().map_err(to_io_error)?;
            let mut open = tree.0.open.lock();
            *open = open_descriptors(&tree.0.dir, std::mem::take(&mut *open))?;
            // Files are synced before the directories that name them.
            sync_blobs(&tree.0.dir.join(BLOBS_DIR), &mut tree.0.synced_blobs.lock())?;
            let (dirs, files): (Vec<_>, Vec<_>) = open.values().partition(|file| is_dir(file));
            files.into_iter().chain(dirs).try_for_each(File::sync_all)?;
            tree.0.values.free_retired()
        })
        .await
    }
}

/// Syncs the blob files in `dir` that are new or have changed in length, and updates `synced`. Opens only one file at a
/// time.
fn sync_blobs(dir: &Path, synced: &mut BTreeMap<PathBuf, u64>) -> io::Result<()> {
    let before = std::mem::take(synced);
    let sync = |path: &Path| -> io::Result<u64> {
        let length = fs::metadata(path)?.len();
        if before.get(path) != Some(&length) {
            File::open(path)?.sync_all()?;
        }
        Ok(length)
    };
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        match sync(&path) {
            // sled removes blobs that it no longer needs.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            length => drop(synced.insert(path, length?)),
        }
    }
    Ok(())
}

fn is_dir(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// Opens `dir` and everything in it except blob files, reusing the descriptors in `known`.
fn open_descriptors(dir: &Path, mut known: BTreeMap<PathBuf, File>) -> io::Result<BTreeMap<PathBuf, File>> {
    let mut found = BTreeMap::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(path) = todo.pop() {
        let file = match known.remove(&path).map_or_else(|| File::open(&path), Ok) {
            // sled removes snapshots that it no longer needs.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        if is_dir(&file) && path != dir.join(BLOBS_DIR) {
            for entry in fs::read_dir(&path)? {
                todo.push(entry?.path());
            }
        }
        found.insert(path, file);
    }
    Ok(found)
}

fn to_io_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        other => io::Error::new(io::ErrorKind::InvalidData, format!("sled: {other}")),
    }
}

async fn run_on_new_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    let guarded = move || {
        let outcome = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| Err(panic_to_error(&*panic)));
        drop(done.send(outcome));
    };
    thread::Builder::new().name(name.into()).spawn(guarded)?;
    result.await.map_err(|_| io::Error::other("the thread of the tree ended"))?
}

fn panic_to_error(panic: &(dyn Any + Send)) -> io::Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("without a text");
    io::Error::other(format!("sled panicked: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(n: u32, value: &[u8]) -> TreeWrite {
        (Bytes::copy_from_slice(&n.to_be_bytes()), Some(Bytes::copy_from_slice(value)))
    }

    #[tokio::test]
    async fn rows_are_there_again_after_a_sync_and_a_start() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("tree-1");
        let tree = SledTrees.open(&path, 1 << 20).await.expect("opened");
        tree.write((0..1_000).map(|n| row(n, b"value")).collect()).await.expect("written");
        tree.write(vec![(Bytes::copy_from_slice(&7u32.to_be_bytes()), None)]).await.expect("deleted");
        tree.sync().await.expect("synced");
        drop(tree);
        let tree = SledTrees.open(&path, 1 << 20).await.expect("opened again");
        assert_eq!(tree.scan(&[], None, usize::MAX).expect("scanned").len(), 999);
        assert_eq!(tree.get(&7u32.to_be_bytes()).expect("read"), None);
        let some = tree.scan(&6u32.to_be_bytes(), Some(&9u32.to_be_bytes()), 2).expect("scanned");
        assert_eq!(some.iter().map(|(key, _)| key[3]).collect::<Vec<_>>(), [6, 8]);
    }

    #[tokio::test]
    async fn rewritten_rows_of_ids_keep_their_values_and_reuse_their_space() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("tree-1");
        let file_bytes = || fs::metadata(path.join("values")).expect("the file of values").len();
        let key = |n: u8| Bytes::from(vec![*value_file::KINDS.start(), n]);
        let rows = |round: u8| (0..100).map(move |n| (key(n), Bytes::from(vec![n ^ round; 20 * usize::from(n)])));
        let row_bytes: u64 = rows(0).map(|(_, value)| value.len() as u64).sum();

        for round in 0..6 {
            let tree = SledTrees.open(&path, 1 << 20).await.expect("opened");
            tree.write(rows(round).map(|(key, value)| (key, Some(value))).collect()).await.expect("written");
            tree.sync().await.expect("synced");
            assert_eq!(tree.scan(&[], None, usize::MAX).expect("scanned"), Vec::from_iter(rows(round)));
            assert!(file_bytes() <= 2 * row_bytes, "round {round}: {} bytes", file_bytes());
        }

        let tree = SledTrees.open(&path, 1 << 20).await.expect("opened");
        assert!(rows(5).all(|(key, value)| tree.get(&key).expect("read") == Some(value)));
        tree.write((0..100).map(|n| (key(n), None)).collect()).await.expect("deleted");
        assert!(file_bytes() > 0, "a crash before the sync may bring the rows back");
        tree.sync().await.expect("synced");
        assert_eq!(file_bytes(), 0);
    }

    #[tokio::test]
    async fn what_was_reserved_is_taken_and_sled_does_not_see_it() {
        use std::os::unix::fs::MetadataExt;

        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("tree-1");
        let tree = SledTrees.open(&path, 1 << 20).await.expect("opened");
        let (before, blocks) = {
            let metadata = fs::metadata(path.join(DB_FILE)).expect("there");
            (metadata.len(), metadata.blocks() * 512)
        };
        tree.reserve(1 << 20).await.expect("reserved");
        let metadata = fs::metadata(path.join(DB_FILE)).expect("there");
        assert_eq!(metadata.len(), before);
        assert!(metadata.blocks() * 512 >= blocks + (7 << 20), "{} blocks", metadata.blocks());
        tree.write((0..1_000).map(|n| row(n, b"value")).collect()).await.expect("written");
        tree.sync().await.expect("synced");
        drop(tree);
        let tree = SledTrees.open(&path, 1 << 20).await.expect("opened again");
        assert_eq!(tree.scan(&[], None, usize::MAX).expect("scanned").len(), 1_000);
    }

    #[tokio::test]
    async fn descriptors_are_open_before_anything_is_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("tree-1");
        let tree = SledTrees.open(&path, 1 << 20).await.expect("opened");
        let before = tree.descriptors();
        for name in ["", "conf", "db"] {
            let path = if name.is_empty() { path.clone() } else { path.join(name) };
            assert!(before.contains(&path), "{path:?} is not open: {before:?}");
        }
        // Too large for sled's log, so it becomes a file of its own, which must be synced too.
        tree.write(vec![row(1, &vec![1; 2 << 20])]).await.expect("written");
        tree.sync().await.expect("synced");
        let after = tree.descriptors();
        assert!(before.iter().all(|path| after.contains(path)), "{after:?}");
        let blobs: Vec<_> = fs::read_dir(path.join(BLOBS_DIR)).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(!blobs.is_empty() && blobs.iter().all(|blob| tree.0.synced_blobs.lock().contains_key(blob)));
        assert!(blobs.iter().all(|blob| !after.contains(blob)), "a blob holds a descriptor: {after:?}");
    }
}
