//! Creates and opens a write-ahead log (WAL), and defines the handle to it.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use unibus_proto::id::{ClusterId, GroupId};

use super::error::WalError;
use super::files::{FILE_BYTES_MAX, FileSet, Spares, remove_retired_files, set_disk_low, spawn_spare_file_task};
use super::frame::{ALIGN, align_up};
use super::handle::GroupLog;
use super::ledger::Ledger;
use super::mend::overwrite_and_sync;
use super::recover::{Corrected, Recovered, Replay, file_name};
use super::shared::{FileOf, Request, Shared, WalStats, lock};
use super::writer::Writer;
use super::{WalConfig, index::Index};
use crate::durations::Durations;
use crate::env::{Disk, DiskFile, Env, OpenMode, create_dir_durable, spawn};

/// The write-ahead log of a node. Clones share it. The writer ends when the last clone and the last handle
/// are gone.
pub struct Wal<E: Env> {
    pub(super) shared: Arc<Shared<E>>,
    queue: mpsc::UnboundedSender<Request>,
    spares: Arc<Mutex<Spares>>,
}

impl<E: Env> Clone for Wal<E> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), queue: self.queue.clone(), spares: self.spares.clone() }
    }
}

impl<E: Env> std::fmt::Debug for Wal<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

/// The files found in a WAL directory, by kind.
struct DirectoryListing {
    generations: Vec<u64>,
    spares: Vec<String>,
    unfinished: Vec<String>,
}

impl<E: Env> Wal<E> {
    /// Creates an empty WAL in `dir`; durable when this returns. A crash before that leaves no WAL.
    pub async fn create(env: &E, dir: &Path, cluster: ClusterId, config: &WalConfig) -> Result<(), WalError> {
        let disk = env.disk();
        create_dir_durable(disk, dir).await.map_err(WalError::io("create WAL directory", dir))?;
        if let Some(parent) = dir.parent() {
            disk.sync_dir(parent).await.map_err(WalError::io("sync directory", parent))?;
        }
        if !list_wal_directory(env, dir).await?.generations.is_empty() {
            return Err(WalError::Exists { dir: dir.into() });
        }
        let shared = Arc::new(Shared::new(env.clone(), dir.into(), normalized_config(config), BTreeMap::new()));
        let files = FileSet { shared, cluster, spares: Arc::default(), pool: mpsc::unbounded_channel().0 };
        files.prepare_first_file().await.map_err(WalError::io("create WAL", dir))?;
        files.start_next_file(None, &Ledger::default(), 0).await.map_err(WalError::io("create WAL", dir))?;
        Ok(())
    }

    /// Opens the WAL in `dir` and starts its writer. First replays the files and syncs what it found. Fails if
    /// acknowledged data is damaged, except for payloads that peers can supply, which [`lost`](Self::lost) lists.
    pub async fn open(env: &E, dir: &Path, cluster: ClusterId, config: WalConfig) -> Result<Self, WalError> {
        let config = normalized_config(&config);
        let found = match env.disk().exists(dir).await.map_err(WalError::io("open WAL", dir))? {
            true => list_wal_directory(env, dir).await?,
            false => return Err(WalError::Missing { dir: dir.into() }),
        };
        let (recovered, files) = recover_from_files(env, dir, cluster, &found.generations).await?;
        let spares =
            remove_leftover_files(env, dir, found, &config).await.map_err(WalError::io("tidy WAL directory", dir))?;
        let Recovered { ledger, indexes, end, torn_tail, lost, .. } = recovered;
        if torn_tail {
            let file = file_name(end.tag.generation);
            tracing::info!("WAL {file}: dropped an unfinished write at byte {}", end.last_frame.1);
        }
        let file = files.last_key_value().map(|(_, file)| file.clone());
        let file = file.ok_or_else(|| WalError::Missing { dir: dir.into() })?;
        let wal = Self::start(env, dir, cluster, config, (ledger, indexes, end), (file, files, spares));
        *lock(&wal.shared.lost) = lost;
        Ok(wal)
    }

    fn start(
        env: &E,
        dir: &Path,
        cluster: ClusterId,
        config: WalConfig,
        (ledger, indexes, end): (Ledger, BTreeMap<GroupId, Index>, super::recover::End),
        (file, files, spares): (FileOf<E>, BTreeMap<u64, FileOf<E>>, Spares),
    ) -> Self {
        let shared = Arc::new(Shared::new(env.clone(), dir.into(), config, indexes));
        *lock(&shared.files) = files;
        shared.frames.store(end.number, Ordering::Relaxed);
        let spares = Arc::new(Mutex::new(spares));
        let (pool, taken) = mpsc::unbounded_channel();
        spawn_spare_file_task(&shared, spares.clone(), taken);
        let files = FileSet { shared: shared.clone(), cluster, spares: spares.clone(), pool };
        let (queue, requests) = mpsc::unbounded_channel();
        let writer = Writer { shared: shared.clone(), queue: requests, files, file, ledger, end, padded_until: 0 };
        spawn::<E>(writer.run());
        Self { shared, queue, spares }
    }

    /// Returns the handle through which `group` reads and writes its log. The log of a group that never wrote is empty.
    pub fn group(&self, group: GroupId) -> GroupLog<E> {
        GroupLog { shared: self.shared.clone(), group: self.shared.group(group), queue: self.queue.clone() }
    }

    /// Returns the ids of the groups that have records in the WAL or for which a handle was requested.
    pub fn groups(&self) -> Vec<GroupId> {
        self.shared.all_groups().iter().map(|group| group.id).collect()
    }

    /// Writes all queued requests, and then switches to a file that contains no old data. Earlier files are retired:
    /// once all groups have purged them, they are deleted instead of reused. Returns the new file's generation, or
    /// `None` if the disk has no space for it.
    pub async fn leave_files(&self) -> io::Result<Option<u64>> {
        let (reply, left) = oneshot::channel();
        self.queue.send(Request::RetireFiles(reply)).map_err(|_| self.shared.closed_error())?;
        left.await.map_err(|_| self.shared.closed_error())
    }

    /// Deletes the old files that [`leave_files`](Self::leave_files) has marked for deletion and that are no longer
    /// needed. Returns true if no file with a serial number below `generation` exists any more.
    pub async fn remove_left_files(&self, generation: u64) -> io::Result<bool> {
        remove_retired_files(&self.shared, &self.spares, generation).await
    }

    /// Tells the WAL whether the disk is low on space. While it is, the WAL keeps only one spare file.
    pub fn set_disk_low(&self, is_low: bool) {
        set_disk_low(&self.shared, &self.spares, is_low);
    }

    /// The statistics since the WAL was opened.
    pub fn stats(&self) -> WalStats {
        self.shared.stats()
    }

    /// Returns a histogram of how long each write took, including its sync.
    pub fn syncs(&self) -> Durations {
        self.shared.syncs.clone()
    }

    /// Returns the number of frames that have been synced since the WAL was created. It grows with votes and appends,
    /// and never decreases.
    pub fn frames(&self) -> u64 {
        self.shared.frames.load(Ordering::Relaxed)
    }

    /// Returns the error text if writes are waiting for disk space for a new file, and `None` otherwise.
    pub fn stalled(&self) -> Option<String> {
        self.shared.stalled()
    }

    /// From now on, the WAL fails instead of waiting for space.
    pub fn give_up_waiting(&self) {
        self.shared.give_up_waiting();
    }

    /// Resolves with the error that stopped the WAL, after which the process must exit.
    pub fn fault(&self) -> impl Future<Output = String> + Send + 'static {
        self.shared.fault()
    }

    /// Writes all waiting requests and stops. Later requests fail.
    pub async fn shutdown(&self) {
        let (reply, stopped) = oneshot::channel();
        if self.queue.send(Request::Shutdown(reply)).is_ok() {
            drop(stopped.await);
        }
    }
}

fn normalized_config(config: &WalConfig) -> WalConfig {
    WalConfig { file_bytes: align_up(config.file_bytes).clamp(8 * ALIGN, FILE_BYTES_MAX), ..config.clone() }
}

async fn list_wal_directory<E: Env>(env: &E, dir: &Path) -> Result<DirectoryListing, WalError> {
    let names = env.disk().list(dir).await.map_err(WalError::io("list WAL directory", dir))?;
    let mut found = DirectoryListing { generations: vec![], spares: vec![], unfinished: vec![] };
    for name in names {
        match name.strip_suffix(".wal").map(str::parse::<u64>) {
            Some(Ok(generation)) => found.generations.push(generation),
            _ if name.ends_with(".tmp") => found.unfinished.push(name),
            _ if name.starts_with("spare-") => found.spares.push(name),
            _ => tracing::warn!("WAL directory {}: ignoring {name}", dir.display()),
        }
    }
    found.generations.sort_unstable();
    Ok(found)
}

/// Replays the WAL's files, and writes the last frame again. A crashed process may have left that frame only in the
/// page cache, and after a failed sync the kernel may even consider it clean.
async fn recover_from_files<E: Env>(
    env: &E,
    dir: &Path,
    cluster: ClusterId,
    generations: &[u64],
) -> Result<(Recovered, BTreeMap<u64, FileOf<E>>), WalError> {
    let mut replay = Replay::new(cluster);
    let mut files = BTreeMap::new();
    let mut last = None;
    for generation in generations {
        let path = dir.join(file_name(*generation));
        let file = env.disk().open(&path, OpenMode::Write).await.map_err(WalError::io("open WAL", &path))?;
        let bytes = async { file.read_at(0, file.len().await? as usize).await };
        let bytes = bytes.await.map_err(WalError::io("read WAL", &path))?;
        replay.file(*generation, &bytes).map_err(|damage| WalError::Damaged { dir: dir.into(), damage })?;
        last = Some((path, file.clone(), bytes));
        files.insert(*generation, file);
    }
    let recovered = replay.finish().map_err(|damage| WalError::Damaged { dir: dir.into(), damage })?;
    let (Some(recovered), Some((path, file, bytes))) = (recovered, last) else {
        return Err(WalError::Missing { dir: dir.into() });
    };
    let (start, end) = recovered.end.last_frame;
    let frame = bytes.slice(start as usize..(end as usize).min(bytes.len()));
    file.write_at_sync(start, vec![frame]).await.map_err(WalError::io("sync WAL", &path))?;
    for Corrected { generation, offset, head } in &recovered.corrected {
        tracing::warn!(
            "WAL {} at byte {offset}: corrected one flipped bit in a frame's header",
            file_name(*generation)
        );
        let path = dir.join(file_name(*generation));
        overwrite_and_sync(&files[generation], *offset, head).await.map_err(WalError::io("correct WAL", &path))?;
    }
    env.disk().sync_dir(dir).await.map_err(WalError::io("sync WAL directory", dir))?;
    Ok((recovered, files))
}

/// Deletes temporary files, and spare files that are surplus or have the wrong size. Returns the remaining spare files.
async fn remove_leftover_files<E: Env>(
    env: &E,
    dir: &Path,
    found: DirectoryListing,
    config: &WalConfig,
) -> io::Result<Spares> {
    let disk = env.disk();
    for name in found.unfinished {
        disk.remove_file(&dir.join(name)).await?;
    }
    let mut kept = vec![];
    for name in found.spares {
        let path = dir.join(&name);
        let bytes = disk.open(&path, OpenMode::Write).await?.len().await?;
        if bytes == config.file_bytes && kept.len() < config.kept_files {
            kept.push(name);
        } else {
            disk.remove_file(&path).await?;
        }
    }
    Ok(Spares::from_names(kept))
}
