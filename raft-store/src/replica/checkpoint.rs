//! Decides when a replica writes a checkpoint of its tables to disk, and makes `apply` and snapshots wait for it.
//!
//! A checkpoint begins by sealing the overlay of changed rows, together with the membership and the list of segments at
//! that index. The log and then the segments must be durable up to that index before the rows go to the tree. Meanwhile
//! `apply` continues in a second overlay. It waits when that one reaches twice the size that triggers a checkpoint, so
//! there are never more than two overlays.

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
const CHECKPOINT_RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(5);
/// Interval at which a replica that waits for a checkpoint checks whether the checkpoint is blocked by a compacted
/// segment file that cannot be written.
const STUCK_REWRITE_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);
/// Approximate number of files over which a snapshot spreads the state machine's rows. A large state uses more files,
/// because a file's size is limited.
const TARGET_ROW_FILE_COUNT: u64 = 8;

/// The changed rows and the description of a checkpoint that has begun but is not written to disk yet.
#[derive(Clone)]
pub(super) struct PendingCheckpoint {
    marker: Marker,
    overlay: Arc<Overlay>,
}

/// The outcome of an attempt to begin a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Begun {
    /// The checkpoint has all that is applied now.
    Now,
    /// An earlier checkpoint is unfinished, and comes first.
    Earlier,
    /// The log has ordered a segment file to be rewritten (compacted), and the new file is not written yet.
    Blocked,
}

/// Creates the state machine's row storage on top of the current on-disk tree, which the caller has locked.
pub(super) fn build_tables<E: Env>(
    checkpoints: &Checkpoints<E>,
    current: &Current<E>,
    config: &ReplicaConfig,
    damage: &Faults,
) -> Tables {
    Tables::new(checkpoints.rows(current), current.marker().sum, config.row_cache_bytes, damage.clone())
}

impl<E: Env> Replica<E> {
    /// Writes a checkpoint, which saves all applied changes in the on-disk key-value map (the tree). Returns the tree's
    /// lock guard. The tree stays at this checkpoint while the guard is held.
    pub(crate) async fn checkpoint(&self, synced: &LogSynced) -> Result<MutexGuard<'_, Current<E>>, StoreError> {
        let mut current = loop {
            // The tree is not held meanwhile, since a snapshot from another node may be what ends the wait.
            self.wait_for_rewrites().await?;
            let current = self.checkpoints.hold().await;
            if self.begin_checkpoint(&current) != Begun::Blocked {
                break current;
            }
        };
        self.finish_checkpoint(&mut current, synced).await?;
        Ok(current)
    }

    /// Writes the checkpoint that has begun to the tree, if there is one.
    pub(crate) async fn finish_checkpoint(
        &self,
        current: &mut Current<E>,
        synced: &LogSynced,
    ) -> Result<(), StoreError> {
        let pending = self.pending_checkpoint().clone();
        let Some(PendingCheckpoint { marker, overlay }) = pending else { return Ok(()) };
        if let Some(index) = marker.index() {
            synced(index).await.map_err(io_at("wait for the log of", self.segments.dir()))?;
        }
        // The holder of this turn waits only for the disk, never for a tree that another task holds.
        let _turn = self.checkpoint_lock.lock().await;
        self.segments.sync().await.map_err(io_at("sync segments in", self.segments.dir()))?;
        let saved = Box::pin(self.checkpoints.save(current, marker, &overlay)).await;
        saved.inspect_err(|error| self.report_if_tree_damaged(error))?;
        drop(overlay);
        *self.pending_checkpoint() = None;
        let left = self.write().machine.rows_as_mut::<Tables>().written();
        drop(left);
        self.last_checkpoint_index.update(|index| *index = current.marker().index().unwrap_or(0));
        Ok(())
    }

    /// Stops the node if `error` says that the group's on-disk key-value map (its tree) is damaged.
    pub(super) fn report_if_tree_damaged(&self, error: &StoreError) {
        if matches!(error, StoreError::Tables { .. }) {
            self.damage.report(error.to_string());
        }
    }

    /// Begins a checkpoint by freezing the rows changed in memory.
    pub(crate) fn begin_checkpoint(&self, current: &Current<E>) -> Begun {
        let mut sealed = self.pending_checkpoint();
        if sealed.is_some() {
            // The earlier checkpoint lacks the rows for which another one was requested since.
            if self.needs_checkpoint() {
                self.checkpoint_request_count.update(|asked| *asked += 1);
            }
            return Begun::Earlier;
        }
        let mut state = self.write();
        if !self.segments.pending().is_empty() {
            return Begun::Blocked;
        }

        // This answers the request, even if an install left nothing to write.
        self.log_bytes_since_checkpoint.store(0, Ordering::Relaxed);
        self.is_checkpoint_requested.store(false, Ordering::Relaxed);
        let meta = state.applied_meta();
        if meta != current.marker().meta {
            let sum = state.machine.rows_as_mut::<Tables>().sum();
            let overlay = state.machine.rows_as_mut::<Tables>().seal();
            let marker = Marker { meta, sum, segments: self.segments.manifest() };
            *sealed = Some(PendingCheckpoint { marker, overlay });
        }
        Begun::Now
    }

    /// Returns whether a checkpoint has been requested and has not begun yet.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.is_checkpoint_requested.load(Ordering::Relaxed)
    }

    /// Adds `log_bytes` to the log applied since the last checkpoint, and requests a checkpoint if one is due.
    pub(super) fn count_toward_checkpoint(&self, state: &State, log_bytes: u64) {
        let bytes = self.log_bytes_since_checkpoint.fetch_add(log_bytes, Ordering::Relaxed) + log_bytes;
        let is_due = bytes >= self.config.checkpoint_log_bytes
            || state.machine.rows_as::<Tables>().open_bytes() >= self.config.overlay_bytes;
        if is_due && !self.is_checkpoint_requested.swap(true, Ordering::Relaxed) {
            self.checkpoint_request_count.update(|asked| *asked += 1);
        }
    }

    /// Waits for a checkpoint while the changed rows in memory are at their size limit.
    pub(crate) async fn wait_while_overlay_full(&self) {
        let is_full = || self.view(|machine| machine.rows_as::<Tables>().open_bytes()) >= 2 * self.config.overlay_bytes;
        // No checkpoint comes while a rewrite is stuck, and a later entry may replace it with one that can be fetched.
        while is_full() && !self.is_rewrite_stuck.load(Ordering::Relaxed) {
            let mut last_checkpoint_index = self.last_checkpoint_index.subscribe();
            if is_full()
                && timeout::<E, _>(STUCK_REWRITE_POLL_INTERVAL, last_checkpoint_index.changed())
                    .await
                    .is_some_and(|it| it.is_err())
            {
                return;
            }
        }
    }

    /// Returns the index of the last log entry in the newest checkpoint.
    pub(crate) fn checkpoint_index(&self) -> u64 {
        *self.last_checkpoint_index.subscribe().borrow_watched()
    }

    /// Writes a checkpoint and builds a snapshot from it, while `apply` continues.
    pub(crate) async fn build_snapshot(&self, synced: &LogSynced) -> Result<SnapshotData, StoreError> {
        self.build_snapshot_of(self.checkpoint(synced).await?).await
    }

    /// Builds a snapshot from the tree. If the newest snapshot has the same checkpoint, returns that snapshot instead,
    /// and deletes the files that only older snapshots need.
    pub(crate) async fn build_snapshot_of(
        &self,
        mut current: MutexGuard<'_, Current<E>>,
    ) -> Result<SnapshotData, StoreError> {
        let Marker { meta, sum, segments } = current.marker().clone();
        if let Some(newest) = self.snapshots.current().filter(|newest| *newest.meta() == meta)
            && Box::pin(self.snapshots.delete_older_files(&newest)).await?
        {
            return Ok(newest);
        }
        let rows = self.checkpoints.rows(&current);
        let mut source = TreeRowSource {
            rows,
            expected: sum,
            log_bytes: self.config.snapshot_log_bytes,
            damage: self.damage.clone(),
            group: self.owner.group,
        };
        if mutants::is("snapshot-without-producers") {
            source.expected = source.sum_of_rows_kept_by_mutant()?;
        }
        let manifest = Manifest { meta, state_hash: source.expected.hash, segments };
        self.snapshots.save_reusing_unchanged_files(manifest, &source, &mut current.unchanged_row_files).await
    }

    /// Waits until damage is found in the group's on-disk key-value map. Then marks the map to be discarded at the next
    /// start, and reports the damage to `faults` as a fatal error.
    pub(crate) async fn report_tree_damage_when_found(&self, faults: Faults) {
        let why = self.damage.wait().await;
        self.mark_tree_damaged().await;
        faults.report(format!("group {}: {why}", self.owner.group));
    }

    /// Returns the root cause of an `error` from `apply`. If the cause is damage in the tree, first marks the tree to
    /// be discarded, since the process may exit at any moment after the error is returned.
    pub(crate) async fn diagnose_apply_error(&self, error: io::Error) -> io::Error {
        let Some(why) = self.damage.first() else { return error };
        self.mark_tree_damaged().await;
        io::Error::other(why)
    }

    /// Stops the node because this replica's state is wrong. `others_agree` says that the other replicas match each
    /// other, in which case the node takes their state at its next start. Otherwise it rebuilds the state from local
    /// data.
    pub(crate) async fn distrust(&self, why: String, others_agree: bool) {
        if others_agree && let Err(error) = self.checkpoints.mark_diverged().await {
            tracing::error!(group = %self.owner.group, %error, "could not mark the diverged state for rebuilding");
        }
        self.damage.report(why);
    }

    async fn mark_tree_damaged(&self) {
        if let Err(error) = self.checkpoints.condemn().await {
            tracing::error!(group = %self.owner.group, %error, "could not mark the damaged tables for rebuilding");
        }
    }

    /// Writes checkpoints whenever they are due, until the store stops, and retries those that fail. First verifies the
    /// tree if it was too large to be verified at startup.
    pub(crate) async fn run_checkpoints(&self, synced: LogSynced, mut stop: WatchReceiverOf<E, bool>) {
        let work = async {
            self.verify_large_tree().await;
            let mut due = self.checkpoint_request_count.subscribe();
            let mut done = 0;
            // `wait_until` and not `changed`, since a checkpoint may have been requested already.
            while let Ok(asked) = due.wait_until(|asked| *asked > done).await {
                done = asked;
                while let Err(error) = self.checkpoint(&synced).await.map(drop) {
                    tracing::warn!(group = %self.owner.group, %error, "checkpoint failed, it will be tried again");
                    sleep::<E>(CHECKPOINT_RETRY_DELAY).await;
                }
            }
        };
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            () = work => {}
        }
    }

    async fn verify_large_tree(&self) {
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

/// Supplies a snapshot's rows from a tree that is locked at a checkpoint. If the rows do not match the checkpoint's
/// hash, the snapshot fails.
struct TreeRowSource {
    rows: CheckedRows,
    expected: RowSum,
    /// Minimum bytes of log between two snapshots.
    log_bytes: u64,
    damage: Faults,
    group: unibus_proto::id::GroupId,
}

impl TreeRowSource {
    fn page(&self, after: Option<&[u8]>, limit: usize) -> Result<RowPage, StoreError> {
        self.rows.page(after, limit).map_err(|error| self.report_damage(error.to_string()))
    }

    fn report_damage(&self, why: String) -> StoreError {
        let error = StoreError::Tables { group: self.group, why };
        self.damage.report(error.to_string());
        error
    }

    /// Computes the hash, count and size of all rows except those that track message producers. Only a bug that is
    /// planted for tests uses this: it leaves the producers' rows out of a snapshot.
    fn sum_of_rows_kept_by_mutant(&self) -> Result<RowSum, StoreError> {
        let mut sum = RowSum::default();
        let all = self.page(None, usize::MAX)?;
        all.iter().filter(is_kept_by_mutant).for_each(|(key, value)| sum.add(key, value));
        Ok(sum)
    }
}

fn is_kept_by_mutant((key, _): &&(bytes::Bytes, bytes::Bytes)) -> bool {
    let producers = ordinal::PRODUCER..=ordinal::PRODUCER_EXPIRY;
    !key.first().is_some_and(|kind| producers.contains(kind))
}

impl RowSource for TreeRowSource {
    fn scan<'a>(&'a self, after: Option<&'a [u8]>, limit: usize) -> BoxFuture<'a, Result<RowPage, StoreError>> {
        let page = if mutants::is("snapshot-without-producers") {
            // Only for small trees, as in the simulator.
            let all = self.page(None, usize::MAX);
            let wanted = |row: &(bytes::Bytes, bytes::Bytes)| after.is_none_or(|after| row.0[..] > *after);
            all.map(|all| all.into_iter().filter(|row| is_kept_by_mutant(&row) && wanted(row)).take(limit).collect())
        } else {
            self.page(after, limit)
        };
        Box::pin(std::future::ready(page))
    }

    /// Returns the target size in bytes of a snapshot's row files. Frequent snapshots get smaller files, so that each
    /// snapshot rewrites little, but not so small that there are too many files.
    fn end_distance(&self) -> u64 {
        let bytes = self.log_bytes.max(self.expected.bytes.next_power_of_two());
        (bytes / TARGET_ROW_FILE_COUNT).clamp(1, END_DISTANCE_BYTES)
    }

    fn check(&self, sum: RowSum) -> Result<(), StoreError> {
        if sum == self.expected {
            return Ok(());
        }
        Err(self.report_damage(format!("its rows add up to {sum:?}, but its marker records {:?}", self.expected)))
    }
}
