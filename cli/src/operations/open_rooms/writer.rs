//! Publishing to a room: requests with the same time to live share a publisher.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use unibus_client::internal::RepeatKey;
use unibus_client::{Ack, Comparison, Error, Message, PublisherBuilder, RoomPublisher};
use unibus_proto::code::Outcome;

use super::room::Room;
use crate::base::exit::{Failure, Result};
use crate::base::warning;
use crate::session::publisher_on;

/// Maximum number of publishers that a room keeps open. Beyond that, the least recently used one is closed.
const CACHED_PUBLISHERS_MAX: usize = 8;

/// The open publishers of a room, each with the time to live that it gives its messages. The most recently used one is
/// last.
#[derive(Default)]
pub(super) struct PublisherCache(Vec<(Option<Duration>, Arc<RoomPublisher>)>);

impl PublisherCache {
    /// Returns the cached publisher for `ttl`. If there is none, `new` is cached and returned.
    fn get(&mut self, ttl: Option<Duration>, new: Option<Arc<RoomPublisher>>) -> Option<Arc<RoomPublisher>> {
        let known = self.0.iter().position(|(known, _)| *known == ttl).map(|at| self.0.remove(at).1);
        let writer = known.or(new)?;
        if self.0.len() >= CACHED_PUBLISHERS_MAX {
            self.0.remove(0);
        }
        self.0.push((ttl, writer.clone()));
        Some(writer)
    }

    pub(super) fn forget(&mut self, writer: &Arc<RoomPublisher>) {
        self.0.retain(|(_, known)| !Arc::ptr_eq(known, writer));
    }
}

/// The acknowledgements of the first and the last message of a published batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published {
    pub first: Ack,
    pub last: Ack,
    /// The SDK's verdict on messages with an idempotency key; `None` if the key is new.
    pub content: Option<Comparison>,
    /// True if the first messages under the key were to count, whatever their content.
    pub keeps_first: bool,
}

impl Published {
    /// Adds the verdict, if there is one, to the JSON response `answer`: the field `content`, and a warning if the
    /// verdict is unknown.
    pub fn with_content(&self, mut answer: Value) -> Value {
        if let Some(content) = self.content {
            answer["content"] = content.as_str().into();
            let is_skipped = self.first.duplicate || self.last.duplicate;
            let found = RepeatKey::IdempotencyKey.warning("the message", is_skipped, content);
            if let Some(found) = found.filter(|_| !(is_skipped && self.keeps_first)) {
                warning::attach(&mut answer, "warnings", &[found]);
            }
        }
        answer
    }

    /// Takes the first and the last of `acks`. Returns `None` if the slice is empty.
    pub fn of(acks: &[Ack]) -> Option<Self> {
        Some(Self { first: *acks.first()?, last: *acks.last()?, content: None, keeps_first: false })
    }
}

/// The acknowledgements that a batch of messages received, and the first error if any message failed.
struct BatchOutcome {
    acks: Vec<Ack>,
    error: Option<Error>,
}

/// Publishes messages in order, and waits for all answers.
async fn publish_batch(publisher: &RoomPublisher, messages: Vec<Message>) -> BatchOutcome {
    let failed = |error| BatchOutcome { acks: Vec::new(), error: Some(error) };
    // Concurrent calls of `send` share the work of encrypting.
    let messages = match <[Message; 1]>::try_from(messages) {
        Ok([message]) => {
            return publisher
                .send(message)
                .await
                .map_or_else(failed, |ack| BatchOutcome { acks: vec![ack], error: None });
        }
        Err(messages) => messages,
    };
    let answers = match publisher.enqueue(messages).await {
        Ok(answers) => answers,
        Err(error) => return failed(error),
    };
    let mut sent = BatchOutcome { acks: Vec::with_capacity(answers.len()), error: None };
    for answer in answers {
        match answer.await {
            Ok(ack) => sent.acks.push(ack),
            Err(error) => drop(sent.error.get_or_insert(error)),
        }
    }
    sent
}

impl Room {
    /// Publishes one or more messages in order. With `ttl`, they are not delivered once that time has passed.
    pub async fn publish(&self, messages: Vec<Message>, ttl: Option<Duration>) -> Result<Published> {
        let begun = Instant::now();
        loop {
            let (writer, is_new) = self.writer(ttl).await?;
            let BatchOutcome { acks, error } = publish_batch(&writer, messages.clone()).await;
            let Some(error) = error else { return Ok(Published::of(&acks).expect("there is a message")) };
            self.writers.lock().forget(&writer);
            // A publisher that failed with another request's message sends nothing more, so a new one is used.
            let is_unsent = acks.is_empty() && error.outcome == Outcome::None;
            if !(is_unsent && !is_new && begun.elapsed() < self.patience / 2) {
                return Err(partial_publish_error(error, acks.len(), messages.len())
                    .during(format!("publish to {}", self.subject)));
            }
        }
    }

    /// Returns the room's shared publisher for messages with this `ttl`, and whether this call had to open it.
    pub async fn writer(&self, ttl: Option<Duration>) -> Result<(Arc<RoomPublisher>, bool)> {
        if let Some(writer) = self.writers.lock().get(ttl, None) {
            return Ok((writer, false));
        }
        let set = |publisher: PublisherBuilder<_>| if let Some(ttl) = ttl { publisher.ttl(ttl) } else { publisher };
        let new = Arc::new(publisher_on(&self.bus, &self.subject, set).await?);
        Ok((self.writers.lock().get(ttl, Some(new.clone())).unwrap_or(new), true))
    }
}

fn partial_publish_error(error: Error, stored: usize, all: usize) -> Failure {
    match stored {
        0 => error.into(),
        _ => {
            let message = format!("{stored} of {all} messages are stored; then publishing failed: {}", error.message);
            Failure { message, ..Failure::from(error).partly() }
                .remedy("with an Idempotency-Key header, the whole request can be repeated safely")
        }
    }
}
