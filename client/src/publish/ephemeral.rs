//! The background task of a publisher for an ephemeral room. It sends the waiting messages together, once. Only
//! messages that were certainly not sent are retried, so none is delivered twice. Gaps in their numbers show
//! subscribers what they have missed.
//!
//! The task awaits the answer to a batch before it sends the next one, which keeps the order. The exception is a batch
//! whose acknowledgement the node may defer: its messages belong to separate requests, and need no order.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use unibus_proto::code::Outcome;
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, REQUEST_BYTES_TARGET};
use unibus_proto::position::Sequence;
use unibus_proto::request::DEFERRAL_MAX;
use unibus_proto::v1::publish_outcome::Outcome as MessageOutcome;
use unibus_proto::v1::{PublishRequest, PublishResponse};

use super::inbox::{Command, Inbox, QueuedMessage};
use super::stream::StreamReply;
use crate::message::ack::Ack;
use crate::transport::core::Core;
use crate::transport::failover::Failover;
use crate::transport::nodes::RequestNode;
use crate::transport::trace;
use crate::{ClientEvent, Error, ErrorCode};

/// Maximum size in bytes of a batch whose acknowledgement may be deferred. A node holds back fewer than 64 answers, so
/// such batches take at most half of the bytes that a publisher may have unanswered.
pub(crate) const DEFERRED_BATCH_BYTES_MAX: usize = 64 << 10;

/// The batches whose acknowledgements are deferred. Each future ends when its messages have their answers.
type DeferredBatches = FuturesUnordered<BoxFuture<'static, ()>>;

pub(super) struct EphemeralTask {
    sender: BatchSender,
    room: RoomId,
    producer: ProducerId,
    inbox: Inbox,
    /// The producer sequence number of the next message.
    next_number: u64,
    deferred: DeferredBatches,
}

/// Takes a batch to a node.
#[derive(Clone)]
struct BatchSender {
    core: Arc<Core>,
    timeout: Duration,
    request_node: Arc<RequestNode>,
}

impl EphemeralTask {
    pub fn new(
        core: Arc<Core>,
        room: RoomId,
        producer: ProducerId,
        timeout: Duration,
        request_node: Arc<RequestNode>,
        inbox: Inbox,
    ) -> Self {
        let sender = BatchSender { core, timeout, request_node };
        Self { sender, room, producer, inbox, next_number: 1, deferred: DeferredBatches::new() }
    }

    pub async fn run(mut self) {
        let mut next = self.inbox.next().await;
        while let Some(command) = next {
            let left = match command {
                Command::Push(push) => self.send_batch(push).await,
                Command::Flush(done) => {
                    self.finish_deferred().await;
                    drop(done.send(Ok(())));
                    None
                }
            };
            next = match left {
                Some(command) => Some(command),
                None => run_beside(&mut self.deferred, self.inbox.next()).await,
            };
        }
        self.finish_deferred().await;
    }

    async fn finish_deferred(&mut self) {
        while self.deferred.next().await.is_some() {}
    }

    /// Sends `first` in one request with the messages that are queued behind it. Returns the flush command that ended
    /// the batch, if there was one.
    async fn send_batch(&mut self, first: QueuedMessage) -> Option<Command> {
        let (mut size, mut batch, mut left) = (first.size, vec![first], None);
        while batch.len() < BATCH_MESSAGES_MAX && size < REQUEST_BYTES_TARGET {
            match self.inbox.try_next() {
                Some(Command::Push(push)) => {
                    size += push.size;
                    batch.push(push);
                }
                Some(other) => {
                    left = Some(other);
                    break;
                }
                None => break,
            }
        }
        let defer_acceptance = size <= DEFERRED_BATCH_BYTES_MAX && batch.iter().all(|push| push.defers_ack);
        let request = PublishRequest {
            room_id: self.room.to_bytes(),
            producer_id: self.producer.to_bytes(),
            first_number: self.next_number,
            traceparents: trace::distinct_traceparents(batch.iter().map(|push| &push.traceparent)),
            messages: batch.iter_mut().map(|push| std::mem::take(&mut push.message)).collect(),
            defer_acceptance,
            ..PublishRequest::default()
        };
        self.next_number += batch.len() as u64;

        let sending = self.sender.clone().send(batch, request).boxed();
        if defer_acceptance {
            self.deferred.push(sending);
        } else {
            run_beside(&mut self.deferred, sending).await;
        }
        left
    }
}

/// Awaits `work`, and lets the deferred batches make progress meanwhile.
async fn run_beside<T>(deferred: &mut DeferredBatches, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            Some(()) = deferred.next() => {}
            result = &mut work => return result,
        }
    }
}

impl BatchSender {
    /// Sends the request with the messages of `batch`, and gives each of them its answer.
    async fn send(self, batch: Vec<QueuedMessage>, request: PublishRequest) {
        match self.send_with_retries(request).await {
            Ok(response) => resolve_receipts(batch, &response),
            Err(error) => {
                let error = error.of_ephemeral_message();
                batch.into_iter().for_each(|push| drop(push.done.send(Err(error.clone()))));
            }
        }
    }

    /// Sends a request. Until the publisher's timeout, it is retried after failures that prove that it was not sent.
    async fn send_with_retries(&self, request: PublishRequest) -> Result<PublishResponse, Error> {
        let gives_up = self.core.platform.now() + self.timeout;
        let mut failover = Failover::default();
        loop {
            let (generation, error) = match self.try_send_once(&mut failover, request.clone()).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            // The subscription names its node again as soon as it hears from it.
            self.request_node.set(None);
            if failover.should_sign_in_again(&self.core, generation, &error).await {
                continue;
            }
            let after = failover.pause(&self.core.platform, &error);
            let is_safe = error.outcome == Outcome::None && error.is_transient();
            if !is_safe || self.core.platform.now() + after > gives_up {
                return Err(error);
            }
            self.core.events.emit(ClientEvent::Retrying { why: error, after });
            self.core.platform.sleep(after).await;
        }
    }

    /// Sends a request once. An error comes with the number of the sign-in whose token was used, so that the caller can
    /// tell whether that token has been replaced since.
    async fn try_send_once(
        &self,
        failover: &mut Failover,
        request: PublishRequest,
    ) -> Result<PublishResponse, (u64, Error)> {
        let node = self.core.node(&self.core.target(self.request_node.target())).await.map_err(|error| (0, error))?;
        let stream = match self.core.publish_stream(&node).await {
            Ok(stream) => stream,
            Err((generation, error)) => {
                failover.note_node_failed(&self.core, &node.address, &error);
                // The stream is not open, so nothing was sent on it.
                return Err((generation, error.without_effect()));
            }
        };
        failover.note_node_used(&self.core, &node.address);
        let mut failed = |error: Error| {
            failover.note_node_failed(&self.core, &node.address, &error);
            (stream.generation, error)
        };
        let deferral = if request.defer_acceptance { DEFERRAL_MAX } else { Duration::ZERO };
        let silence_max = self.core.config.answer_timeout.saturating_add(deferral);
        let (reply, mut answers) = mpsc::unbounded_channel();
        stream.submit(request, &reply).map_err(|error| failed(Error::unreachable(&node.address, &error)))?;
        match stream.watch.until_silent(&self.core.platform, silence_max, answers.recv()).await {
            Some(Some(StreamReply::Response(_, PublishResponse { failure: Some(failure), leader, .. }))) => {
                Err(failed(Error::from_failure(&failure, leader)))
            }
            Some(Some(StreamReply::Response(_, response))) => {
                self.core.nodes().note_success(&node.address);
                Ok(response)
            }
            Some(Some(StreamReply::Broken(error))) => Err(failed(outcome_unknown(&error))),
            Some(None) | None => {
                stream.abandon();
                self.core.note_silence(&node.address);
                Err(failed(outcome_unknown(&"the node does not answer")))
            }
        }
    }
}

fn outcome_unknown(why: &dyn std::fmt::Display) -> Error {
    Error::outcome_unknown(format_args!(
        "publish to an ephemeral room: {why}; the messages may or may not have been sent"
    ))
}

/// Gives each message of `batch` its acknowledgement or error from `response`, which wakes the caller that awaits it.
fn resolve_receipts(batch: Vec<QueuedMessage>, response: &PublishResponse) {
    let each = |outcome: &unibus_proto::v1::PublishOutcome| {
        let (count, became) = (outcome.count as usize, outcome.outcome.clone());
        std::iter::repeat_n(became, count)
    };
    let mut outcomes = response.outcomes.iter().flat_map(each);
    for push in batch {
        let answer = match outcomes.next().flatten() {
            Some(MessageOutcome::Accepted(accepted)) => Ok(Ack {
                sequence: Sequence(0),
                duplicate: false,
                time_ms: response.time_ms,
                voters: 0,
                sent_to: Some(accepted.nodes),
                delayed: None,
            }),
            Some(MessageOutcome::Reject(reject)) => Err(Error::from_reject(&reject)),
            _ => Err(Error::new(ErrorCode::VersionSkew, "publish: the node's response lacks the result of a message")),
        };
        drop(push.done.send(answer));
    }
}
