//! Manages the files of a WAL: starts new ones, recycles old ones, and prepares spare ones.
//!
//! A file named `<generation>.wal` is in use. `spare-<n>` is ready for use, and its contents do not matter. `*.tmp` is
//! being prepared or removed.
//!
//! A recycled file keeps its old entries until they are overwritten. A wipe therefore *retires* all files that were
//! ever written to: they are deleted instead of reused.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::frame::{ALIGN, FileTag, Header, align_up, encode_head, frame_bytes};
use super::ledger::Ledger;
use super::recover::{End, file_name};
use super::shared::{FileOf, Shared, lock};
use crate::env::{CUT_BYTES, Disk, DiskFile, Env, OpenMode, Rng, remove_in_steps, sleep, spawn};

/// Bytes of zeros per write while a spare file is filled. Small writes keep the disk from being busy for long.
const FILL_CHUNK_BYTES: usize = 1 << 20;
/// Time for which the WAL must be idle before spare files are filled with zeros.
const IDLE_BEFORE_FILL: Duration = Duration::from_millis(50);
/// Maximum size of a WAL file. The index stores positions in a file as 32-bit offsets.
pub(super) const FILE_BYTES_MAX: u64 = 2 << 30;

static ZEROS: [u8; FILL_CHUNK_BYTES] = [0; FILL_CHUNK_BYTES];

/// Returns the zero bytes that pad a length of `bytes` to the next multiple of `align`.
pub(super) fn padding(bytes: u64, align: u64) -> Bytes {
    Bytes::from_static(&ZEROS[..(bytes.next_multiple_of(align) - bytes) as usize])
}

/// Tracks the write-ahead log's unused files by name: the spare files that are ready to become its next file, and the
/// files that await deletion.
#[derive(Debug, Default)]
pub(super) struct Spares {
    ready: VecDeque<String>,
    /// The ready spare files that contain only zeros.
    zeroed: BTreeSet<String>,
    /// Files that may hold deleted data, and that await deletion instead of reuse.
    retired: Vec<String>,
    /// Files with a lower generation (serial number) than this are deleted instead of reused, because they may hold
    /// deleted data.
    retired_before: u64,
    /// All files with a lower generation (serial number) than this have been taken out of use.
    recycled_before: u64,
    last_spare_number: u64,
    /// True while a background task is deleting surplus spare files.
    is_removing_surplus: bool,
    /// True while the disk is so full that messages are refused.
    is_disk_low: bool,
}

impl Spares {
    pub fn from_names(names: Vec<String>) -> Self {
        let number = |name: &String| name.strip_prefix("spare-").and_then(|number| number.parse().ok());
        let last_spare_number = names.iter().filter_map(number).max().unwrap_or(0);
        Self { ready: names.into(), last_spare_number, ..Self::default() }
    }

    /// Limits a configured number of spare files. A disk that is low keeps only one, with which the log can go on even
    /// if another program takes the last byte.
    fn limit(&self, files: usize) -> usize {
        if self.is_disk_low { files.min(1) } else { files }
    }

    fn add_zeroed_spare(&mut self, name: String) {
        self.zeroed.retain(|zeroed| self.ready.contains(zeroed));
        self.zeroed.insert(name.clone());
        self.ready.push_back(name);
    }

    fn next_spare_name(&mut self) -> String {
        self.last_spare_number += 1;
        format!("spare-{}", self.last_spare_number)
    }
}

/// Provides the WAL's writer with new files, and recycles its old ones.
pub(super) struct FileSet<E: Env> {
    pub shared: Arc<Shared<E>>,
    pub cluster: unibus_proto::id::ClusterId,
    pub spares: Arc<Mutex<Spares>>,
    /// Wakes the task that prepares spare files, after one was taken.
    pub pool: mpsc::UnboundedSender<()>,
}

impl<E: Env> FileSet<E> {
    /// Starts the write-ahead log's next file, which continues from the log's current end `from` and has room for a
    /// frame of `frame` bytes. Writes and syncs the file's first frame, and then gives the file its final name.
    pub async fn start_next_file(
        &self,
        from: Option<&End>,
        ledger: &Ledger,
        frame: u64,
    ) -> io::Result<(FileOf<E>, End)> {
        let rows = ledger.checkpoint(0).len();
        let needed = frame + frame_bytes(rows, 0);
        let (name, file, file_bytes) = self.take_spare_or_allocate(needed).await?;
        let generation = from.map_or(0, |end| end.tag.generation) + 1;
        let tag = FileTag { cluster: self.cluster, salt: self.shared.env.rng().next_u64(), generation };
        let (before, previous_crc) = from.map_or((0, 0), |end| (end.number, end.crc));
        let header = Header { tag, start: true, number: before + 1, watermark: before, previous_crc };
        let (head, crc) = encode_head(&header, &ledger.checkpoint(file_bytes));
        let bytes = align_up(head.len() as u64);
        let padding = padding(head.len() as u64, ALIGN);
        let (disk, path) = (self.shared.env.disk(), self.path(&name));
        let named = match file.write_at_sync(0, vec![head, padding]).await {
            Ok(()) => disk.rename(&path, &self.path(&file_name(generation))).await,
            failed => failed,
        };
        if let Err(error) = named {
            // This file must not be used again, since the result of its sync is unknown.
            disk.remove_file(&path).await.ok();
            return Err(error);
        }
        // The file has its final name now, so any later failure is fatal.
        disk.sync_dir(&self.shared.dir).await.map_err(|error| io::Error::other(error.to_string()))?;
        lock(&self.shared.files).insert(generation, file.clone());
        Ok((file, End { tag, file_bytes, number: header.number, crc, last_frame: (0, bytes), covered: true }))
    }

    /// Marks files that may hold deleted data, so that they are deleted instead of reused. These are the spare files
    /// with old contents, and the log files whose serial number is below `generation`.
    pub fn retire_files(&self, generation: u64) {
        let spares = &mut *lock(&self.spares);
        let (zeroed, used): (Vec<_>, Vec<_>) = spares.ready.drain(..).partition(|name| spares.zeroed.contains(name));
        spares.ready = zeroed.into();
        spares.retired.extend(used);
        spares.retired_before = generation;
        let _ = self.pool.send(());
    }

    /// Creates a zero-filled spare file to become the WAL's first file, unless spare files are disabled.
    pub async fn prepare_first_file(&self) -> io::Result<()> {
        let (env, config) = (&self.shared.env, &self.shared.config);
        if config.spare_files > 0 {
            let name = lock(&self.spares).next_spare_name();
            create_zeroed_file(env, (&self.shared.dir, &name), config.file_bytes, None).await?;
            lock(&self.spares).add_zeroed_spare(name);
        }
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.shared.dir.join(name)
    }

    /// Returns the name, handle and size of a file with at least `needed` bytes. Uses a prepared spare file if
    /// possible, and otherwise allocates a new one.
    async fn take_spare_or_allocate(&self, needed: u64) -> io::Result<(String, FileOf<E>, u64)> {
        let disk = self.shared.env.disk();
        let normal = self.shared.config.file_bytes;
        if needed <= normal {
            let ready = lock(&self.spares).ready.pop_front();
            if let Some(name) = ready {
                let _ = self.pool.send(());
                return Ok((name.clone(), disk.open(&self.path(&name), OpenMode::Write).await?, normal));
            }
        }
        let bytes = align_up(needed.max(normal));
        if bytes > FILE_BYTES_MAX {
            let what = format!("a frame needs a WAL file of {bytes} bytes, expected at most {FILE_BYTES_MAX}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        let name = lock(&self.spares).next_spare_name();
        let path = self.path(&name);
        let file = disk.open(&path, OpenMode::Truncate).await?;
        if let Err(error) = file.allocate(bytes).await {
            // A part of the file may have been allocated, from the little space that is left.
            disk.remove_file(&path).await.ok();
            return Err(error);
        }
        Ok((name, file, bytes))
    }

    /// Frees the oldest log files for reuse or deletion, stopping at the first one that still holds needed entries.
    /// `active` is the serial number of the file being written, which is never freed.
    pub async fn recycle_purged_files(&self, ledger: &mut Ledger, active: u64) -> io::Result<()> {
        loop {
            let oldest =
                lock(&self.shared.files).first_key_value().map(|(generation, file)| (*generation, file.clone()));
            let Some((generation, file)) = oldest.filter(|(generation, _)| *generation < active) else { return Ok(()) };
            if !ledger.is_dead(generation) {
                return Ok(());
            }
            let normal = file.len().await? == self.shared.config.file_bytes;
            lock(&self.shared.files).remove(&generation);
            ledger.forget_file(generation);
            self.reuse_or_remove_file(generation, normal).await?;
            self.shared.count_recycled_file();
        }
    }

    async fn reuse_or_remove_file(&self, generation: u64, normal: bool) -> io::Result<()> {
        let (disk, config) = (self.shared.env.disk(), &self.shared.config);
        let path = self.path(&file_name(generation));
        let name = {
            let mut spares = lock(&self.spares);
            let wanted =
                normal && (spares.ready.len() < spares.limit(config.kept_files) || config.file_bytes > CUT_BYTES);
            wanted.then(|| spares.next_spare_name())
        };
        match &name {
            Some(name) => disk.rename(&path, &self.path(name)).await?,
            None => disk.remove_file(&path).await?,
        }
        // Must be durable before the file is written again and before the next one is recycled: the
        // generations in use must have no gap.
        disk.sync_dir(&self.shared.dir).await?;
        let mut spares = lock(&self.spares);
        spares.recycled_before = generation + 1;
        if generation < spares.retired_before {
            spares.retired.extend(name);
        } else {
            spares.ready.extend(name);
        }
        drop(spares);
        start_removing_surplus(&self.shared, &self.spares);
        Ok(())
    }
}

/// Records whether the disk is low on space, and starts to delete the spare files that it cannot afford then.
pub(super) fn set_disk_low<E: Env>(shared: &Arc<Shared<E>>, spares: &Arc<Mutex<Spares>>, is_low: bool) {
    lock(spares).is_disk_low = is_low;
    if is_low {
        start_removing_surplus(shared, spares);
    }
}

fn start_removing_surplus<E: Env>(shared: &Arc<Shared<E>>, spares: &Arc<Mutex<Spares>>) {
    let mut locked = lock(spares);
    let has_surplus = locked.ready.len() > locked.limit(shared.config.kept_files);
    if has_surplus && !std::mem::replace(&mut locked.is_removing_surplus, true) {
        spawn::<E>(remove_surplus_spares(Arc::downgrade(shared), spares.clone()));
    }
}

/// Deletes the files that were marked for deletion because they may hold deleted data. Returns true if no file with a
/// serial number below `generation` exists any more.
pub(super) async fn remove_retired_files<E: Env>(
    shared: &Shared<E>,
    spares: &Mutex<Spares>,
    generation: u64,
) -> io::Result<bool> {
    let disk = shared.env.disk();
    loop {
        let name = {
            let spares = lock(spares);
            match spares.retired.first() {
                Some(name) => name.clone(),
                None => return Ok(spares.recycled_before >= generation && !spares.is_removing_surplus),
            }
        };
        // If the node stops halfway, the next start removes the file because of its size.
        match remove_in_steps::<E>(disk, &shared.dir.join(&name), || true).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => disk.sync_dir(&shared.dir).await?,
        }
        lock(spares).retired.retain(|retired| *retired != name);
    }
}

/// Deletes spare files until no more than the configured number remain. If the node stops halfway, the next start
/// deletes the rest.
async fn remove_surplus_spares<E: Env>(shared: Weak<Shared<E>>, spares: Arc<Mutex<Spares>>) {
    while let Some(wal) = shared.upgrade() {
        let (disk, dir, kept) = (wal.env.disk().clone(), wal.dir.clone(), wal.config.kept_files);
        drop(wal);
        let name = {
            let mut spares = lock(&spares);
            spares.is_removing_surplus = spares.ready.len() > spares.limit(kept);
            if !spares.is_removing_surplus {
                return;
            }
            spares.ready.pop_back().expect("more than are kept")
        };
        let path = temp_path(&dir, &name);
        let removed = match disk.rename(&dir.join(&name), &path).await {
            Ok(()) => remove_in_steps::<E>(&disk, &path, || shared.strong_count() > 0).await,
            failed => failed,
        };
        if let Err(error) = removed {
            tracing::warn!(dir = %dir.display(), name, %error, "a spare WAL file was not removed; the next start removes it");
        }
    }
}

/// Starts the task that prepares spare files while the WAL is idle. It ends with the writer.
pub(super) fn spawn_spare_file_task<E: Env>(
    shared: &Arc<Shared<E>>,
    spares: Arc<Mutex<Spares>>,
    mut taken: mpsc::UnboundedReceiver<()>,
) {
    let shared = Arc::downgrade(shared);
    spawn::<E>(async move {
        loop {
            if let Err(error) = prepare_spare_files(&shared, &spares, &taken).await {
                tracing::warn!(
                    "prepare a spare WAL file: {error}; the next file will be allocated without being zero-filled"
                );
            }
            if taken.recv().await.is_none() {
                return;
            }
        }
    });
}

async fn prepare_spare_files<E: Env>(
    shared: &Weak<Shared<E>>,
    spares: &Mutex<Spares>,
    taken: &mpsc::UnboundedReceiver<()>,
) -> io::Result<()> {
    loop {
        let Some(wal) = shared.upgrade() else { return Ok(()) };
        let (env, dir, bytes) = (wal.env.clone(), wal.dir.clone(), wal.config.file_bytes);
        let name = {
            let mut spares = lock(spares);
            if spares.ready.len() >= spares.limit(wal.config.spare_files) {
                return Ok(());
            }
            spares.next_spare_name()
        };
        drop(wal);
        match create_zeroed_file(&env, (&dir, &name), bytes, Some((shared, taken))).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => {
                // The part that was allocated is needed elsewhere.
                env.disk().remove_file(&temp_path(&dir, &name)).await.ok();
                return Err(error);
            }
        }
        lock(spares).add_zeroed_spare(name);
    }
}

fn temp_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.tmp"))
}

/// Creates a spare file full of zeros, so that later syncs need not write file system metadata. If `wait` is given,
/// writes only while that WAL is idle, and returns false if the WAL is closed first.
async fn create_zeroed_file<E: Env>(
    env: &E,
    (dir, name): (&Path, &str),
    bytes: u64,
    wait: Option<(&Weak<Shared<E>>, &mpsc::UnboundedReceiver<()>)>,
) -> io::Result<bool> {
    let unfinished = temp_path(dir, name);
    let file = env.disk().open(&unfinished, OpenMode::Truncate).await?;
    for offset in (0..bytes).step_by(FILL_CHUNK_BYTES) {
        if let Some((shared, taken)) = wait
            && !wait_until_wal_idle(shared, taken).await
        {
            return Ok(false);
        }
        let length = (bytes - offset).min(FILL_CHUNK_BYTES as u64) as usize;
        file.write_at(offset, vec![Bytes::from_static(&ZEROS[..length])]).await?;
        file.sync_data().await?;
    }
    env.disk().rename(&unfinished, &dir.join(name)).await?;
    env.disk().sync_dir(dir).await?;
    Ok(true)
}

/// Waits until the WAL is idle. Returns false if it has been closed.
async fn wait_until_wal_idle<E: Env>(shared: &Weak<Shared<E>>, taken: &mpsc::UnboundedReceiver<()>) -> bool {
    loop {
        let Some(idle) = shared.upgrade().map(|shared| shared.time_since_last_write()) else { return false };
        if taken.is_closed() {
            return false;
        }
        if idle >= IDLE_BEFORE_FILL {
            return true;
        }
        sleep::<E>(IDLE_BEFORE_FILL - idle).await;
    }
}

const _: () = assert!((FILL_CHUNK_BYTES as u64).is_multiple_of(ALIGN));
