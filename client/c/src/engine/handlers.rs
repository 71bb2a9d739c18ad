//! Workers and services whose handlers run in the host. Each job or request is a task, which the host settles.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use unibus_client::proto::id::{ConsumerName, RoomId};
use unibus_client::proto::limits::DELAY_MS_MAX;
use unibus_client::proto::v1::{ConsumerSettings, Rate};
use unibus_client::{ConsumerUpdate, Error, ErrorCode, Job, JobError, Notice, Received, Unibus, WorkerEvent};

use super::calls::parse_filter;
use super::destination::Destination;
use super::reply::{Described, Frame, Replies, describe_error};
use super::request::{Input, Outcome, Position, Settle, Work, message};
use super::{Context, Shared, invalid, locked};

/// The tasks of an engine that the host has not settled.
#[derive(Default)]
pub struct Handlers {
    last: AtomicU64,
    open: Mutex<BTreeMap<u64, oneshot::Sender<(Settle, Bytes)>>>,
}

impl Handlers {
    /// Passes on the result of a task. That of an abandoned task is ignored.
    pub fn settle(&self, settle: Settle, body: Bytes) {
        if let Some(waiting) = locked(&self.open).remove(&settle.task) {
            drop(waiting.send((settle, body)));
        }
    }
}

/// Hands the tasks of one call to the host.
#[derive(Clone)]
struct Host {
    shared: Arc<Shared>,
    replies: Replies,
}

/// Tells the host when nobody waits for a task any more.
struct Awaited<'a>(&'a Host, u64);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let Self(host, task) = self;
        if locked(&host.shared.handlers.open).remove(task).is_some() {
            host.replies.item(Frame::of(&json!({ "abandoned": task })));
        }
    }
}

impl Host {
    async fn handle(
        self,
        message: Received,
        deliveries: u32,
        position: Option<unibus_client::Position>,
    ) -> (Settle, Bytes) {
        let encrypted = self.shared.is_encrypted(message.room_id).await;
        let handlers = &self.shared.handlers;
        let task = handlers.last.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, settled) = oneshot::channel();
        locked(&handlers.open).insert(task, sender);
        let _awaited = Awaited(&self, task);

        let described = Described::of(&message, encrypted, None).at(position);
        let item = json!({ "task": task, "message": described, "deliveries": deliveries });
        self.replies.item(Frame::of(&item).with_body_of(&message));
        settled.await.expect("the sender is kept until it sends")
    }

    async fn work_on(self, job: Job) -> Result<(), JobError> {
        let replies = self.replies.clone();
        let (settle, _) = self.handle(job.message, job.deliveries, Some(job.position)).await;
        let Settle { task, outcome, reason, delay_ms, .. } = settle;
        match (outcome, delay_ms) {
            (Outcome::Done, _) => Ok(()),
            (Outcome::Dead, _) => Err(JobError::dead_letter(reason)),
            (Outcome::Failed, None) => Err(JobError::retry(reason)),
            (Outcome::Failed, Some(delay_ms @ ..=DELAY_MS_MAX)) => {
                Err(JobError::retry_in(Duration::from_millis(delay_ms), reason))
            }
            (Outcome::Failed, Some(delay_ms)) => {
                let message = format!(
                    "settle task {task}: delay_ms is {delay_ms}, expected at most {DELAY_MS_MAX}; \
                     the job is retried after the consumer's delay"
                );
                warn(&replies, &invalid(message));
                Err(JobError::retry(reason))
            }
        }
    }
}

/// Resolves when the host asks the call to drain.
async fn draining(mut inputs: mpsc::UnboundedReceiver<(Input, Bytes)>) {
    while !matches!(inputs.recv().await, Some((Input::Drain, _)) | None) {}
}

fn warn(replies: &Replies, error: &Error) {
    replies.item(Frame::of(&json!({ "warning": describe_error(error) })));
}

fn warn_of_notice(replies: &Replies, notice: Notice) {
    let mut warning = describe_error(&notice.clone().into());
    warning["message"] = notice.to_string().into();
    replies.item(Frame::of(&json!({ "warning": warning })));
}

/// Runs a worker until it is drained.
pub async fn work(
    bus: &Unibus,
    work: Work,
    pinned: Option<RoomId>,
    Context { shared, replies, inputs }: Context,
) -> Result<Frame, Error> {
    put_consumer(bus, &work).await?;
    replies.ready();

    let mut worker = bus.worker(&work.filter, &work.consumer).parallel(work.parallel).shutdown_on(draining(inputs));
    if let Some(timeout_ms) = work.timeout_ms {
        worker = worker.job_timeout(Duration::from_millis(timeout_ms));
    }
    if let Some(room) = pinned {
        worker = worker.in_room(room);
    }
    if work.until_empty {
        worker = worker.until_done();
    }
    let host = Host { shared, replies: replies.clone() };
    let recorded = Arc::new(AtomicU64::new(0));
    let counter = recorded.clone();
    let worker = worker.on_event(move |event| match event {
        WorkerEvent::Deferred { message, refusal, .. } => warn(&replies, &Error::unreadable(&message, refusal)),
        WorkerEvent::Notice(notice) => warn_of_notice(&replies, notice),
        WorkerEvent::Acknowledged { .. } | WorkerEvent::Failed(_) => {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        _ => {}
    });

    let mut begun: u64 = 0;
    let handler = |job| {
        begun += 1;
        host.clone().work_on(job)
    };
    let ended = worker.run(handler).await;
    ended.map_err(|error| with_unrecorded(error, begun.saturating_sub(recorded.load(Ordering::Relaxed))))?;
    Ok(Frame::empty())
}

/// Adds to the error of a worker in an outage that the nodes lack the results of handlers that have run.
fn with_unrecorded(error: Error, jobs: u64) -> Error {
    if jobs == 0 || !error.is_transient() {
        return error;
    }
    let message = format!(
        "stop the worker: the handlers of {jobs} of its jobs have run, but the nodes have not confirmed their results, \
         so these jobs may be delivered again: {}",
        error.message
    );
    Error::new(ErrorCode::OutcomeUnknown, message)
}

/// Creates the consumer unless it exists. An existing one keeps its position, and the settings that are not given.
async fn put_consumer(bus: &Unibus, work: &Work) -> Result<(), Error> {
    let filter = parse_filter(&work.filter)?;
    let name: ConsumerName = work.consumer.parse().map_err(|error| invalid(format!("{error}")))?;
    let key = work.key.as_deref().unwrap_or_default();
    let settings = ConsumerSettings {
        ack_wait_ms: work.ack_wait_ms.unwrap_or_default(),
        retry_ms: work.retry_ms.unwrap_or_default(),
        deliveries_max: work.deliveries_max.unwrap_or_default(),
        ..ConsumerSettings::default()
    };
    let rate = work.rate.as_deref().map(str::parse::<Rate>).transpose();
    let rate = rate.map_err(|why| invalid(format!("consumer {name}: {why}")))?;

    if let Some(room) = filter.as_subject() {
        let client = bus.client();
        if let Some(rate) = rate {
            client.check_consumer_rate(&name, rate).await?;
        }
        client.change_ordered_consumer(&room, &name, key, settings, Some(work.start.into()), false).await?;
        if let Some(rate) = rate {
            client.set_consumer_rate(&room, &name, rate).await?;
        }
        return Ok(());
    }

    if !matches!(work.start, Position::Earliest | Position::Latest) {
        return Err(invalid(format!("consumer {name} over {filter}: expected the start `earliest` or `latest`")));
    }
    let mut update =
        ConsumerUpdate::default().settings(settings).key(key).earliest(matches!(work.start, Position::Earliest));
    if let Some(rate) = rate {
        update = update.rate(rate);
    }
    bus.client().put_filter_consumer(&filter, &name, update).await
}

/// Answers requests until the service is drained.
pub async fn serve(
    bus: &Unibus,
    to: &Destination,
    parallel: usize,
    timeout: Duration,
    Context { shared, replies, inputs }: Context,
) -> Result<Frame, Error> {
    to.find(bus).await?;
    let service = bus.serve(&to.room).await?.parallel(parallel);
    replies.ready();

    let host = Host { shared, replies: replies.clone() };
    let service = service.on_unreadable(move |_, error| warn(&replies, &error));
    let answer = |request: unibus_client::Request| {
        let settled = tokio::time::timeout(timeout, host.clone().handle(request.message, 1, None));
        async move {
            match settled.await {
                Ok((Settle { outcome: Outcome::Done, headers, .. }, body)) => Ok(message(headers, body)),
                Ok((Settle { reason, .. }, _)) => Err(reason),
                Err(_) => Err(format!("the handler did not finish within {timeout:?}")),
            }
        }
    };
    service.run_until(draining(inputs), answer).await?;
    Ok(Frame::empty())
}
