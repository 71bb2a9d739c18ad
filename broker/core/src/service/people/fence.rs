//! Fences: a change in meta that takes access away is also written into the log of each shard. Entries committed
//! there after it do not reach the user who lost access, on any node, however far behind that node is.
//!
//! The caller is answered once each node has confirmed that it has applied the change, or after the duration of a
//! lease, when a node that has not can no longer serve anything newer. The answer names the nodes that have not
//! confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::LEASE;
use unibus_proto::log::{AccessChanged, AccessSettled, proposal::Command};
use unibus_proto::peer::{Confirm, Confirmed, GroupPosition, node_request::Request, node_response::Response};
use unibus_proto::principal::Principal;
use unibus_proto::row::AccessRow;
use unibus_proto::v1::UserStatus;
use unibus_raft_store::env::{Env, Instant, InstantOf, now, sleep};
use unibus_raft_store::mutants;

use crate::service::{Failure, Service};
use crate::shard::propose::to_peer_error_response;

/// Pause before a node that has not confirmed a change of access is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of interrupted changes to access rights that the background task completes in one round.
const ACCESS_CHANGES_PER_ROUND_MAX: usize = 256;
/// Maximum number of users and roles whose fences are written at the same time.
const CONCURRENT_FENCES_MAX: usize = 64;

/// The result of writing fences.
#[derive(Default)]
pub(in crate::service) struct Fences {
    /// For each group, an index from which on the changes hold.
    indexes: BTreeMap<GroupId, u64>,
    /// A warning for each shard that lacks a change.
    pub(in crate::service) missing: BTreeSet<String>,
}

impl Fences {
    fn add(&mut self, written: Result<GroupPosition, String>) {
        match written {
            Ok(GroupPosition { group, index }) => {
                let known = self.indexes.entry(GroupId(group)).or_default();
                *known = index.max(*known);
            }
            Err(warning) => drop(self.missing.insert(warning)),
        }
    }
}

impl<E: Env> Service<E> {
    /// Makes the current access rights of users and roles apply to all later messages, and gives new keys to the rooms of
    /// those who were revoked. Returns a warning for each shard or node where the rights are not yet in effect. This node
    /// must have applied the change in meta.
    pub(in crate::service) async fn write_fences_and_confirm(&self, principals: &[Principal]) -> Vec<String> {
        let is_told = |principal: &&Principal| !mutants::is("fence-not-told") || !self.takes_access_away(principal);
        let principals: Vec<Principal> = principals.iter().filter(is_told).cloned().collect();
        if principals.is_empty() {
            return Vec::new();
        }
        let mut fences = self.write_fences(&principals).await;

        // An earlier call has written the fences that were not pending, and may have lacked confirmations.
        let others = self.shard_ids().filter(|shard| !fences.indexes.contains_key(shard) && fences.missing.is_empty());
        let caught_up = join_all(others.map(|shard| self.committed_position(shard))).await;
        caught_up.into_iter().for_each(|position| fences.add(position));
        // Only meta knows that a device has ended.
        fences.indexes.insert(GroupId::META, self.shards().meta().applied_index());
        let position = |(group, index): (GroupId, u64)| GroupPosition { group: group.0, index };
        let positions: Vec<_> = fences.indexes.into_iter().map(position).collect();
        let mut missing = Vec::from_iter(fences.missing);
        missing.extend(self.wait_for_confirmations(&positions).await);

        let mut unrotated = BTreeSet::new();
        for batch in principals.chunks(CONCURRENT_FENCES_MAX) {
            let rotations = batch.iter().filter_map(|principal| match principal {
                Principal::User(user) => Some(self.rotate_epochs_after_revocation(user)),
                Principal::Role(_) => None,
            });
            unrotated.extend(join_all(rotations).await.concat());
        }
        missing.extend(unrotated);
        missing
    }

    fn takes_access_away(&self, principal: &Principal) -> bool {
        let known = self.shards().meta().view(|machine| machine.access(principal));
        known.grants.is_empty() || known.status == UserStatus::Revoked as i32
    }

    /// Copies the pending changes of `principals` from the cluster's metadata into the log of every shard.
    pub(in crate::service) async fn write_fences(&self, principals: &[Principal]) -> Fences {
        let mut fences = Fences::default();
        for batch in principals.chunks(CONCURRENT_FENCES_MAX) {
            let written = join_all(batch.iter().map(|principal| self.settle_access(principal))).await;
            written.into_iter().flatten().for_each(|position| fences.add(position));
            // Each further batch would wait for the same shard. The leader of meta goes on later.
            if !fences.missing.is_empty() {
                break;
            }
        }
        fences
    }

    /// Writes the fences of one user or role, if its change is pending, and records in meta that all shards have it.
    async fn settle_access(&self, principal: &Principal) -> Vec<Result<GroupPosition, String>> {
        let mut written = Vec::new();
        // A new key takes two rounds: its user stays revoked until all shards have dropped the old key's devices.
        for _ in 0..2 {
            let pending = self.shards().meta().view(|it| it.is_access_pending(principal).then(|| it.access(principal)));
            let Some(known) = pending else { break };
            written.extend(join_all(self.shard_ids().map(|shard| self.write_fence(shard, principal, &known))).await);
            if written.iter().any(Result::is_err) {
                break;
            }
            let settled = AccessSettled { principal: principal.to_string(), version: known.version };
            // If this fails, the leader of meta repeats everything, which changes nothing.
            if self.shards().propose_and_see(GroupId::META, Command::AccessSettled(settled)).await.is_err() {
                break;
            }
        }
        written
    }

    /// Returns a position in a shard's log that includes all that is committed now.
    async fn committed_position(&self, shard: GroupId) -> Result<GroupPosition, String> {
        let caught_up = self.shards().barrier(shard).await.and_then(|()| self.shards().group(shard));
        match caught_up {
            Ok(replica) => Ok(GroupPosition { group: shard.0, index: replica.applied_index() }),
            Err(failure) => {
                Err(format!("shard {shard} has not confirmed the change of access rights: {}", failure.message))
            }
        }
    }

    async fn write_fence(
        &self,
        shard: GroupId,
        principal: &Principal,
        known: &AccessRow,
    ) -> Result<GroupPosition, String> {
        let AccessRow { version, status, role, key_fingerprint, grants, user_key, device_end_version } = known.clone();
        let is_home = matches!(principal, Principal::User(user) if self.shards().of_user(user) == shard);
        let principal = principal.to_string();
        let changed = AccessChanged {
            principal,
            version,
            status,
            role,
            key_fingerprint,
            grants,
            user_key,
            is_home,
            device_end_version,
        };
        match self.shards().propose(shard, Command::AccessChanged(changed)).await {
            Ok((index, _)) => Ok(GroupPosition { group: shard.0, index }),
            Err(failure) => Err(format!(
                "shard {shard} has not recorded the change of access rights yet, so the old rights may still \
                         apply to its rooms; the cluster will retry automatically: {}",
                failure.message
            )),
        }
    }

    /// Waits for all nodes to apply the log entries at `positions`, and returns a warning for each node that has not
    /// confirmed them. The timeout is `LEASE`, the time for which a node may check access without asking a leader.
    pub(in crate::service) async fn wait_for_confirmations(&self, positions: &[GroupPosition]) -> Vec<String> {
        let until = now::<E>() + LEASE;
        // A node that a spare is replacing counts too: it may only be cut off, and still hold a lease.
        let nodes = self.shards().meta().view(|machine| machine.nodes());
        let nodes: Vec<NodeId> = nodes.iter().map(|node| NodeId(node.node_id)).collect();
        let asked = nodes.into_iter().map(|node| self.wait_for_confirmation(node, positions, until));
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn wait_for_confirmation(
        &self,
        node: NodeId,
        positions: &[GroupPosition],
        until: InstantOf<E>,
    ) -> Option<String> {
        loop {
            let left = until.saturating_duration_since(now::<E>());
            if left.is_zero() {
                let name = self.shards().name_of(node);
                return Some(format!(
                    "{name} has not confirmed the change of access rights within {LEASE:?}, because that node is down \
                     or cannot be reached. The change is recorded, and you do not need to repeat the command: the \
                     node applies the change when it reconnects"
                ));
            }
            let confirm = Confirm { positions: positions.to_vec() };
            let answer = match self.shards().peers().link(node) {
                _ if node == self.node() => Some(self.serve_confirm(confirm).await),
                Some(link) => link.request::<E>(Request::Confirm(confirm), left).await.ok(),
                None => None,
            };
            if let Some(Response::Confirmed(_)) = answer {
                return None;
            }
            sleep::<E>(RETRY_PAUSE.min(left)).await;
        }
    }

    pub(in crate::service) async fn serve_confirm(&self, Confirm { positions }: Confirm) -> Response {
        let waits = positions.iter().map(|at| self.shards().wait_applied(GroupId(at.group), at.index, LEASE));
        let applied: Result<Vec<()>, Failure> = join_all(waits).await.into_iter().collect();
        applied.map_or_else(|failure| to_peer_error_response(&failure), |_| Response::Confirmed(Confirmed {}))
    }

    /// Completes changes to access rights that were interrupted before they reached all shards.
    ///
    /// A change is resumed only if the previous call already found it pending, because its original request may still
    /// be running. `seen` holds the users and roles of those changes, and is updated for the next call.
    pub(in crate::service) async fn resume_pending_fences(&self, seen: &mut BTreeSet<String>) {
        let pending = self.shards().meta().view(|machine| machine.pending_access(ACCESS_CHANGES_PER_ROUND_MAX));
        let waiting = pending.iter().map(Principal::to_string).collect();
        let interrupted: Vec<_> = pending.into_iter().filter(|it| seen.contains(&it.to_string())).collect();
        if !interrupted.is_empty() {
            let missing = self.write_fences_and_confirm(&interrupted).await;
            let count = interrupted.len();
            tracing::info!(count, ?missing, "resumed interrupted changes of access and sent them to the shards");
        }
        *seen = waiting;
    }
}
