//! Renews the tree of a running replica by copying its rows into a new tree, for a wipe or to free disk space.

use std::sync::Arc;
use std::time::Duration;

use super::Replica;
use crate::checkpoint::RenewalStep;
use crate::env::{Env, Instant, WatchReceiver, now, sleep};
use crate::error::StoreError;
use crate::space::{Space, SpaceLevel};
use crate::tables::Tables;
use crate::watched::WatchReceiverOf;

/// Maximum bytes of rows per step when an on-disk key-value map is copied into fresh files. A checkpoint may have to
/// wait for a step, so a step is only half the size of a large checkpoint.
const RENEWAL_STEP_BYTES_MAX: u64 = 4 << 20;
/// Delay before a failed attempt to copy a tree into fresh files is retried. The usual cause is a full disk.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Copies the groups' trees (on-disk key-value maps) into fresh files, to free space or to remove deleted values. It
/// copies one tree at a time, so that only one copy takes extra disk space.
pub(crate) struct TreeRenewer<E: Env> {
    space: Arc<Space<E>>,
    renewal_lock: tokio::sync::Mutex<()>,
}

impl<E: Env> TreeRenewer<E> {
    pub fn new(space: Arc<Space<E>>) -> Self {
        Self { space, renewal_lock: tokio::sync::Mutex::default() }
    }

    /// Removes old values from the files of a replica's on-disk key-value map, by copying the map into fresh files.
    /// This covers all values that were deleted or overwritten before the newest checkpoint. Fails instead of waiting
    /// if the copy would use the disk's reserved space.
    pub async fn wipe(&self, replica: &Replica<E>) -> Result<(), StoreError> {
        let _turn = self.renewal_lock.lock().await;
        let mut current = replica.checkpoints.hold().await;
        if !current.has_old_values() {
            // An earlier renewal may have failed to remove the old tree.
            return replica.checkpoints.remove_unused_trees(&mut current).await;
        }
        drop(current);
        replica.renew_tree(self.space.marks().reserve_bytes).await
    }

    /// Copies a replica's tree into fresh files whenever that would free enough disk space, until the store stops.
    pub async fn run_renewals(self: Arc<Self>, replica: Arc<Replica<E>>, mut stop: WatchReceiverOf<E, bool>) {
        let work = async {
            let mut last_checkpoint_index = replica.last_checkpoint_index.subscribe();
            loop {
                if let Err(error) = Box::pin(self.renew_if_needed(&replica)).await {
                    tracing::warn!(group = %replica.owner.group, %error, "cannot shrink the tables; it will be tried again");
                    sleep::<E>(RENEWAL_RETRY_DELAY).await;
                } else if last_checkpoint_index.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            () = work => {}
        }
    }

    async fn renew_if_needed(&self, replica: &Replica<E>) -> Result<(), StoreError> {
        if !replica.checkpoints.needs_renewal().await {
            return Ok(());
        }
        let _turn = self.renewal_lock.lock().await;
        // A wipe may have renewed the tree meanwhile.
        if !replica.checkpoints.needs_renewal().await {
            return Ok(());
        }
        // The copy must not be the reason why the node begins to refuse messages.
        let marks = self.space.marks();
        let free_bytes = if self.space.level() == SpaceLevel::Enough { marks.low_bytes } else { marks.reserve_bytes };
        replica.renew_tree(free_bytes).await
    }
}

impl<E: Env> Replica<E> {
    /// Replaces the tree with a fresh copy, while `apply` continues. Fails if less than `free_bytes` of the disk would
    /// remain free.
    async fn renew_tree(&self, free_bytes: u64) -> Result<(), StoreError> {
        let step = RenewalStep { bytes: self.config.checkpoint_log_bytes.clamp(1, RENEWAL_STEP_BYTES_MAX), free_bytes };
        loop {
            let mut current = self.checkpoints.hold().await;
            let began = now::<E>();
            if self
                .checkpoints
                .run_renewal_step(&mut current, step)
                .await
                .inspect_err(|error| self.report_if_tree_damaged(error))?
            {
                self.write().machine.rows_as_mut::<Tables>().switch_tree(self.checkpoints.rows(&current));
                tracing::debug!(group = %self.owner.group, bytes = current.marker().sum.bytes, "the tables are renewed");
                return self.checkpoints.remove_unused_trees(&mut current).await;
            }
            drop(current);
            // A renewal works at most half of the time.
            sleep::<E>(began.elapsed()).await;
        }
    }
}
