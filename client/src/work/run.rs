//! The loop that calls a handler for each job.
//!
//! A job goes from the queue to a handler, and from there to a call that settles it. The next fetch begins when the
//! queue is empty and fewer jobs are unsettled than handlers may run. The consumer keeps the order of keys, and a
//! [`Claim`] covers the handlers that outlive their delivery. A job that is a file takes a handler's place while it loads.

use std::collections::{BTreeSet, VecDeque};
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::limits::BATCH_MESSAGES_MAX;
use unibus_proto::v1::Consumer;

use super::claims::{Claim, Claims};
use super::consumer::FetchSize;
use super::job::FailureAction;
use super::lease::{self, Lease};
use super::order::{JobOrder, Turn};
use super::running::Registration;
use super::source::{Delivery, FETCH_WAIT, JobSource, LeasedMessages};
use super::{Job, JobError, JobOutcome, Notice, Worker, WorkerEnd, WorkerEvent};
use crate::bus::catch_panics;
use crate::e2e::Refusal;
use crate::transport::platform::timeout;
use crate::transport::trace;
use crate::{Error, Received, in_same_trace};

/// Maximum time for which a finished job waits, so that it can be acknowledged together with others. A few Raft commits
/// take about this long.
const ACK_DELAY: Duration = Duration::from_millis(50);
/// Maximum time for which prefetched jobs wait for a handler. They are then released, because other workers may be
/// idle.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(10);
/// A worker that finishes a batch within this time doubles its prefetch. A slower one halves it.
const FAST_BATCH_TIME: Duration = Duration::from_millis(200);
/// Delay before a job is delivered again that had to wait for an earlier handler of the same job or key.
const BLOCKED_JOB_DELAY: Duration = Duration::from_secs(1);

/// The result of a background operation that the worker's loop has started.
enum Completion {
    Opened(Result<Vec<Delivery>, Error>),
    /// The download of a job's file has ended.
    Loaded(Box<Job>, Lease, Result<(), JobError>),
    Handled(Lease, Result<(), JobError>),
    /// A handler was cancelled, because its job no longer belongs to this worker.
    Lost,
    /// A call that settles jobs has ended: the number of those jobs, and the events to report or the error.
    Settled(usize, Result<Vec<WorkerEvent>, Error>),
    /// The messages of a cancelled fetch have gone back to the consumer.
    CancelledFetchReleased,
    /// The room's consumers were listed, so that an in-order worker can check whether its first queued job may begin.
    TurnChecked(Result<Option<Consumer>, Error>),
}

struct WorkerLoop {
    settings: Worker,
    source: Arc<JobSource>,
    registration: Registration,
    /// The fetch that waits for messages. Shutdown cancels it and releases its messages, but lets all `steps` finish.
    fetch: Option<BoxFuture<'static, Result<LeasedMessages, Error>>>,
    steps: FuturesUnordered<BoxFuture<'static, Completion>>,
    is_decrypting: bool,
    order: JobOrder,
    claims: Claims,
    /// The rooms whose consumer's limit of unacknowledged jobs was compared with the number of handlers.
    checked_rooms: BTreeSet<RoomId>,
    /// True while a worker with `in_order` asks the consumer whether a job has its turn.
    awaits_turn: bool,
    /// Deliveries that wait for a free handler. Their jobs are released at `release_at`.
    queue: VecDeque<Delivery>,
    release_at: Option<Duration>,
    /// A job whose file has just been loaded, and which gets the next handler.
    loaded: Option<(Job, Lease)>,
    /// Number of running handlers and downloads.
    running_handlers: usize,
    /// Finished jobs that wait to be acknowledged, which happens at `ack_at` at the latest.
    awaiting_ack: Vec<Lease>,
    ack_at: Option<Duration>,
    /// Number of jobs that are queued, running, done, or being settled.
    unsettled_jobs: usize,
    /// Number of deliveries that are left until the worker ends.
    deliveries_left: u64,
    /// Number of jobs that the next fetch asks for beyond those for the free handlers. It grows if the worker finished
    /// the last batch quickly, and shrinks otherwise.
    prefetch: usize,
    fetched_at: Option<Duration>,
    /// Number of unreadable messages in a row. A fetch asks for at least as many, in order to get past them in a few
    /// rounds.
    unreadable_in_a_row: usize,
    /// Number of jobs that the worker keeps from its current fetch. Any further ones are released.
    jobs_wanted: usize,
    /// True if the worker held no unfinished job when its last fetch began. Only then does an empty response mean that
    /// no job is ready, because finishing a job can unblock the next one with the same ordering key.
    was_idle_at_last_fetch: bool,
    /// True if `until_empty` is set, the last fetch found nothing, and no job was settled since.
    found_nothing: bool,
    /// The last message that could not be decrypted, with the reason. It is cleared when that message becomes a job.
    deferred: Option<(Received, Refusal)>,
    /// The subject of the last room that this device refused to read, with the reason. It is cleared when that room
    /// yields a job.
    parked: Option<(Arc<str>, Error)>,
    is_draining: bool,
    /// The first error, which the worker returns once its running handlers have finished.
    error: Option<Error>,
}

/// Runs a worker to its end. A job's claim lasts as long as the handler's future, or any clone that the handler keeps.
pub(crate) async fn run<F>(settings: Worker, handler: impl FnMut(Job, &Arc<Claim>) -> F) -> Result<WorkerEnd, Error>
where
    F: Future<Output = Result<(), JobError>> + Send + 'static,
{
    let mut guard = FinishOnDrop::new(WorkerLoop::new(settings)?);
    let (worker, _) = guard.0.as_mut().expect("a new guard has its worker");
    let ended = worker.run_to_end(handler).await;
    if let Err(error) = &ended
        && worker.registration.is_stopped()
    {
        worker.registration.fail(error.clone());
    }
    guard.0 = None;
    ended
}

/// Owns a running worker. If it is dropped, a task shuts the worker down and settles its running jobs.
struct FinishOnDrop(Option<(BoxedLoop, oneshot::Sender<BoxedLoop>)>);

type BoxedLoop = Box<WorkerLoop>;

impl FinishOnDrop {
    fn new(worker: WorkerLoop) -> Self {
        // The task starts now, because the guard may be dropped outside of a runtime.
        let (sender, dropped) = oneshot::channel::<BoxedLoop>();
        worker.source.platform().spawn(Box::pin(in_same_trace(async move {
            let Ok(mut worker) = dropped.await else { return };
            worker.begin_shutdown();
            // No job begins during a shutdown, so this handler is never called.
            if let Err(error) = worker.run_to_end(|_, _| ready(Err(JobError::shutdown()))).await {
                worker.registration.fail(error);
            }
        })));
        Self(Some((Box::new(worker), sender)))
    }
}

impl Drop for FinishOnDrop {
    fn drop(&mut self) {
        if let Some((worker, sender)) = self.0.take() {
            sender.send(worker).ok();
        }
    }
}

impl WorkerLoop {
    /// Cancel safe: another call continues where this one was dropped.
    async fn run_to_end<F>(&mut self, mut handler: impl FnMut(Job, &Arc<Claim>) -> F) -> Result<WorkerEnd, Error>
    where
        F: Future<Output = Result<(), JobError>> + Send + 'static,
    {
        loop {
            // No handler starts after the signal, even if a busy loop has used up its share of the scheduler.
            if !self.is_draining && unconstrained(&mut self.settings.shutdown).now_or_never().is_some() {
                self.begin_shutdown();
            }
            self.report_notices();
            self.release_queue_if_due();
            while let Some((job, lease)) = self.next_job() {
                let Some((claim, lease)) = self.claim_job(&job, lease) else { continue };
                let traceparent = job.message.traceparent().map(Arc::from);
                let work = trace::continue_in_handler(traceparent, catch_panics(|| handler(job, &claim)));
                self.start_handler(work, claim, lease);
            }
            self.acknowledge_if_due();
            self.check_turn_if_needed();
            self.fetch_if_free();
            if self.fetch.is_none() && self.steps.is_empty() {
                return self.result();
            }
            self.registration.set_unsettled_jobs(self.unsettled_jobs);
            self.wait_for_completion().await;
        }
    }

    fn new(mut settings: Worker) -> Result<Self, Error> {
        if settings.in_order {
            settings.parallel = 1;
        }
        let source = JobSource::new(&settings)?;
        source.wait_out_outages(settings.waits_out_outages);
        let registration = Registration::new(&settings.bus);
        let signal = std::mem::replace(&mut settings.shutdown, pending().boxed());
        settings.shutdown = select(signal, registration.stopped().boxed()).map(drop).boxed();
        Ok(Self {
            source,
            registration,
            fetch: None,
            steps: FuturesUnordered::new(),
            is_decrypting: false,
            order: JobOrder::default(),
            claims: Claims::default(),
            checked_rooms: BTreeSet::new(),
            awaits_turn: false,
            queue: VecDeque::new(),
            release_at: None,
            loaded: None,
            running_handlers: 0,
            awaiting_ack: Vec::new(),
            ack_at: None,
            unsettled_jobs: 0,
            deliveries_left: settings.count,
            prefetch: settings.prefetch,
            fetched_at: None,
            unreadable_in_a_row: 0,
            jobs_wanted: 0,
            was_idle_at_last_fetch: false,
            found_nothing: false,
            deferred: None,
            parked: None,
            is_draining: false,
            error: None,
            settings,
        })
    }

    fn now(&self) -> Duration {
        self.source.platform().now()
    }

    fn is_due(&self, time: Option<Duration>) -> bool {
        time.is_some_and(|time| time <= self.now())
    }

    fn has_run_out_of_jobs(&self) -> bool {
        self.found_nothing && self.was_idle_at_last_fetch
    }

    fn result(&self) -> Result<WorkerEnd, Error> {
        let end = match self.deliveries_left {
            0 => WorkerEnd::Counted,
            _ if self.has_run_out_of_jobs() => WorkerEnd::Empty,
            _ => WorkerEnd::Shutdown,
        };
        self.error.clone().map_or(Ok(end), Err)
    }

    fn report_notices(&mut self) {
        for notice in self.source.take_notices() {
            if let Notice::Parked { subject, error } = &notice {
                self.parked = Some((subject.clone(), error.clone()));
            }
            (self.settings.on_event)(WorkerEvent::Notice(notice));
        }
    }

    /// Waits until a fetch, a background operation or a timer completes or the shutdown signal arrives, and handles
    /// that.
    #[compiled_once]
    async fn wait_for_completion(&mut self) {
        let wake_at = self.release_at.into_iter().chain(self.ack_at).min();
        let timer = wake_at.map(|time| self.source.platform().sleep(time.saturating_sub(self.now())));
        tokio::select! {
            biased;
            Some(fetched) = OptionFuture::from(self.fetch.as_mut()) => self.on_fetched(fetched),
            Some(step) = self.steps.next() => match step {
                Completion::Opened(deliveries) => self.on_decrypted(deliveries),
                Completion::Loaded(job, lease, result) => self.on_loaded(*job, lease, result),
                Completion::Handled(lease, result) => self.on_handled(lease, result),
                Completion::Lost => {
                    self.running_handlers -= 1;
                    self.on_settled(1, Ok(Vec::new()));
                }
                Completion::Settled(count, events) => self.on_settled(count, events),
                Completion::CancelledFetchReleased => {}
                Completion::TurnChecked(consumer) => self.on_turn_checked(consumer),
            },
            () = &mut self.settings.shutdown, if !self.is_draining => self.begin_shutdown(),
            Some(()) = OptionFuture::from(timer) => {}
        }
    }

    /// Begins the shutdown. From here on, a call fails if the cluster does not answer within the client's timeout.
    fn begin_shutdown(&mut self) {
        self.is_draining = true;
        self.source.wait_out_outages(false);
        if self.fetch.take().is_some() {
            let released = self.source.clone().release_cancelled_fetch();
            self.steps.push(released.map(|()| Completion::CancelledFetchReleased).boxed());
        }
    }

    fn fail_and_shut_down(&mut self, error: Error) {
        self.error.get_or_insert(error);
        self.begin_shutdown();
    }

    fn fetch_if_free(&mut self) {
        let free = self.settings.parallel.saturating_sub(self.unsettled_jobs);
        let is_busy = free == 0 || self.fetch.is_some() || self.is_decrypting || !self.queue.is_empty();
        let is_over = self.is_draining || self.deliveries_left == 0 || self.has_run_out_of_jobs();
        if is_busy || is_over || self.awaits_turn || (self.found_nothing && self.unsettled_jobs > 0) {
            return;
        }

        if let Some(fetched_at) = self.fetched_at.take() {
            self.prefetch = match self.now() - fetched_at < FAST_BATCH_TIME {
                true => self.settings.prefetch.min(self.prefetch.saturating_mul(2) | 1),
                false => self.prefetch / 2,
            };
        }
        self.jobs_wanted = free.saturating_add(self.prefetch);
        let batch_size = self.jobs_wanted.max(self.unreadable_in_a_row).min(BATCH_MESSAGES_MAX);
        let count_max = self.deliveries_left.min(batch_size as u64) as u32;
        let prefetch = (count_max as usize).saturating_sub(free) as u32;
        let batch_size = FetchSize { count_max, prefetch, worker_id: self.source.worker_id };
        let wait = if self.settings.until_empty { Duration::ZERO } else { FETCH_WAIT };
        self.was_idle_at_last_fetch = self.unsettled_jobs == 0;
        self.found_nothing = false;
        self.order.begin_fetch();
        let source = self.source.clone();
        let may_end = self.settings.until_empty && self.was_idle_at_last_fetch;
        self.fetch = Some(if may_end && !self.settings.leaves_undelivered {
            let unreadable = self.deferred.as_ref().map(|(message, refusal)| Error::unreadable(message, *refusal));
            let unreadable = unreadable.or_else(|| self.parked.as_ref().map(|(_, error)| error.clone()));
            source.fetch_remaining(batch_size, unreadable).boxed()
        } else if may_end {
            source.fetch_ready(batch_size, wait).boxed()
        } else {
            source.fetch(batch_size, wait).boxed()
        });
    }

    fn on_fetched(&mut self, fetched: Result<LeasedMessages, Error>) {
        self.fetch = None;
        match fetched {
            Err(error) => self.fail_and_shut_down(error),
            Ok(sealed) if sealed.is_empty() => self.found_nothing = self.settings.until_empty,
            Ok(sealed) => {
                let room = sealed[0].1.room_id();
                if self.settings.parallel > 1 && self.checked_rooms.insert(room) {
                    self.source.warn_if_capped(room);
                }
                self.fetched_at = Some(self.now());
                self.unreadable_in_a_row += sealed.len();
                self.is_decrypting = true;
                self.steps.push(self.source.clone().open(sealed).map(Completion::Opened).boxed());
            }
        }
    }

    fn on_decrypted(&mut self, deliveries: Result<Vec<Delivery>, Error>) {
        self.is_decrypting = false;
        let deliveries = match deliveries {
            Ok(deliveries) => deliveries,
            Err(error) => return self.fail_and_shut_down(error),
        };
        self.deliveries_left = self.deliveries_left.saturating_sub(deliveries.len() as u64);
        let now = self.now();
        let mut surplus = Vec::new();
        for delivery in deliveries {
            let Delivery::Job(job, lease) = delivery else {
                self.queue.push_back(delivery);
                continue;
            };
            self.unreadable_in_a_row = 0;
            self.unsettled_jobs += 1;
            if self.jobs_wanted == 0 {
                surplus.push(lease);
                continue;
            }
            self.jobs_wanted -= 1;
            self.release_at = Some(now + lease.renewal_interval().min(QUEUE_WAIT_MAX));
            self.queue.push_back(Delivery::Job(job, lease));
        }
        self.release_jobs(surplus);
    }

    /// Takes the next job from the queue if a handler is free. Undecryptable messages ahead of that job are reported
    /// first, so that the program sees all deliveries in order.
    fn next_job(&mut self) -> Option<(Job, Lease)> {
        if let Some(loaded) = self.loaded.take() {
            return Some(loaded);
        }
        while self.running_handlers < self.settings.parallel {
            if let Delivery::Job(_, lease) = self.queue.front()?
                && self.settings.in_order
                && !self.order.take_turn(lease.room_id(), lease.sequence)
            {
                return None;
            }
            let delivery = self.queue.pop_front()?;
            if self.queue.is_empty() {
                self.release_at = None;
            }
            match delivery {
                Delivery::Job(job, lease) => {
                    let place = |message: &Received| (message.room_id, message.sequence);
                    self.deferred.take_if(|(deferred, _)| place(deferred) == place(&job.message));
                    self.parked.take_if(|(subject, _)| *subject == job.message.subject);
                    if !job.message.needs_loading(self.source.content_max) {
                        return Some((job, lease));
                    }
                    self.start_loading(job, lease);
                }
                Delivery::Deferred(message, refusal) => {
                    self.deferred = Some((message.clone(), refusal));
                    (self.settings.on_event)(WorkerEvent::Deferred { message, refusal });
                }
            }
        }
        None
    }

    fn start_loading(&mut self, mut job: Job, lease: Lease) {
        lease.restart_job_timeout();
        self.running_handlers += 1;
        let source = self.source.clone();
        self.steps.push(Box::pin(async move {
            let loaded = timeout(source.platform(), source.job_timeout, source.load_file(&mut job)).await;
            let loaded = loaded.unwrap_or_else(|| Err(JobError::retry("the download of the file timed out")));
            Completion::Loaded(Box::new(job), lease, loaded)
        }));
    }

    fn on_loaded(&mut self, job: Job, lease: Lease, result: Result<(), JobError>) {
        if result.is_err() && !self.is_draining {
            return self.on_handled(lease, result);
        }
        self.running_handlers -= 1;
        self.loaded = Some((job, lease));
    }

    /// Claims a job for a handler. If the job is lost already or must wait for an earlier handler, it goes back instead.
    fn claim_job(&mut self, job: &Job, lease: Lease) -> Option<(Arc<Claim>, Lease)> {
        if lease.is_lost() {
            self.release_jobs(vec![lease]);
            return None;
        }
        let conflict = match self.claims.claim(&job.message, lease.key_header()) {
            Ok(claim) => return Some((Arc::new(claim), lease)),
            Err(conflict) => conflict,
        };
        if conflict.is_first {
            self.source
                .queue_notice(Notice::Blocked { subject: job.message.subject.clone(), sequence: lease.sequence });
        }
        self.deliveries_left = self.deliveries_left.saturating_add(1);
        self.settle(vec![lease], JobOutcome::Defer(BLOCKED_JOB_DELAY));
        None
    }

    fn queued_jobs(&self) -> usize {
        self.queue.iter().filter(|delivery| matches!(delivery, Delivery::Job(..))).count()
    }

    /// In a worker with `in_order`, asks for the consumer's state if the first queued job has not begun although all
    /// earlier ones are settled.
    fn check_turn_if_needed(&mut self) {
        let Some(Delivery::Job(_, lease)) = self.queue.front() else { return };
        if !self.settings.in_order || self.awaits_turn || self.unsettled_jobs > self.queued_jobs() {
            return;
        }
        let room = lease.room_id();
        let source = self.source.clone();
        self.awaits_turn = true;
        self.steps.push(Box::pin(async move {
            Completion::TurnChecked(
                source.retry_during_outage(|| source.client().find_consumer(room, &source.name)).await,
            )
        }));
    }

    fn on_turn_checked(&mut self, consumer: Result<Option<Consumer>, Error>) {
        self.awaits_turn = false;
        let consumer = match consumer {
            Ok(consumer) => consumer,
            Err(error) if self.source.can_continue_after(&error) => None,
            Err(error) => return self.fail_and_shut_down(error),
        };
        let Some(Delivery::Job(_, lease)) = self.queue.front() else { return };
        let room = lease.room_id();
        // If the consumer is gone, the job waits, and its release reports that.
        let acked_to = consumer.map_or(0, |consumer| consumer.acked_to);
        let Turn::After(pause) = self.order.decide_turn(room, lease.sequence, acked_to) else { return };

        let leases = self.take_queued_jobs();
        self.release_jobs(leases);
        self.source.pause_room(room, pause);
        // Redeliveries come in order, so a fetch of one job gets the first unfinished one as soon as that is due.
        self.prefetch = 0;
        self.fetched_at = None;

        // The key of an earlier job may never come.
        if let Some((message, refusal)) = &self.deferred
            && self.settings.until_empty
            && message.room_id == room
            && message.sequence.0 >= acked_to
        {
            self.fail_and_shut_down(Error::unreadable(message, *refusal));
        }
    }

    fn start_handler(
        &mut self,
        work: BoxFuture<'static, Option<Result<(), JobError>>>,
        claim: Arc<Claim>,
        lease: Lease,
    ) {
        let work = work.map(move |result| {
            drop(claim);
            // The text of a panic may quote the message.
            result.unwrap_or_else(|| Err(JobError::retry("the handler panicked")))
        });
        let platform = self.source.platform().clone();
        // A single handler gains nothing from a task of its own, and short jobs would pay for each thread switch.
        let work = if self.settings.parallel == 1 {
            work.boxed()
        } else {
            let (task, result) = in_same_trace(work).remote_handle();
            platform.spawn(task.boxed());
            result.boxed()
        };

        lease.restart_job_timeout();
        self.running_handlers += 1;
        let limit = self.settings.job_timeout;
        self.steps.push(Box::pin(async move {
            let result = tokio::select! {
                biased;
                result = timeout(&platform, limit, work) => result,
                () = lease.wait_for_loss() => return Completion::Lost,
            };
            Completion::Handled(lease, result.unwrap_or_else(|| Err(JobError::retry("the handler timed out"))))
        }));
    }

    fn on_handled(&mut self, lease: Lease, result: Result<(), JobError>) {
        self.running_handlers -= 1;
        match result {
            Ok(()) => {
                self.order.record_success(lease.room_id(), lease.sequence);
                self.awaiting_ack.push(lease);
                self.ack_at = self.ack_at.or(Some(self.now() + ACK_DELAY));
            }
            Err(error) if error.action == FailureAction::Shutdown => {
                // One call releases this job and the queued ones, so that no other worker gets those first.
                let mut leases = self.take_queued_jobs();
                leases.push(lease);
                self.release_jobs(leases);
                self.begin_shutdown();
            }
            Err(error) => self.steps.push(Box::pin(async move {
                let failed = lease.fail(error).await;
                Completion::Settled(1, failed.map(|failed| failed.map(WorkerEvent::Failed).into_iter().collect()))
            })),
        }
    }

    fn acknowledge_if_due(&mut self) {
        let expects_more = self.settings.prefetch > 0 && self.running_handlers > 0;
        if expects_more && !self.is_due(self.ack_at) {
            return;
        }
        self.ack_at = None;
        for leases in lease::group_by_consumer(std::mem::take(&mut self.awaiting_ack)) {
            self.settle(leases, JobOutcome::Done);
        }
    }

    fn release_queue_if_due(&mut self) {
        if self.is_draining || self.is_due(self.release_at) {
            let mut leases = self.take_queued_jobs();
            leases.extend(self.loaded.take_if(|_| self.is_draining).map(|(_, lease)| lease));
            self.release_jobs(leases);
        }
    }

    fn take_queued_jobs(&mut self) -> Vec<Lease> {
        self.release_at = None;
        let mut leases = Vec::new();
        for delivery in std::mem::take(&mut self.queue) {
            match delivery {
                Delivery::Job(_, lease) => leases.push(lease),
                deferred => self.queue.push_back(deferred),
            }
        }
        leases
    }

    fn release_jobs(&mut self, leases: Vec<Lease>) {
        self.deliveries_left = self.deliveries_left.saturating_add(leases.len() as u64);
        for leases in lease::group_by_consumer(leases) {
            self.settle(leases, JobOutcome::Release);
        }
    }

    /// Settles jobs of one room. The program gets an event for each job that is acknowledged.
    fn settle(&mut self, leases: Vec<Lease>, outcome: JobOutcome) {
        let places: Vec<_> = leases.iter().map(|lease| (lease.room_id(), lease.sequence)).collect();
        let settled = lease::settle(leases, outcome);
        self.steps.push(Box::pin(async move {
            let events = settled.await.map(|lost| {
                let acknowledged =
                    places.iter().filter(|(_, sequence)| outcome == JobOutcome::Done && !lost.contains(sequence));
                acknowledged.map(|&(room_id, sequence)| WorkerEvent::Acknowledged { room_id, sequence }).collect()
            });
            Completion::Settled(places.len(), events)
        }));
    }

    fn on_settled(&mut self, count: usize, events: Result<Vec<WorkerEvent>, Error>) {
        self.unsettled_jobs -= count;
        self.found_nothing = false;
        match events {
            Ok(events) => events.into_iter().for_each(&mut self.settings.on_event),
            Err(error) if self.source.can_continue_after(&error) => {}
            Err(error) => self.fail_and_shut_down(error),
        }
    }
}
