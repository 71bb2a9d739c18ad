//! Fences: a change in meta that takes access away is also written into the log of each shard. Entries committed
//! there after it do not reach the user who lost access, on any node, however far behind that node is.
//!
//! The caller is answered once each node has confirmed that it has applied the change, or after the duration of a
//! lease, when a node that has not can no longer serve anything newer. The answer names the nodes that have not
//! confirmed.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, join_all};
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

impl<E: Env> Service<E> {
    /// Copies the current access rights of a user or role from the cluster's metadata into the log of every shard, so
    /// that they apply to all later messages. Returns a warning for each shard or node where the rights are not yet in
    /// effect.
    pub(in crate::service) async fn write_fences_and_confirm(&self, principal: &Principal) -> Vec<String> {
        let known = self.shards().meta().view(|machine| machine.access(principal));
        let takes_away = known.grants.is_empty() || known.status == UserStatus::Revoked as i32;
        if takes_away && mutants::is("fence-not-told") {
            return Vec::new();
        }
        let shards = self.shards().ids().filter(|group| !group.is_meta());
        let told = join_all(shards.map(|shard| self.write_fence(shard, principal, &known))).await;
        let mut missing: Vec<String> = told.iter().filter_map(|told| told.as_ref().err().cloned()).collect();
        let positions: Vec<GroupPosition> = told.into_iter().filter_map(Result::ok).collect();
        let settles = async {
            // If this fails, the leader of meta repeats everything, which changes nothing.
            if missing.is_empty() {
                let settled = AccessSettled { principal: principal.to_string(), version: known.version };
                drop(self.shards().propose(GroupId::META, Command::AccessSettled(settled)).await);
            }
        };
        let ((), unconfirmed) = join(settles, self.wait_for_confirmations(&positions)).await;
        missing.extend(unconfirmed);
        if let Principal::User(user) = principal {
            missing.extend(self.rotate_epochs_after_revocation(user).await);
        }
        missing
    }

    async fn write_fence(
        &self,
        shard: GroupId,
        principal: &Principal,
        known: &AccessRow,
    ) -> Result<GroupPosition, String> {
        let AccessRow { version, status, role, key_fingerprint, grants, user_key } = known.clone();
        let is_home = matches!(principal, Principal::User(user) if self.shards().of_user(user) == shard);
        let principal = principal.to_string();
        let changed = AccessChanged { principal, version, status, role, key_fingerprint, grants, user_key, is_home };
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
                let name = self.name_of(node);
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
        for principal in pending.iter().filter(|principal| seen.contains(&principal.to_string())) {
            let missing = self.write_fences_and_confirm(principal).await;
            tracing::info!(%principal, ?missing, "resumed an interrupted change of access and sent it to the shards");
        }
        *seen = waiting;
    }
}
