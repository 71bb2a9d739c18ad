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
use super::propose::{node_error, not_leader};
use crate::failure::Failure;

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Part of the patience kept in reserve, so that the answer itself arrives in time.
const ANSWER_RESERVE: Duration = Duration::from_millis(100);

/// The shared barrier rounds of one group.
pub(super) type Barrier = Rounds<oneshot::Sender<Result<(), Failure>>>;

impl<E: Env> Shards<E> {
    /// Waits until this node has applied everything committed before the call. Fails with `NoLeader` within 2 s, plus the
    /// allowance for distance, when no quorum confirms it.
    pub async fn barrier(&self, group: GroupId) -> Result<(), Failure> {
        let (done, waiting) = oneshot::channel();
        if self.slot(group)?.barrier.join(done) {
            let shards = self.clone();
            spawn::<E>(async move { shards.run_rounds(group).await });
        }
        let mut deadline = Deadline::<E>::after(PROPOSE_PATIENCE - ANSWER_RESERVE / 2 + self.peers().allowance());
        match deadline.run(waiting, || self.moved_at(group)).await {
            Some(Ok(result)) => result,
            _ => Err(self.unread(group)),
        }
    }

    /// As [`barrier`](Self::barrier), for a replica that may lag by as much as `patience`.
    pub async fn barrier_within(&self, group: GroupId, patience: Duration) -> Result<(), Failure> {
        self.round(group, patience).await
    }

    /// Runs the barriers of several groups concurrently.
    pub async fn barriers(&self, groups: impl IntoIterator<Item = GroupId>) -> Result<(), Failure> {
        let barriers = groups.into_iter().map(|group| self.barrier(group));
        futures::future::try_join_all(barriers).await.map(drop)
    }

    async fn run_rounds(&self, group: GroupId) {
        let Ok(slot) = self.slot(group) else { return };
        let round = |waiters: Vec<oneshot::Sender<_>>| {
            let shards = self.clone();
            async move {
                let result = shards.round(group, PROPOSE_PATIENCE).await;
                for waiter in waiters {
                    drop(waiter.send(result.clone()));
                }
            }
        };
        slot.barrier.run::<E, _>(|| self.peers().round_trip(), |waiter| !waiter.is_closed(), round).await;
    }

    async fn round(&self, group: GroupId, patience: Duration) -> Result<(), Failure> {
        let deadline = Deadline::after(patience - ANSWER_RESERVE + self.peers().allowance());
        let mut hint = None;
        loop {
            let left = deadline.remaining();
            if left.is_zero() {
                return Err(self.no_leader(group));
            }
            match timeout::<E, _>(left, self.read_index(group, hint.take(), left)).await {
                Some(Ok(index)) => {
                    self.wait_read(group, index, deadline).await?;
                    self.slot(group)?.staleness.prove_current();
                    return Ok(());
                }
                Some(Err(leader)) => hint = leader,
                None => {}
            }
            sleep::<E>(RETRY_PAUSE.min(left)).await;
        }
    }

    /// The failure of a read that got no answer in time.
    fn unread(&self, group: GroupId) -> Failure {
        let Ok(replica) = self.group(group) else { return self.no_leader(group) };
        let status = replica.status();
        let missing = status.committed_index.saturating_sub(status.applied_index);
        if replica.leader().is_none() || missing == 0 {
            return self.no_leader(group);
        }
        let node = self.node();
        behind(Failure::new(
            ErrorCode::Overloaded,
            format!(
                "read: group {group}: node {node} is catching up, and must apply {missing} more log entries \
                     before it can answer; try again, or use another node"
            ),
        ))
    }

    /// Waits until this node has applied `index`. Gives up early while the node takes no entries for want of disk
    /// space.
    async fn wait_read(&self, group: GroupId, index: u64, deadline: Deadline<E>) -> Result<(), Failure> {
        let deadline = if self.starved().is_some() { Deadline::after(STARVED_PATIENCE) } else { deadline };
        match (self.wait_applied_until(group, index, deadline).await, self.starved()) {
            (Ok(()), _) => Ok(()),
            (Err(_), Some(why)) => Err(Failure::new(ErrorCode::Draining, format!("read: {why}"))),
            (Err(failure), None) => Err(behind(failure)),
        }
    }

    /// The read index of the group. The error is the leader to ask instead, if it is known.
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

    /// Answers a peer's request for a read index; only a leader can.
    pub(crate) async fn serve_read_index(&self, peer: NodeId, ReadIndex { group, vote }: ReadIndex) -> Response {
        let replica = match self.group(GroupId(group)) {
            Ok(replica) => replica,
            Err(failure) => return node_error(&failure),
        };
        match timeout::<E, _>(self.silence_max(), replica.read_index_for(vote.map(|vote| (peer, vote)))).await {
            Some(Ok(index)) => Response::ReadIndexed(ReadIndexed { index }),
            Some(Err(ProposeError::NotLeader { leader })) => not_leader(leader, self.node()),
            Some(Err(ProposeError::Unknown(why) | ProposeError::Fault(why))) => {
                node_error(&Failure::new(ErrorCode::NoLeader, why))
            }
            None => node_error(&self.no_leader(GroupId(group))),
        }
    }
}

/// Wait for a node that takes no entries: it may still have applied the index.
const STARVED_PATIENCE: Duration = Duration::from_millis(100);

/// Marks a failed read as `Overloaded`, to be retried: it had no effect.
fn behind(failure: Failure) -> Failure {
    Failure { code: ErrorCode::Overloaded, retry_after: Some(RETRY_PAUSE * 10), ..failure }
}
