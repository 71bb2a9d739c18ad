//! Checkpoints: bringing the tables of a replica to disk, and the waits that depend on it.
//!
//! The overlay is sealed in one step with everything that belongs to its index. The log and then the segments
//! must be durable up to that index before the tree gets it. Meanwhile `apply` continues into a second
//! overlay, and waits only when that one reaches twice the size at which a checkpoint is due: there are never
//! more than two overlays.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use tokio::sync::MutexGuard;
use unibus_machine::key::ordinal;
use unibus_proto::stored::rows::END_DISTANCE_BYTES;

use super::{LogSynced, Replica, ReplicaConfig, State};
use crate::checkpoint::{Checkpoints, Current, Marker};
use crate::env::{Env, WatchReceiver, sleep, timeout};
use crate::error::{StoreError, io_at};
use crate::faults::Faults;
use crate::mutants;
use crate::snapshot::{Manifest, RowPage, RowSource, SnapshotData};
use crate::tables::{CheckedRows, Overlay, RowSum, Tables};
use crate::watched::WatchReceiverOf;

/// Delay before another attempt at a failed checkpoint.
const RETRY: std::time::Duration = std::time::Duration::from_secs(5);
/// Interval at which `apply` checks that the checkpoint which it waits for can come.
const STUCK_CHECK: std::time::Duration = std::time::Duration::from_secs(1);
/// A snapshot has about this many files of rows before their size reaches its maximum.
const SMALL_FILES_MAX: u64 = 8;

/// An overlay that is sealed but not yet in the tree.
#[derive(Clone)]
pub(super) struct Sealed {
    marker: Marker,
    overlay: Arc<Overlay>,
}

/// The applied state has a segment file that is not written yet.
struct RewritePending;

/// Creates the tables over the tree, which the caller holds.
pub(super) fn tables<E: Env>(
    checkpoints: &Checkpoints<E>,
    current: &Current<E>,
    config: &ReplicaConfig,
    damage: &Faults,
) -> Tables {
    Tables::new(checkpoints.rows(current), current.marker().sum, config.row_cache_bytes, damage.clone())
}

impl<E: Env> Replica<E> {
    /// Writes everything applied to the tree, and keeps it locked there.
    pub(crate) async fn checkpoint(&self, synced: &LogSynced) -> Result<MutexGuard<'_, Current<E>>, StoreError> {
        let (mut current, sealed) = loop {
            // The tree is not held meanwhile, since a snapshot from another node may be what ends the wait.
            self.rewritten().await?;
            let current = self.checkpoints.hold().await;
            if let Ok(sealed) = self.seal(&current) {
                break (current, sealed);
            }
        };
        let Some(Sealed { marker, overlay }) = sealed else { return Ok(current) };
        if let Some(index) = marker.index() {
            synced(index).await.map_err(io_at("wait for the log of", self.segments.dir()))?;
        }
        // The holder of this turn waits only for the disk, never for a tree that another task holds.
        let _turn = self.turn.lock().await;
        self.segments.sync().await.map_err(io_at("sync segments in", self.segments.dir()))?;
        let saved = Box::pin(self.checkpoints.save(&mut current, marker, &overlay)).await;
        saved.inspect_err(|error| self.note_damage(error))?;
        drop(overlay);
        *self.sealed() = None;
        let left = self.write().machine.rows_mut().written();
        drop(left);
        self.checkpointed.update(|index| *index = current.marker().index().unwrap_or(0));
        Ok(current)
    }

    /// Stops the node if `error` says that the tree cannot be trusted.
    pub(super) fn note_damage(&self, error: &StoreError) {
        if matches!(error, StoreError::Tables { .. }) {
            self.damage.report(error.to_string());
        }
    }

    /// Seals the overlay, unless one is sealed already or nothing was applied since.
    fn seal(&self, current: &Current<E>) -> Result<Option<Sealed>, RewritePending> {
        let mut sealed = self.sealed();
        if sealed.is_none() {
            let mut state = self.write();
            if !self.segments.pending().is_empty() {
                return Err(RewritePending);
            }
            // This answers the request, even if an install left nothing to write.
            self.unwritten_log_bytes.store(0, Ordering::Relaxed);
            self.checkpoint_asked.store(false, Ordering::Relaxed);
            let meta = state.coverage();
            if meta == current.marker().meta {
                return Ok(None);
            }
            let sum = state.machine.rows_mut().sum();
            let overlay = state.machine.rows_mut().seal();
            let marker = Marker { meta, sum, segments: self.segments.manifest() };
            *sealed = Some(Sealed { marker, overlay });
        }
        Ok(sealed.clone())
    }

    /// Counts bytes of log, and requests a checkpoint when one is due.
    pub(super) fn count_unwritten(&self, state: &State, log_bytes: u64) {
        let bytes = self.unwritten_log_bytes.fetch_add(log_bytes, Ordering::Relaxed) + log_bytes;
        let is_due =
            bytes >= self.config.checkpoint_log_bytes || state.machine.rows().open_bytes() >= self.config.overlay_bytes;
        if is_due && !self.checkpoint_asked.swap(true, Ordering::Relaxed) {
            self.checkpoint_due.update(|asked| *asked += 1);
        }
    }

    /// Waits until the overlay may grow.
    pub(crate) async fn room(&self) {
        let is_full = || self.view(|machine| machine.rows().open_bytes()) >= 2 * self.config.overlay_bytes;
        // No checkpoint comes while a rewrite is stuck, and a later entry may replace it with one that can be fetched.
        while is_full() && !self.is_rewrite_stuck.load(Ordering::Relaxed) {
            let mut checkpointed = self.checkpointed.subscribe();
            if is_full() && timeout::<E, _>(STUCK_CHECK, checkpointed.changed()).await.is_some_and(|it| it.is_err()) {
                return;
            }
        }
    }

    /// The index of the newest checkpoint.
    pub(crate) fn checkpoint_index(&self) -> u64 {
        *self.checkpointed.subscribe().borrow_watched()
    }

    /// Writes a checkpoint and builds a snapshot from the tree, while `apply` continues. If nothing was
    /// applied since the newest snapshot, returns that one and deletes files that only older ones keep.
    pub(crate) async fn build_snapshot(&self, synced: &LogSynced) -> Result<SnapshotData, StoreError> {
        let mut current = self.checkpoint(synced).await?;
        let Marker { meta, sum, segments } = current.marker().clone();
        if let Some(newest) = self.snapshots.current().filter(|newest| *newest.meta() == meta)
            && Box::pin(self.snapshots.shed(&newest)).await?
        {
            return Ok(newest);
        }
        let rows = self.checkpoints.rows(&current);
        let mut source = FrozenTree {
            rows,
            expected: sum,
            log_bytes: self.config.snapshot_log_bytes,
            damage: self.damage.clone(),
            group: self.owner.group,
        };
        if mutants::is("snapshot-without-producers") {
            source.expected = source.sum_of_kept()?;
        }
        let manifest = Manifest { meta, state_hash: source.expected.hash, segments };
        self.snapshots.save_changes(manifest, &source, &mut current.unchanged).await
    }

    /// Waits for damage in the tree, then marks the tree so that the next start discards it, and reports the
    /// damage.
    pub(crate) async fn watch_damage(&self, faults: Faults) {
        let why = self.damage.wait().await;
        self.condemn().await;
        faults.report(format!("group {}: {why}", self.owner.group));
    }

    /// Returns the reason for which `apply` failed. If that was damage in the tree, marks the tree first,
    /// since the process may end at any moment after the report.
    pub(crate) async fn explain(&self, error: io::Error) -> io::Error {
        let Some(why) = self.damage.first() else { return error };
        self.condemn().await;
        io::Error::other(why)
    }

    /// Stops the node because its state is wrong. The next start takes the state from the other nodes if
    /// `others_agree`, or else rebuilds it from local data.
    pub(crate) async fn distrust(&self, why: String, others_agree: bool) {
        if others_agree && let Err(error) = self.checkpoints.disown().await {
            tracing::error!(group = %self.owner.group, %error, "could not mark the diverged state for rebuilding");
        }
        self.damage.report(why);
    }

    async fn condemn(&self) {
        if let Err(error) = self.checkpoints.condemn().await {
            tracing::error!(group = %self.owner.group, %error, "could not mark the damaged tables for rebuilding");
        }
    }

    /// Verifies a tree that was too large for that at the start, then writes checkpoints when they are due. A
    /// failure is not fatal: another attempt follows.
    pub(crate) async fn tend(&self, synced: LogSynced, mut stop: WatchReceiverOf<E, bool>) {
        let work = async {
            self.scrub().await;
            let mut due = self.checkpoint_due.subscribe();
            let mut done = 0;
            // `wait_until` and not `changed`, since a checkpoint may have been requested already.
            while let Ok(asked) = due.wait_until(|asked| *asked > done).await {
                done = asked;
                while let Err(error) = self.checkpoint(&synced).await.map(drop) {
                    tracing::warn!(group = %self.owner.group, %error, "checkpoint failed, it will be tried again");
                    sleep::<E>(RETRY).await;
                }
            }
        };
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            () = work => {}
        }
    }

    async fn scrub(&self) {
        let current = self.checkpoints.hold().await;
        if !self.checkpoints.is_unverified(&current) {
            return;
        }
        match self.checkpoints.verify(&current).await {
            Ok(()) => tracing::debug!(group = %self.owner.group, sum = ?current.marker().sum, "tables add up"),
            Err(why) => self.damage.report(format!("tables: {why}; the next start rebuilds them")),
        }
    }
}

/// The rows of a tree that is held at a checkpoint. A snapshot whose rows do not match the checkpoint's sum is
/// never finished.
struct FrozenTree {
    rows: CheckedRows,
    expected: RowSum,
    /// The least log between two snapshots.
    log_bytes: u64,
    damage: Faults,
    group: unibus_proto::id::GroupId,
}

impl FrozenTree {
    fn page(&self, after: Option<&[u8]>, limit: usize) -> Result<RowPage, StoreError> {
        self.rows.page(after, limit).map_err(|error| self.failed(error.to_string()))
    }

    fn failed(&self, why: String) -> StoreError {
        let error = StoreError::Tables { group: self.group, why };
        self.damage.report(error.to_string());
        error
    }

    /// The sum of the rows that the planted bug keeps.
    fn sum_of_kept(&self) -> Result<RowSum, StoreError> {
        let mut sum = RowSum::default();
        let all = self.page(None, usize::MAX)?;
        all.iter().filter(is_kept).for_each(|(key, value)| sum.add(key, value));
        Ok(sum)
    }
}

fn is_kept((key, _): &&(bytes::Bytes, bytes::Bytes)) -> bool {
    let producers = ordinal::PRODUCER..=ordinal::PRODUCER_EXPIRY;
    !key.first().is_some_and(|kind| producers.contains(kind))
}

impl RowSource for FrozenTree {
    fn scan<'a>(&'a self, after: Option<&'a [u8]>, limit: usize) -> BoxFuture<'a, Result<RowPage, StoreError>> {
        let page = if mutants::is("snapshot-without-producers") {
            // Only for small trees, as in the simulator.
            let all = self.page(None, usize::MAX);
            let wanted = |row: &(bytes::Bytes, bytes::Bytes)| after.is_none_or(|after| row.0[..] > *after);
            all.map(|all| all.into_iter().filter(|row| is_kept(&row) && wanted(row)).take(limit).collect())
        } else {
            self.page(after, limit)
        };
        Box::pin(std::future::ready(page))
    }

    /// Frequent snapshots have smaller files, so that they too rewrite little, but never many small ones.
    fn end_distance(&self) -> u64 {
        let bytes = self.log_bytes.max(self.expected.bytes.next_power_of_two());
        (bytes / SMALL_FILES_MAX).clamp(1, END_DISTANCE_BYTES)
    }

    fn check(&self, sum: RowSum) -> Result<(), StoreError> {
        if sum == self.expected {
            return Ok(());
        }
        Err(self.failed(format!("its rows add up to {sum:?}, but its marker records {:?}", self.expected)))
    }
}
