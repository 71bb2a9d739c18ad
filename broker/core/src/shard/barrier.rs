//! Read barriers: after one, this node has applied everything that was committed before the barrier was requested.
//! Concurrent callers of a group share rounds, so the cost does not grow with their number.

use std::time::Duration;

use tokio::sync::oneshot;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::peer::{NodeError, ReadIndex, ReadIndexed, node_request::Request, node_response::Response};
use unibus_raft_store::ProposeError;
use unibus_raft_store::env::{Env, sleep, spawn, timeout};
use unibus_raft_store::rounds::Rounds;

use super::Shards;
use super::deadline::Deadline;
use super::propose::{not_leader, to_peer_error_response};
use crate::failure::Failure;

/// Pause between two attempts of a read barrier to get the read index from the group's leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Part of a read barrier's timeout that is reserved for the response to reach the caller in time.
const RESPONSE_TIME_RESERVE: Duration = Duration::from_millis(100);

/// The callers that wait until this node has caught up with a group's leader (a read barrier). Concurrent callers share
/// one request to the leader.
pub(super) type Barrier = Rounds<oneshot::Sender<Result<(), Failure>>>;

impl<E: Env> Shards<E> {
    /// Waits until this node has applied everything that `group` committed before the call. Fails with `NoLeader`
    /// within 2 s, plus the allowance for network latency, if no quorum confirms the read.
    pub async fn barrier(&self, group: GroupId) -> Result<(), Failure> {
        let (done, waiting) = oneshot::channel();
        if self.slot(group)?.barrier.join(done) {
            let shards = self.clone();
            spawn::<E>(async move { shards.run_barrier_rounds(group).await });
        }
        let mut deadline =
            Deadline::<E>::after(PROPOSE_PATIENCE - RESPONSE_TIME_RESERVE / 2 + self.peers().allowance());
        match deadline.run(waiting, || self.last_replication_progress(group)).await {
            Some(Ok(result)) => result,
            _ => Err(self.read_timeout_failure(group)),
        }
    }

    /// Like [`barrier`](Self::barrier), with `patience` as the timeout, for a replica that may lag by that much.
    pub async fn barrier_within(&self, group: GroupId, patience: Duration) -> Result<(), Failure> {
        self.run_barrier_round(group, patience).await
    }

    /// Waits until this node has applied everything that each of `groups` committed before the call. The groups are
    /// asked concurrently.
    pub async fn barriers(&self, groups: impl IntoIterator<Item = GroupId>) -> Result<(), Failure> {
        let barriers = groups.into_iter().map(|group| self.barrier(group));
        futures::future::try_join_all(barriers).await.map(drop)
    }

    async fn run_barrier_rounds(&self, group: GroupId) {
        let Ok(slot) = self.slot(group) else { return };
        let round = |waiters: Vec<oneshot::Sender<_>>| {
            let shards = self.clone();
            async move {
                let result = shards.run_barrier_round(group, PROPOSE_PATIENCE).await;
                for waiter in waiters {
                    drop(waiter.send(result.clone()));
                }
            }
        };
        slot.barrier.run::<E, _>(|| self.peers().round_trip(), |waiter| !waiter.is_closed(), round).await;
    }

    async fn run_barrier_round(&self, group: GroupId, patience: Duration) -> Result<(), Failure> {
        let deadline = Deadline::after(patience - RESPONSE_TIME_RESERVE + self.peers().allowance());
        let mut hint = None;
        loop {
            let left = deadline.remaining();
            if left.is_zero() {
                return Err(self.no_leader(group));
            }
            match timeout::<E, _>(left, self.read_index(group, hint.take(), left)).await {
                Some(Ok(index)) => {
                    self.wait_for_read_index(group, index, deadline).await?;
                    self.slot(group)?.staleness.record_successful_barrier();
                    return Ok(());
                }
                Some(Err(leader)) => hint = leader,
                None => {}
            }
            sleep::<E>(RETRY_PAUSE.min(left)).await;
        }
    }

    /// Builds the failure for a read barrier that has timed out: `Overloaded` if this node is catching up, and
    /// otherwise `NoLeader`.
    fn read_timeout_failure(&self, group: GroupId) -> Failure {
        let Ok(replica) = self.group(group) else { return self.no_leader(group) };
        let status = replica.status();
        let missing = status.committed_index.saturating_sub(status.applied_index);
        if replica.leader().is_none() || missing == 0 {
            return self.no_leader(group);
        }
        let node = self.name_of(self.node());
        as_overloaded(Failure::new(
            ErrorCode::Overloaded,
            format!(
                "read: group {group}: {node} is catching up, and must apply {missing} more log entries \
                     before it can answer; try again, or use another node"
            ),
        ))
    }

    /// Waits until this node has applied `index`. Gives up early if the node cannot store new entries for lack of disk
    /// space.
    async fn wait_for_read_index(&self, group: GroupId, index: u64, deadline: Deadline<E>) -> Result<(), Failure> {
        let deadline = if self.starved().is_some() { Deadline::after(DISK_FULL_APPLY_TIMEOUT) } else { deadline };
        match (self.wait_applied_until(group, index, deadline).await, self.starved()) {
            (Ok(()), _) => Ok(()),
            (Err(_), Some(why)) => Err(Failure::new(ErrorCode::Draining, format!("read: {why}"))),
            (Err(failure), None) => Err(as_overloaded(failure)),
        }
    }

    /// Gets the group's Raft read index from its leader. On failure, returns the node to ask next, if one is known.
    async fn read_index(&self, group: GroupId, hint: Option<NodeId>, left: Duration) -> Result<u64, Option<NodeId>> {
        let replica = self.group(group).map_err(|_| None)?;
        let leader = hint.or_else(|| replica.leader()).ok_or(None)?;
        if leader == self.node() {
            return replica.read_index().await.map_err(|error| match error {
                ProposeError::NotLeader { leader } => leader.filter(|&leader| leader != self.node()),
                _ => None,
            });
        }
        let request = ReadIndex { group: group.0, vote: replica.current_vote().await };
        match self.ask_leader(group, leader, Request::ReadIndex(request), left).await {
            Ok(Response::ReadIndexed(ReadIndexed { index })) => Ok(index),
            Ok(Response::Error(NodeError { leader, .. })) if leader != 0 => Err(Some(NodeId(leader))),
            _ => Err(None),
        }
    }

    /// Answers a peer's request for a Raft read index, which succeeds only if this node leads the group.
    pub(crate) async fn serve_read_index(&self, peer: NodeId, ReadIndex { group, vote }: ReadIndex) -> Response {
        let replica = match self.group(GroupId(group)) {
            Ok(replica) => replica,
            Err(failure) => return to_peer_error_response(&failure),
        };
        match timeout::<E, _>(self.silence_max(), replica.read_index_for(vote.map(|vote| (peer, vote)))).await {
            Some(Ok(index)) => Response::ReadIndexed(ReadIndexed { index }),
            Some(Err(ProposeError::NotLeader { leader })) => not_leader(leader),
            Some(Err(ProposeError::Unknown(why) | ProposeError::Fault(why))) => {
                to_peer_error_response(&Failure::new(ErrorCode::NoLeader, why))
            }
            None => to_peer_error_response(&self.no_leader(GroupId(group))),
        }
    }
}

/// Timeout for catching up with the leader before a read, on a node whose disk is too full for new log entries. The
/// wait can succeed only if the node already has the needed entries.
const DISK_FULL_APPLY_TIMEOUT: Duration = Duration::from_millis(100);

/// Changes the code of a failed read to `Overloaded`, so that the client retries. A failed read has no effect.
fn as_overloaded(failure: Failure) -> Failure {
    Failure { code: ErrorCode::Overloaded, retry_after: Some(RETRY_PAUSE * 10), ..failure }
}
