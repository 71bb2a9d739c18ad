//! Carries out the operations on a consumer, other than running a worker.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use unibus_client::proto::input;
use unibus_client::proto::v1::ConsumerSettings;
use unibus_client::{ConsumerSetup, Error, Job, JobOutcome, Start, Unibus};

use crate::protocol::{Position, encode, invalid};

/// A consumer, and the settings with which it is created.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Consumer {
    pub filter: String,
    #[serde(rename = "consumer")]
    pub name: String,
    owner: Option<String>,
    start: Option<Position>,
    key: Option<String>,
    ack_wait_ms: u64,
    retry_ms: u64,
    deliveries_max: u32,
    rate: Option<String>,
}

/// An operation on a consumer.
#[derive(Deserialize)]
pub struct ConsumerCall {
    #[serde(flatten)]
    consumer: Consumer,
    #[serde(flatten)]
    action: Action,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Action {
    EnsureConsumer,
    Backlog,
    DeadLetters,
    RetryDead { sequences: Option<Vec<u64>> },
    DropDead { sequences: Option<Vec<u64>> },
    Fetch { count: u32, wait_ms: u64, stop_after: Option<usize> },
}

impl Consumer {
    /// Returns the bus that names the owner's consumers.
    pub fn bus(&self, bus: Unibus) -> Result<Unibus, Error> {
        let Some(owner) = &self.owner else { return Ok(bus) };
        Ok(bus.with_consumers_of(owner.parse().map_err(invalid)?))
    }

    /// Returns whether the request names a setting that a worker's own consumer would not have.
    pub fn has_settings(&self) -> bool {
        let has_numbers = self.ack_wait_ms > 0 || self.retry_ms > 0 || self.deliveries_max > 0;
        has_numbers
            || self.key.is_some()
            || self.rate.is_some()
            || !matches!(self.start, None | Some(Position::Earliest))
    }

    /// Creates the consumer unless it exists.
    pub async fn ensure(&self, bus: &Unibus) -> Result<(), Error> {
        let Self { ack_wait_ms, retry_ms, deliveries_max, .. } = *self;
        let rate = self.rate.as_deref().map(input::rate::parse).transpose().map_err(invalid)?;
        let setup = ConsumerSetup::default()
            .start(self.start.map_or(Start::Earliest, Start::from))
            .key(self.key.as_deref().unwrap_or_default())
            .settings(ConsumerSettings { ack_wait_ms, retry_ms, deliveries_max, ..ConsumerSettings::default() });
        bus.ensure_consumer(&self.filter, &self.name, rate.into_iter().fold(setup, ConsumerSetup::rate)).await
    }
}

/// Returns the result of a call.
pub async fn run(bus: Unibus, ConsumerCall { consumer, action }: ConsumerCall) -> Result<Value, Error> {
    let bus = consumer.bus(bus)?;
    let Consumer { filter, name, .. } = &consumer;
    Ok(match action {
        Action::EnsureConsumer => consumer.ensure(&bus).await.map(|()| json!({}))?,
        Action::Backlog => {
            let found = bus.backlog(filter, name).await?;
            json!({ "undelivered": found.undelivered, "running": found.running, "waiting": found.waiting, "dead": found.dead, "set_aside": found.set_aside })
        }
        Action::DeadLetters => dead_letters(&bus, &consumer).await?,
        Action::RetryDead { sequences } => {
            json!({ "count": bus.retry_dead(filter, name, sequences.as_deref()).await? })
        }
        Action::DropDead { sequences } => json!({ "count": bus.drop_dead(filter, name, sequences.as_deref()).await? }),
        Action::Fetch { count, wait_ms, stop_after } => {
            fetch(&bus, &consumer, count, Duration::from_millis(wait_ms), stop_after).await?
        }
    })
}

async fn dead_letters(bus: &Unibus, consumer: &Consumer) -> Result<Value, Error> {
    let mut described = Vec::new();
    for mut letters in bus.dead_letters_of(&consumer.filter, &consumer.name).await? {
        for dead in letters.list().await? {
            let letter = Box::pin(letters.read(dead.sequence)).await?;
            described.push(json!({
                "subject": letters.subject().as_str(),
                "sequence": dead.sequence,
                "deliveries": dead.deliveries,
                "reason": dead.reason,
                "body": letter.map(|letter| encode(&letter.message.body)),
            }));
        }
    }
    Ok(json!({ "letters": described }))
}

async fn fetch(
    bus: &Unibus,
    consumer: &Consumer,
    count: u32,
    wait: Duration,
    stop_after: Option<usize>,
) -> Result<Value, Error> {
    let jobs = bus.worker(&consumer.filter, &consumer.name).jobs()?;
    let mut described = Vec::new();
    let mut batch = jobs.fetch(count, wait).await?.into_iter();
    for job in batch.by_ref().take(stop_after.unwrap_or(usize::MAX)) {
        described.push(describe_job(&job));
        match job.message.body.clone() {
            body if body.starts_with(b"raise") => job.retry_later("busy").await?,
            body if body.starts_with(b"dead") => job.dead_letter("the job asked for it").await?,
            body if body.starts_with(b"release") => jobs.settle(vec![job], JobOutcome::Release).await?,
            _ => job.ack().await?,
        }
    }
    // A Rust batch is a plain list. Jobs that are only dropped would return after the ack wait.
    for job in batch {
        job.retry_later("the batch was left").await?;
    }
    Ok(json!({ "jobs": described }))
}

/// Describes a job for a line of output.
pub fn describe_job(Job { message, deliveries, .. }: &Job) -> Value {
    json!({
        "subject": &*message.subject,
        "sequence": message.sequence.0,
        "deliveries": deliveries,
        "body": encode(&message.body),
    })
}
