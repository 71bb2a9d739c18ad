//! Publishing to a room: all requests share its outbox.

use std::time::Duration;

use serde_json::Value;
use unibus_client::internal::{self, RepeatKey};
use unibus_client::{Ack, Comparison, Error, ErrorCode, Message, Publication, RoomPublisher};
use unibus_proto::code::Outcome;

use super::room::Room;
use crate::base::exit::{Failure, Result};
use crate::base::warning;
use crate::session::During;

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
            let found = RepeatKey::IdempotencyKey.warning("the message", content);
            if let Some(found) = found.filter(|_| !self.keeps_first) {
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

/// The acknowledgements that a batch of messages received, and the first error if some of its messages failed.
struct BatchOutcome {
    acks: Vec<Ack>,
    error: Option<Error>,
}

/// Publishes messages in order, and waits for all answers. Fails if no message is acknowledged.
async fn publish_batch(publisher: RoomPublisher, messages: Vec<Message>) -> std::result::Result<BatchOutcome, Error> {
    let mut sent = BatchOutcome { acks: Vec::with_capacity(messages.len()), error: None };
    for answer in publisher.enqueue(messages).await? {
        match answer.await {
            Ok(ack) => sent.acks.push(ack),
            Err(error) => drop(sent.error.get_or_insert(error)),
        }
    }
    match sent.error {
        Some(error) if sent.acks.is_empty() => Err(error),
        _ => Ok(sent),
    }
}

impl Room {
    /// Publishes one or more messages in order. With `ttl`, they are not delivered once that time has passed.
    pub async fn publish(&self, messages: Vec<Message>, ttl: Option<Duration>) -> Result<Published> {
        let step = format!("publish to {}", self.subject);
        let count = messages.len();
        let BatchOutcome { acks, error } = match <[Message; 1]>::try_from(messages) {
            Ok([message]) => {
                let ack = self.send(message.with_ttl(ttl)).await.during(&step)?;
                BatchOutcome { acks: vec![ack], error: None }
            }
            // In the queue, the rest of the batch would go on after an outage, and leave a gap.
            Err(messages) => self.with_publisher(ttl, |publisher| publish_batch(publisher, messages.clone())).await?,
        };
        match error {
            None => Ok(Published::of(&acks).expect("there is a message")),
            Some(error) => Err(partial_publish_error(error, acks.len(), count).during(step)),
        }
    }

    async fn send(&self, message: Publication) -> std::result::Result<Ack, Error> {
        let outbox = || self.bus.outbox(self.subject.as_str());
        match outbox()?.send(message.clone()).await {
            // A request names a subject. Whether a plaintext room may follow an encrypted one is up to the device's pins.
            Err(error) if error.code == ErrorCode::RoomClosed && error.outcome == Outcome::None => {
                outbox()?.send(message).await
            }
            sent => sent,
        }
    }

    /// Runs `call` with the publisher of the room's outbox, and once more if that publisher was outdated.
    pub(super) async fn with_publisher<T, F: Future<Output = std::result::Result<T, Error>>>(
        &self,
        ttl: Option<Duration>,
        call: impl Fn(RoomPublisher) -> F,
    ) -> Result<T> {
        let step = format!("publish to {}", self.subject);
        let outbox = self.bus.outbox(self.subject.as_str()).during(&step)?;
        Box::pin(internal::with_publisher(&outbox, ttl, call)).await.during(step)
    }
}

fn partial_publish_error(error: Error, stored: usize, all: usize) -> Failure {
    let message = format!("{stored} of {all} messages are stored; then publishing failed: {}", error.message);
    Failure { message, ..Failure::from(error).partly() }
        .remedy("with an Idempotency-Key header, the whole request can be repeated safely")
}
