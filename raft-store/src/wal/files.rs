//! The files of a WAL: taking them into use, recycling them, and preparing spare ones.
//!
//! Names: `<generation>.wal` is in use, `spare-<n>` is ready (its contents do not matter), `*.tmp` is in
//! preparation or about to be removed.
//!
//! A recycled file keeps its old entries until they are overwritten. A wipe therefore *leaves* all files that were ever
//! written to: they are removed instead of being used again.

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

/// Step in which spare files are filled, so that the disk is never busy for long.
const FILL_BYTES: usize = 1 << 20;
/// Time without writes after which spare files are filled.
const IDLE: Duration = Duration::from_millis(50);
/// Limit on the size of a file; the index stores places in it as 32-bit offsets.
pub(super) const FILE_BYTES_MAX: u64 = 2 << 30;

static ZEROS: [u8; FILL_BYTES] = [0; FILL_BYTES];

/// The zeros between `bytes` and the next multiple of `align`.
pub(super) fn padding(bytes: u64, align: u64) -> Bytes {
    Bytes::from_static(&ZEROS[..(bytes.next_multiple_of(align) - bytes) as usize])
}

/// Spare files that are ready, by name.
#[derive(Debug, Default)]
pub(super) struct Spares {
    ready: VecDeque<String>,
    /// Those of them that hold only zeros.
    blank: BTreeSet<String>,
    /// Files that were left, and wait for their removal.
    left: Vec<String>,
    /// Files in use before this generation are left once they are recycled.
    left_before: u64,
    /// The generation after the file that was recycled last.
    recycled_before: u64,
    named: u64,
    /// True while a task removes surplus files.
    shrink: bool,
}

impl Spares {
    pub fn found(names: Vec<String>) -> Self {
        let number = |name: &String| name.strip_prefix("spare-").and_then(|number| number.parse().ok());
        let named = names.iter().filter_map(number).max().unwrap_or(0);
        Self { ready: names.into(), named, ..Self::default() }
    }

    fn add_blank(&mut self, name: String) {
        self.blank.retain(|blank| self.ready.contains(blank));
        self.blank.insert(name.clone());
        self.ready.push_back(name);
    }

    fn new_name(&mut self) -> String {
        self.named += 1;
        format!("spare-{}", self.named)
    }
}

/// The files of a WAL, as the writer uses them.
pub(super) struct FileSet<E: Env> {
    pub shared: Arc<Shared<E>>,
    pub cluster: unibus_proto::id::ClusterId,
    pub spares: Arc<Mutex<Spares>>,
    /// Tells the pool that a spare file was taken.
    pub pool: mpsc::UnboundedSender<()>,
}

impl<E: Env> FileSet<E> {
    /// Takes the next file into use: writes its start frame, then renames it.
    pub async fn advance(&self, from: Option<&End>, ledger: &Ledger, frame: u64) -> io::Result<(FileOf<E>, End)> {
        let rows = ledger.checkpoint(0).len();
        let needed = frame + frame_bytes(rows, 0);
        let (name, file, file_bytes) = self.take(needed).await?;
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

    /// Leaves the spare files that were written to, and the files in use before `generation`.
    pub fn leave(&self, generation: u64) {
        let spares = &mut *lock(&self.spares);
        let (blank, used): (Vec<_>, Vec<_>) = spares.ready.drain(..).partition(|name| spares.blank.contains(name));
        spares.ready = blank.into();
        spares.left.extend(used);
        spares.left_before = generation;
        let _ = self.pool.send(());
    }

    /// Prepares the first file, if spare files are configured.
    pub async fn prepare(&self) -> io::Result<()> {
        let (env, config) = (&self.shared.env, &self.shared.config);
        if config.spare_files > 0 {
            let name = lock(&self.spares).new_name();
            fill(env, (&self.shared.dir, &name), config.file_bytes, None).await?;
            lock(&self.spares).add_blank(name);
        }
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.shared.dir.join(name)
    }

    /// Takes a spare file of at least `needed` bytes: a prepared one if possible, otherwise one that is only
    /// allocated.
    async fn take(&self, needed: u64) -> io::Result<(String, FileOf<E>, u64)> {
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
        let name = lock(&self.spares).new_name();
        let path = self.path(&name);
        let file = disk.open(&path, OpenMode::Truncate).await?;
        if let Err(error) = file.allocate(bytes).await {
            // A part of the file may have been allocated, from the little space that is left.
            disk.remove_file(&path).await.ok();
            return Err(error);
        }
        Ok((name, file, bytes))
    }

    /// Recycles the oldest files, as long as they hold nothing that is needed.
    pub async fn recycle(&self, ledger: &mut Ledger, active: u64) -> io::Result<()> {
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
            self.give_back(generation, normal).await?;
            self.shared.file_recycled();
        }
    }

    async fn give_back(&self, generation: u64, normal: bool) -> io::Result<()> {
        let (disk, config) = (self.shared.env.disk(), &self.shared.config);
        let path = self.path(&file_name(generation));
        let name = {
            let mut spares = lock(&self.spares);
            let wanted = normal && (spares.ready.len() < config.kept_files || config.file_bytes > CUT_BYTES);
            wanted.then(|| spares.new_name())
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
        if generation < spares.left_before {
            spares.left.extend(name);
        } else {
            spares.ready.extend(name);
        }
        if spares.ready.len() > config.kept_files && !std::mem::replace(&mut spares.shrink, true) {
            spawn::<E>(shrink(Arc::downgrade(&self.shared), self.spares.clone()));
        }
        Ok(())
    }
}

/// Removes the files that were left so far. Returns true if no file from before `generation` exists any more.
pub(super) async fn remove_left<E: Env>(
    shared: &Shared<E>,
    spares: &Mutex<Spares>,
    generation: u64,
) -> io::Result<bool> {
    let disk = shared.env.disk();
    loop {
        let name = {
            let spares = lock(spares);
            match spares.left.first() {
                Some(name) => name.clone(),
                None => return Ok(spares.recycled_before >= generation && !spares.shrink),
            }
        };
        // If the node stops halfway, the next start removes the file because of its size.
        match remove_in_steps::<E>(disk, &shared.dir.join(&name), || true).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => disk.sync_dir(&shared.dir).await?,
        }
        lock(spares).left.retain(|left| *left != name);
    }
}

/// Removes surplus spare files, unless they are taken into use first. If the node stops before this is done,
/// the next start removes the rest.
async fn shrink<E: Env>(shared: Weak<Shared<E>>, spares: Arc<Mutex<Spares>>) {
    while let Some(wal) = shared.upgrade() {
        let (disk, dir, kept) = (wal.env.disk().clone(), wal.dir.clone(), wal.config.kept_files);
        drop(wal);
        let name = {
            let mut spares = lock(&spares);
            spares.shrink = spares.ready.len() > kept;
            if !spares.shrink {
                return;
            }
            spares.ready.pop_back().expect("more than are kept")
        };
        let path = unfinished(&dir, &name);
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
pub(super) fn start_pool<E: Env>(
    shared: &Arc<Shared<E>>,
    spares: Arc<Mutex<Spares>>,
    mut taken: mpsc::UnboundedReceiver<()>,
) {
    let shared = Arc::downgrade(shared);
    spawn::<E>(async move {
        loop {
            if let Err(error) = fill_pool(&shared, &spares, &taken).await {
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

async fn fill_pool<E: Env>(
    shared: &Weak<Shared<E>>,
    spares: &Mutex<Spares>,
    taken: &mpsc::UnboundedReceiver<()>,
) -> io::Result<()> {
    loop {
        let Some(wal) = shared.upgrade() else { return Ok(()) };
        let (env, dir, bytes) = (wal.env.clone(), wal.dir.clone(), wal.config.file_bytes);
        let name = {
            let mut spares = lock(spares);
            if spares.ready.len() >= wal.config.spare_files {
                return Ok(());
            }
            spares.new_name()
        };
        drop(wal);
        match fill(&env, (&dir, &name), bytes, Some((shared, taken))).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => {
                // The part that was allocated is needed elsewhere.
                env.disk().remove_file(&unfinished(&dir, &name)).await.ok();
                return Err(error);
            }
        }
        lock(spares).add_blank(name);
    }
}

fn unfinished(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.tmp"))
}

/// Creates a spare file of zeros. Later writes change only its contents, so that syncing it causes no write
/// of the file system's metadata. If `wait` is given, works only while that WAL is idle, and returns false if
/// the WAL ended first.
async fn fill<E: Env>(
    env: &E,
    (dir, name): (&Path, &str),
    bytes: u64,
    wait: Option<(&Weak<Shared<E>>, &mpsc::UnboundedReceiver<()>)>,
) -> io::Result<bool> {
    let unfinished = unfinished(dir, name);
    let file = env.disk().open(&unfinished, OpenMode::Truncate).await?;
    for offset in (0..bytes).step_by(FILL_BYTES) {
        if let Some((shared, taken)) = wait
            && !wait_idle(shared, taken).await
        {
            return Ok(false);
        }
        let length = (bytes - offset).min(FILL_BYTES as u64) as usize;
        file.write_at(offset, vec![Bytes::from_static(&ZEROS[..length])]).await?;
        file.sync_data().await?;
    }
    env.disk().rename(&unfinished, &dir.join(name)).await?;
    env.disk().sync_dir(dir).await?;
    Ok(true)
}

/// Waits until the WAL is idle. Returns false if it is gone.
async fn wait_idle<E: Env>(shared: &Weak<Shared<E>>, taken: &mpsc::UnboundedReceiver<()>) -> bool {
    loop {
        let Some(idle) = shared.upgrade().map(|shared| shared.idle_for()) else { return false };
        if taken.is_closed() {
            return false;
        }
        if idle >= IDLE {
            return true;
        }
        sleep::<E>(IDLE - idle).await;
    }
}

const _: () = assert!((FILL_BYTES as u64).is_multiple_of(ALIGN));
