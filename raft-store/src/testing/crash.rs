//! An in-memory disk that loses unsynced data, and whose power can fail after any number of operations.
//!
//! In a crash, each unsynced sector survives or is lost at random. Unsynced changes of names (creations, renames and
//! removals) survive in order, up to a random point. A seed determines the outcome.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::{Mutex, MutexGuard};

use super::{FixedClock, NoNet, SeededRng};
use crate::env::{Disk, DiskFile, Env, OpenMode, Rng};
use crate::tree::LogTrees;
use files::State;

mod files;

/// An `Env` for crash tests, with tokio and a [`CrashDisk`].
#[derive(Clone, Debug)]
pub struct CrashEnv {
    disk: CrashDisk,
    rng: SeededRng,
}

impl CrashEnv {
    /// Creates an environment with an empty disk. `seed` determines what survives a crash.
    pub fn new(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        let state = Arc::new(Mutex::new(State::new(rng.clone())));
        Self { disk: CrashDisk { state, syncing_dir: Arc::default() }, rng }
    }
}

impl Env for CrashEnv {
    type Rt = TokioRuntime;
    type Net = NoNet;
    type Disk = CrashDisk;
    type Trees = LogTrees<CrashDisk>;
    type Clock = FixedClock;
    type Rng = SeededRng;

    fn net(&self) -> &NoNet {
        &NoNet
    }
    fn disk(&self) -> &CrashDisk {
        &self.disk
    }
    fn trees(&self) -> LogTrees<CrashDisk> {
        LogTrees(self.disk.clone())
    }
    fn clock(&self) -> &FixedClock {
        &FixedClock
    }
    fn rng(&self) -> &SeededRng {
        &self.rng
    }
}

/// An in-memory disk that can simulate power cuts and I/O errors. See the [module documentation](self).
#[derive(Clone, Debug)]
pub struct CrashDisk {
    state: Arc<Mutex<State>>,
    /// Locked during a sync of a directory, and by tests that delay such syncs.
    syncing_dir: Arc<tokio::sync::Mutex<()>>,
}

impl CrashDisk {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Cuts the power after this many more operations that modify the disk.
    pub fn fail_after(&self, operations: u64) {
        self.state().operations_until_power_cut = Some(operations);
    }

    /// Simulates a full disk for new files whose path contains `path`. An empty string makes every write fail, and
    /// `None` ends the simulation.
    pub fn set_full(&self, path: Option<&str>) {
        self.state().full_path_pattern = path.map(str::to_owned);
    }

    /// Delays syncs of directories until the guard is dropped. A sync covers the names that existed when it
    /// began.
    pub async fn hold_dir_syncs(&self) -> tokio::sync::OwnedMutexGuard<()> {
        self.syncing_dir.clone().lock_owned().await
    }

    /// Limits the total size of all files, in bytes; `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// Makes the disk full by limiting its capacity to the bytes in use.
    pub fn fill(&self) {
        let mut state = self.state();
        state.capacity = Some(u64::MAX);
        state.capacity = Some(u64::MAX - state.free_bytes_left());
    }

    /// Makes one operation fail with `kind`, after this many more have succeeded. Later operations succeed again, but
    /// data that a failed sync should have saved is never written.
    pub fn fail_once_after(&self, operations: u64, kind: io::ErrorKind) {
        self.state().scheduled_failure = Some((operations, kind));
    }

    /// Returns whether the failure scheduled by `fail_once_after` has not happened yet.
    pub fn is_to_fail(&self) -> bool {
        self.state().scheduled_failure.is_some()
    }

    /// The names of all files.
    pub fn names(&self) -> Vec<PathBuf> {
        self.state().names.keys().cloned().collect()
    }

    /// Returns the number of operations so far that modified the disk or tried to.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Simulates a power cut and restart: a random part of the unsynced data is lost, and operations succeed again.
    pub fn crash(&self) {
        let mut state = self.state();
        let rng = state.rng.clone();
        let mut coin = || rng.next_u64() & 1 == 1;
        state.contents.values_mut().for_each(|content| content.crash(&mut coin));
        let survived = rng.next_u64() as usize % (state.unsynced_names.len() + 1);
        if let Some(names) = survived.checked_sub(1).map(|at| state.unsynced_names[at].clone()) {
            state.synced_names = names;
        }
        state.names = state.synced_names.clone();
        state.unsynced_names.clear();
        state.operations_until_power_cut = None;
    }

    /// Returns the current contents of the file at `path`, synced or not, or `None` if it does not exist.
    pub fn bytes(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state();
        let id = state.names.get(path)?;
        state.contents.get(id).map(|content| content.current.clone())
    }
}

impl Disk for CrashDisk {
    type File = CrashFile;
    type Lock = ();

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<CrashFile> {
        let mut state = self.state();
        let found = state.file_id_of(path);
        let id = match (mode, found) {
            (OpenMode::CreateNew, Ok(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
            (OpenMode::Read | OpenMode::Write, found) => found?,
            (_, Ok(id)) => id,
            (_, Err(_)) => {
                state.check_not_full(&path.to_string_lossy())?;
                state.count_operation()?;
                state.last_file_id += 1;
                let id = state.last_file_id;
                state.names.insert(path.into(), id);
                state.record_name_change();
                id
            }
        };
        let content = state.content(id);
        if mode == OpenMode::Truncate {
            content.current.clear();
        }
        Ok(CrashFile { disk: self.clone(), id })
    }

    async fn create_dir_all(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        if state.names.contains_key(path) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        // A directory exists while something is in it.
        let inside = state.names.keys().filter_map(|name| name.strip_prefix(path).ok()?.iter().next());
        let names: BTreeSet<_> = inside.map(|name| name.to_string_lossy().into_owned()).collect();
        Ok(names.into_iter().collect())
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.state().names.keys().any(|name| name.starts_with(path)))
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.count_operation()?;
        let id = state.file_id_of(from)?;
        state.names.remove(from);
        state.names.insert(to.into(), id);
        state.record_name_change();
        Ok(())
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.count_operation()?;
        state.file_id_of(path)?;
        state.names.remove(path);
        state.record_name_change();
        Ok(())
    }

    async fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.count_operation()?;
        state.names.retain(|name, _| !name.starts_with(path));
        state.record_name_change();
        Ok(())
    }

    async fn sync_dir(&self, _path: &Path) -> io::Result<()> {
        let names = self.state().names.clone();
        let _turn = self.syncing_dir.lock().await;
        let mut state = self.state();
        state.count_operation()?;
        if let Some(last) = state.unsynced_names.iter().rposition(|then| *then == names) {
            state.unsynced_names.drain(..=last);
            state.synced_names = names;
        }
        Ok(())
    }

    async fn lock(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(self.state().free_bytes_left())
    }
}

/// A file of a [`CrashDisk`].
#[derive(Clone, Debug)]
pub struct CrashFile {
    disk: CrashDisk,
    id: u64,
}

impl DiskFile for CrashFile {
    async fn write_at(&self, offset: u64, parts: Vec<Bytes>) -> io::Result<()> {
        let mut state = self.disk.state();
        let bytes = parts.iter().fold(BytesMut::new(), |mut all, part| {
            all.extend_from_slice(part);
            all
        });
        if state.operations_until_power_cut == Some(0) {
            return state.count_operation();
        }
        state.check_not_full("")?;
        state.check_space_to_grow(self.id, offset + bytes.len() as u64)?;
        // If the power fails during the write, the bytes are there but not synced.
        state.content(self.id).write(offset as usize, &bytes);
        state.count_operation()
    }

    async fn write_at_sync(&self, offset: u64, parts: Vec<Bytes>) -> io::Result<()> {
        self.write_at(offset, parts).await?;
        self.sync_data().await
    }

    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut state = self.disk.state();
        let content = &state.content(self.id).current;
        let bytes = content.get(offset as usize..offset as usize + len).ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(Bytes::copy_from_slice(bytes))
    }

    async fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state().content(self.id).current.len() as u64)
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.count_operation()?;
        state.check_space_to_grow(self.id, len)?;
        state.content(self.id).current.resize(len as usize, 0);
        Ok(())
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        let now = self.len().await?;
        self.set_len(len.max(now)).await
    }

    async fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        let done = state.count_operation();
        match &done {
            Ok(()) => state.content(self.id).sync(),
            // After a failed sync the kernel treats the pages as clean, so no later sync writes them.
            Err(_) if state.operations_until_power_cut != Some(0) => state.content(self.id).unsynced_sectors.clear(),
            Err(_) => {}
        }
        done
    }
}
