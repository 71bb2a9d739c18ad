//! Batches the concurrent commands of a group into log entries. A single command is proposed at once; under load, the
//! waiting commands are proposed together. Creating many rooms therefore costs few entries.
//!
//! Commands that store content ([`stores_content`]) have a queue of their own, because a full disk refuses them. In
//! one entry with them, a revocation would be refused too; queued behind them, it would wait for their refusal.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use prost::Message;
use tokio::sync::{mpsc, oneshot};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::GroupId;
use unibus_proto::limits::{COMMANDS_PER_ENTRY_MAX, ENTRY_BYTES_TARGET};
use unibus_proto::log::{CommandBatch, Proposal, Reply, proposal::Command, reply};
use unibus_raft_store::Committed;
use unibus_raft_store::distance::extra_depth;
use unibus_raft_store::env::{Env, InstantOf, now};
use unibus_raft_store::space::stores_content;

use super::budget::BudgetReservation;
use super::{Shards, entries, level};
use crate::failure::Failure;

/// Number of entries from one command queue that may be in flight on a local network before further commands wait.
const ENTRIES_IN_FLIGHT_MAX: usize = 4;
/// Two commands share a log entry only if their deadlines are at most this far apart, because the entry gets the
/// earliest deadline.
const DEADLINE_SPREAD_MAX: Duration = Duration::from_millis(200);
/// Bytes that each waiting command counts towards the node's limit on queued bytes, in addition to its own size.
const COMMAND_OVERHEAD_BYTES: usize = 512;

/// A command that is queued until it is proposed in a log entry.
pub(super) struct QueuedCommand<E: Env> {
    proposal: Proposal,
    bytes: usize,
    /// Time at which the command times out, unless the group's replication is making progress.
    deadline: InstantOf<E>,
    answer: oneshot::Sender<Result<Committed, Failure>>,
    _reserved: BudgetReservation,
}

/// The two command queues of a group. The node's byte budget for commands bounds them. Publishes have a separate
/// budget, so a revocation never waits for a publisher.
pub(super) struct CommandQueues<E: Env> {
    content: mpsc::UnboundedSender<QueuedCommand<E>>,
    other: mpsc::UnboundedSender<QueuedCommand<E>>,
}

impl<E: Env> CommandQueues<E> {
    /// Creates the two queues, and returns their receivers for the tasks that propose the commands.
    pub(super) fn new() -> (Self, [mpsc::UnboundedReceiver<QueuedCommand<E>>; 2]) {
        let ((content, contents), (other, others)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        (Self { content, other }, [contents, others])
    }

    fn queue_for(&self, command: &Command) -> &mpsc::UnboundedSender<QueuedCommand<E>> {
        if stores_content(command) { &self.content } else { &self.other }
    }
}

impl<E: Env> Shards<E> {
    /// Commits a command, in an entry of its own or together with others.
    pub(super) async fn commit_command(&self, group: GroupId, command: Command) -> Result<Committed, Failure> {
        if !level::is_allowed_below_base_level(&command) {
            self.wait_for_base_level(group).await?;
        }
        let lane = self.slot(group)?.commands.queue_for(&command);
        let proposal = Proposal { at_ms: 0, command: Some(command), ..Proposal::default() };
        let bytes = proposal.encoded_len();
        let _reserved = self.inner.command_budget.reserve(bytes + COMMAND_OVERHEAD_BYTES)?;
        let deadline = now::<E>() + self.silence_max();
        let (answer, answered) = oneshot::channel();
        let waiting = QueuedCommand { proposal, bytes, deadline, answer, _reserved };
        let stopping = || Failure::new(ErrorCode::Draining, "propose: this node is stopping; use another node");
        lane.send(waiting).map_err(|_| stopping())?;
        answered.await.unwrap_or_else(|_| Err(stopping()))
    }
}

/// Takes the commands of the next entry off the queue: as many as fit, at least one.
fn take_commands_for_entry<E: Env>(queue: &mut VecDeque<QueuedCommand<E>>) -> Vec<QueuedCommand<E>> {
    let (mut bytes, mut entry) = (0, Vec::<QueuedCommand<E>>::new());
    while let Some(next) = queue.front() {
        bytes += next.bytes;
        let fits = bytes <= ENTRY_BYTES_TARGET && entry.len() < COMMANDS_PER_ENTRY_MAX;
        let is_close = |first: &QueuedCommand<E>| next.deadline <= first.deadline + DEADLINE_SPREAD_MAX;
        if entry.first().is_some_and(|first| !fits || !is_close(first)) {
            break;
        }
        entry.extend(queue.pop_front());
    }
    entry
}

/// Returns true if `queued` waiting commands may be proposed now, while `entries` log entries with a total of
/// `commands` commands are in flight.
///
/// An entry costs each node a write and an fsync, however small it is. On a local network, a short queue therefore
/// waits until it is large enough compared to the commands in flight, or until an entry is committed.
fn may_propose_now(queued: usize, entries: usize, commands: usize, round_trip: Duration) -> bool {
    let extra = extra_depth(round_trip);
    let is_share = queued * (ENTRIES_IN_FLIGHT_MAX - 1) >= commands;
    queued > 0 && (entries <= extra || (entries < ENTRIES_IN_FLIGHT_MAX + extra && is_share))
}

/// Proposes the commands from one of a group's two queues, until that queue is closed.
pub(super) async fn propose_queued_commands<E: Env>(
    shards: Shards<E>,
    group: GroupId,
    waiting: mpsc::UnboundedReceiver<QueuedCommand<E>>,
) {
    let commands = &AtomicUsize::new(0);
    let take = |queue: &mut VecDeque<QueuedCommand<E>>, entries| {
        // The caller has gone, and nothing was proposed for it.
        queue.retain(|waiting| !waiting.answer.is_closed());
        if !may_propose_now(queue.len(), entries, commands.load(Relaxed), shards.peers().round_trip()) {
            return None;
        }

        let entry = take_commands_for_entry(queue);
        let count = entry.len();
        commands.fetch_add(count, Relaxed);
        let proposal = propose_command_entry(shards.clone(), group, entry);
        Some(async move {
            proposal.await;
            commands.fetch_sub(count, Relaxed);
        })
    };
    entries::propose_from_queue(waiting, take).await;
}

async fn propose_command_entry<E: Env>(shards: Shards<E>, group: GroupId, entry: Vec<QueuedCommand<E>>) {
    let Some(deadline) = entry.iter().map(|waiting| waiting.deadline).min() else { return };
    let (mut commands, answers): (Vec<_>, Vec<_>) =
        entry.into_iter().map(|waiting| (waiting.proposal, (waiting.answer, waiting._reserved))).unzip();
    let proposal = match commands.len() {
        1 => commands.remove(0),
        _ => Proposal {
            at_ms: 0,
            command: Some(Command::CommandBatch(CommandBatch { commands })),
            ..Proposal::default()
        },
    };
    let results = match shards.propose_until(group, proposal.encode_to_vec().into(), deadline).await {
        Ok(committed) => split_reply(group, committed, answers.len()),
        Err(failure) => vec![Err(failure); answers.len()],
    };
    for ((answer, _), result) in answers.into_iter().zip(results) {
        drop(answer.send(result));
    }
}

/// Splits the reply to an entry into one result per command.
fn split_reply(group: GroupId, committed: Committed, commands: usize) -> Vec<Result<Committed, Failure>> {
    let index = committed.index;
    match committed.reply.reply {
        Some(reply::Reply::CommandBatch(batch)) if batch.replies.len() == commands => {
            batch.replies.into_iter().map(|reply| Ok(Committed { index, reply })).collect()
        }
        reply if commands == 1 => vec![Ok(Committed { index, reply: Reply { at_ms: committed.reply.at_ms, reply } })],
        Some(reply::Reply::Rejected(reject)) => vec![Err(reject.into()); commands],
        _ => {
            let message = format!(
                "group {group}: internal error: log entry {index} holds a batch of {commands} commands, but \
                     applying it did not produce one reply for each command; please report this bug"
            );
            vec![Err(Failure::new(ErrorCode::Internal, message)); commands]
        }
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::log::{CommandBatchReply, Done};
    use unibus_proto::v1::Reject;
    use unibus_raft_store::testing::TestEnv;

    use super::*;
    use crate::shard::budget::ByteBudget;

    fn committed(reply: reply::Reply) -> Committed {
        Committed { index: 7, reply: Reply { at_ms: 9, reply: Some(reply) } }
    }

    #[test]
    fn a_command_that_has_little_time_left_takes_none_from_another() {
        let began = now::<TestEnv>();
        let waiting = |left_ms: u64| {
            let deadline = began + Duration::from_millis(left_ms);
            let _reserved = ByteBudget::of_commands().reserve(1).expect("an empty budget");
            let (answer, _) = oneshot::channel();
            QueuedCommand::<TestEnv> { proposal: Proposal::default(), bytes: 1, deadline, answer, _reserved }
        };
        let mut queue: VecDeque<_> = [10, 60, 1_800, 1_850].map(waiting).into();
        assert_eq!(take_commands_for_entry(&mut queue).len(), 2, "those came together");
        assert_eq!(take_commands_for_entry(&mut queue).len(), 2, "these have their own time");
        assert!(take_commands_for_entry(&mut queue).is_empty());
    }

    #[test]
    fn only_a_busy_local_lane_lets_commands_wait_for_others() {
        let local = Duration::ZERO;
        assert!((0..ENTRIES_IN_FLIGHT_MAX).all(|single| may_propose_now(1, single, single, local)));
        assert!(!may_propose_now(100, ENTRIES_IN_FLIGHT_MAX, ENTRIES_IN_FLIGHT_MAX, local));
        assert!(!may_propose_now(9, 1, 30, local) && may_propose_now(10, 1, 30, local));
        assert!(may_propose_now(1, 10, 300, Duration::from_millis(150)));
    }

    #[test]
    fn each_command_gets_its_own_reply() {
        let done = || Reply { at_ms: 9, reply: Some(reply::Reply::Done(Done {})) };
        let reject = Reject::new(ErrorCode::Forbidden, "no");
        let refused = Reply { at_ms: 9, reply: Some(reply::Reply::Rejected(reject.clone())) };
        let both = reply::Reply::CommandBatch(CommandBatchReply { replies: vec![done(), refused.clone()] });
        let results = split_reply(GroupId(1), committed(both.clone()), 2);
        assert_eq!(results[0].as_ref().expect("done").reply, done());
        assert_eq!(results[1].as_ref().expect("its own reply").reply, refused, "one refusal stops no other");
        assert!(split_reply(GroupId(1), committed(both), 3).iter().all(Result::is_err));
        let alone = split_reply(GroupId(1), committed(reply::Reply::Done(Done {})), 1);
        assert_eq!(alone[0].as_ref().expect("done").index, 7);
        let all = split_reply(GroupId(1), committed(reply::Reply::Rejected(reject)), 2);
        assert_eq!(all[1].as_ref().expect_err("the entry was refused").code, ErrorCode::Forbidden);
    }
}
