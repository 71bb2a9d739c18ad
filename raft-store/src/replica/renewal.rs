//! Renewing the tree of a running replica, for a wipe or to free space.

use std::sync::Arc;
use std::time::Duration;

use super::Replica;
use crate::checkpoint::RenewalStep;
use crate::env::{Env, Instant, WatchReceiver, now, sleep};
use crate::error::StoreError;
use crate::space::{Space, SpaceLevel};
use crate::watched::WatchReceiverOf;

/// Maximum bytes of rows per step. This is half of a large checkpoint, which may have to wait for the step.
const STEP_BYTES_MAX: u64 = 4 << 20;
/// Delay before another attempt to renew a worn tree. The usual obstacle is a full disk.
const RETRY: Duration = Duration::from_secs(30);

/// Renews the trees of a node, one at a time, so that only one copy takes space.
pub(crate) struct Renewer<E: Env> {
    space: Arc<Space<E>>,
    turn: tokio::sync::Mutex<()>,
}

impl<E: Env> Renewer<E> {
    pub fn new(space: Arc<Space<E>>) -> Self {
        Self { space, turn: tokio::sync::Mutex::default() }
    }

    /// Removes the values that were deleted or replaced before the newest checkpoint from the files of a replica's tree.
    /// Fails instead of waiting if the copy does not fit above the disk's reserve.
    pub async fn wipe(&self, replica: &Replica<E>) -> Result<(), StoreError> {
        let _turn = self.turn.lock().await;
        let mut current = replica.checkpoints.hold().await;
        if !current.has_old_values() {
            // An earlier renewal may have failed to remove the old tree.
            return replica.checkpoints.remove_unused(&mut current).await;
        }
        drop(current);
        replica.renew_tree(self.space.marks().reserve_bytes).await
    }

    /// Renews a replica's tree whenever it is worn, until the store stops.
    pub async fn tend(self: Arc<Self>, replica: Arc<Replica<E>>, mut stop: WatchReceiverOf<E, bool>) {
        let work = async {
            let mut checkpointed = replica.checkpointed.subscribe();
            loop {
                if let Err(error) = Box::pin(self.renew_if_worn(&replica)).await {
                    tracing::warn!(group = %replica.owner.group, %error, "cannot shrink the tables; it will be tried again");
                    sleep::<E>(RETRY).await;
                } else if checkpointed.changed().await.is_err() {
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

    async fn renew_if_worn(&self, replica: &Replica<E>) -> Result<(), StoreError> {
        if !replica.checkpoints.is_worn().await {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        // A wipe may have renewed the tree meanwhile.
        if !replica.checkpoints.is_worn().await {
            return Ok(());
        }
        // The copy must not be the reason why the node begins to refuse messages.
        let marks = self.space.marks();
        let free_bytes = if self.space.level() == SpaceLevel::Enough { marks.low_bytes } else { marks.reserve_bytes };
        replica.renew_tree(free_bytes).await
    }
}

impl<E: Env> Replica<E> {
    /// Replaces the tree with a copy that leaves `free_bytes` of the disk free. `apply` continues meanwhile.
    async fn renew_tree(&self, free_bytes: u64) -> Result<(), StoreError> {
        let step = RenewalStep { bytes: self.config.checkpoint_log_bytes.clamp(1, STEP_BYTES_MAX), free_bytes };
        loop {
            let mut current = self.checkpoints.hold().await;
            let began = now::<E>();
            if self.checkpoints.renew(&mut current, step).await.inspect_err(|error| self.note_damage(error))? {
                self.write().machine.rows_mut().move_to(self.checkpoints.rows(&current));
                tracing::debug!(group = %self.owner.group, bytes = current.marker().sum.bytes, "the tables are renewed");
                return self.checkpoints.remove_unused(&mut current).await;
            }
            drop(current);
            // A renewal works at most half of the time.
            sleep::<E>(began.elapsed()).await;
        }
    }
}
