//! Commits commands: on this node when it leads the group, otherwise forwarded once to the leader.
//!
//! An attempt that was certainly not appended is retried until [`PROPOSE_PATIENCE`] is over; then the caller gets the
//! reason. One that may have been appended is `OutcomeUnknown`, and is never retried here. The patience grows
//! with the round trip, and starts again whenever entries move.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::{CommandBatch, Proposal, PublishBatch, proposal::Command, reply::Reply};
use unibus_proto::peer::{NodeError, Propose, Proposed, node_request::Request, node_response::Response};
use unibus_raft_store::distance::extra_depth;
use unibus_raft_store::env::{Env, Instant, InstantOf, Lane, now, sleep};
use unibus_raft_store::{Committed, ProposeError};

use super::deadline::Deadline;
use super::space::FULL_HINT;
use super::{Shards, clock};
use crate::cluster::peer::link::LinkError;
use crate::cluster::peer::{CUT_SILENCE, describe_cut};
use crate::failure::Failure;

/// Pause between two attempts: an election takes about 300 ms.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Timeout of steps whose real limit is a [`Deadline`].
pub(super) const UNLIMITED: Duration = Duration::from_secs(24 * 3_600);
/// Largest command that is forwarded on the link for small requests.
const SMALL_BYTES: usize = 16 << 10;
/// Number of missing entries above which a replica is catching up, and callers are better off at another node.
const BEHIND_MAX: u64 = 64;
/// Extra time for a leader that hands over: it answers its earlier proposals as soon as its successor has committed
/// them.
const MOVED_GRACE: Duration = Duration::from_millis(100);
/// Time in which a leader whose disk is full hands over, if another node can lead: an election, and the time to learn
/// of it.
const FULL_PATIENCE: Duration = Duration::from_millis(700);
/// Retry delay suggested to clients while a group has no leader.
const NO_LEADER_HINT: Duration = Duration::from_millis(300);

/// A proposal without its time stamp, which each attempt of a leader takes anew.
enum Unstamped {
    Encoded(Bytes),
    /// Encoded directly behind the stamp, which saves a copy of a large command.
    Command(Box<Command>),
}

impl Unstamped {
    /// Encodes the proposal: with a stamp for the log, or without one for the leader.
    fn encode(&self, at_ms: Option<u64>) -> Bytes {
        match self {
            Self::Encoded(bytes) => at_ms.map_or_else(|| bytes.clone(), |at_ms| clock::stamped(at_ms, &bytes[..])),
            Self::Command(command) => {
                let stamp = Proposal { at_ms: at_ms.unwrap_or_default(), command: None };
                let mut bytes = Vec::with_capacity(stamp.encoded_len() + command.encoded_len());
                stamp.encode_raw(&mut bytes);
                command.encode(&mut bytes);
                bytes.into()
            }
        }
    }
}

/// The outcome of one attempt.
enum Attempt {
    Done(Box<Committed>),
    /// Certainly not appended; holds the leader, if it is known.
    Again(Option<NodeId>),
    /// Certainly not appended: the leader has no disk space. It may be about to hand over.
    Full(Failure),
    Failed(Failure),
}

impl<E: Env> Shards<E> {
    /// Commits a command and returns its index and reply once the leader has applied it. A rejected command is a
    /// failure.
    pub async fn propose(&self, group: GroupId, command: Command) -> Result<(u64, Reply), Failure> {
        let Committed { index, reply, .. } = self.submit(group, command).await?;
        match reply.reply {
            Some(Reply::Rejected(reject)) => Err(reject.into()),
            Some(reply) => Ok((index, reply)),
            None => Err(Failure::new(ErrorCode::Internal, format!("group {group}: entry {index} has no reply"))),
        }
    }

    /// Like [`propose`](Self::propose), but also waits until this node has applied the command, so that local reads
    /// see it.
    pub async fn propose_and_see(&self, group: GroupId, command: Command) -> Result<(u64, Reply), Failure> {
        let _waiter = self.group(group)?.await_commits();
        let (index, reply) = self.propose(group, command).await?;
        self.wait_applied(group, index, PROPOSE_PATIENCE).await?;
        Ok((index, reply))
    }

    /// Waits until this node has applied `index` of the group. Fails when no entries have moved for `patience` plus
    /// the allowance for distance.
    pub async fn wait_applied(&self, group: GroupId, index: u64, patience: Duration) -> Result<(), Failure> {
        self.wait_applied_until(group, index, Deadline::after(patience + self.peers().allowance())).await
    }

    pub(super) async fn wait_applied_until(
        &self,
        group: GroupId,
        index: u64,
        mut deadline: Deadline<E>,
    ) -> Result<(), Failure> {
        let replica = self.group(group)?;
        let began = now::<E>();
        let progress = || {
            let is_near = index <= replica.applied_index() + BEHIND_MAX + extra_depth(self.peers().round_trip()) as u64;
            // Further entries do not help a replica that has this one committed and fails to apply it.
            let status = replica.status();
            let is_on_its_way = status.last_index.min(status.committed_index) < index;
            self.moved_at(group).filter(|_| is_near && is_on_its_way)
        };
        deadline.run(replica.wait_applied(index, UNLIMITED), progress).await.and_then(Result::ok).ok_or_else(|| {
            let applied = replica.status().applied_index;
            Failure::new(
                ErrorCode::OutcomeUnknown,
                format!(
                    "group {group}: node {} is behind the group's leader: it has applied the log up to entry \
                     {applied}, and did not reach entry {index}, which this request needs, within {:.1} s; try \
                     again, or use another node",
                    self.node(),
                    began.elapsed().as_secs_f64()
                ),
            )
        })
    }

    /// Commits a batch of publishes. All batches take the same link to the leader, which keeps them in order.
    pub(super) async fn propose_publishes(&self, group: GroupId, batch: PublishBatch) -> Result<Committed, Failure> {
        let proposal = Unstamped::Command(Box::new(Command::PublishBatch(batch)));
        self.commit(group, proposal, Lane::Log, Deadline::after(self.silence_max())).await
    }

    /// Commits an entry that changes nothing. It has an entry of its own, as it would be refused among other
    /// commands.
    pub async fn propose_nothing(&self, group: GroupId) -> Result<u64, Failure> {
        let nothing = Proposal { at_ms: 0, command: Some(Command::CommandBatch(CommandBatch::default())) };
        let deadline = now::<E>() + self.silence_max();
        self.propose_until(group, nothing.encode_to_vec().into(), deadline).await.map(|committed| committed.index)
    }

    /// Commits encoded commands that have no time stamp yet. Fails at `deadline`, unless entries are moving.
    pub async fn propose_until(
        &self,
        group: GroupId,
        proposal: Bytes,
        deadline: InstantOf<E>,
    ) -> Result<Committed, Failure> {
        let lane = if proposal.len() <= SMALL_BYTES { Lane::Control } else { Lane::Log };
        let mut deadline = Deadline::new(deadline, self.silence_max());
        if deadline.remaining().is_zero() {
            // The commands may have waited behind slow entries.
            deadline.postpone(self.moved_at(group));
        }
        self.commit(group, Unstamped::Encoded(proposal), lane, deadline).await
    }

    async fn commit(
        &self,
        group: GroupId,
        mut proposal: Unstamped,
        lane: Lane,
        mut deadline: Deadline<E>,
    ) -> Result<Committed, Failure> {
        let (mut hint, mut full_since) = (None, None);
        // The latest reason for missing disk space. It is reported with or without a leader.
        let mut full = None;
        loop {
            let left = deadline.remaining();
            if left.is_zero() {
                return Err(full.unwrap_or_else(|| self.no_leader(group)));
            }
            let attempt = match hint.take().or(self.group(group)?.leader()) {
                None => Attempt::Again(None),
                Some(leader) if leader == self.node() => self.attempt_here(group, &proposal, &mut deadline).await,
                Some(leader) => {
                    let encoded = proposal.encode(None);
                    proposal = Unstamped::Encoded(encoded.clone());
                    self.forward(leader, group, &encoded, lane, &mut deadline).await
                }
            };
            match attempt {
                Attempt::Done(committed) => return Ok(*committed),
                Attempt::Failed(failure) => return Err(failure),
                Attempt::Again(leader) => hint = leader,
                Attempt::Full(failure)
                    if full_since.get_or_insert_with(now::<E>).elapsed()
                        >= FULL_PATIENCE + self.peers().allowance() =>
                {
                    return Err(failure);
                }
                Attempt::Full(failure) => full = Some(failure),
            }
            sleep::<E>(RETRY_PAUSE.min(left)).await;
        }
    }

    async fn attempt_here(&self, group: GroupId, proposal: &Unstamped, deadline: &mut Deadline<E>) -> Attempt {
        let stamped = match self.stamp(group) {
            Ok(at_ms) => proposal.encode(Some(at_ms)),
            // The leader has just started, and is about to learn the agreed time.
            Err(_) => return Attempt::Again(None),
        };
        let Ok(replica) = self.group(group) else { return Attempt::Again(None) };
        if let Err(failure) = self.check_space(replica, &stamped) {
            return Attempt::Full(failure);
        }
        let proposed = now::<E>();
        let progress = || self.moved_at(group).filter(|_| replica.is_leader());
        match deadline.run(replica.propose(stamped), progress).await {
            Some(Ok(committed)) => {
                self.inner.counters.commits.observe(proposed.elapsed());
                Attempt::Done(Box::new(committed))
            }
            Some(Err(ProposeError::NotLeader { leader })) => Attempt::Again(leader),
            Some(Err(ProposeError::Unknown(why))) => Attempt::Failed(self.unknown(group, &why)),
            Some(Err(ProposeError::Fault(why))) => {
                Attempt::Failed(Failure::new(ErrorCode::Internal, format!("propose to group {group}: {why}")))
            }
            None => Attempt::Failed(self.unknown(group, "not committed in time")),
        }
    }

    async fn forward(
        &self,
        leader: NodeId,
        group: GroupId,
        proposal: &Bytes,
        lane: Lane,
        deadline: &mut Deadline<E>,
    ) -> Attempt {
        let request = Request::Propose(Propose { group: group.0, proposal: proposal.clone() });
        self.inner.counters.forwarded();
        // A leader that can be reached answers by itself once its entries stop moving.
        let asked = self.ask_leader_on(lane, group, leader, request, UNLIMITED);
        let answer = deadline.run(asked, || self.peers().answered_at(leader)).await;
        match answer.unwrap_or_else(|| Err(LinkError::Lost(format!("node {leader} has stopped answering")))) {
            Ok(Response::Proposed(Proposed { index, reply: Some(reply) })) => {
                Attempt::Done(Box::new(Committed { index, reply }))
            }
            Ok(Response::Error(error)) => self.refused(leader, group, error),
            Ok(_) => {
                Attempt::Failed(self.unknown(group, &format!("node {leader} sent a response of an unexpected type")))
            }
            Err(LinkError::NotSent(why)) => {
                tracing::debug!(%group, %leader, why, "proposal not forwarded");
                Attempt::Again(None)
            }
            Err(LinkError::Lost(why)) => Attempt::Failed(self.unknown(group, &why)),
        }
    }

    /// Sends a request to the leader of a group, and gives up when this node no longer takes it for the leader.
    pub(crate) async fn ask_leader(
        &self,
        group: GroupId,
        leader: NodeId,
        request: Request,
        patience: Duration,
    ) -> Result<Response, LinkError> {
        self.ask_leader_on(Lane::Control, group, leader, request, patience).await
    }

    async fn ask_leader_on(
        &self,
        lane: Lane,
        group: GroupId,
        leader: NodeId,
        request: Request,
        patience: Duration,
    ) -> Result<Response, LinkError> {
        let no_link = || LinkError::NotSent(format!("node {leader} is not a peer"));
        let link = if lane == Lane::Control { self.peers().link(leader) } else { self.peers().data_link(leader) };
        let link = link.ok_or_else(no_link)?;
        tokio::select! {
            biased;
            answered = link.request::<E>(request, patience) => answered,
            () = async {
                self.leadership_moves(group, leader).await;
                sleep::<E>(MOVED_GRACE + self.peers().allowance()).await;
            } => {
                Err(LinkError::Lost(format!("node {leader} lost the leadership before it answered")))
            }
        }
    }

    /// Resolves when this node no longer takes `leader` for the group's leader. A dead leader does not answer, and
    /// its successor is elected long before the patience is over.
    async fn leadership_moves(&self, group: GroupId, leader: NodeId) {
        let Ok(replica) = self.group(group) else { return };
        let mut watch = replica.watch();
        // A hint may be ahead of this node's knowledge: only a change away from a known leader counts.
        let mut known = watch.leader() == Some(leader);
        loop {
            if !watch.changed().await {
                return std::future::pending().await;
            }
            match watch.leader() == Some(leader) {
                true => known = true,
                false if known => return,
                false => {}
            }
        }
    }

    fn refused(&self, leader: NodeId, group: GroupId, error: NodeError) -> Attempt {
        match error.code.parse() {
            Ok(ErrorCode::NotLeader) => Attempt::Again((error.leader != 0).then_some(NodeId(error.leader))),
            Ok(ErrorCode::DiskFull) => Attempt::Full(Failure::new(ErrorCode::DiskFull, error.message).after(FULL_HINT)),
            Ok(code) => Attempt::Failed(Failure::new(code, format!("node {leader}: {}", error.message))),
            Err(()) => Attempt::Failed(self.unknown(group, &format!("node {leader}: {}", error.message))),
        }
    }

    /// Carries out a proposal that a peer forwarded; never forwards it again.
    pub(crate) async fn serve_propose(&self, Propose { group, proposal }: Propose) -> Response {
        let proposal = Unstamped::Encoded(proposal);
        match self.attempt_here(GroupId(group), &proposal, &mut Deadline::after(self.silence_max())).await {
            Attempt::Done(committed) => {
                let Committed { index, reply } = *committed;
                Response::Proposed(Proposed { index, reply: Some(reply) })
            }
            Attempt::Again(leader) => not_leader(leader, self.node()),
            Attempt::Full(failure) | Attempt::Failed(failure) => node_error(&failure),
        }
    }

    /// The failure for a group without a leader, with the cause as this node sees it.
    pub fn no_leader(&self, group: GroupId) -> Failure {
        let cause = self.quorum_cause(group);
        Failure::new(
            ErrorCode::NoLeader,
            format!(
                "group {group}: no leader within {PROPOSE_PATIENCE:?}: {cause}; nothing was written to this \
                     group's log, so it is safe to retry"
            ),
        )
        .after(NO_LEADER_HINT)
    }

    fn unknown(&self, group: GroupId, why: &str) -> Failure {
        let cause = self.quorum_cause(group);
        Failure::new(ErrorCode::OutcomeUnknown, format!("propose to group {group}: {why} ({cause})"))
    }

    /// The remedy for nodes that this one does not hear. A node that another one hears is running.
    fn remedy_for_silent(&self, silent: &[NodeId]) -> String {
        let nodes = self.meta().view(|machine| machine.nodes());
        let end =
            |id: NodeId| nodes.iter().find(|node| node.node_id == id.0).map(|node| (&*node.name, &*node.peer_address));
        let links: Vec<_> = self.peers().reports(|status| status.links.clone()).into_values().flatten().collect();
        let own_links = self.peers().links();
        let is_running = |node: &&NodeId| {
            own_links.iter().any(|link| link.node_id == node.0 && link.silent_seconds >= CUT_SILENCE.as_secs())
                && links.iter().any(|link| link.node_id == node.0 && link.silent_seconds == 0)
        };
        let running = silent.iter().find(is_running);
        if let Some((own, other)) = end(self.node()).zip(running.copied().and_then(end)) {
            return describe_cut(own, other);
        }
        let ids: Vec<String> = silent.iter().map(NodeId::to_string).collect();
        format!("start node {}, or check that the firewalls pass UDP between the nodes' peer ports", ids.join(", "))
    }

    pub(crate) fn quorum_cause(&self, group: GroupId) -> String {
        let Ok(replica) = self.group(group) else { return "unknown group".into() };
        let voters = replica.status().voters;
        let (all, needed) = (voters.len(), voters.len() / 2 + 1);
        let up = voters.iter().filter(|&&voter| voter == self.node() || self.peers().is_reachable(voter)).count();
        let lost: Vec<NodeId> = voters
            .iter()
            .filter(|&&voter| voter != self.node() && !self.peers().is_reachable(voter))
            .copied()
            .collect();
        match (all, lost.is_empty()) {
            (0, _) => "this node does not know the group's voters yet".into(),
            (_, true) if self.full_voters(group).is_some() => {
                format!("disks are full: {}", self.full_voters(group).unwrap_or_default())
            }
            (_, true) => {
                format!(
                    "all {all} voters are reachable from node {}, and an election is under way to choose a new \
                         leader",
                    self.node()
                )
            }
            (_, false) if up >= needed => format!(
                "{up} of {all} voters are reachable from node {}, which is enough to elect a leader; {}",
                self.node(),
                self.remedy_for_silent(&lost)
            ),
            (_, false) => format!(
                "{up} of {all} voters are reachable from node {}, {needed} are needed to elect a leader; {}",
                self.node(),
                self.remedy_for_silent(&lost)
            ),
        }
    }
}

/// The answer of a node that does not lead the group.
pub(crate) fn not_leader(leader: Option<NodeId>, node: NodeId) -> Response {
    Response::Error(NodeError {
        code: ErrorCode::NotLeader.as_str().into(),
        message: format!("node {node} does not lead the group"),
        leader: leader.map_or(0, |leader| leader.0),
    })
}

/// Converts a failure to the form that nodes send each other.
pub(crate) fn node_error(failure: &Failure) -> Response {
    Response::Error(NodeError { code: failure.code.as_str().into(), message: failure.message.clone(), leader: 0 })
}

#[cfg(test)]
mod tests {
    use unibus_proto::log::PublishGroup;

    use super::*;

    #[test]
    fn both_forms_of_a_proposal_are_encoded_as_prost_would() {
        let groups = vec![PublishGroup { first_number: 7, ..PublishGroup::default() }];
        let command = Command::PublishBatch(PublishBatch { groups });
        let expected = |at_ms| Proposal { at_ms, command: Some(command.clone()) }.encode_to_vec();
        for proposal in [Unstamped::Encoded(expected(0).into()), Unstamped::Command(Box::new(command.clone()))] {
            assert_eq!(proposal.encode(None), expected(0));
            assert_eq!(proposal.encode(Some(1_700_000_000_000)), expected(1_700_000_000_000));
        }
    }
}
