//! A group's replicated state on this node: the state machine with its rows, the segments and the snapshots. openraft
//! applies entries to it, and all local readers read from it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::mpsc;
use unibus_machine::{Event, Limits, Machine, Rewrite};
use unibus_proto::id::GroupId;
use unibus_proto::log::{self, proposal::Command};

use crate::checkpoint::{Checkpoints, Marker, TreeConfig};
use crate::codec::decode_message;
use crate::env::Env;
use crate::error::StoreError;
use crate::faults::Faults;
use crate::repair::Repair;
use crate::run_trees::RunTrees;
use crate::segment::{FileOwner, Segments};
use crate::snapshot::{Manifest, SnapshotData, Snapshots};
use crate::store::StoreConfig;
use crate::tables::{StateHash, Tables};
use crate::types::{Entry, Payload, ProposalReply, SnapshotMeta, StoredMembership};
use crate::wal::GroupLog;
use crate::watched::{WatchReceiverOf, Watched};
pub(crate) use checkpoint::Begun;
pub(crate) use renewal::TreeRenewer;
pub(crate) use rewrite::RewriteLimiter;
use state::State;

mod checkpoint;
mod renewal;
mod rewrite;
mod state;

/// Number of log entries between two recorded hashes of a replica's state. Every replica records the hash at each index
/// that is a multiple of this number, so that replicas can be compared.
pub const HASH_INTERVAL: u64 = 256;
/// Bytes added to the size of each entry's proposal when the growth of the log is measured.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// Maximum factor by which the interval between snapshots is stretched for a group with a large state.
const SNAPSHOT_INTERVAL_FACTOR_MAX: u64 = 4;

/// A function that waits until this node's log is durable up to the given index.
pub type LogSynced = Arc<dyn Fn(u64) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// Ensures that only one checkpoint is written at a time, so that their syncs do not compete.
pub(crate) type CheckpointLock = Arc<tokio::sync::Mutex<()>>;

/// Returns a function that waits until the group's log is durable on this node up to an index.
pub(crate) fn log_sync_waiter<E: Env>(log: GroupLog<E>) -> LogSynced {
    Arc::new(move |index| {
        let log = log.clone();
        Box::pin(async move {
            if log.flushed_index() < Some(index) {
                log.barrier().await?;
            }
            Ok(())
        })
    })
}

/// Returns how many bytes of log a group applies between two snapshots. This is `log_bytes`, or more if the group's
/// state (`row_bytes`) is larger, so that snapshots write no more than the log does. The result is capped, because a
/// starting node must read the log.
pub(crate) fn snapshot_interval(log_bytes: u64, row_bytes: u64) -> u64 {
    row_bytes.clamp(log_bytes, log_bytes.saturating_mul(SNAPSHOT_INTERVAL_FACTOR_MAX))
}

/// The events that applying one log entry has produced.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedEntry {
    /// The group that applied the entry.
    pub group: GroupId,
    /// The entry's log index.
    pub index: u64,
    /// The events, in order.
    pub events: Vec<Event>,
    /// True if this item stands for an installed snapshot instead of a log entry. Any part of the state may then have
    /// changed, and there are no events.
    pub reset: bool,
}

/// The state of a group on this node.
pub struct Replica<E: Env> {
    pub(crate) owner: FileOwner,
    state: RwLock<State>,
    pub(crate) segments: Segments<E>,
    pub(crate) run_trees: RunTrees,
    pub(crate) snapshots: Snapshots<E>,
    applied: Watched<E, u64>,
    events: Mutex<Option<mpsc::Sender<Arc<AppliedEntry>>>>,
    log_bytes: AtomicU64,
    snapshot_due: Watched<E, u64>,
    config: ReplicaConfig,
    limits: Limits,
    pub(crate) checkpoints: Checkpoints<E>,
    pending_checkpoint: Mutex<Option<checkpoint::PendingCheckpoint>>,
    /// The log index of the newest checkpoint.
    last_checkpoint_index: Watched<E, u64>,
    checkpoint_request_count: Watched<E, u64>,
    /// A lock that all replicas of the node share, so that only one of them writes a checkpoint at a time.
    checkpoint_lock: CheckpointLock,
    /// True if a checkpoint has been requested but has not begun yet.
    is_checkpoint_requested: AtomicBool,
    /// Bytes of log that were applied since the last checkpoint began.
    log_bytes_since_checkpoint: AtomicU64,
    /// Records the first damage that is found in the on-disk copy of the rows.
    damage: Faults,
    /// True while a compacted segment file that the log calls for can be neither written locally nor fetched from a
    /// peer.
    is_rewrite_stuck: AtomicBool,
}

/// The sizes and limits of a replica.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaConfig {
    /// Bytes of log after which a snapshot is built; up to four times as many for a group with many rows.
    pub snapshot_log_bytes: u64,
    /// Size in bytes at which a segment file is sealed. It must be the same on all replicas of a cluster.
    pub segment_bytes: u64,
    /// Memory in bytes for caching the newest stored messages.
    pub timeline_tail_bytes: u64,
    /// Bytes of log after which a checkpoint is written.
    pub checkpoint_log_bytes: u64,
    /// Bytes of changed rows in memory that trigger a checkpoint. At twice this amount, `apply` waits for the
    /// checkpoint.
    pub overlay_bytes: usize,
    /// Memory in bytes for caching the state machine's rows that were read from disk.
    pub row_cache_bytes: usize,
    /// The settings of the tree that stores the rows on disk.
    pub tree: TreeConfig,
}

impl Default for ReplicaConfig {
    fn default() -> Self {
        StoreConfig::default().replica()
    }
}

impl<E: Env> Replica<E> {
    /// Opens the replica in a group's directory, from the tree or the newest snapshot, whichever is newer. `purged` is
    /// the last index that was purged from the log. Damaged segments are fetched with `repair`.
    pub async fn open(
        env: &E,
        dir: &Path,
        owner: FileOwner,
        purged: Option<u64>,
        config: ReplicaConfig,
        repair: Option<&Repair<E>>,
    ) -> Result<Self, StoreError> {
        let checkpoints = Box::pin(Checkpoints::open(env, dir, owner, config.tree)).await?;
        let checkpoints = checkpoints.leaving_free(config.checkpoint_log_bytes);
        let is_diverged = checkpoints.is_diverged().await?;
        if is_diverged {
            tracing::warn!(group = %owner.group, "this node's state differed from the majority's, and is being rebuilt \
                from the log or from their state");
            Snapshots::discard_all(env, dir).await?;
        }
        let mut current = checkpoints.hold().await;
        let tree = Manifest::from(current.marker());
        let tail = config.timeline_tail_bytes;
        let base = Box::pin(Snapshots::open(env, dir, owner, tail, purged, Some(&tree), repair)).await?;
        if !base.is_tree {
            let (marker, rows) = match base.rows {
                Some((manifest, rows)) => (Marker::from(&manifest), Some(rows)),
                None => (Marker::default(), None),
            };
            tracing::info!(
                group = %owner.group, found = ?current.marker().index(), rebuilt = ?marker.index(),
                "tables are rebuilt from the newest snapshot"
            );
            checkpoints.rebuild(&mut current, marker, rows).await?;
        }
        if is_diverged {
            checkpoints.clear_diverged().await?;
        }
        let damage = Faults::default();
        let tables = checkpoint::build_tables(&checkpoints, &current, &config, &damage);
        let meta = current.marker().meta.clone();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        drop(current);
        Ok(Self {
            owner,
            state: RwLock::new(State::restore(owner, config.segment_bytes, env.limits(), meta, tables)),
            segments: base.segments,
            snapshots: base.snapshots,
            applied: Watched::new(index),
            events: Mutex::new(None),
            log_bytes: AtomicU64::new(0),
            snapshot_due: Watched::new(0),
            config,
            limits: env.limits(),
            checkpoints,
            pending_checkpoint: Mutex::new(None),
            last_checkpoint_index: Watched::new(index),
            checkpoint_request_count: Watched::new(0),
            checkpoint_lock: CheckpointLock::default(),
            is_checkpoint_requested: AtomicBool::new(false),
            log_bytes_since_checkpoint: AtomicU64::new(0),
            damage,
            is_rewrite_stuck: AtomicBool::new(false),
            run_trees: RunTrees::default(),
        })
    }

    /// Sets the lock that replicas share so that only one of them writes a checkpoint at a time.
    pub(crate) fn with_checkpoint_lock(self, checkpoint_lock: CheckpointLock) -> Self {
        Self { checkpoint_lock, ..self }
    }

    /// Applies the next log entry to the state machine and the segments. Returns its reply and its events.
    pub(crate) fn apply(&self, entry: &Entry) -> io::Result<(ProposalReply, Vec<Event>)> {
        let mut state = self.write();
        let fault = |why: String| io::Error::other(format!("apply {} entry {}: {why}", self.owner.group, entry.log_id));
        let mut log_bytes = ENTRY_OVERHEAD_BYTES;
        let mut is_tick = false;
        let (answer, events) = match &entry.payload {
            Payload::Blank => (ProposalReply::default(), vec![]),
            Payload::Membership(membership) => {
                state.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                (ProposalReply::default(), vec![])
            }
            Payload::Normal(proposal) => {
                log_bytes += proposal.0.len() as u64;
                let proposal: log::Proposal =
                    decode_message(proposal.0.clone(), "proposal").map_err(|e| fault(e.to_string()))?;
                is_tick = contains_tick(proposal.command.as_ref());
                state.apply_proposal(self.owner.group, entry.log_id, proposal).map_err(fault)?
            }
        };
        events.iter().try_for_each(|event| self.apply_event_to_segments(event)).map_err(fault)?;
        state.last_applied = Some(entry.log_id);
        state.record_hash_if_due(entry.log_id.index, is_tick);
        self.count_toward_checkpoint(&state, log_bytes);
        drop(state);
        self.applied.update(|applied| *applied = entry.log_id.index);
        self.count_toward_snapshot(log_bytes);
        Ok((answer, events))
    }

    /// Updates the segments according to an event of the state machine.
    fn apply_event_to_segments(&self, event: &Event) -> Result<(), String> {
        match event {
            Event::Appended { segment, room, deliveries } => self.segments.append(*segment, *room, deliveries),
            Event::SegmentCut { segment } => self.segments.cut(*segment).map(drop),
            Event::SegmentSealed { segment, length, hash } => match self.segments.sealed(*segment) {
                Some(own) if (own.length, own.hash) == (*length, *hash) => Ok(()),
                own => Err(format!(
                    "the log records segment {segment} as sealed with {length} bytes, but this node has {own:?}, so \
                     this replica differs from the one that proposed the entry; compare the nodes with `unibusctl \
                     verify`, and start any node that differs from the majority with an empty data directory"
                )),
            },
            Event::SegmentDropped { segment } => {
                self.segments.drop_sealed(*segment);
                Ok(())
            }
            Event::SegmentsRewritten(rewrite) => {
                self.segments.plan(Rewrite::clone(rewrite));
                Ok(())
            }
            Event::SegmentsRewrittenWithGaps(rewrite, gaps) => {
                self.segments.plan_with_gaps(Rewrite::clone(rewrite), gaps.clone());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn count_toward_snapshot(&self, bytes: u64) {
        let bytes = self.log_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let least = self.config.snapshot_log_bytes;
        if bytes >= least && bytes >= snapshot_interval(least, self.row_bytes()) {
            self.log_bytes.store(0, Ordering::Relaxed);
            self.request_snapshot();
        }
    }

    /// Returns the total size of the rows in bytes, as of the last time that the state hash was computed.
    pub(crate) fn row_bytes(&self) -> u64 {
        self.view(|machine| machine.rows_as::<Tables>().summed_bytes())
    }

    /// Returns the total size in bytes of the segment files that the shard no longer needs, but that cannot be deleted
    /// until newer snapshots are built.
    pub(crate) fn reclaimable_bytes(&self) -> u64 {
        self.snapshots.reclaimable_bytes(&self.segments)
    }

    /// Asks the background task to build a snapshot, without waiting for it.
    pub(crate) fn request_snapshot(&self) {
        self.snapshot_due.update(|asked| *asked += 1);
    }

    /// Reports that a file of a snapshot is unreadable or has the wrong hash. A sealed segment is then repaired from
    /// peers, and a row file is written again from the tables.
    pub(crate) fn report_damaged_snapshot_file(&self, data: &SnapshotData, path: &Path) {
        let group = self.owner.group;
        if let Some((entry, _)) = data.segments.iter().find(|(_, listed)| listed == path) {
            if self.segments.sealed(entry.id).is_some() {
                self.segments.mark_damaged(entry.id);
            } else if self.segments.lists(entry.id) {
                tracing::error!(%group, path = %path.display(), "the open segment is damaged; restart this node, which repairs it");
            }
        } else if self.snapshots.mark_row_file_damaged(path) {
            tracing::warn!(%group, path = %path.display(), "a file of a snapshot is damaged; the snapshot is written again");
            self.request_snapshot();
        }
    }

    /// Returns a watcher that wakes whenever a snapshot is requested. Its value counts the requests.
    pub(crate) fn snapshot_due(&self) -> WatchReceiverOf<E, u64> {
        self.snapshot_due.subscribe()
    }

    /// Sends events to the subscriber, if there is one; waits while it lags behind.
    pub(crate) async fn send_events(&self, index: u64, events: Vec<Event>, reset: bool) {
        let sender = self.events.lock().clone();
        let Some(sender) = sender else { return };
        let entry = AppliedEntry { group: self.owner.group, index, events, reset };
        if sender.send(Arc::new(entry)).await.is_err() {
            *self.events.lock() = None;
        }
    }

    /// Subscribes to everything that is applied from now on, in place of an earlier subscriber.
    pub fn subscribe(&self, capacity: usize) -> mpsc::Receiver<Arc<AppliedEntry>> {
        let (sender, receiver) = mpsc::channel(capacity);
        *self.events.lock() = Some(sender);
        receiver
    }

    /// Calls `read` with the state machine. Keep `read` short, since it blocks `apply`.
    pub fn view<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.read().machine)
    }

    /// Returns a watcher for the last applied index.
    pub(crate) fn applied(&self) -> WatchReceiverOf<E, u64> {
        self.applied.subscribe()
    }

    /// Returns the log id of the last applied entry, and the membership at that entry.
    pub(crate) fn applied_meta(&self) -> SnapshotMeta {
        self.read().applied_meta()
    }

    /// Returns the newest applied index that is a multiple of [`HASH_INTERVAL`], and the hash of all rows at that
    /// index.
    pub fn hash_at_interval(&self) -> (u64, StateHash) {
        self.read().hash
    }

    /// Returns the last applied log index, and the hash of all the state machine's rows at that index.
    pub fn hash_now(&self) -> (u64, StateHash) {
        let mut state = self.write();
        (state.last_applied.map_or(0, |id| id.index), state.machine.rows_as_mut::<Tables>().state_hash())
    }

    /// Corrupts the state without a log entry, as faulty memory would. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn spoil(&self) {
        self.write().machine.rows_mut().put(vec![u8::MAX], b"spoilt".as_slice().into());
    }

    /// Returns the hash of all the state machine's rows at the log index `index`, if a hash was recorded there and is
    /// still remembered.
    pub fn hash_at(&self, index: u64) -> Option<StateHash> {
        self.read().recent_hashes.iter().find(|(at, _)| *at == index).map(|(_, hash)| *hash)
    }

    /// Returns the total size in bytes of the log entries applied since a snapshot was last requested because of the
    /// log's size.
    pub fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// Replaces the state with a snapshot from another node.
    pub(crate) async fn install(&self, data: &SnapshotData) -> Result<(), StoreError> {
        // A write of the old state's bytes must not reach the files that replace its segments.
        let _paused = self.segments.pause_background_writes().await;
        self.checkpoints.wait_for_space(data.rows.iter().map(|(file, _)| file.sum.length).sum()).await?;
        let mut current = self.checkpoints.hold().await;
        let (installed, rows) = Box::pin(self.snapshots.install(data)).await?;
        let marker = Marker::from(&installed.manifest);
        Box::pin(self.checkpoints.rebuild(&mut current, marker, Some(rows))).await?;
        self.segments.reload(&installed.manifest.segments, &self.snapshots.listed_segments()).await?;
        let meta = installed.meta().clone();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        *self.pending_checkpoint() = None;
        let tables = checkpoint::build_tables(&self.checkpoints, &current, &self.config, &self.damage);
        *self.write() = State::restore(self.owner, self.config.segment_bytes, self.limits, meta, tables);
        drop(current);
        self.last_checkpoint_index.update(|last_checkpoint_index| *last_checkpoint_index = index);
        self.applied.update(|applied| *applied = index);
        self.send_events(index, vec![], true).await;
        Ok(())
    }

    fn pending_checkpoint(&self) -> MutexGuard<'_, Option<checkpoint::PendingCheckpoint>> {
        self.pending_checkpoint.lock()
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }
}

/// Returns whether `command` is a tick (a command that only advances time) or a batch that contains one. `unibusctl
/// verify` proposes a tick, and then asks for the state hash at that entry.
fn contains_tick(command: Option<&Command>) -> bool {
    match command {
        Some(Command::Tick(_)) => true,
        Some(Command::CommandBatch(batch)) => batch.commands.iter().any(|one| contains_tick(one.command.as_ref())),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
