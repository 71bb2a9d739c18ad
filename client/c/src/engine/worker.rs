//! The `work` call: a worker whose handlers run in the host program.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use unibus_client::internal::{self, HostEvent, HostedJobs};
use unibus_client::proto::id::RoomId;
use unibus_client::proto::warning::WarningCode;
use unibus_client::{Error, ErrorCode, JobError, Notice, Unibus, Worker, WorkerEvent};

use super::draining::{block_if_closing, wait_for_drain};
use super::reply::Frame;
use super::request::{Outcome, Settle, Work};
use super::tasks::{Registration, TaskQueue, TaskSource, build_job_frame, loading_files};
use super::warnings::{queue_notice_warning, queue_warning};
use super::{Context, Shared, connection, locked};

/// Passes the jobs of a worker to the host program. A task's number is the SDK's ticket for its job.
struct HostWorker {
    shared: Arc<Shared>,
    jobs: HostedJobs,
    parallel: usize,
    state: Mutex<State>,
}

struct State {
    /// A job stays here only if it exceeds the host's buffer, or while its room is looked up.
    queue: TaskQueue,
    /// The tasks that have begun, and are neither settled nor abandoned.
    running: BTreeSet<u64>,
    /// Number of all jobs that have begun.
    begun: u64,
    /// Number of jobs that have begun since the host last found none. The host is told to expect as many again, so it
    /// fills many free handlers in a few steps, and does not ask a hundred times for a single job.
    streak: usize,
    is_draining: bool,
}

impl State {
    fn new(queue: TaskQueue) -> Self {
        Self { queue, running: BTreeSet::new(), begun: 0, streak: 0, is_draining: false }
    }
}

impl HostWorker {
    /// Moves the next job that may begin from the SDK's queue into that of `state`.
    fn begin_job(self: &Arc<Self>, state: &mut State) {
        let Some((task, job)) = self.jobs.begin() else {
            state.streak = 0;
            return;
        };
        state.running.insert(task);
        state.begun += 1;
        state.streak += 1;

        let room = job.message.room_id;
        if let Some(encrypted) = self.shared.is_known_encrypted(room) {
            return state.queue.push(task, Some(build_job_frame(task, &job, encrypted)));
        }
        state.queue.push(task, None);
        let host = self.clone();
        tokio::spawn(async move {
            let frame = build_job_frame(task, &job, host.shared.is_encrypted(room).await);
            locked(&host.state).queue.fill(task, frame);
        });
    }

    fn on_event(&self, event: HostEvent) {
        let mut state = locked(&self.state);
        if let HostEvent::Abandoned(task) = event
            && state.running.remove(&task)
            && !state.queue.abandon(task)
        {
            // No handler will report the end of this task, and the SDK keeps its job and key claimed until then.
            self.jobs.finish(task, Err(JobError::retry("the job was abandoned")));
        }
        // An abandoned task frees its handler for the next job.
        state.queue.announce();
    }
}

impl TaskSource for HostWorker {
    fn take(self: Arc<Self>, buffer: &mut [u8]) -> usize {
        let mut state = locked(&self.state);
        if state.queue.is_empty() && !state.is_draining {
            self.begin_job(&mut state);
        }
        // While a handler is free, the host must go on until it finds no job. Only then does the SDK announce the next.
        let expected = self.parallel.saturating_sub(state.running.len()).min(state.streak.max(1));
        state.queue.take(buffer, expected)
    }

    fn settle(&self, Settle { task, outcome, reason, delay_ms, .. }: Settle, _: Bytes) {
        let result = match (outcome, delay_ms) {
            (Outcome::Done, _) => Ok(()),
            (Outcome::Dead, _) => Err(JobError::dead_letter(reason)),
            (Outcome::Release, _) => Err(JobError::shutdown()),
            (Outcome::Failed, None) => Err(JobError::retry(reason)),
            (Outcome::Failed, Some(delay_ms)) => Err(JobError::retry_in(Duration::from_millis(delay_ms), reason)),
        };
        let mut state = locked(&self.state);
        state.running.remove(&task);
        self.jobs.finish(task, result);
    }

    fn drain(&self) {
        locked(&self.state).is_draining = true;
    }

    fn close(&self) {
        let mut state = locked(&self.state);
        state.is_draining = true;
        for task in std::mem::take(&mut state.running) {
            self.jobs.finish(task, Err(JobError::retry("the worker was cancelled")));
        }
    }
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
    let worker = worker.parallel(work.parallel).shutdown_on(drained);
    let mut worker = work.prefetch.into_iter().fold(worker, Worker::prefetch);
    if work.in_order == Some(true) {
        worker = worker.in_order();
    }
    if work.until_empty {
        worker = worker.until_empty();
    }
    let warnings = replies.clone();
    let recorded = Arc::new(AtomicU64::new(0));
    let counter = recorded.clone();
    let worker = worker.on_event(move |event| match event {
        WorkerEvent::Deferred { message, refusal, .. } => {
            queue_warning(&warnings, WarningCode::MessageUnreadable, &Error::unreadable(&message, refusal))
        }
        WorkerEvent::Notice(notice) => {
            counter.fetch_add(matches!(notice, Notice::Lost { .. }).into(), Ordering::Relaxed);
            queue_notice_warning(&warnings, notice);
        }
        WorkerEvent::Acknowledged { .. } | WorkerEvent::Failed(_) => {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        _ => {}
    });

    let (events, mut received) = mpsc::unbounded_channel();
    let (jobs, mut running) = internal::run_in_host(worker, move |event| _ = events.send(event))?;
    let state = Mutex::new(State::new(TaskQueue::new(replies.clone())));
    let host = Arc::new(HostWorker { shared: shared.clone(), jobs, parallel: work.parallel, state });
    let _registration = Registration::new(shared, replies.id(), host.clone());
    replies.push_ready();

    let ended = loop {
        tokio::select! {
            biased;
            ended = &mut running => break ended,
            Some(event) = received.recv() => host.on_event(event),
        }
    };
    // The last job may have ended with its timeout, and its handler is yet to be cancelled.
    while let Ok(event) = received.try_recv() {
        host.on_event(event);
    }
    let unconfirmed = locked(&host.state).begun.saturating_sub(recorded.load(Ordering::Relaxed));
    ended.map_err(|error| mark_unknown_if_jobs_unconfirmed(error, unconfirmed))?;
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
