//! The calls on consumers: creating one, counting its backlog and listing its dead letters.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use unibus_client::proto::id::RoomId;
use unibus_client::proto::input;
use unibus_client::proto::v1::ConsumerSettings;
use unibus_client::{ConsumerSetup, DeadLetter, Error, ErrorCode, Unibus, Worker};

use super::reply::{Frame, MessageInfo};
use super::request::Position;
use super::subscribing::FlowControl;
use super::tasks::{build_frame_with_content, content_limit};
use super::{Context, invalid_error};

/// Identifies a consumer in a call: the filter of its rooms, its name and optionally its owner.
#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Consumer {
    pub filter: String,
    consumer: String,
    owner: Option<String>,
}

/// A consumer, the settings with which it is created, and the time limit for processing one of its jobs.
#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerSpec {
    #[serde(flatten)]
    consumer: Consumer,
    start: Position,
    key: Option<String>,
    ack_wait_ms: Option<u64>,
    retry_ms: Option<u64>,
    deliveries_max: Option<u32>,
    unacked_max: Option<u32>,
    rate: Option<String>,
    pub timeout_ms: Option<u64>,
}

/// The arguments of `retry_dead` and `drop_dead`: a consumer, and the sequences of some dead letters or `None` for all.
#[derive(Deserialize)]
pub struct DeadLetterSelection {
    #[serde(flatten)]
    pub consumer: Consumer,
    pub sequences: Option<Vec<u64>>,
}

/// The arguments of the `dead_letters` call: a consumer, and the maximum size in bytes of a file that is loaded with a
/// dead letter.
#[derive(Deserialize)]
pub struct DeadLetterListing {
    #[serde(flatten)]
    pub consumer: Consumer,
    pub content_max: Option<u64>,
}

impl Consumer {
    /// Determines who owns the consumer. Returns a client whose consumer calls apply to that user's consumers, and the
    /// consumer's name without an `OWNER/` prefix.
    pub fn resolve_owner(&self, bus: &Unibus) -> Result<(Unibus, &str), Error> {
        let (owner, name) = match (&self.owner, self.consumer.split_once('/')) {
            (Some(owner), _) => (owner.as_str(), self.consumer.as_str()),
            (None, Some(parts)) => parts,
            (None, None) => return Ok((bus.clone(), self.consumer.as_str())),
        };
        let owner = owner.parse().map_err(|why| invalid_error(format!("the owner of consumer {name:?}: {why}")))?;
        Ok((bus.with_consumers_of(owner), name))
    }

    /// Returns the consumer's numbers of unfinished jobs by state, as JSON.
    pub async fn backlog(&self, bus: &Unibus) -> Result<Value, Error> {
        let (bus, name) = self.resolve_owner(bus)?;
        let found = bus.backlog(&self.filter, name).await?;
        Ok(
            json!({ "undelivered": found.undelivered, "running": found.running, "waiting": found.waiting, "dead": found.dead, "set_aside": found.set_aside }),
        )
    }

    /// Sends the consumer's dead letters to the host, each with its message. Files are loaded in the same way as for
    /// jobs.
    pub async fn dead_letters(&self, bus: &Unibus, content_max: Option<u64>, context: Context) -> Result<Frame, Error> {
        let (bus, name) = self.resolve_owner(bus)?;
        let shared = context.shared.clone();
        let mut flow = FlowControl::new(context);
        for mut letters in bus.dead_letters_of(&self.filter, name).await? {
            for dead in letters.list().await? {
                let letter = match Box::pin(letters.read(dead.sequence)).await {
                    Err(error) if error.code == ErrorCode::OutOfRange => None,
                    letter => letter?,
                };
                let dead = json!({
                    "subject": letters.subject().as_str(),
                    "sequence": dead.sequence,
                    "deliveries": dead.deliveries,
                    "reason": dead.reason,
                    "failed_ms": dead.failed_ms,
                });
                let frame = match letter {
                    Some(DeadLetter { mut message, refusal, .. }) => {
                        let encrypted = shared.is_encrypted(message.room_id).await;
                        let content_error = bus.load_file(&mut message, content_limit(content_max)).await.err();
                        let unreadable = refusal.map(|refusal| Error::unreadable(&message, refusal));
                        let described = MessageInfo::of(&message, encrypted, unreadable);
                        let item = json!({ "dead": dead, "message": described });
                        build_frame_with_content(item, &message, content_error.as_ref())
                    }
                    None => Frame::of(&json!({ "dead": dead, "message": null })),
                };
                flow.send(frame).await;
            }
        }
        Ok(Frame::empty())
    }
}

impl ConsumerSpec {
    /// Creates the consumer unless it exists.
    pub async fn ensure_consumer_exists(&self, bus: &Unibus) -> Result<(), Error> {
        let (bus, name) = self.consumer.resolve_owner(bus)?;
        let settings = ConsumerSettings {
            ack_wait_ms: self.ack_wait_ms.unwrap_or_default(),
            retry_ms: self.retry_ms.unwrap_or_default(),
            deliveries_max: self.deliveries_max.unwrap_or_default(),
            unacked_max: self.unacked_max.unwrap_or_default(),
        };
        let rate = self.rate.as_deref().map(input::rate::parse).transpose();
        let rate = rate.map_err(|why| invalid_error(format!("consumer {name}: {why}")))?;

        let key = self.key.as_deref().unwrap_or_default();
        let setup = ConsumerSetup::default().start(self.start.into()).key(key).settings(settings);
        let setup = rate.into_iter().fold(setup, ConsumerSetup::rate);
        Box::pin(bus.ensure_consumer(&self.consumer.filter, name, setup)).await
    }

    /// Creates the consumer unless it exists, and prepares a worker for it.
    pub async fn prepare_worker(&self, bus: &Unibus, pinned: Option<RoomId>) -> Result<Worker, Error> {
        self.ensure_consumer_exists(bus).await?;
        let (bus, name) = self.consumer.resolve_owner(bus)?;
        let worker =
            pinned.into_iter().fold(bus.worker(&self.consumer.filter, name).require_consumer(), Worker::in_room);
        Ok(self.timeout_ms.map(Duration::from_millis).into_iter().fold(worker, Worker::job_timeout))
    }
}
