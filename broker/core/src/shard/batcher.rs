//! Combines the publishes of a shard into log entries.
//!
//! A batch is proposed at once while its shard has few batches in flight (`window::pipeline_depth`). Otherwise it is
//! proposed when another batch completes, or when it is full. There is no timer: under light load nothing waits, and
//! under heavy load the entries grow. While the `Window` is full, only small publishes are proposed. One task per shard
//! proposes, so batches enter the log in order.

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tracing::Span;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::{ENTRY_BYTES_TARGET, ENTRY_MESSAGES_MAX};
use unibus_proto::log::{self, PublishBatch, PublishGroup, reply::Reply};
use unibus_proto::v1::PublishOutcome;
use unibus_raft_store::Group;
use unibus_raft_store::env::{Env, InstantOf};

use super::budget::BudgetReservation;
use super::window::{self, Admission, Window};
use super::{Shards, entries};
use crate::failure::Failure;
use crate::spans::{Spans, TARGET};

/// Bytes that each waiting publish counts towards the node's limit on queued bytes, in addition to its own size.
const PUBLISH_OVERHEAD_BYTES: usize = 512;
/// Maximum size of a publish that may overtake the queue while the shard's limit on bytes in flight is reached. Sending
/// it takes an eighth of a second at 1 Mbit/s.
const SMALL_PUBLISH_BYTES_MAX: usize = 16 << 10;
/// Maximum number of queued publishes that a small publish may overtake. It bounds the search for small publishes.
const OVERTAKEN_PUBLISHES_MAX: usize = 256;

/// The committed outcome of the messages of one publish request.
#[derive(Clone, Debug, PartialEq)]
pub struct Published {
    /// The outcomes of the messages, in order. Each message is covered by exactly one outcome.
    pub outcomes: Vec<PublishOutcome>,
    /// Index of the Raft log entry that contains the messages.
    pub(crate) index: u64,
    /// The timestamp that the leader put on the Raft log entry with the messages, in Unix milliseconds.
    pub at_ms: u64,
    /// The shard's current leader, if known.
    pub leader: Option<NodeId>,
    /// Number of voters of the shard.
    pub voters: u32,
}

/// A publish request that is queued until it is proposed in a batch.
pub(super) struct QueuedPublish {
    group: PublishGroup,
    bytes: usize,
    answer: oneshot::Sender<Result<Published, Failure>>,
    spans: Spans,
    /// The tracing spans that measure the time in the queue. They end when the request is taken into a batch.
    _queue_spans: Spans,
    _reserved: BudgetReservation,
}

/// Sends publishes to the task that batches them for a shard.
pub(super) struct Batcher(mpsc::UnboundedSender<QueuedPublish>);

impl Batcher {
    /// Creates the sender, and the receiver for the task that proposes the batches. The channel is unbounded, because
    /// the node's byte budget limits what is queued.
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<QueuedPublish>) {
        let (tx, rx) = mpsc::unbounded_channel();
        (Self(tx), rx)
    }
}

impl<E: Env> Shards<E> {
    /// Queues a producer's messages immediately, behind its earlier ones. The returned future waits for their outcome.
    /// Queueing and committing are traced as children of `spans`.
    pub fn publish(
        &self,
        shard: GroupId,
        group: PublishGroup,
        spans: &Spans,
    ) -> Result<impl Future<Output = Result<Published, Failure>> + Send + 'static + use<E>, Failure> {
        let bytes = group.encoded_len();
        let _reserved = self.inner.publish_budget.reserve(bytes + PUBLISH_OVERHEAD_BYTES)?;
        let (answer, answered) = oneshot::channel();
        let stopping = || Failure::new(ErrorCode::Draining, "publish: this node is stopping; use another node");
        let spans = spans.clone();
        let _queue_spans = spans.step(|publish| tracing::debug_span!(target: TARGET, parent: publish, "queue", %shard));
        let waiting = QueuedPublish { group, bytes, answer, spans, _queue_spans, _reserved };
        self.slot(shard)?.batcher.0.send(waiting).map_err(|_| stopping())?;
        Ok(async move { answered.await.unwrap_or_else(|_| Err(stopping())) })
    }
}

/// Takes the next batch of publishes off the queue: as many as fit into one log entry without exceeding `room`, a
/// number of bytes. The batch always has at least one publish.
fn next_batch(queue: &mut VecDeque<QueuedPublish>, room: usize) -> Vec<QueuedPublish> {
    let (mut bytes, mut messages, mut batch) = (0, 0, Vec::new());
    while let Some(next) = queue.front() {
        bytes += next.bytes;
        messages += next.group.messages.len();
        if !batch.is_empty() && (bytes > room.min(ENTRY_BYTES_TARGET) || messages > ENTRY_MESSAGES_MAX) {
            break;
        }
        batch.extend(queue.pop_front());
    }
    batch
}

/// Takes a batch of small publishes out of the queue, ahead of larger ones that were queued earlier. `room` is the
/// batch's maximum size in bytes. A publish never overtakes an earlier one of the same producer.
fn next_overtaking_batch(queue: &mut VecDeque<QueuedPublish>, mut room: usize) -> Vec<QueuedPublish> {
    let mut batch = Vec::new();
    let mut messages = 0;
    let mut passed = 0;
    let mut passed_producers = BTreeSet::new();
    while let Some(next) = queue.get(passed).filter(|_| passed < OVERTAKEN_PUBLISHES_MAX) {
        let fits = next.bytes <= room.min(SMALL_PUBLISH_BYTES_MAX)
            && messages + next.group.messages.len() <= ENTRY_MESSAGES_MAX;
        if next.answer.is_closed() {
            // The caller has given up and will retry. A thin link should not carry both copies.
            queue.remove(passed);
        } else if fits && !passed_producers.contains(&next.group.producer_id[..]) {
            room -= next.bytes;
            messages += next.group.messages.len();
            batch.extend(queue.remove(passed));
        } else {
            passed_producers.insert(next.group.producer_id.to_vec());
            passed += 1;
        }
    }
    batch
}

/// Returns true if the queue holds enough bytes or messages for a full batch.
fn has_full_batch(queue: &VecDeque<QueuedPublish>) -> bool {
    let (mut bytes, mut messages) = (0, 0);
    queue.iter().any(|waiting| {
        bytes += waiting.bytes;
        messages += waiting.group.messages.len();
        bytes >= ENTRY_BYTES_TARGET || messages >= ENTRY_MESSAGES_MAX
    })
}

/// Proposes the batches of one shard until the queue closes.
pub(super) async fn propose_batches<E: Env>(
    shards: Shards<E>,
    shard: GroupId,
    waiting: mpsc::UnboundedReceiver<QueuedPublish>,
) {
    let propose = |batch| propose_batch(shards.clone(), shard, batch);
    run::<E, _>(waiting, || shards.peers().round_trip(), propose).await;
}

async fn run<E: Env, F: Future<Output = bool>>(
    waiting: mpsc::UnboundedReceiver<QueuedPublish>,
    round_trip: impl Fn() -> Duration,
    mut propose: impl FnMut(Vec<QueuedPublish>) -> F,
) {
    let shared = &Mutex::new(Window::<InstantOf<E>>::new());
    let take = |queue: &mut VecDeque<QueuedPublish>, in_flight| {
        let round_trip = round_trip();
        let mut window = shared.lock();
        let (admission, batch) = match window.available_bytes(Admission::InOrder, round_trip) {
            0 => (
                Admission::Overtaking,
                next_overtaking_batch(queue, window.available_bytes(Admission::Overtaking, round_trip)),
            ),
            room if in_flight < window::pipeline_depth(round_trip) || has_full_batch(queue) => {
                (Admission::InOrder, next_batch(queue, room))
            }
            _ => return None,
        };
        if batch.is_empty() {
            return None;
        }

        let bytes = batch.iter().map(|waiting| waiting.bytes).sum();
        window.record_proposed(admission, bytes, queue.is_empty());
        let proposal = propose(batch);
        Some(async move {
            let is_committed = proposal.await;
            shared.lock().record_finished(admission, bytes, is_committed);
        })
    };
    entries::propose_from_queue(waiting, take).await;
}

/// Proposes a batch and answers its publishes. Returns true if it was committed.
async fn propose_batch<E: Env>(shards: Shards<E>, shard: GroupId, batch: Vec<QueuedPublish>) -> bool {
    let publishes = batch.len();
    let commit = |publish: &Span| tracing::debug_span!(target: TARGET, parent: publish, "commit", %shard, publishes);
    let (groups, answers): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|waiting| (waiting.group, (waiting.answer, waiting.spans.step(commit), waiting._reserved)))
        .unzip();
    let outcome = shards.propose_publishes(shard, PublishBatch { groups }).await;
    let is_committed = outcome.is_ok();
    let results = match outcome {
        Ok(committed) => {
            // Once per entry: asking Raft for each publish would cost more than the rest of the answer.
            let replica = shards.group(shard).ok();
            let leader = replica.and_then(Group::leader);
            let voters = replica.map_or(0, Group::voter_count) as u32;
            split_reply(committed.reply, committed.index, leader, voters, answers.len())
        }
        Err(failure) => vec![Err(failure); answers.len()],
    };
    for ((answer, ..), result) in answers.into_iter().zip(results) {
        drop(answer.send(result));
    }
    is_committed
}

/// Splits the state machine's reply to a batch into one result for each of its `groups` publish requests.
fn split_reply(
    reply: log::Reply,
    index: u64,
    leader: Option<NodeId>,
    voters: u32,
    groups: usize,
) -> Vec<Result<Published, Failure>> {
    let at_ms = reply.at_ms;
    match reply.reply {
        Some(Reply::Publish(publish)) if publish.groups.len() == groups => {
            let published = |outcomes| Published { outcomes, index, at_ms, leader, voters };
            publish.groups.into_iter().map(|group| Ok(published(group.outcomes))).collect()
        }
        Some(Reply::Rejected(reject)) => vec![Err(reject.into()); groups],
        _ => vec![Err(Failure::new(ErrorCode::Internal, "publish: the reply does not match the batch")); groups],
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::OutgoingMessage;
    use unibus_raft_store::testing::TestEnv;

    use super::*;
    use crate::shard::budget::ByteBudget;

    fn waiting(messages: usize, body: usize) -> (QueuedPublish, oneshot::Receiver<Result<Published, Failure>>) {
        let message = OutgoingMessage { body: vec![0; body].into(), ..OutgoingMessage::default() };
        let group = PublishGroup { messages: vec![message; messages], ..PublishGroup::default() };
        let (answer, answered) = oneshot::channel();
        let _reserved = ByteBudget::of_publishes().reserve(1).expect("an empty budget");
        let spans = Spans::join(&[], |_| Span::none());
        (
            QueuedPublish { bytes: group.encoded_len(), group, answer, _queue_spans: spans.clone(), spans, _reserved },
            answered,
        )
    }

    #[test]
    fn a_batch_takes_what_fits_and_at_least_one_group() {
        let mut queue: VecDeque<_> = (0..5).map(|_| waiting(ENTRY_MESSAGES_MAX * 2 / 5, 1).0).collect();
        assert!(has_full_batch(&queue));
        assert_eq!(next_batch(&mut queue, usize::MAX).len(), 2, "a third would be too many messages");
        let mut queue: VecDeque<_> = [waiting(1, ENTRY_BYTES_TARGET + 1).0, waiting(1, 1).0].into();
        assert_eq!(next_batch(&mut queue, usize::MAX).len(), 1, "one larger than the target goes alone");
        assert!(!has_full_batch(&queue));
        assert_eq!(next_batch(&mut queue, usize::MAX).len(), 1);
        assert!(next_batch(&mut queue, usize::MAX).is_empty());
    }

    #[tokio::test]
    async fn a_third_batch_waits_until_one_returns_and_then_takes_all() {
        let (batcher, rx) = Batcher::new();
        let sizes = Mutex::new(Vec::new());
        let (returned, gates): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel::<()>()).unzip();
        let mut gates = gates.into_iter();
        let driving = run::<TestEnv, _>(
            rx,
            || Duration::ZERO,
            |batch: Vec<QueuedPublish>| {
                sizes.lock().push(batch.len());
                let gate = gates.next();
                async move { gate.expect("three batches").await.is_err() }
            },
        );
        let mut returned = returned.into_iter();
        let story = async {
            for _ in 0..2 {
                assert!(batcher.0.send(waiting(1, 1).0).is_ok(), "the driver runs");
                tokio::task::yield_now().await;
            }
            for _ in 0..5 {
                assert!(batcher.0.send(waiting(1, 1).0).is_ok(), "the driver runs");
                tokio::task::yield_now().await;
            }
            assert_eq!(*sizes.lock(), [1, 1]);
            drop(returned.next());
            tokio::task::yield_now().await;
            assert_eq!(*sizes.lock(), [1, 1, 5]);
        };
        tokio::select! { biased; () = story => {}, () = driving => panic!("the driver ended") }
    }

    /// Publishes one message per pair of producer and size while nothing is committed. Returns the producers of those
    /// that are proposed.
    async fn proposed(round_trip: Duration, publishes: &[(u8, usize)]) -> Vec<u8> {
        let (batcher, rx) = Batcher::new();
        let mut producers = Vec::new();
        let propose = |batch: Vec<QueuedPublish>| {
            producers.extend(batch.iter().map(|waiting| waiting.group.producer_id[0]));
            std::future::pending()
        };
        let publish = async move {
            let mut callers = Vec::new();
            for (producer, size) in publishes {
                let (mut waiting, caller) = waiting(1, *size);
                callers.push(caller);
                waiting.group.producer_id = vec![*producer].into();
                assert!(batcher.0.send(waiting).is_ok(), "the driver runs");
                tokio::task::yield_now().await;
            }
        };
        futures::join!(run::<TestEnv, _>(rx, || round_trip, propose), publish);
        producers
    }

    #[tokio::test]
    async fn between_distant_nodes_no_publish_waits_for_an_earlier_commit() {
        assert_eq!(proposed(Duration::from_millis(200), &[(1, 100); 20]).await.len(), 20);
    }

    #[tokio::test]
    async fn a_small_publish_passes_a_file_but_not_its_own_producer() {
        let part = 256 << 10;
        let publishes = [(1, part), (1, part), (1, 10), (2, 10), (3, part), (3, 10), (4, 10)];
        assert_eq!(proposed(Duration::from_millis(200), &publishes).await, [1, 2, 4]);
    }

    #[test]
    fn an_abandoned_publish_does_not_wait_for_a_full_window() {
        let (retry, _caller) = waiting(1, 256 << 10);
        let mut queue: VecDeque<_> = [waiting(1, 256 << 10).0, retry].into();
        assert!(next_overtaking_batch(&mut queue, 0).is_empty());
        assert_eq!(queue.iter().map(|waiting| waiting.answer.is_closed()).collect::<Vec<_>>(), [false]);
    }

    #[test]
    fn each_waiter_gets_its_own_outcomes() {
        let outcome = |first_number| log::GroupOutcome {
            outcomes: vec![PublishOutcome { first_number, count: 1, outcome: None }],
        };
        let groups = vec![outcome(1), outcome(7)];
        let reply = log::Reply { at_ms: 9, reply: Some(Reply::Publish(log::PublishReply { groups })) };
        let results = split_reply(reply.clone(), 5, Some(NodeId(1)), 3, 2);
        assert_eq!(results[1].as_ref().expect("published").outcomes[0].first_number, 7);
        assert!(split_reply(reply, 5, None, 3, 3).iter().all(Result::is_err));
    }
}
