//! The handle through which higher layers use one Raft group: proposals, read barriers, local reads and status. Those
//! layers do not use openraft directly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{
    ClientWriteError, ForwardReason, ForwardToLeader, InitializeError, LinearizableReadError, RaftError,
};
use openraft::{RaftState, ReadPolicy, ServerState};
use tokio::sync::{MutexGuard, Semaphore, SemaphorePermit, mpsc};
use unibus_machine::Machine;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::{log, peer};

use crate::checkpoint::Current;
use crate::codec::{decode_vote, encode_vote};
use crate::env::{Env, WatchReceiver, timeout};
use crate::error::StoreError;
use crate::mutants;
use crate::network::{Followers, GroupPeers};
use crate::replica::{AppliedEntry, LogSynced, Replica};
use crate::segment::SegmentEntry;
use crate::snapshot::SnapshotData;
use crate::space::{Ballast, Space};
use crate::state::StateMachine;
use crate::tables::StateHash;
use crate::types::{Member, Proposal, Raft, StoredMembership, TypeConfig, Vote};
use crate::waits::{Waiter, Waits};
use crate::wal::GroupLog;
use crate::watched::WatchReceiverOf;

/// Maximum number of applied log entries whose events may wait for the subscriber. When the queue is full, applying
/// further entries pauses.
const EVENT_QUEUE_CAPACITY: usize = 1024;

/// A committed and applied proposal.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    /// The log index of the proposal's entry.
    pub index: u64,
    /// The state machine's reply to the proposal.
    pub reply: log::Reply,
}

/// The reason why a proposal or a read barrier failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead the group, or is no longer sure that it does. Nothing was appended.
    #[error("this node does not lead the group; the leader is {leader:?}")]
    NotLeader {
        /// The current leader, if this node knows it for certain.
        leader: Option<NodeId>,
    },
    /// The answer was lost. The proposal may or may not be committed.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The group has stopped on this node. The proposal may or may not be committed, and the process must
    /// exit.
    #[error("the group has stopped: {0}")]
    Fault(String),
}

/// The error when waiting for a log index to be applied has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("index {wanted} was not applied in time: this node has only reached {applied}")]
pub struct NotApplied {
    /// The index that was waited for.
    pub wanted: u64,
    /// The last applied index.
    pub applied: u64,
}

/// The role of a node in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node leads the group and appends to its log.
    Leader,
    /// The node replicates the leader's log and votes in elections.
    Follower,
    /// The node is standing for election.
    Candidate,
    /// The node replicates the leader's log but does not vote.
    Learner,
    /// The group's Raft instance has stopped on this node.
    Stopped,
}

/// The status of a group on this node. An index is 0 if there is no such entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The id of the group.
    pub group: GroupId,
    /// The role of this node.
    pub role: Role,
    /// The current Raft term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Index of the last entry in this node's log.
    pub last_index: u64,
    /// Index of the last entry that is known to be committed.
    pub committed_index: u64,
    /// Index of the last entry that this node has applied.
    pub applied_index: u64,
    /// Index of the last entry that was purged from the log.
    pub purged_index: u64,
    /// Index of the last entry in the newest snapshot.
    pub snapshot_index: u64,
    /// Index of the last entry whose changes a checkpoint has written to the tables on disk.
    pub checkpoint_index: u64,
    /// The node ids of the voters, in ascending order.
    pub voters: Vec<NodeId>,
    /// For each other member, the index up to which its log is known to match the leader's. The map is empty unless
    /// this node is the leader.
    pub matched: BTreeMap<NodeId, u64>,
    /// A log index and the hash of the state machine's rows at that index, used to compare replicas. The index is the
    /// newest applied multiple of 256.
    pub state_hash: (u64, [u8; 32]),
}

/// The handle of a group; cheap to clone.
pub struct Group<E: Env>(pub(crate) Arc<GroupInner<E>>);

pub(crate) struct GroupInner<E: Env> {
    pub id: GroupId,
    pub node: NodeId,
    pub raft: Raft<E, StateMachine<E>>,
    pub replica: Arc<Replica<E>>,
    pub synced: LogSynced,
    pub log: GroupLog<E>,
    /// Ensures that only one group builds a snapshot at a time.
    pub snapshot_build_lock: Arc<Semaphore>,
    pub space: Arc<Space<E>>,
    pub ballast: Arc<Ballast<E>>,
    pub waits: Waits,
    pub followers: Arc<Followers<E>>,
    pub peers: Arc<GroupPeers<E>>,
    /// Serial number of the newest wipe (removal of deleted data from the files) that this node has completed.
    pub last_completed_wipe: AtomicU64,
}

impl<E: Env> Clone for Group<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<E: Env> Group<E> {
    /// Returns the id of the group.
    pub fn id(&self) -> GroupId {
        self.0.id
    }

    /// Forms the group with these voters. Does nothing if the group exists already.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Member>) -> Result<(), StoreError> {
        match self.0.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(StoreError::Raft { group: self.id(), why: format!("initialize: {error}") }),
        }
    }

    /// Returns whether this node knows a membership of the group, which means that the group has been formed.
    pub fn is_initialized(&self) -> bool {
        self.members().next().is_some()
    }

    /// Returns the node id and data directory id of each member, from the newest membership that this node knows.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, DirectoryId)> {
        let membership = self.0.raft.server_metrics().borrow_watched().membership_config.clone();
        let members: Vec<_> = membership.nodes().map(|(id, member)| (*id, member.directory)).collect();
        members.into_iter()
    }

    /// Returns the voters in the newest membership that this node knows, in ascending order.
    pub fn voters(&self) -> Vec<NodeId> {
        let membership = self.0.raft.server_metrics().borrow_watched().membership_config.clone();
        membership.voter_ids().collect()
    }

    /// Number of voters in the newest membership that this node knows.
    pub fn voter_count(&self) -> usize {
        let membership = self.0.raft.server_metrics().borrow_watched().membership_config.clone();
        membership.voter_ids().count()
    }

    /// Returns the term and the leader of the last entry that this node has applied.
    pub fn applied_leadership(&self) -> Option<(u64, NodeId)> {
        let leader = self.0.replica.applied_meta().last_log_id?.leader_id;
        Some((leader.term, leader.node_id))
    }

    /// Proposes an encoded [`log::Proposal`]. Returns once it is committed and applied here.
    pub async fn propose(&self, proposal: Bytes) -> Result<Committed, ProposeError> {
        match self.0.raft.client_write(Proposal(proposal)).await {
            Ok(written) => Ok(Committed { index: written.log_id.index, reply: written.data.0 }),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(not_leader_error(&forward)),
            Err(RaftError::APIError(lost)) => Err(ProposeError::Unknown(lost.to_string())),
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Fault(fatal.to_string())),
        }
    }

    /// Returns the index that a linearizable read must wait for. Before this returns, a majority of the voters has
    /// confirmed that this node is the leader, in answer to requests sent after the call began.
    pub async fn read_index(&self) -> Result<u64, ProposeError> {
        self.read_index_for(None).await
    }

    /// Returns this node's current Raft vote, which a follower passes to the leader's
    /// [`read_index_for`](Self::read_index_for).
    pub async fn current_vote(&self) -> Option<peer::Vote> {
        self.0.raft.with_raft_state(|state| encode_vote(state.vote_ref())).await.ok()
    }

    /// Returns the log index that a follower must apply before it serves a linearizable read, like
    /// [`read_index`](Self::read_index). `reader` is the follower's id and a Raft vote that it held after the read
    /// began. If that vote is for this leader, the follower counts towards the majority, so a group of three needs no
    /// further round trip.
    pub async fn read_index_for(&self, reader: Option<(NodeId, peer::Vote)>) -> Result<u64, ProposeError> {
        if mutants::is("reads-by-openraft") {
            return self.read_index_by_openraft().await;
        }
        let node = self.0.node;
        let leading = self.0.raft.with_raft_state(move |state| LeaderState::from_raft_state::<E>(node, state)).await;
        let leading = leading.map_err(|fatal| ProposeError::Fault(fatal.to_string()))?;
        let not_leader_error = |leader| ProposeError::NotLeader { leader };
        let LeaderState { vote, membership, read_index } = leading.map_err(not_leader_error)?;
        if !mutants::is("reads-unconfirmed") {
            let follower = reader.filter(|(_, held)| decode_vote(held) == vote).map(|(node, _)| node);
            self.0.followers.confirm_leadership(vote, &membership, follower).await.map_err(not_leader_error)?;
        }
        Ok(read_index)
    }

    /// Asks openraft for the index that a linearizable read must wait for. Only a bug that is planted for tests uses
    /// this, because openraft may confirm a deposed leader: an earlier answer can stand in for a late heartbeat answer
    /// (`network/heartbeats.rs`).
    async fn read_index_by_openraft(&self) -> Result<u64, ProposeError> {
        match self.0.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => Ok(read.log_id().index),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(not_leader_error(&forward))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ProposeError::NotLeader { leader: None })
            }
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Fault(fatal.to_string())),
        }
    }

    /// Registers that a reader on this node is waiting for new commits, until the returned guard is dropped. While a
    /// reader waits, the leader notifies this node of each commit without delay.
    pub fn await_commits(&self) -> Waiter {
        self.0.waits.enter()
    }

    /// Waits until this node has applied `index`. Fails if that takes longer than `patience`.
    pub async fn wait_applied(&self, index: u64, patience: Duration) -> Result<(), NotApplied> {
        let mut applied = self.0.replica.applied();
        let now = *applied.borrow_watched();
        if now >= index {
            return Ok(());
        }
        let _waiter = self.await_commits();
        let reached = timeout::<E, _>(patience, applied.wait_until_ge(&index)).await;
        let not_applied = || NotApplied { wanted: index, applied: self.applied_index() };
        reached.and_then(Result::ok).map(drop).ok_or_else(not_applied)
    }

    /// The last applied index.
    pub fn applied_index(&self) -> u64 {
        *self.0.replica.applied().borrow_watched()
    }

    /// Calls `read` with this node's state machine. Keep `read` short, since it blocks `apply`.
    pub fn view<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        self.0.replica.view(read)
    }

    /// Subscribes to the events of all entries that are applied from now on. There is only one subscriber, so a later
    /// call replaces the earlier one. `apply` waits while the subscriber lags behind.
    pub fn subscribe_events(&self) -> mpsc::Receiver<Arc<AppliedEntry>> {
        self.0.replica.subscribe(EVENT_QUEUE_CAPACITY)
    }

    /// Returns the serial number of the newest wipe that this node has completed. A wipe removes the bytes of deleted
    /// data from all of the node's files.
    pub fn wiped(&self) -> u64 {
        self.0.last_completed_wipe.load(Ordering::Relaxed)
    }

    /// Returns the length and hash of a completed segment file. The leader records them in the log with the
    /// `SegmentSealed` command.
    pub fn sealed_segment(&self, segment: u64) -> Option<SegmentEntry> {
        self.0.replica.segments.sealed(segment)
    }

    /// The state of the group on this node.
    pub fn status(&self) -> GroupStatus {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let (hashed, hash) = self.0.replica.hash_at_interval();
        let index = |id: Option<crate::types::LogId>| id.map_or(0, |id| id.index);
        let replication = metrics.replication.iter().flatten();
        GroupStatus {
            group: self.id(),
            role: role_from_server_state(metrics.state),
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_index: index(self.0.log.state().last),
            committed_index: index(metrics.cluster_committed.max(metrics.local_committed)),
            applied_index: self.applied_index(),
            purged_index: index(metrics.purged),
            snapshot_index: index(metrics.snapshot),
            checkpoint_index: self.0.replica.checkpoint_index(),
            voters: metrics.membership_config.voter_ids().collect(),
            matched: replication.map(|(id, matched)| (*id, index(*matched))).collect(),
            state_hash: (hashed, hash.0),
        }
    }

    /// The leader, if this node knows one.
    pub fn leader(&self) -> Option<NodeId> {
        self.0.raft.server_metrics().borrow_watched().current_leader
    }

    /// Returns whether this node believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.leader() == Some(self.0.node)
    }

    /// Returns a watcher for changes of the group's leader, term and membership.
    pub fn watch(&self) -> StatusWatch<E> {
        StatusWatch(self.0.raft.server_metrics())
    }

    /// Returns the last applied log index, and the hash of all the state machine's rows at that index.
    pub fn state_hash_now(&self) -> (u64, StateHash) {
        self.0.replica.hash_now()
    }

    /// Returns the monitor of the node's free disk space.
    pub fn space(&self) -> &Space<E> {
        &self.0.space
    }

    /// Returns how long the current write to the write-ahead log has been running, or zero if there is none.
    pub fn disk_waits(&self) -> Duration {
        self.0.log.disk_waits()
    }

    /// Builds a snapshot of the applied state, and purges the log up to the older of the two retained snapshots.
    /// Returns the index of the new snapshot's last entry.
    pub async fn snapshot(&self) -> Result<u64, StoreError> {
        Ok(self.build_snapshot().await?.index().unwrap_or(0))
    }

    pub(crate) async fn build_snapshot(&self) -> Result<SnapshotData, StoreError> {
        // Other groups must not wait for this group's rewrites.
        self.0.replica.wait_for_rewrites().await?;
        let turn = self.turn_to_build().await?;
        let current = self.0.replica.checkpoint(&self.0.synced).await?;
        self.build_snapshot_of(current, &turn).await
    }

    /// Waits until no group of the store builds a snapshot, and keeps the others from beginning one.
    pub(crate) async fn turn_to_build(&self) -> Result<SemaphorePermit<'_>, StoreError> {
        let turn = self.0.snapshot_build_lock.acquire().await;
        turn.map_err(|_| StoreError::Raft { group: self.id(), why: "the store is shut down".into() })
    }

    /// Builds a snapshot of the checkpoint in the tree, and purges the log that no snapshot needs any longer.
    pub(crate) async fn build_snapshot_of(
        &self,
        current: MutexGuard<'_, Current<E>>,
        _turn: &SemaphorePermit<'_>,
    ) -> Result<SnapshotData, StoreError> {
        let stopped = |why: String| StoreError::Raft { group: self.id(), why };
        let had_older = self.0.replica.snapshots.purge_bound().is_some();
        let built = self.0.replica.build_snapshot_of(current).await?;
        self.0.raft.trigger().snapshot().await.map_err(|e| stopped(e.to_string()))?;
        if let Some(bound) = self.0.replica.snapshots.purge_bound() {
            self.0.raft.trigger().purge_log(bound).await.map_err(|e| stopped(e.to_string()))?;
        } else if had_older {
            // The older snapshot was deleted for its dropped segments. A follower that lags must get the newest one
            // instead of those messages, for which it may have no space.
            Box::pin(self.purge_through_newest_snapshot()).await?;
        }
        Ok(built)
    }

    /// Deletes the older of the two retained snapshots, and purges the log through the newer one. Keeps the log if the
    /// newer one is damaged, or while an older one is being sent.
    pub(crate) async fn purge_through_newest_snapshot(&self) -> Result<(), StoreError> {
        let snapshots = &self.0.replica.snapshots;
        let Some(index) = snapshots.current().and_then(|newest| newest.index()) else { return Ok(()) };
        if !snapshots.delete_snapshot_before(index).await? || snapshots.needs_log_entry(index) {
            return Ok(());
        }
        let purged = self.0.raft.trigger().purge_log(index).await;
        purged.map_err(|error| StoreError::Raft { group: self.id(), why: error.to_string() })
    }
}

/// Watches a group for changes of its leader, term and membership.
pub struct StatusWatch<E: Env>(WatchReceiverOf<E, openraft::metrics::RaftServerMetrics<TypeConfig<E>>>);

impl<E: Env> StatusWatch<E> {
    /// Waits for a change. Returns false if the group was stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.0.borrow_watched().current_leader
    }
}

/// This node's state as the leader of a group. It is read directly from Raft, because Raft's metrics can lag behind
/// what other nodes have already seen.
struct LeaderState {
    vote: Vote,
    membership: Arc<StoredMembership>,
    /// An index at or above every entry committed so far.
    read_index: u64,
}

impl LeaderState {
    /// Extracts the leader's state from Raft's state. If `node` is not the leader, the error is the known leader, if
    /// any.
    fn from_raft_state<E: Env>(node: NodeId, state: &RaftState<TypeConfig<E>>) -> Result<Self, Option<NodeId>> {
        let vote = *state.vote_ref();
        let leader = vote.leader_id.node_id;
        if state.server_state != ServerState::Leader {
            return Err(Some(leader).filter(|leader| vote.committed && *leader != node));
        }
        // Until one of its own entries is committed, a leader does not know which older ones are.
        let committed = state.local_committed().filter(|committed| committed.leader_id == vote.leader_id);
        let read_index = committed.or(state.log_ids.last()).map_or(0, |id| id.index);
        Ok(Self { vote, membership: state.membership_state.effective().clone(), read_index })
    }
}

fn not_leader_error<E: Env>(forward: &ForwardToLeader<TypeConfig<E>>) -> ProposeError {
    ProposeError::NotLeader { leader: known_leader_of(forward) }
}

/// Returns the leader that openraft's `ForwardToLeader` error names, or `None` if the leadership is in doubt.
pub(crate) fn known_leader_of<E: Env>(forward: &ForwardToLeader<TypeConfig<E>>) -> Option<NodeId> {
    match forward.reason {
        ForwardReason::NotLeader => forward.leader_id,
        // Either this node leads but is not sure of it, or another one is about to.
        ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => None,
    }
}

fn role_from_server_state(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}
