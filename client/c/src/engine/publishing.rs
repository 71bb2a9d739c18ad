//! Publishes messages in the order of the host's calls. Each room has a queue and a task with one publisher, which is
//! replaced after an error.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join, join_all};
use futures::{FutureExt, TryFutureExt};
use serde::Serialize;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use unibus_client::headers::REPLY_TO;
use unibus_client::internal::{self, CheckedFuture};
use unibus_client::proto::code::Outcome;
use unibus_client::{Comparison, Error, ErrorCode, Message, MessageId, Position, RoomPublisher, Unibus, in_trace};

use super::destination::Destination;
use super::reply::{Frame, Replies};
use super::request::{Publish, Trace, build_message};
use super::{catch_panic, locked};

/// Idle time after which the task that publishes to a room ends. Ending idle tasks lets a program write to any number
/// of rooms.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit for telling the nodes that a publisher has ended.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(200);

/// Identifies a publish queue: the room, and the messages' time to live in milliseconds, which is a setting of the
/// publisher.
type QueueKey = (Destination, Option<u64>);

/// An engine's publish queues: one for each room and time to live.
#[derive(Clone, Default)]
pub struct PublishQueues(Arc<Mutex<BTreeMap<QueueKey, QueueHandle>>>);

struct QueueHandle {
    queue: mpsc::UnboundedSender<QueuedMessage>,
    task: JoinHandle<()>,
}

struct QueuedMessage {
    id: Option<String>,
    message: Message,
    trace: Trace,
    /// The message to which this message replies, if any.
    reply_target: Option<ReplyTarget>,
    replies: Replies,
    /// True if this is the message's second attempt. The first failed because the cluster was restored from a backup
    /// and no longer knew the publisher.
    is_resent: bool,
}

#[derive(Clone, Copy)]
struct ReplyTarget {
    position: Position,
    queued_at: Instant,
}

/// Checks, before a reply is sent, that the message which it answers was not lost when the cluster was restored from a
/// backup.
///
/// The client checks this because older nodes do not, and because in an encrypted room a refusal by the nodes would
/// also fail the messages queued behind the reply. One lookup covers all replies that were queued before it began.
#[derive(Default)]
struct LostReplyTargetCheck {
    /// The cached lookup of the cluster's last restore from a backup: when the lookup began, and the time of that
    /// restore in ms (0 if there was none).
    last: Option<(Instant, u64)>,
}

impl LostReplyTargetCheck {
    async fn check(&mut self, bus: &Unibus, reply_target: Option<ReplyTarget>) -> Result<(), Error> {
        let Some(ReplyTarget { position, queued_at }) = reply_target else { return Ok(()) };
        let history = match self.last {
            Some((begun, history)) if begun > queued_at => history,
            _ => {
                let begun = Instant::now();
                let history = bus.client().last_restore_ms().await?.unwrap_or_default();
                self.last = Some((begun, history));
                history
            }
        };
        // Only clusters whose nodes check each reply have positions that reveal a rollback, so that needs no call here.
        if position.is_in_history(history) { Ok(()) } else { bus.check_kept(position).await }
    }
}

#[derive(Serialize)]
struct PublishResult {
    sequence: u64,
    time_ms: u64,
    duplicate: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<&'static str>,
}

impl PublishQueues {
    /// Queues a message behind the earlier messages for the same room. Its result goes to `replies`.
    pub fn publish(&self, bus: &Unibus, publish: Publish, body: Bytes, replies: Replies) {
        let Publish { to, headers, id, keep_first: _, ttl_ms, reply_to, traceparent, tracestate } = publish;
        let trace = Trace { traceparent, tracestate };
        let reply_target = match reply_to.map(|text| text.parse::<Position>()).transpose() {
            Ok(position) => position.map(|position| ReplyTarget { position, queued_at: Instant::now() }),
            Err(error) => return replies.push_final_result(Err(error)),
        };
        let mut message = build_message(headers, body);
        if let Some(ReplyTarget { position, .. }) = reply_target {
            let sequence = position.sequence.to_string();
            let reference = message.headers.iter_mut().find(|header| header.name == REPLY_TO);
            if let Some(header) = reference.filter(|header| header.value == sequence) {
                header.value = position.to_string();
            }
        }

        let mut publish_queues = locked(&self.0);
        let handle = publish_queues.entry((to, ttl_ms)).or_insert_with_key(|key| {
            let (queue, queued) = mpsc::unbounded_channel();
            let task = PublishTask {
                publish_queues: self.clone(),
                bus: bus.clone(),
                key: key.clone(),
                resends: VecDeque::new(),
                queued,
            };
            QueueHandle { queue, task: tokio::spawn(task.run()) }
        });
        // A task removes its handle before it ends, and only a stopped engine ends it otherwise.
        drop(handle.queue.send(QueuedMessage { id, message, trace, reply_target, replies, is_resent: false }));
    }

    /// Waits until every queued message is acknowledged or has failed. After `timeout`, it fails with an unknown
    /// outcome.
    pub async fn close(self, timeout: Duration) -> Result<(), Error> {
        let tasks: Vec<_> = std::mem::take(&mut *locked(&self.0)).into_values().map(|handle| handle.task).collect();
        tokio::time::timeout(timeout, join_all(tasks)).await.map(drop).map_err(|_| {
            let message =
                format!("close: some messages have no answer after {timeout:?}, so they may or may not be stored");
            Error::new(ErrorCode::OutcomeUnknown, message)
        })
    }
}

struct PublishTask {
    publish_queues: PublishQueues,
    bus: Unibus,
    key: QueueKey,
    /// Messages that the previous publisher did not store. They are sent before those in the queue.
    resends: VecDeque<QueuedMessage>,
    queued: mpsc::UnboundedReceiver<QueuedMessage>,
}

impl PublishTask {
    async fn run(mut self) {
        let mut next = self.next().await;
        while let Some(first) = next {
            next = match catch_panic(Box::pin(self.open_publisher())).await {
                Ok(publisher) => self.send_through_publisher(publisher, first).await,
                Err(error) => {
                    // Otherwise each of the waiting messages would wait out the same outage.
                    let waiting = std::iter::from_fn(|| self.try_next());
                    std::iter::once(first)
                        .chain(waiting)
                        .for_each(|queued| queued.replies.push_final_result(Err(error.clone())));
                    self.next().await
                }
            };
        }
    }

    fn try_next(&mut self) -> Option<QueuedMessage> {
        self.resends.pop_front().or_else(|| self.queued.try_recv().ok())
    }

    /// Waits for the next message. Returns `None` if the queue was closed or has been idle for too long. Cancel safe.
    async fn next(&mut self) -> Option<QueuedMessage> {
        if let Some(queued) = self.try_next() {
            return Some(queued);
        }
        if let Ok(queued) = tokio::time::timeout(IDLE_TIMEOUT, self.queued.recv()).await {
            return queued;
        }
        let mut publish_queues = locked(&self.publish_queues.0);
        let last = self.queued.try_recv().ok();
        if last.is_none() {
            publish_queues.remove(&self.key);
        }
        last
    }

    async fn open_publisher(&self) -> Result<RoomPublisher, Error> {
        let (to, ttl_ms) = &self.key;
        let opened = self.bus.publisher_with(&to.room, |builder| match ttl_ms {
            Some(ttl_ms) => builder.ttl(Duration::from_millis(*ttl_ms)),
            None => builder,
        });
        let publisher = opened.await?;
        to.check(publisher.room())?;
        Ok(publisher)
    }

    /// Sends messages through `publisher` until one fails or the queue ends. It then waits for all acknowledgements, so
    /// that the next publisher's messages cannot overtake these. Returns the first message for the next publisher.
    async fn send_through_publisher(
        &mut self,
        publisher: RoomPublisher,
        first: QueuedMessage,
    ) -> Option<QueuedMessage> {
        let has_failed = AtomicBool::new(false);
        let needs_publisher = Notify::new();
        let (sender, mut pending) = mpsc::unbounded_channel();
        let send = async {
            let sender = sender;
            let mut next = Some(first);
            let mut restores = LostReplyTargetCheck::default();
            while let Some(queued) = next.take_if(|_| !has_failed.load(Ordering::Relaxed)) {
                let reply_target = queued.reply_target;
                let submitted = submit_traced(&publisher, &queued);
                let checked = async {
                    restores.check(&self.bus, reply_target).await?;
                    submitted.await
                };
                let answer = catch_panic(checked).await;
                has_failed.fetch_or(answer.is_err(), Ordering::Relaxed);
                drop(sender.send((answer, queued)));
                next = tokio::select! {
                    biased;
                    next = self.next() => next,
                    () = needs_publisher.notified() => None,
                };
            }
            next
        };
        let answer = async {
            let mut resends = Vec::new();
            while let Some((answer, queued)) = pending.recv().await {
                let stored = catch_panic(await_ack_frame(answer)).await;
                has_failed.fetch_or(stored.is_err(), Ordering::Relaxed);
                if !queued.is_resent && stored.as_ref().is_err_and(is_lost_producer_error) {
                    resends.push(QueuedMessage { is_resent: true, ..queued });
                    needs_publisher.notify_one();
                } else {
                    queued.replies.push_final_result(stored.map_err(Error::for_replaced_publisher));
                }
            }
            resends
        };
        let (next, resends) = join(send, answer).await;
        self.resends = resends.into_iter().chain(next).chain(std::mem::take(&mut self.resends)).collect();

        // If this fails, the nodes forget the producer later. It must not delay other messages or `close` in an outage.
        drop(tokio::time::timeout(RELEASE_TIMEOUT, publisher.release_unconfirmed()).await);
        self.resends.pop_front()
    }
}

/// Returns whether `error` means that a message was certainly not stored, because a restore from a backup has lost
/// earlier messages of its publisher.
fn is_lost_producer_error(error: &Error) -> bool {
    error.code == ErrorCode::OutOfOrder && error.outcome == Outcome::None
}

async fn submit_traced(publisher: &RoomPublisher, queued: &QueuedMessage) -> Result<CheckedFuture, Error> {
    let id = queued.id.clone();
    let message = queued.message.clone();
    let Some(traceparent) = &queued.trace.traceparent else { return submit_message(publisher, id, message).await };

    // The nodes compare the headers of plaintext under an id, and would refuse a repeat from another trace.
    let is_compared = id.is_some() && !publisher.room().policy.is_some_and(|policy| policy.encrypt);
    let message = if is_compared { message } else { queued.trace.attach(message) };
    in_trace(traceparent, Box::pin(submit_message(publisher, id, message))).await
}

async fn submit_message(
    publisher: &RoomPublisher,
    id: Option<String>,
    message: Message,
) -> Result<CheckedFuture, Error> {
    Ok(match id {
        Some(id) => internal::submit_checked(publisher, vec![(MessageId::new(id), message)]).await?.remove(0),
        None => publisher.submit(vec![message]).await?.remove(0).map_ok(|ack| (ack, None)).boxed(),
    })
}

async fn await_ack_frame(answer: Result<CheckedFuture, Error>) -> Result<Frame, Error> {
    let (ack, content) = answer?.await?;
    let content = content.map(Comparison::as_str);
    Ok(Frame::of(&PublishResult { sequence: ack.sequence.0, time_ms: ack.time_ms, duplicate: ack.duplicate, content }))
}
