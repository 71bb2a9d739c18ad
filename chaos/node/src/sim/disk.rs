//! [`SimDisk`]: the [`Disk`] of a simulated node, with latencies, locks, syncs that can be held or
//! fail, and space that can be short.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft_rt::AsyncRuntime;
use openraft_rt::watch::{Watch, WatchReceiver, WatchSender};
use parking_lot::{Mutex, MutexGuard};
use unibus_raft_store::env::{Disk, DiskFile, OpenMode};

use super::filesystem::{Filesystem, Inode};
use super::random::{Random, hash_bytes};
use super::runtime::{Handle, SimRuntime};
use super::trace::Step;
use super::watch::{SimWatch, SimWatchSender};

/// Latencies of the disk, as ranges of nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct DiskTiming {
    /// A write into the page cache.
    pub write_nanos: (u64, u64),
    /// A sync of a file or directory.
    pub sync_nanos: (u64, u64),
}

impl Default for DiskTiming {
    fn default() -> Self {
        Self { write_nanos: (2_000, 20_000), sync_nanos: (100_000, 2_000_000) }
    }
}

struct State {
    files: Filesystem,
    random: Random,
    timing: DiskTiming,
    /// Held locks, each with the number of deaths before it was taken.
    locks: BTreeMap<PathBuf, u64>,
    /// Number of times that the node was killed.
    deaths: u64,
    syncs: u64,
    /// Most bytes of all files together.
    capacity: u64,
    /// Free bytes that are reported in place of the real number.
    reported_free: Option<u64>,
    /// Number of free file descriptors that is reported; `None` stands for plenty.
    free_descriptors: Option<u64>,
    /// Kind of file whose next sync fails.
    bad_sync: Option<FileKind>,
    bad_syncs: u64,
}

/// Capacity without a fault: more than any run writes.
const CAPACITY: u64 = 1 << 40;

/// Kinds of files whose syncs can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A file of the write-ahead log, in use or spare. One in preparation is not included: it is given up when it
    /// fails.
    Wal,
    /// A segment.
    Segment,
    /// Any other file.
    Other,
}

impl FileKind {
    fn of(path: &Path) -> Self {
        let is_wal = path.parent().is_some_and(|dir| dir.ends_with("wal"));
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("tmp") => Self::Other,
            _ if is_wal => Self::Wal,
            Some("segment") => Self::Segment,
            _ => Self::Other,
        }
    }
}

impl State {
    fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.files.used())
    }

    /// Fails if there is no space for a file to grow to `length` bytes.
    fn check_space(&self, inode: Inode, length: u64) -> io::Result<()> {
        let growth = length.saturating_sub(self.files.len(inode));
        if growth > self.free() { Err(no_space()) } else { Ok(()) }
    }

    fn create(&mut self, path: &Path) -> io::Result<Inode> {
        if self.free() == 0 { Err(no_space()) } else { self.files.create(path) }
    }
}

fn no_space() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "no space left on the simulated device")
}

struct Shared {
    node: u64,
    state: Mutex<State>,
    held: SimWatchSender<bool>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// The disk of one node. It outlives the node's processes.
#[derive(Clone)]
pub struct SimDisk {
    shared: Arc<Shared>,
}

impl SimDisk {
    /// An empty disk with the directory `root`.
    pub fn new(seed: u64, node: u64, root: &Path) -> Self {
        let state = State {
            files: Filesystem::new(root),
            random: Random::stream(seed, "disk", node),
            timing: DiskTiming::default(),
            locks: BTreeMap::new(),
            deaths: 0,
            syncs: 0,
            capacity: CAPACITY,
            reported_free: None,
            free_descriptors: None,
            bad_sync: None,
            bad_syncs: 0,
        };
        let (held, _) = SimWatch::channel(false);
        Self { shared: Arc::new(Shared { node, state: Mutex::new(state), held }) }
    }

    /// Frees the locks of a process that died. The page cache stays.
    pub fn release_locks(&self) {
        let mut state = self.shared.lock();
        state.deaths += 1;
        state.locks.clear();
    }

    /// Cuts the power: unsynced data is lost in part or whole.
    pub fn cut_power(&self) {
        self.release_locks();
        let mut state = self.shared.lock();
        let State { files, random, .. } = &mut *state;
        files.crash(random);
    }

    /// Everything that processes see now, as in a snapshot of the volume.
    pub fn copy(&self) -> Filesystem {
        self.shared.lock().files.copy()
    }

    /// Replaces all files. No process may have any of them open.
    pub fn replace(&self, files: Filesystem) {
        self.shared.lock().files = files;
    }

    /// Flips a bit in each of `files` files, and returns their names.
    pub fn rot(&self, files: u64) -> Vec<String> {
        let mut state = self.shared.lock();
        let State { files: disk, random, .. } = &mut *state;
        let mut all = disk.all();
        random.shuffle(&mut all);
        all.into_iter().filter_map(|(path, inode)| disk.rot(&path, inode, random)).take(files as usize).collect()
    }

    /// The paths of the files that contain these bytes.
    pub fn files_with(&self, bytes: &[u8]) -> Vec<String> {
        let files = &self.shared.lock().files;
        let finder = aho_corasick::AhoCorasick::new([bytes]).expect("one short pattern");
        let has = |inode| finder.is_match(files.written(inode));
        files.all().into_iter().filter(|(_, inode)| has(*inode)).map(|(path, _)| path.display().to_string()).collect()
    }

    /// Holds all syncs, or releases them. While held, no sync returns and nothing becomes durable.
    pub fn hold_syncs(&self, hold: bool) {
        self.shared.held.send_if_modified(|held| std::mem::replace(held, hold) != hold);
    }

    /// Changes the latencies.
    pub fn set_timing(&self, timing: DiskTiming) {
        self.shared.lock().timing = timing;
    }

    /// Leaves space for `leave` more bytes from now on, or `None` for no limit.
    pub fn fill(&self, leave: Option<u64>) {
        let mut state = self.shared.lock();
        state.capacity = leave.map_or(CAPACITY, |leave| state.files.used() + leave);
    }

    /// Reports a fixed number of free bytes from now on, or the real number with `None`. Writes are not limited by it.
    pub fn report_free(&self, bytes: Option<u64>) {
        self.shared.lock().reported_free = bytes;
    }

    /// Reports a fixed number of free file descriptors from now on, or plenty with `None`. Files still open.
    pub fn report_free_descriptors(&self, count: Option<u64>) {
        self.shared.lock().free_descriptors = count;
    }

    /// The path and the length of every file.
    pub fn file_sizes(&self) -> Vec<(PathBuf, u64)> {
        let files = &self.shared.lock().files;
        files.all().into_iter().map(|(path, inode)| (path, files.len(inode))).collect()
    }

    /// True while the space is limited.
    pub fn is_filled(&self) -> bool {
        self.shared.lock().capacity < CAPACITY
    }

    /// Makes the next sync of a file of this kind fail, once. `None` makes none fail.
    pub fn fail_sync(&self, kind: Option<FileKind>) {
        self.shared.lock().bad_sync = kind;
    }

    /// Number of syncs that failed.
    pub fn bad_syncs(&self) -> u64 {
        self.shared.lock().bad_syncs
    }

    /// Number of syncs that completed.
    pub fn syncs(&self) -> u64 {
        self.shared.lock().syncs
    }

    async fn pause(&self, range: fn(&DiskTiming) -> (u64, u64)) {
        let nanos = {
            let mut state = self.shared.lock();
            let (low, high) = range(&state.timing);
            state.random.between(low, high)
        };
        SimRuntime::sleep(Duration::from_nanos(nanos)).await;
    }

    async fn pause_for_sync(&self) {
        self.pause(|timing| timing.sync_nanos).await;
        let mut held = self.shared.held.subscribe();
        // The sender lives in the disk, so waiting cannot fail.
        let _ = held.wait_until(|held| !held).await;
    }

    fn trace(&self, a: u64) {
        Handle::current().step(Step::Disk, self.shared.node, a);
    }
}

impl Disk for SimDisk {
    type File = SimFile;
    type Lock = SimLock;

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        self.pause(|timing| timing.write_nanos).await;
        let mut state = self.shared.lock();
        let found = state.files.find(path);
        let inode = match (mode, found) {
            (OpenMode::Read | OpenMode::Write, found) => found?,
            (OpenMode::Create, Ok(inode)) => inode,
            (OpenMode::CreateNew, Ok(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
            (OpenMode::Truncate, Ok(inode)) => {
                state.files.set_len(inode, 0);
                inode
            }
            (OpenMode::Create | OpenMode::CreateNew | OpenMode::Truncate, Err(_)) => state.create(path)?,
        };
        Ok(SimFile { disk: self.clone(), inode, kind: FileKind::of(path), read_only: mode == OpenMode::Read })
    }

    async fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.pause(|timing| timing.write_nanos).await;
        self.shared.lock().files.create_dir_all(path);
        Ok(())
    }

    async fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.shared.lock().files.list(path)
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.shared.lock().files.exists(path))
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.pause(|timing| timing.write_nanos).await;
        self.shared.lock().files.rename(from, to)
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.pause(|timing| timing.write_nanos).await;
        self.shared.lock().files.remove_file(path)
    }

    async fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.pause(|timing| timing.write_nanos).await;
        self.shared.lock().files.remove_dir_all(path);
        Ok(())
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.pause_for_sync().await;
        self.trace(hash_bytes(path.as_os_str().as_encoded_bytes()));
        self.shared.lock().files.sync_dir(path)
    }

    async fn lock(&self, path: &Path) -> io::Result<SimLock> {
        let mut state = self.shared.lock();
        if state.locks.contains_key(path) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if state.files.find(path).is_err() {
            state.files.create(path)?;
        }
        let deaths = state.deaths;
        state.locks.insert(path.to_path_buf(), deaths);
        Ok(SimLock { shared: self.shared.clone(), path: path.to_path_buf(), deaths })
    }

    async fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        let state = self.shared.lock();
        Ok(state.reported_free.unwrap_or_else(|| state.free()))
    }

    fn free_descriptors(&self) -> Option<u64> {
        self.shared.lock().free_descriptors
    }
}

/// A held lock.
pub struct SimLock {
    shared: Arc<Shared>,
    path: PathBuf,
    deaths: u64,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        // A lock of an earlier life was released when that life ended.
        if state.locks.get(&self.path) == Some(&self.deaths) {
            state.locks.remove(&self.path);
        }
    }
}

/// An open file.
#[derive(Clone)]
pub struct SimFile {
    disk: SimDisk,
    inode: Inode,
    kind: FileKind,
    read_only: bool,
}

impl SimFile {
    fn write_now(&self, offset: u64, parts: &[Bytes]) -> io::Result<()> {
        if self.read_only {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file was opened for reading"));
        }
        let mut bytes = BytesMut::with_capacity(parts.iter().map(Bytes::len).sum());
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        self.disk.trace(hash_bytes(&bytes));
        let mut state = self.disk.shared.lock();
        state.check_space(self.inode, offset + bytes.len() as u64)?;
        state.files.write(self.inode, offset, bytes.freeze());
        Ok(())
    }
}

impl DiskFile for SimFile {
    async fn write_at(&self, offset: u64, parts: Vec<Bytes>) -> io::Result<()> {
        self.disk.pause(|timing| timing.write_nanos).await;
        self.write_now(offset, &parts)
    }

    async fn write_at_sync(&self, offset: u64, parts: Vec<Bytes>) -> io::Result<()> {
        self.write_at(offset, parts).await?;
        self.sync_data().await
    }

    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.disk.shared.lock().files.read(self.inode, offset, len)
    }

    async fn len(&self) -> io::Result<u64> {
        Ok(self.disk.shared.lock().files.len(self.inode))
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.pause(|timing| timing.write_nanos).await;
        let mut state = self.disk.shared.lock();
        state.check_space(self.inode, len)?;
        state.files.set_len(self.inode, len);
        Ok(())
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        if self.len().await? < len {
            self.set_len(len).await?;
        }
        Ok(())
    }

    async fn sync_data(&self) -> io::Result<()> {
        let covered = self.disk.shared.lock().files.changes(self.inode);
        self.disk.pause_for_sync().await;
        let mut state = self.disk.shared.lock();
        if state.bad_sync == Some(self.kind) {
            state.bad_sync = None;
            state.bad_syncs += 1;
            state.files.fail_sync(self.inode, covered);
            return Err(io::Error::other("the simulated disk has failed (EIO)"));
        }
        state.files.sync(self.inode, covered);
        state.syncs += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
