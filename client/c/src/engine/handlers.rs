//! Workers and services whose handlers run in the host program. Each job or request becomes a numbered task, and the
//! host reports its result with `settle`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};
use unibus_client::headers::FAILED;
use unibus_client::internal::{self, Claim};
use unibus_client::proto::id::RoomId;
use unibus_client::proto::limits::{CONTENT_BYTES_DEFAULT, DELAY_MS_MAX};
use unibus_client::proto::warning::{Warning, WarningCode};
use unibus_client::{Error, ErrorCode, Job, JobError, Message, Notice, Position, Received, Unibus, WorkerEvent};

use super::destination::Destination;
use super::reply::{Frame, MessageInfo, Replies, describe_error};
use super::request::{Headers, Input, Outcome, Settle, Work, build_message};
use super::{Context, Shared, connection, invalid_error, locked};

/// The message header in which the HTTP gateway names the origin of a message, such as a webhook.
const GATE_ORIGIN_HEADER: &str = "unibus-gate";

/// An engine's table of the jobs and requests whose handlers are running in the host, by task number.
#[derive(Default)]
pub struct OpenTasks {
    last: AtomicU64,
    open: Mutex<BTreeMap<u64, oneshot::Sender<(Settle, Bytes)>>>,
    /// The claims of the jobs that the host will settle even if they are abandoned, each with its worker's number.
    claims: Mutex<BTreeMap<u64, (u64, Arc<Claim>)>>,
}

impl OpenTasks {
    /// Returns a number that no other task of the engine has.
    pub fn next_task_number(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Passes the result of a job or request from the host program's handler to the worker or service that waits for
    /// it. The result is ignored if nothing waits for it any more.
    pub fn settle(&self, settle: Settle, body: Bytes) {
        locked(&self.claims).remove(&settle.task);
        if let Some(waiting) = locked(&self.open).remove(&settle.task) {
            drop(waiting.send((settle, body)));
        }
    }
}

/// Keeps the claims of one worker until the host settles their tasks. Dropping it removes the remaining claims, because
/// the host never settles the tasks that were still queued when it cancelled the worker.
struct ClaimKeeper {
    shared: Arc<Shared>,
    worker: u64,
}

impl ClaimKeeper {
    fn new(shared: Arc<Shared>) -> Arc<Self> {
        let worker = shared.open_tasks.next_task_number();
        Arc::new(Self { shared, worker })
    }

    fn keep(&self, task: u64, claim: Arc<Claim>) {
        locked(&self.shared.open_tasks.claims).insert(task, (self.worker, claim));
    }
}

impl Drop for ClaimKeeper {
    fn drop(&mut self) {
        locked(&self.shared.open_tasks.claims).retain(|_, (worker, _)| *worker != self.worker);
    }
}

/// Passes the jobs of one worker, or the requests of one service, to the host program's handler, and downloads the
/// files that they carry.
#[derive(Clone)]
pub(super) struct TaskSender {
    pub shared: Arc<Shared>,
    pub replies: Replies,
    content_max: Option<u64>,
}

/// A guard for a job or request whose result is awaited from the host program. If it is dropped before that result
/// arrives, it tells the host that the task is abandoned.
struct AbandonGuard<'a>(&'a TaskSender, u64);

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        let Self(host, task) = self;
        if locked(&host.shared.open_tasks.open).remove(task).is_some() {
            host.replies.push_item(Frame::of(&json!({ "abandoned": task })));
        }
    }
}

impl TaskSender {
    /// Creates the sender for one call. Files of up to `content_max` bytes, or else of the default size, are loaded as
    /// message bodies.
    pub fn new(shared: Arc<Shared>, replies: Replies, content_max: Option<u64>) -> Self {
        Self { shared, replies, content_max }
    }

    /// Returns the size of the message's file if the file is to be loaded as the body, or an error if it exceeds the
    /// limit. Returns `None` if there is no file to load.
    pub fn file_size_to_load(&self, message: &Received) -> Option<Result<u64, Error>> {
        let size = message.blob()?.size;
        let limit = Some(self.content_max.unwrap_or(CONTENT_BYTES_DEFAULT)).filter(|limit| *limit > 0)?;
        if size <= limit {
            return Some(Ok(size));
        }
        let Received { subject, sequence, .. } = message;
        Some(Err(invalid_error(format!(
            "load the file {subject}/{sequence}: found {size} bytes, expected at most {limit}; raise the maximum \
             content size, or download the file from its room"
        ))))
    }

    /// Builds the frame that passes a job or request to the host as the task with the number `task`.
    pub async fn build_task_frame(
        &self,
        task: u64,
        message: &Received,
        deliveries: u32,
        position: Option<Position>,
    ) -> Frame {
        let encrypted = self.shared.is_encrypted(message.room_id).await;
        let described = MessageInfo::of(message, encrypted, None).at(position);
        let item = json!({ "task": task, "message": described, "deliveries": deliveries });
        self.build_frame_with_content(item, message).await
    }

    /// Builds a frame from the JSON `item`. Its body is the body of `message` or, if the message is a file to load, the
    /// file's content.
    pub async fn build_frame_with_content(&self, mut item: Value, message: &Received) -> Frame {
        let Some((size, bus)) = self.file_size_to_load(message).zip(self.shared.bus.get()) else {
            return Frame::of(&item).with_body_of(message);
        };

        let is_too_large = size.is_err();
        let content = match size {
            // A frame's length has 32 bits.
            Ok(size) => Box::pin(bus.content(message, size.min(u32::MAX.into()))).await,
            Err(error) => Err(error),
        };
        match &content {
            Ok(_) => item["loaded"] = true.into(),
            Err(error) => {
                // A program that has not asked for the content may download a large file itself. Webhooks are always expected.
                let is_hook = message.header(GATE_ORIGIN_HEADER).is_some_and(|via| via.starts_with("hook/"));
                item["content_error"] = describe_error(error);
                item["content_optional"] = (is_too_large && self.content_max.is_none() && !is_hook).into();
            }
        }
        Frame::of(&item).with_body(content.unwrap_or_default())
    }

    async fn run_task_in_host(
        self,
        message: Received,
        deliveries: u32,
        position: Option<Position>,
        claim: Option<(Arc<ClaimKeeper>, Arc<Claim>)>,
    ) -> (Settle, Bytes) {
        let handlers = &self.shared.open_tasks;
        let task = handlers.next_task_number();
        let item = self.build_task_frame(task, &message, deliveries, position).await;

        let (sender, settled) = oneshot::channel();
        locked(&handlers.open).insert(task, sender);
        if let Some((keeper, claim)) = claim {
            keeper.keep(task, claim);
        }
        let _awaited = AbandonGuard(&self, task);
        self.replies.push_item(item);
        settled.await.expect("the sender is kept until it sends")
    }

    async fn run_job_in_host(self, job: Job, claim: Option<(Arc<ClaimKeeper>, Arc<Claim>)>) -> Result<(), JobError> {
        let replies = self.replies.clone();
        let (settle, _) = self.run_task_in_host(job.message, job.deliveries, Some(job.position), claim).await;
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
                queue_warning(&replies, WarningCode::RetryDelayIgnored, &invalid_error(message));
                Err(JobError::retry(reason))
            }
        }
    }
}

/// Waits until the host program asks the worker or service to stop taking tasks, or closes the engine.
async fn wait_for_drain(mut inputs: mpsc::UnboundedReceiver<(Input, Bytes)>, mut closing: watch::Receiver<bool>) {
    let asked = async { while !matches!(inputs.recv().await, Some((Input::Drain, _)) | None) {} };
    tokio::select! {
        () = asked => {}
        _ = closing.wait_for(|is_closing| *is_closing) => {}
    }
}

/// Waits forever if the engine is closing, and otherwise returns at once. This keeps a worker or service that `close`
/// has stopped from reporting success. The host program ends that call together with all others.
async fn block_if_closing(closing: watch::Receiver<bool>) {
    if *closing.borrow() {
        std::future::pending::<()>().await;
    }
}

/// Queues `error` as a warning for the host program's log.
pub fn queue_warning(replies: &Replies, code: WarningCode, error: &Error) {
    replies.push_item(Frame::of(&json!({ "warning": describe_warning(code.with(&error.message), error) })));
}

/// Queues a worker's notice as a warning for the host program's log.
pub fn queue_notice_warning(replies: &Replies, notice: Notice) {
    replies.push_item(Frame::of(&json!({ "warning": describe_notice(notice) })));
}

/// Describes a worker's notice as JSON, in the format of an error.
pub fn describe_notice(notice: Notice) -> Value {
    let warning = notice.warning();
    describe_warning(warning, &notice.into())
}

/// Describes `error` as JSON with the message of `warning`, and with its code in the field `warning`.
fn describe_warning(warning: Warning, error: &Error) -> Value {
    let mut described = describe_error(error);
    described["warning"] = warning.code.as_str().into();
    described["message"] = warning.message.into();
    described
}

/// Runs the `work` call: a worker that passes each job to a handler in the host program. The worker ends after it is
/// told to stop taking jobs or, with `until_empty`, when no job is left.
pub async fn run_worker(
    bus: &Unibus,
    work: Work,
    pinned: Option<RoomId>,
    Context { shared, replies, inputs }: Context,
) -> Result<Frame, Error> {
    let closing = shared.is_draining.subscribe();
    let mut drained = Box::pin(wait_for_drain(inputs, closing.clone()));
    tokio::select! {
        biased;
        connected = connection::wait_connected_if_lazy(&shared) => connected?,
        () = &mut drained => {
            block_if_closing(closing).await;
            replies.push_ready();
            return Ok(Frame::empty());
        }
    }
    let worker = work.setup.prepare_worker(bus, pinned).await?;
    replies.push_ready();

    let mut worker = worker.parallel(work.parallel).prefetch(work.prefetch.unwrap_or(0)).shutdown_on(drained);
    if work.in_order == Some(true) {
        worker = worker.in_order();
    }
    if work.until_empty {
        worker = worker.until_done();
    }
    let keeper = (work.settles_abandoned == Some(true)).then(|| ClaimKeeper::new(shared.clone()));
    let host = TaskSender::new(shared, replies.clone(), work.content_max);
    let recorded = Arc::new(AtomicU64::new(0));
    let counter = recorded.clone();
    let worker = worker.on_event(move |event| match event {
        WorkerEvent::Deferred { message, refusal, .. } => {
            queue_warning(&replies, WarningCode::MessageUnreadable, &Error::unreadable(&message, refusal))
        }
        WorkerEvent::Notice(notice) => {
            counter.fetch_add(matches!(notice, Notice::Lost { .. }).into(), Ordering::Relaxed);
            queue_notice_warning(&replies, notice);
        }
        WorkerEvent::Acknowledged { .. } | WorkerEvent::Failed(_) => {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        _ => {}
    });

    let mut begun: u64 = 0;
    let handler = |job, claim: &Arc<Claim>| {
        begun += 1;
        host.clone().run_job_in_host(job, keeper.clone().map(|keeper| (keeper, claim.clone())))
    };
    let ended = internal::run_with_claims(worker, handler).await;
    ended.map_err(|error| {
        mark_unknown_if_jobs_unconfirmed(error, begun.saturating_sub(recorded.load(Ordering::Relaxed)))
    })?;
    block_if_closing(closing).await;
    Ok(Frame::empty())
}

/// Marks a worker's transient error as having an unknown outcome, if any job has run whose result the nodes have not
/// confirmed. `jobs` is the number of such jobs. Other errors are returned unchanged.
fn mark_unknown_if_jobs_unconfirmed(error: Error, jobs: u64) -> Error {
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

/// Runs the `serve` call, which passes requests to the host program and sends its replies, until the service is told to
/// stop taking requests.
pub async fn run_service(
    bus: &Unibus,
    to: &Destination,
    parallel: usize,
    is_direct: bool,
    timeout: Duration,
    Context { shared, replies, inputs }: Context,
) -> Result<Frame, Error> {
    to.look_up_room_id(bus).await?;
    let service = bus.serve(&to.room).await?.parallel(parallel).direct(is_direct);
    replies.push_ready();

    let closing = shared.is_draining.subscribe();
    let host = TaskSender::new(shared, replies.clone(), Some(0));
    let service =
        service.on_unreadable(move |_, error| queue_warning(&replies, WarningCode::MessageUnreadable, &error));
    let answer = |request: unibus_client::Request| {
        let settled = tokio::time::timeout(timeout, host.clone().run_task_in_host(request.message, 1, None, None));
        async move {
            match settled.await {
                Ok((Settle { outcome: Outcome::Done, headers, .. }, body)) => Ok(build_reply_message(headers, body)),
                Ok((Settle { reason, .. }, _)) => Err(reason),
                Err(_) => Err(format!("the handler did not finish within {timeout:?}")),
            }
        }
    };
    service.run_until(wait_for_drain(inputs, closing.clone()), answer).await?;
    block_if_closing(closing).await;
    Ok(Frame::empty())
}

/// Builds a service's reply from the headers and body that its handler returned. If those headers were copied from an
/// error reply, the new reply is marked as an error too.
fn build_reply_message(headers: Headers, body: Bytes) -> Message {
    let has_failed = headers.iter().any(|(name, _)| name == FAILED);
    let answer = build_message(headers, body);
    if has_failed { answer.header(FAILED, "true") } else { answer }
}
