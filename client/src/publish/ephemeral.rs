//! The task of a publisher for an ephemeral room. Waiting messages are sent together, once. Only messages that were
//! certainly not sent are tried again, so none is delivered twice; their numbers show subscribers what they missed.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use unibus_proto::code::Outcome;
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, REQUEST_BYTES_TARGET};
use unibus_proto::position::Sequence;
use unibus_proto::v1::publish_outcome::Outcome as Became;
use unibus_proto::v1::{PublishRequest, PublishResponse};

use super::inbox::{Command, Inbox, Push};
use super::stream::LaneReply;
use crate::message::ack::Ack;
use crate::transport::core::Core;
use crate::transport::failover::Failover;
use crate::transport::nodes::Target;
use crate::transport::platform::Platform;
use crate::transport::trace;
use crate::{ClientEvent, Error, ErrorCode};

pub(super) struct EphemeralActor<P: Platform> {
    core: Arc<Core<P>>,
    room: RoomId,
    producer: ProducerId,
    patience: Duration,
    inbox: Inbox,
    /// Number of the next message.
    next: u64,
}

impl<P: Platform> EphemeralActor<P> {
    pub fn new(core: Arc<Core<P>>, room: RoomId, producer: ProducerId, patience: Duration, inbox: Inbox) -> Self {
        Self { core, room, producer, patience, inbox, next: 1 }
    }

    pub async fn run(mut self) {
        let mut next = self.inbox.next().await;
        while let Some(command) = next {
            let left = match command {
                Command::Push(push) => self.send_with(push).await,
                Command::Flush(done) => {
                    drop(done.send(Ok(())));
                    None
                }
            };
            next = match left {
                Some(command) => Some(command),
                None => self.inbox.next().await,
            };
        }
    }

    /// Sends a message with those that wait behind it. Another command ends the batch and is returned.
    async fn send_with(&mut self, first: Push) -> Option<Command> {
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
        let request = PublishRequest {
            room_id: self.room.to_bytes(),
            producer_id: self.producer.to_bytes(),
            first_number: self.next,
            traceparents: trace::together(batch.iter().map(|push| &push.traceparent)),
            messages: batch.iter_mut().map(|push| std::mem::take(&mut push.message)).collect(),
            ..PublishRequest::default()
        };
        self.next += batch.len() as u64;
        match self.send(request).await {
            Ok(response) => resolve(batch, &response),
            Err(error) => batch.into_iter().for_each(|push| drop(push.done.send(Err(error.clone())))),
        }
        left
    }

    /// Sends a request, and again while it was certainly not sent, until the time limit.
    async fn send(&self, request: PublishRequest) -> Result<PublishResponse, Error> {
        let gives_up = self.core.platform.now() + self.patience;
        let mut failover = Failover::default();
        loop {
            let (generation, error) = match self.attempt(&mut failover, request.clone()).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            if failover.signs_in_anew(&self.core, generation, &error).await {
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

    /// Makes one attempt; an error comes with the sign-in that it used.
    async fn attempt(&self, failover: &mut Failover, request: PublishRequest) -> Result<PublishResponse, (u64, Error)> {
        let node = self.core.node(&self.core.target(Target::Any)).await.map_err(|error| (0, error))?;
        let lane = match self.core.lane(&node).await {
            Ok(lane) => lane,
            Err((generation, error)) => {
                failover.leave(&self.core, &node.address, &error);
                // The stream is not open, so nothing was sent on it.
                return Err((generation, error.without_effect()));
            }
        };
        failover.arrive(&self.core, &node.address);
        let mut failed = |error: Error| {
            failover.leave(&self.core, &node.address, &error);
            (lane.generation, error)
        };
        let (reply, mut answers) = mpsc::unbounded_channel();
        lane.submit(request, &reply).map_err(|error| failed(Error::unreachable(&node.address, &error)))?;
        match lane.watch.until_silent(&self.core.platform, self.core.config.answer_timeout, answers.recv()).await {
            Some(Some(LaneReply::Response(_, PublishResponse { failure: Some(failure), leader, .. }))) => {
                Err(failed(Error::from_failure(&failure, leader)))
            }
            Some(Some(LaneReply::Response(_, response))) => {
                self.core.nodes().note_success(&node.address);
                Ok(response)
            }
            Some(Some(LaneReply::Broken(error))) => Err(failed(lost(&error))),
            Some(None) | None => {
                lane.abandon();
                self.core.note_silence(&node.address);
                Err(failed(lost(&"the node does not answer")))
            }
        }
    }
}

fn lost(why: &dyn std::fmt::Display) -> Error {
    Error::lost(format_args!("publish to an ephemeral room: {why}; the messages may or may not have been sent"))
}

/// Gives each message its outcome.
fn resolve(batch: Vec<Push>, response: &PublishResponse) {
    let each = |outcome: &unibus_proto::v1::PublishOutcome| {
        let (count, became) = (outcome.count as usize, outcome.outcome.clone());
        std::iter::repeat_n(became, count)
    };
    let mut outcomes = response.outcomes.iter().flat_map(each);
    for push in batch {
        let answer = match outcomes.next().flatten() {
            Some(Became::Accepted(accepted)) => Ok(Ack {
                sequence: Sequence(0),
                duplicate: false,
                time_ms: response.time_ms,
                voters: 0,
                sent_to: Some(accepted.nodes),
            }),
            Some(Became::Reject(reject)) => Err(Error::from_reject(&reject)),
            _ => Err(Error::new(ErrorCode::VersionSkew, "publish: the node's response lacks the result of a message")),
        };
        drop(push.done.send(answer));
    }
}
