//! Commits commands: on this node when it leads the group, otherwise forwarded once to the leader.
//!
//! An attempt that was certainly not appended is retried until the timeout [`PROPOSE_PATIENCE`]; then the caller gets
//! the reason. An attempt that may have been appended fails with `OutcomeUnknown`, and is never retried here. The
//! timeout grows with the round trip, and restarts whenever replication makes progress.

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
use super::space::DISK_FULL_RETRY_DELAY;
use super::{Shards, clock};
use crate::cluster::peer::link::LinkError;
use crate::cluster::peer::{BROKEN_LINK_SILENCE, describe_broken_link, describe_older_copies};
use crate::failure::Failure;

/// Pause between two attempts to commit a proposal. It is short compared to an election, which takes about 300 ms.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A practically infinite timeout, for steps that a [`Deadline`] limits instead.
pub(super) const NO_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// Maximum size of a proposal that is forwarded to the leader on the link for small requests.
const CONTROL_LINK_BYTES_MAX: usize = 16 << 10;
/// A replica that lacks more than this many entries counts as catching up. Its progress then no longer extends a
/// caller's timeout, because the caller is better off at another node.
const CAUGHT_UP_LAG_ENTRIES_MAX: u64 = 64;
/// Extra time to wait for the answer to a proposal that was forwarded to a leader which has since lost its leadership.
/// That node can still answer once the new leader has committed the proposal.
const OLD_LEADER_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// A proposal that the leader refuses for lack of disk space is retried for this long, because a leader that cannot
/// write its log hands over. The time covers an election and learning its result.
const DISK_FULL_RETRY_TIMEOUT: Duration = Duration::from_millis(700);
/// Retry delay suggested to clients while a group has no leader.
const NO_LEADER_RETRY_DELAY: Duration = Duration::from_millis(300);

/// A proposal without its timestamp, which the leader adds anew for each attempt.
enum UnstampedProposal {
    Encoded(Bytes),
    /// A command that is not encoded yet. Encoding it directly behind the timestamp saves a copy of a large command.
    Command(Box<Command>),
}

impl UnstampedProposal {
    /// Encodes the proposal: with the timestamp `at_ms` for the log, or without one for forwarding to the leader.
    fn encode(&self, at_ms: Option<u64>) -> Bytes {
        match self {
            Self::Encoded(bytes) => at_ms.map_or_else(|| bytes.clone(), |at_ms| clock::stamped(at_ms, &bytes[..])),
            Self::Command(command) => {
                let stamp = Proposal { at_ms: at_ms.unwrap_or_default(), command: None, ..Proposal::default() };
                let mut bytes = Vec::with_capacity(stamp.encoded_len() + command.encoded_len());
                stamp.encode_raw(&mut bytes);
                command.encode(&mut bytes);
                bytes.into()
            }
        }
    }
}

/// The outcome of one attempt to commit a proposal.
enum AttemptOutcome {
    Done(Box<Committed>),
    /// The proposal was certainly not appended, and can be retried. Holds the leader to try next, if it is known.
    Retry(Option<NodeId>),
    /// The proposal was certainly not appended, because disk space is lacking. The leader may be about to hand over.
    DiskFull(Failure),
    Failed(Failure),
}

impl<E: Env> Shards<E> {
    /// Commits a command and returns its index and reply once the leader has applied it. A rejected command is a
    /// failure.
    pub async fn propose(&self, group: GroupId, command: Command) -> Result<(u64, Reply), Failure> {
        let Committed { index, reply, .. } = self.commit_command(group, command).await?;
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

    /// Waits until this node has applied `index` of the group. Fails once replication has made no progress for
    /// `patience` plus the allowance for network latency.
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
            let is_near = index
                <= replica.applied_index() + CAUGHT_UP_LAG_ENTRIES_MAX + extra_depth(self.peers().round_trip()) as u64;
            // Further entries do not help a replica that has this one committed and fails to apply it.
            let status = replica.status();
            let is_on_its_way = status.last_index.min(status.committed_index) < index;
            self.last_replication_progress(group).filter(|_| is_near && is_on_its_way)
        };
        deadline.run(replica.wait_applied(index, NO_TIMEOUT), progress).await.and_then(Result::ok).ok_or_else(|| {
            let applied = replica.status().applied_index;
            Failure::new(
                ErrorCode::OutcomeUnknown,
                format!(
                    "group {group}: {} is behind the group's leader: it has applied the log up to entry \
                     {applied}, and did not reach entry {index}, which this request needs, within {:.1} s; try \
                     again, or use another node",
                    self.name_of(self.node()),
                    began.elapsed().as_secs_f64()
                ),
            )
        })
    }

    /// Commits a batch of publishes. All batches take the same link to the leader, which keeps them in order.
    pub(super) async fn propose_publishes(&self, group: GroupId, batch: PublishBatch) -> Result<Committed, Failure> {
        self.wait_for_base_level(group).await?;
        let proposal = UnstampedProposal::Command(Box::new(Command::PublishBatch(batch)));
        self.commit_with_retries(group, proposal, Lane::Log, Deadline::after(self.silence_max())).await
    }

    /// Commits a no-op and returns its log index. The no-op gets an entry of its own, because in a batch it could be
    /// refused together with other commands.
    pub async fn propose_nothing(&self, group: GroupId) -> Result<u64, Failure> {
        let nothing =
            Proposal { at_ms: 0, command: Some(Command::CommandBatch(CommandBatch::default())), ..Proposal::default() };
        let deadline = now::<E>() + self.silence_max();
        self.propose_until(group, nothing.encode_to_vec().into(), deadline).await.map(|committed| committed.index)
    }

    /// Commits an encoded proposal that has no timestamp yet. Fails at `deadline`, unless replication is making
    /// progress.
    pub async fn propose_until(
        &self,
        group: GroupId,
        proposal: Bytes,
        deadline: InstantOf<E>,
    ) -> Result<Committed, Failure> {
        let lane = if proposal.len() <= CONTROL_LINK_BYTES_MAX { Lane::Control } else { Lane::Log };
        let mut deadline = Deadline::new(deadline, self.silence_max());
        if deadline.remaining().is_zero() {
            // The commands may have waited behind slow entries.
            deadline.postpone(self.last_replication_progress(group));
        }
        self.commit_with_retries(group, UnstampedProposal::Encoded(proposal), lane, deadline).await
    }

    async fn commit_with_retries(
        &self,
        group: GroupId,
        mut proposal: UnstampedProposal,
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
                None => AttemptOutcome::Retry(None),
                Some(leader) if leader == self.node() => self.propose_as_leader(group, &proposal, &mut deadline).await,
                Some(leader) => {
                    let encoded = proposal.encode(None);
                    proposal = UnstampedProposal::Encoded(encoded.clone());
                    self.forward_to_leader(leader, group, &encoded, lane, &mut deadline).await
                }
            };
            match attempt {
                AttemptOutcome::Done(committed) => return Ok(*committed),
                AttemptOutcome::Failed(failure) => return Err(failure),
                AttemptOutcome::Retry(leader) => hint = leader,
                AttemptOutcome::DiskFull(failure)
                    if full_since.get_or_insert_with(now::<E>).elapsed()
                        >= DISK_FULL_RETRY_TIMEOUT + self.peers().allowance() =>
                {
                    return Err(failure);
                }
                AttemptOutcome::DiskFull(failure) => full = Some(failure),
            }
            sleep::<E>(RETRY_PAUSE.min(left)).await;
        }
    }

    async fn propose_as_leader(
        &self,
        group: GroupId,
        proposal: &UnstampedProposal,
        deadline: &mut Deadline<E>,
    ) -> AttemptOutcome {
        self.inner.pause.wait().await;
        let stamped = match self.stamp(group) {
            Ok(at_ms) => self.mark_if_after_outage(group, at_ms, proposal.encode(Some(at_ms))),
            // The leader has just started, and is about to learn the agreed time.
            Err(_) => return AttemptOutcome::Retry(None),
        };
        let Ok(replica) = self.group(group) else { return AttemptOutcome::Retry(None) };
        if let Err(failure) = self.check_disk_space(replica, &stamped) {
            return AttemptOutcome::DiskFull(failure);
        }
        let proposed = now::<E>();
        let progress = || self.last_replication_progress(group).filter(|_| replica.is_leader());
        match deadline.run(replica.propose(stamped), progress).await {
            Some(Ok(committed)) => {
                self.inner.counters.commits.observe(proposed.elapsed());
                AttemptOutcome::Done(Box::new(committed))
            }
            Some(Err(ProposeError::NotLeader { leader })) => AttemptOutcome::Retry(leader),
            Some(Err(ProposeError::Unknown(why))) => AttemptOutcome::Failed(self.outcome_unknown_failure(group, &why)),
            Some(Err(ProposeError::Fault(why))) => {
                AttemptOutcome::Failed(Failure::new(ErrorCode::Internal, format!("propose to group {group}: {why}")))
            }
            None => AttemptOutcome::Failed(self.outcome_unknown_failure(group, "not committed in time")),
        }
    }

    async fn forward_to_leader(
        &self,
        leader: NodeId,
        group: GroupId,
        proposal: &Bytes,
        lane: Lane,
        deadline: &mut Deadline<E>,
    ) -> AttemptOutcome {
        let request = Request::Propose(Propose { group: group.0, proposal: proposal.clone() });
        self.inner.counters.forwarded();
        // A leader that can be reached answers by itself once its entries stop moving.
        let asked = self.ask_leader_on_lane(lane, group, leader, request, NO_TIMEOUT);
        let answer = deadline.run(asked, || self.peers().answered_at(leader)).await;
        let name = || self.name_of(leader);
        match answer.unwrap_or_else(|| Err(LinkError::Lost(format!("{} has stopped answering", name())))) {
            Ok(Response::Proposed(Proposed { index, reply: Some(reply) })) => {
                AttemptOutcome::Done(Box::new(Committed { index, reply }))
            }
            Ok(Response::Error(error)) => self.attempt_outcome_of_refusal(leader, group, error),
            Ok(_) => AttemptOutcome::Failed(
                self.outcome_unknown_failure(group, &format!("{} sent a response of an unexpected type", name())),
            ),
            Err(LinkError::NotSent(why)) => {
                tracing::debug!(%group, %leader, why, "proposal not forwarded");
                AttemptOutcome::Retry(None)
            }
            Err(LinkError::Lost(why)) => AttemptOutcome::Failed(self.outcome_unknown_failure(group, &why)),
        }
    }

    /// Sends a request to `leader`, and waits up to `patience` for the answer. Gives up early when this node learns
    /// that `leader` no longer leads the group.
    pub(crate) async fn ask_leader(
        &self,
        group: GroupId,
        leader: NodeId,
        request: Request,
        patience: Duration,
    ) -> Result<Response, LinkError> {
        self.ask_leader_on_lane(Lane::Control, group, leader, request, patience).await
    }

    async fn ask_leader_on_lane(
        &self,
        lane: Lane,
        group: GroupId,
        leader: NodeId,
        request: Request,
        patience: Duration,
    ) -> Result<Response, LinkError> {
        let no_link = || LinkError::NotSent(format!("{} is not a peer", self.name_of(leader)));
        let link = if lane == Lane::Control { self.peers().link(leader) } else { self.peers().data_link(leader) };
        let link = link.ok_or_else(no_link)?;
        tokio::select! {
            biased;
            answered = link.request::<E>(request, patience) => answered,
            () = async {
                self.wait_for_leader_change(group, leader).await;
                sleep::<E>(OLD_LEADER_GRACE_PERIOD + self.peers().allowance()).await;
            } => {
                Err(LinkError::Lost(format!("{} lost the leadership before it answered", self.name_of(leader))))
            }
        }
    }

    /// Waits until this node learns that `leader` no longer leads the group. A dead leader never answers, and its
    /// successor is elected long before a request would time out.
    async fn wait_for_leader_change(&self, group: GroupId, leader: NodeId) {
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

    fn attempt_outcome_of_refusal(&self, leader: NodeId, group: GroupId, error: NodeError) -> AttemptOutcome {
        match error.code.parse() {
            Ok(ErrorCode::NotLeader) => AttemptOutcome::Retry((error.leader != 0).then_some(NodeId(error.leader))),
            Ok(ErrorCode::DiskFull) => {
                AttemptOutcome::DiskFull(Failure::new(ErrorCode::DiskFull, error.message).after(DISK_FULL_RETRY_DELAY))
            }
            Ok(code) => {
                AttemptOutcome::Failed(Failure::new(code, format!("{}: {}", self.name_of(leader), error.message)))
            }
            Err(()) => AttemptOutcome::Failed(
                self.outcome_unknown_failure(group, &format!("{}: {}", self.name_of(leader), error.message)),
            ),
        }
    }

    /// Carries out a proposal that a peer forwarded; never forwards it again.
    pub(crate) async fn serve_propose(&self, Propose { group, proposal }: Propose) -> Response {
        let proposal = UnstampedProposal::Encoded(proposal);
        match self.propose_as_leader(GroupId(group), &proposal, &mut Deadline::after(self.silence_max())).await {
            AttemptOutcome::Done(committed) => {
                let Committed { index, reply } = *committed;
                Response::Proposed(Proposed { index, reply: Some(reply) })
            }
            AttemptOutcome::Retry(leader) => not_leader(leader),
            AttemptOutcome::DiskFull(failure) | AttemptOutcome::Failed(failure) => to_peer_error_response(&failure),
        }
    }

    /// Builds the failure for a group without a leader, with the cause as this node sees it.
    pub fn no_leader(&self, group: GroupId) -> Failure {
        let cause = self.describe_quorum(group);
        Failure::new(
            ErrorCode::NoLeader,
            format!(
                "group {group}: no leader within {PROPOSE_PATIENCE:?}: {cause}; nothing was written to this \
                     group's log, so it is safe to retry"
            ),
        )
        .after(NO_LEADER_RETRY_DELAY)
    }

    fn outcome_unknown_failure(&self, group: GroupId, why: &str) -> Failure {
        let cause = self.describe_quorum(group);
        Failure::new(ErrorCode::OutcomeUnknown, format!("propose to group {group}: {why} ({cause})"))
    }

    /// Returns advice for the operator about the `silent` nodes, which this node does not hear. If another node hears
    /// one of them, the advice is about the broken link instead of starting the node.
    fn remedy_for_silent_nodes(&self, silent: &[NodeId]) -> String {
        let nodes = self.meta().view(|machine| machine.nodes());
        let end =
            |id: NodeId| nodes.iter().find(|node| node.node_id == id.0).map(|node| (&*node.name, &*node.peer_address));
        let links: Vec<_> = self.peers().reports(|status| status.links.clone()).into_values().flatten().collect();
        let own_links = self.peers().links();
        let is_running = |node: &&NodeId| {
            own_links.iter().any(|link| link.node_id == node.0 && link.silent_seconds >= BROKEN_LINK_SILENCE.as_secs())
                && links.iter().any(|link| link.node_id == node.0 && link.silent_seconds == 0)
        };
        let running = silent.iter().find(is_running);
        if let Some((own, other)) = end(self.node()).zip(running.copied().and_then(end)) {
            return describe_broken_link(own, other);
        }
        let names = self.names().join(silent);
        format!("start {names}, or check that the firewalls pass UDP between the nodes' peer ports")
    }

    pub(crate) fn describe_quorum(&self, group: GroupId) -> String {
        let Ok(replica) = self.group(group) else { return "unknown group".into() };
        let voters = replica.status().voters;
        let (all, needed) = (voters.len(), voters.len() / 2 + 1);
        let up = voters.iter().filter(|&&voter| voter == self.node() || self.peers().is_reachable(voter)).count();
        let lost: Vec<NodeId> = voters
            .iter()
            .filter(|&&voter| voter != self.node() && !self.peers().is_reachable(voter))
            .copied()
            .collect();
        let peers: Vec<_> = voters.iter().filter_map(|&voter| self.peers().status_of(voter)).collect();
        if let Some(cause) = describe_older_copies(&peers, all) {
            return cause;
        }
        let own = self.name_of(self.node());
        match (all, lost.is_empty()) {
            (0, _) => "this node does not know the group's voters yet".into(),
            (_, true) => match self.describe_full_voters(replica) {
                Some(found) => format!("disks are full: {found}"),
                None => format!(
                    "all {all} voters are reachable from {own}, and an election is under way to choose a new leader"
                ),
            },
            (_, false) if up >= needed && !self.reaches_majority_with_space(replica) => format!(
                "{up} of {all} voters are reachable from {own}, but a full voter cannot catch up on what it has \
                 missed; {}; otherwise {}",
                self.describe_full_voters(replica).unwrap_or_default(),
                self.remedy_for_silent_nodes(&lost)
            ),
            (_, false) if up >= needed => format!(
                "{up} of {all} voters are reachable from {own}, which is enough to elect a leader; {}",
                self.remedy_for_silent_nodes(&lost)
            ),
            (_, false) => format!(
                "{up} of {all} voters are reachable from {own}, {needed} are needed to elect a leader; {}",
                self.remedy_for_silent_nodes(&lost)
            ),
        }
    }
}

/// Builds the `NotLeader` response for a peer, with the current leader if it is known.
pub(crate) fn not_leader(leader: Option<NodeId>) -> Response {
    Response::Error(NodeError {
        code: ErrorCode::NotLeader.as_str().into(),
        message: "it does not lead the group".into(),
        leader: leader.map_or(0, |leader| leader.0),
    })
}

/// Converts a failure to the form that nodes send each other.
pub(crate) fn to_peer_error_response(failure: &Failure) -> Response {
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
        let expected =
            |at_ms| Proposal { at_ms, command: Some(command.clone()), ..Proposal::default() }.encode_to_vec();
        for proposal in
            [UnstampedProposal::Encoded(expected(0).into()), UnstampedProposal::Command(Box::new(command.clone()))]
        {
            assert_eq!(proposal.encode(None), expected(0));
            assert_eq!(proposal.encode(Some(1_700_000_000_000)), expected(1_700_000_000_000));
        }
    }
}
