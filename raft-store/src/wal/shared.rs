//! The state that a WAL's group handles, its writer task and its spare-file task share.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use unibus_proto::id::GroupId;

use super::frame::Row;
use super::index::Index;
use super::recover::Lost;
use super::{Done, LogEntry, WalConfig};
use crate::durations::Durations;
use crate::env::{Disk, Env, Instant, InstantOf, now};

/// The file type of an environment.
pub(super) type FileOf<E> = <<E as Env>::Disk as Disk>::File;

/// Locks a mutex. There is no poisoning, which is safe because no holder leaves a partial change.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// A group's id and the in-memory index of its log.
#[derive(Debug)]
pub(super) struct Group {
    pub id: GroupId,
    pub index: Mutex<Index>,
}

/// A request to the writer.
pub(super) enum Request {
    /// Appends log entries to one group's log.
    Append(Append),
    /// Writes a vote, truncation or purge.
    Record(Row, Option<Done>),
    /// Writes nothing; completes when everything before it is on disk.
    Barrier(Done),
    /// Wakes the writer so that it writes a new commit index soon.
    Wake,
    /// Switches to a fresh file, and marks all used files to be deleted instead of reused. The reply is the new file's
    /// serial number, or `None` if the disk has no space.
    RetireFiles(oneshot::Sender<Option<u64>>),
    /// Stops the writer.
    Shutdown(oneshot::Sender<()>),
}

/// A request to append entries, queued for the writer.
pub(super) struct Append {
    pub group: Arc<Group>,
    pub ticket: u64,
    pub entries: Vec<LogEntry>,
    pub done: Done,
    /// This append's share of the queue's byte limit, which is released once it is written.
    pub permit: OwnedSemaphorePermit,
}

/// Statistics of a WAL since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Number of frames written, each with one sync.
    pub rounds: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Entries written.
    pub entries: u64,
    /// Duration of the last write and sync.
    pub last_sync: Duration,
    /// Duration of the longest write and sync.
    pub longest_sync: Duration,
    /// How long the current write has been running, or `None` if there is none.
    pub in_flight: Option<Duration>,
    /// Number of WAL files in use.
    pub files: usize,
    /// Number of files that were recycled after all groups had purged their entries from them.
    pub recycled: u64,
}

/// The statistics and timestamps that the writer records about its writes.
#[derive(Debug)]
pub(super) struct WriteMeter<E: Env> {
    stats: WalStats,
    write_started_at: Option<InstantOf<E>>,
    last_write_at: InstantOf<E>,
}

#[derive(Debug, Default)]
struct FaultState {
    message: Option<String>,
    waiters: Vec<oneshot::Sender<String>>,
}

/// The state that a WAL's group handles, its writer task and its spare-file task share.
pub(super) struct Shared<E: Env> {
    pub env: E,
    pub dir: PathBuf,
    pub config: WalConfig,
    pub groups: Mutex<BTreeMap<GroupId, Arc<Group>>>,
    /// The open WAL files, by serial number (generation).
    pub files: Mutex<BTreeMap<u64, FileOf<E>>>,
    /// Entries whose payload is damaged.
    pub lost: Mutex<Vec<Lost>>,
    /// Number of the last frame on disk.
    pub frames: AtomicU64,
    /// Limits the bytes in the write queue, with one permit per byte.
    pub queue_permits: Arc<Semaphore>,
    /// True if the writer must write a frame even without a request, to save a commit index or to prove that the last
    /// frame was complete.
    pub is_frame_due: AtomicBool,
    /// True if the writer must fail instead of waiting for space.
    pub fails_when_full: AtomicBool,
    /// The error text while the writer is waiting for disk space.
    stalled: Mutex<Option<String>>,
    meter: Mutex<WriteMeter<E>>,
    /// A histogram of how long each write took, including its sync.
    pub syncs: Durations,
    fault: Mutex<FaultState>,
}

impl<E: Env> Shared<E> {
    pub fn new(env: E, dir: PathBuf, config: WalConfig, indexes: BTreeMap<GroupId, Index>) -> Self {
        let group = |(id, index)| (id, Arc::new(Group { id, index: Mutex::new(index) }));
        let meter = WriteMeter { stats: WalStats::default(), write_started_at: None, last_write_at: now::<E>() };
        Self {
            env,
            dir,
            groups: Mutex::new(indexes.into_iter().map(group).collect()),
            files: Mutex::default(),
            lost: Mutex::default(),
            frames: AtomicU64::new(0),
            queue_permits: Arc::new(Semaphore::new(config.queue_bytes)),
            is_frame_due: AtomicBool::new(false),
            fails_when_full: AtomicBool::new(false),
            stalled: Mutex::default(),
            meter: Mutex::new(meter),
            syncs: Durations::default(),
            fault: Mutex::default(),
            config,
        }
    }

    /// Returns the in-memory index of a group's log, and creates an empty one if the group is new.
    pub fn group(&self, id: GroupId) -> Arc<Group> {
        let mut groups = lock(&self.groups);
        groups.entry(id).or_insert_with(|| Arc::new(Group { id, index: Mutex::default() })).clone()
    }

    /// Returns the in-memory log index of every group.
    pub fn all_groups(&self) -> Vec<Arc<Group>> {
        lock(&self.groups).values().cloned().collect()
    }

    /// Records that a commit index must be written. Returns true if the caller must wake the writer.
    pub fn mark_commit_index_unsaved(&self) -> bool {
        !self.is_frame_due.swap(true, Ordering::AcqRel)
    }

    /// Stops the WAL permanently with the error `message`, and notifies everybody who waits for a fault.
    pub fn fail(&self, message: String) {
        tracing::error!(dir = %self.dir.display(), "{message}");
        self.queue_permits.close();
        let mut fault = lock(&self.fault);
        let message = fault.message.get_or_insert(message).clone();
        for waiter in fault.waiters.drain(..) {
            drop(waiter.send(message.clone()));
        }
    }

    /// Returns the error that stopped the WAL, if any.
    pub fn check_not_failed(&self) -> io::Result<()> {
        match &lock(&self.fault).message {
            Some(message) => Err(io::Error::other(message.clone())),
            None => Ok(()),
        }
    }

    /// The error for a request that found the queue closed.
    pub fn closed_error(&self) -> io::Error {
        self.check_not_failed().err().unwrap_or_else(|| io::Error::other("the WAL is shut down"))
    }

    /// Resolves when an error stops the WAL.
    pub fn fault(&self) -> impl Future<Output = String> + Send + 'static {
        let (sender, receiver) = oneshot::channel();
        let mut fault = lock(&self.fault);
        match &fault.message {
            Some(message) => drop(sender.send(message.clone())),
            None => fault.waiters.push(sender),
        }
        async move {
            match receiver.await {
                Ok(message) => message,
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Returns the error text if the writer is waiting for disk space, and `None` otherwise.
    pub fn stalled(&self) -> Option<String> {
        lock(&self.stalled).clone()
    }

    /// Records that the writer is waiting for disk space because of `why`, or with `None` that it has stopped waiting.
    pub fn set_stall_reason(&self, why: Option<String>) {
        // A full disk does not count as hanging.
        lock(&self.meter).write_started_at = why.is_none().then(now::<E>);
        *lock(&self.stalled) = why;
    }

    /// Makes the writer fail instead of waiting for space.
    pub fn give_up_waiting(&self) {
        self.fails_when_full.store(true, Ordering::Release);
    }

    pub fn record_write_start(&self) {
        lock(&self.meter).write_started_at = Some(now::<E>());
    }

    pub fn record_write_end(&self, bytes: u64, entries: usize) {
        let mut meter = lock(&self.meter);
        let now = now::<E>();
        let took =
            meter.write_started_at.take().map_or(Duration::ZERO, |started| now.saturating_duration_since(started));
        meter.last_write_at = now;
        let stats = &mut meter.stats;
        stats.rounds += 1;
        stats.bytes += bytes;
        stats.entries += entries as u64;
        stats.last_sync = took;
        stats.longest_sync = stats.longest_sync.max(took);
        drop(meter);
        self.syncs.observe(took);
    }

    pub fn count_recycled_file(&self) {
        lock(&self.meter).stats.recycled += 1;
    }

    /// The time since the last write.
    pub fn time_since_last_write(&self) -> Duration {
        let meter = lock(&self.meter);
        if meter.write_started_at.is_some() { Duration::ZERO } else { meter.last_write_at.elapsed() }
    }

    pub fn stats(&self) -> WalStats {
        let meter = lock(&self.meter);
        let in_flight = meter.write_started_at.map(|started| started.elapsed());
        WalStats { in_flight, files: lock(&self.files).len(), ..meter.stats.clone() }
    }

    /// Evicts cached payloads that are already on disk, until the cache is within its limit. The oldest payloads across
    /// all groups go first, since their group may be idle while another group's followers still fetch recent entries.
    pub fn evict(&self, groups: &[Arc<Group>]) {
        let bytes: usize = groups.iter().map(|group| lock(&group.index).tail_bytes()).sum();
        let mut excess = bytes.saturating_sub(self.config.tail_bytes);
        while excess > 0 {
            let oldest = groups.iter().filter_map(|group| Some((lock(&group.index).oldest_evictable()?, group)));
            let Some((_, group)) = oldest.min_by_key(|(place, _)| *place) else { return };
            excess = excess.saturating_sub(lock(&group.index).evict(excess));
        }
    }
}
