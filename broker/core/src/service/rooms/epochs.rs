//! After a revocation, each encrypted room of the user gets a new epoch, so that nodes accept no more messages sealed
//! with keys that the user or the lost device has. The rules are in the machine's `epoch.rs`.

use std::collections::BTreeSet;

use futures::future::join_all;
use unibus_machine::is_ephemeral;
use unibus_proto::id::{GroupId, Handle};
use unibus_proto::limits::EPOCH_BUMPS_MAX;
use unibus_proto::log::{EpochBumps, RevocationSettled, proposal::Command};
use unibus_raft_store::env::Env;
use unibus_trust::uses_keyrings;

use crate::service::{Outcome, Service};

/// Maximum number of interrupted revocations per shard that one round of the reconciler resumes.
const REVOCATIONS_PER_ROUND_MAX: usize = 256;

impl<E: Env> Service<E> {
    /// Makes each of a user's encrypted rooms switch to new keys (a new epoch), after the user or one of their devices
    /// was revoked. Returns a warning for each shard where the switch has not finished.
    pub(in crate::service) async fn rotate_epochs_after_revocation(&self, user: &Handle) -> Vec<String> {
        let home = self.shards().of_user(user);
        let pending = async {
            self.shards().barrier(home).await?;
            Ok(self
                .shards()
                .group(home)?
                .view(|machine| Some((machine.revocation(user)?, machine.concerns_only_keyrings(user)))))
        };
        let (revocation, only_keyrings) = match pending.await {
            Ok(Some(revocation)) => revocation,
            Ok(None) => return Vec::new(),
            Err(failure) => return vec![unfinished_rotation_message(home, &failure)],
        };
        let shards = self.shards().ids().filter(|group| !group.is_meta());
        let followed = shards.map(async |shard| {
            self.bump_epochs(shard, user, revocation, only_keyrings)
                .await
                .err()
                .map(|failure| unfinished_rotation_message(shard, &failure))
        });
        let missing: Vec<String> = join_all(followed).await.into_iter().flatten().collect();
        if missing.is_empty() {
            let settled = RevocationSettled { user: user.to_string(), revocation };
            // If this fails, the leader of meta repeats everything, which changes nothing.
            drop(self.shards().propose(home, Command::RevocationSettled(settled)).await);
        }
        missing
    }

    /// Makes a user's encrypted rooms switch to new keys if a revocation is pending. Unlike
    /// [`rotate_epochs_after_revocation`](Self::rotate_epochs_after_revocation), it asks no leader if none is pending,
    /// so this node must already have applied the user's change.
    pub(in crate::service) async fn rotate_epochs_if_pending(&self, user: &Handle) -> Vec<String> {
        let home = self.shards().group(self.shards().of_user(user));
        let is_pending = home.is_ok_and(|home| home.view(|machine| machine.revocation(user)).is_some());
        if is_pending { self.rotate_epochs_after_revocation(user).await } else { Vec::new() }
    }

    async fn bump_epochs(&self, shard: GroupId, user: &Handle, revocation: u64, only_keyrings: bool) -> Outcome<()> {
        // After the barrier, all earlier members are known here.
        self.shards().barrier(shard).await?;
        let mut after = None;
        loop {
            let replica = self.shards().group(shard)?;
            let (mut rooms, next) = replica.view(|machine| machine.encrypted_rooms_of(user, after, EPOCH_BUMPS_MAX));
            if only_keyrings {
                // A sender of letters finds a new reader within a second, which suffices only where nothing is stored.
                let must_learn = |row| uses_keyrings(&row) || !is_ephemeral(&row);
                rooms.retain(|room| replica.view(|machine| machine.room(*room)).is_some_and(must_learn));
            }
            if !rooms.is_empty() {
                let room_ids = rooms.iter().map(|room| room.to_bytes()).collect();
                let bumps = EpochBumps { user: user.to_string(), revocation, room_ids };
                self.shards().propose(shard, Command::EpochBumps(bumps)).await?;
            }
            if next.is_none() {
                return Ok(());
            }
            after = next;
        }
    }

    /// Completes the switch to new room keys for revocations that were interrupted.
    ///
    /// A revocation is resumed only if the previous call already found it pending, because its original request may
    /// still be running. `seen` holds the users of those revocations, and is updated for the next call.
    pub(in crate::service) async fn resume_pending_revocations(&self, seen: &mut BTreeSet<Handle>) {
        let shards = self.shards().ids().filter(|group| !group.is_meta());
        let replicas = shards.filter_map(|shard| self.shards().group(shard).ok());
        let waiting: BTreeSet<Handle> = replicas
            .flat_map(|replica| replica.view(|machine| machine.pending_revocations(REVOCATIONS_PER_ROUND_MAX)))
            .collect();
        for user in waiting.intersection(seen) {
            let missing = self.rotate_epochs_after_revocation(user).await;
            tracing::info!(%user, ?missing, "resumed an interrupted revocation and rotated the room keys");
        }
        *seen = waiting;
    }
}

fn unfinished_rotation_message(shard: GroupId, failure: &crate::service::Failure) -> String {
    format!(
        "the change of access rights is recorded, but the key rotation in shard {shard} did not finish, so its \
         encrypted rooms may still accept messages encrypted with keys that a revoked user or device holds. You do \
         not need to repeat the command: the cluster retries the rotation automatically. The cause was: {}",
        failure.message
    )
}
