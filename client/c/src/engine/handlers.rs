//! Workers and services whose handlers run in the host program. Each job or request becomes a numbered task, and the
//! host reports its result with `settle`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};
use unibus_client::internal::{self, Claim};
use unibus_client::proto::id::RoomId;
use unibus_client::proto::limits::{BODY_BYTES_MAX, CONTENT_BYTES_DEFAULT};
use unibus_client::proto::warning::{Warning, WarningCode};
use unibus_client::{
    Error, ErrorCode, Job, JobError, Message, Notice, Received, Request, Service, ServiceError, Unibus, Worker,
    WorkerEvent,
};

use super::destination::Destination;
use super::reply::{Frame, MessageInfo, Replies, describe_error};
use super::request::{Input, Outcome, Settle, Work, build_message};
use super::{Context, Shared, connection, invalid_error, locked};

/// An engine's table of the jobs and requests whose handlers are running in the host, by task number.
#[derive(Default)]
pub struct OpenTasks {
    last: AtomicU64,
    open: Mutex<BTreeMap<u64, oneshot::Sender<(Settle, Bytes)>>>,
    /// The parts that the handlers of the open requests have made so far, joined.
    answers: Mutex<BTreeMap<u64, watch::Sender<Vec<u8>>>>,
    /// The claims of the jobs that the host will settle even if they are abandoned, each with its worker's number.
    claims: Mutex<BTreeMap<u64, (u64, Arc<Claim>)>>,
    /// Each running service holds a receiver, so that `close` can wait for them all.
    services: watch::Sender<()>,
}

impl OpenTasks {
    /// Returns a number that no other task of the engine has.
    pub fn next_task_number(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Appends a part to the answer of a request. The part is ignored if nothing waits for that answer any more.
    pub fn add_part(&self, task: u64, part: Bytes) {
        if let Some(answer) = locked(&self.answers).get(&task).filter(|answer| answer.borrow().len() <= BODY_BYTES_MAX)
        {
            answer.send_modify(|answer| answer.extend_from_slice(&part));
        }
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

/// Keeps the claims of one worker until the host settles their tasks. Dropping it removes the remaining claims, which
/// hold up nothing once the worker has ended.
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

/// Passes the jobs of one worker, or the requests of one service, to the host program's handler.
#[derive(Clone)]
pub(super) struct TaskSender {
    pub shared: Arc<Shared>,
    pub replies: Replies,
}

/// A guard for a job or request whose result is awaited from the host program. If it is dropped before that result
/// arrives, it tells the host that the task is abandoned.
struct AbandonGuard<'a>(&'a TaskSender, u64);

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        let Self(host, task) = self;
        locked(&host.shared.open_tasks.answers).remove(task);
        if locked(&host.shared.open_tasks.open).remove(task).is_some() {
            host.replies.push_item(Frame::of(&json!({ "abandoned": task })));
        }
    }
}

/// Returns the size in bytes up to which files are loaded, given the `content_max` of the host's call.
pub fn content_limit(content_max: Option<u64>) -> u64 {
    // A frame's length has 32 bits.
    content_max.unwrap_or(CONTENT_BYTES_DEFAULT).min(u32::MAX.into())
}

/// Makes a worker load files for the host. A job whose file is not loaded reaches the host too, where reading its body
/// fails.
pub fn loading_files(worker: Worker, content_max: Option<u64>) -> Worker {
    worker.content_max(content_limit(content_max)).deliver_unloaded_files()
}

/// Builds a frame from the JSON `item` and the content of `message`. `content_error` is the reason why the message's
/// file was not loaded.
pub fn build_frame_with_content(mut item: Value, message: &Received, content_error: Option<&Error>) -> Frame {
    if let Some(error) = content_error {
        item["content_error"] = describe_error(error);
    }
    if message.loaded_file.is_none() {
        return Frame::of(&item).with_body_of(message);
    }
    item["loaded"] = true.into();
    Frame::of(&item).with_body(message.body.clone())
}

impl TaskSender {
    /// Builds the frame that passes a job to the host as the task with the number `task`.
    pub async fn build_job_frame(&self, task: u64, job: &Job) -> Frame {
        let encrypted = self.shared.is_encrypted(job.message.room_id).await;
        let described = MessageInfo::of(&job.message, encrypted, None).at(Some(job.position));
        let item = json!({ "task": task, "message": described, "deliveries": job.deliveries });
        build_frame_with_content(item, &job.message, job.content_error.as_deref())
    }

    /// Passes a task's frame to the host, and waits for the task's result.
    async fn run_task_in_host(&self, task: u64, frame: Frame) -> (Settle, Bytes) {
        let (sender, settled) = oneshot::channel();
        locked(&self.shared.open_tasks.open).insert(task, sender);
        let _awaited = AbandonGuard(self, task);
        self.replies.push_item(frame);
        settled.await.expect("the sender is kept until it sends")
    }

    async fn run_job_in_host(self, job: Job, claim: Option<(Arc<ClaimKeeper>, Arc<Claim>)>) -> Result<(), JobError> {
        let task = self.shared.open_tasks.next_task_number();
        let frame = self.build_job_frame(task, &job).await;
        drop(job);
        if let Some((keeper, claim)) = claim {
            keeper.keep(task, claim);
        }

        let (Settle { outcome, reason, delay_ms, .. }, _) = self.run_task_in_host(task, frame).await;
        match (outcome, delay_ms) {
            (Outcome::Done, _) => Ok(()),
            (Outcome::Dead, _) => Err(JobError::dead_letter(reason)),
            (Outcome::Release, _) => Err(JobError::shutdown()),
            (Outcome::Failed, None) => Err(JobError::retry(reason)),
            (Outcome::Failed, Some(delay_ms)) => Err(JobError::retry_in(Duration::from_millis(delay_ms), reason)),
        }
    }

    async fn answer_in_host(self, request: Request) -> Result<Message, ServiceError> {
        let task = self.shared.open_tasks.next_task_number();
        let question = &request.message;
        let encrypted = self.shared.is_encrypted(question.room_id).await;
        let item = json!({ "task": task, "message": MessageInfo::of(question, encrypted, None), "deliveries": 1 });
        let (sender, mut parts) = watch::channel(Vec::new());
        locked(&self.shared.open_tasks.answers).insert(task, sender);

        let (settle, rest) = tokio::select! {
            biased;
            settled = self.run_task_in_host(task, Frame::of(&item).with_body_of(question)) => settled,
            () = show_until_too_large(&request, &mut parts) => {
                let reason = format!("the answer cannot be sent: it exceeds the limit of {BODY_BYTES_MAX} bytes");
                queue_warning(&self.replies, WarningCode::HandlerFailed, &invalid_error(&reason));
                return Err(ServiceError::new(reason));
            }
        };
        if settle.outcome != Outcome::Done {
            return Err(ServiceError::new(settle.reason));
        }
        let parts = parts.borrow();
        let body = if parts.is_empty() { rest } else { [&parts[..], &rest[..]].concat().into() };
        Ok(build_message(settle.headers, body))
    }
}

/// Shows the requester an answer while it grows, and returns if it exceeds the limit of a message. The parts that are
/// added while one is being sent go out together.
async fn show_until_too_large(request: &Request, answer: &mut watch::Receiver<Vec<u8>>) {
    let mut shown = 0;
    while answer.changed().await.is_ok() {
        let part = answer.borrow_and_update()[shown..].to_vec();
        let offset = shown;
        shown += part.len();
        if shown > BODY_BYTES_MAX {
            return;
        }
        if !part.is_empty() {
            // If this part is lost, the reply still contains it.
            drop(request.show(offset, part).await);
        }
    }
    std::future::pending().await
}

/// Stops the workers and services of a closing engine, and waits up to `timeout` for their running handlers. Fails if
/// jobs stay unsettled.
pub async fn finish_tasks(shared: &Shared, timeout: Duration) -> Result<(), Error> {
    shared.is_draining.send_replace(true);
    let Some(bus) = shared.bus.get() else { return Ok(()) };
    // The requester of an unfinished request gets the error.
    let services = tokio::time::timeout(timeout, shared.open_tasks.services.closed());
    join(bus.finish_jobs(timeout), services).await.0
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
/// told to stop taking jobs or, with `until_empty`, when no job is left. If the call is cancelled, its running jobs fail, because the
/// host no longer reads its tasks.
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
    let worker = loading_files(work.setup.prepare_worker(bus, pinned).await?, work.content_max);
    replies.push_ready();

    let mut worker = worker.parallel(work.parallel).prefetch(work.prefetch.unwrap_or(0)).shutdown_on(drained);
    if work.in_order == Some(true) {
        worker = worker.in_order();
    }
    if work.until_empty {
        worker = worker.until_empty();
    }
    let keeper = (work.settles_abandoned == Some(true)).then(|| ClaimKeeper::new(shared.clone()));
    let host = TaskSender { shared, replies: replies.clone() };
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

    // Cancelling the call drops the sender.
    let (_running, cancelled) = watch::channel(());
    let mut begun: u64 = 0;
    let handler = |job, claim: &Arc<Claim>| {
        begun += 1;
        let work = host.clone().run_job_in_host(job, keeper.clone().map(|keeper| (keeper, claim.clone())));
        let mut cancelled = cancelled.clone();
        async move {
            tokio::select! {
                biased;
                result = work => result,
                _ = cancelled.changed() => Err(JobError::retry("the worker was cancelled")),
            }
        }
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
    timeout: Option<Duration>,
    Context { shared, replies, inputs }: Context,
) -> Result<Frame, Error> {
    to.look_up_room_id(bus).await?;
    let service = bus.serve(&to.room).await?.parallel(parallel).direct(is_direct);
    let service = timeout.into_iter().fold(service, Service::handler_timeout);
    replies.push_ready();

    let closing = shared.is_draining.subscribe();
    let running = shared.open_tasks.services.subscribe();
    let host = TaskSender { shared, replies: replies.clone() };
    let service =
        service.on_unreadable(move |_, error| queue_warning(&replies, WarningCode::MessageUnreadable, &error));
    let answer = |request| host.clone().answer_in_host(request);
    service.run_until(wait_for_drain(inputs, closing.clone()), answer).await?;
    drop(running);
    block_if_closing(closing).await;
    Ok(Frame::empty())
}
