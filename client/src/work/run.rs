//! The loop of a worker: it fills the [queue](super::queue), and reports the results of its jobs.
//!
//! The next fetch begins when the queue is empty and a handler is free, and carries the results of the jobs that have
//! succeeded. One fetch is in flight at a time, so a worker holds one batch beside its running jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, BoxFuture, OptionFuture, abortable, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::limits::BATCH_MESSAGES_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::v1::Consumer;

use super::consumer::FetchSize;
use super::lease::{self, Exchange, Lease};
use super::order::Turn;
use super::queue::{Chore, HostEvent, HostedJobs, NEVER};
use super::running::Registration;
use super::source::{Delivery, FETCH_WAIT, JobSource, LeasedMessages};
use super::{Job, JobError, JobOutcome, Notice, Worker, WorkerEnd, WorkerEvent};
use crate::bus::catch_panics;
use crate::e2e::Refusal;
use crate::transport::platform::timeout;
use crate::transport::trace;
use crate::{Error, Received, in_same_trace};

/// Delay before a job is delivered again that had to wait for an earlier handler of the same job or key.
const BLOCKED_JOB_DELAY: Duration = Duration::from_secs(1);

/// The result of a background operation that the worker's loop has started.
enum Completion {
    /// A fetch that carried the results of these jobs has ended, after this time.
    Exchanged(JobPlaces, Duration, Box<Exchange>),
    Opened(Result<Vec<Delivery>, Error>),
    /// The download of a job's file has ended, after this time.
    Downloaded(Box<Job>, Lease, Duration, Result<(), JobError>),
    /// The handler with this ticket has ended or was cancelled.
    HandlerEnded(u64),
    /// A call that acknowledges these jobs has ended. Its answer lists those that were lost.
    Acknowledged(JobPlaces, Result<Vec<Sequence>, Error>),
    /// A call that gives this number of jobs back has ended. If it was a failure that counts, it has an event.
    Returned(usize, Result<Option<Box<WorkerEvent>>, Error>),
    /// The messages of a cancelled fetch have gone back to the consumer.
    CancelledFetchReleased,
    /// The room's consumers were listed, so that an in-order worker can check whether its first queued job may begin.
    TurnChecked(Result<Option<Consumer>, Error>),
}

/// The rooms and sequences of jobs.
type JobPlaces = Vec<(RoomId, Sequence)>;

fn places_of(leases: &[Lease]) -> JobPlaces {
    leases.iter().map(|lease| (lease.room_id(), lease.sequence)).collect()
}

struct WorkerLoop {
    settings: Worker,
    source: Arc<JobSource>,
    registration: Registration,
    jobs: HostedJobs,
    notify_host: Box<dyn Fn(HostEvent) + Send>,
    /// The handlers that this loop runs itself, by their tickets.
    handlers: BTreeMap<u64, AbortHandle>,
    /// The fetch that waits for messages. Shutdown cancels it and releases its messages, but lets all `steps` finish.
    fetch: Option<BoxFuture<'static, Result<LeasedMessages, Error>>>,
    steps: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// The only timer of the loop, which ends at `timer_at`. It is replaced only by an earlier one, and not for each job.
    timer: BoxFuture<'static, ()>,
    timer_at: Duration,
    /// True while a fetch with results is in flight, or a batch is being decrypted.
    is_refilling: bool,
    /// The rooms whose consumer's limit of unacknowledged jobs was compared with the number of handlers.
    checked_rooms: BTreeSet<RoomId>,
    /// True while a worker with `in_order` asks the consumer whether a job has its turn.
    awaits_turn: bool,
    /// Number of jobs that are queued, running, done, or being settled.
    unsettled_jobs: usize,
    /// Number of jobs whose failure or release is being reported. Each counts as a busy handler, so that the next fetch
    /// does not overtake it.
    returning_jobs: usize,
    /// Number of deliveries that are left until the worker ends.
    deliveries_left: u64,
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

/// Runs a worker to its end, and calls `handler` for each job.
pub(super) async fn run<F>(settings: Worker, mut handler: impl FnMut(Job) -> F) -> Result<WorkerEnd, Error>
where
    F: Future<Output = Result<(), JobError>> + Send + 'static,
{
    let start_handlers = |worker: &mut WorkerLoop| {
        while let Some((ticket, job)) = worker.jobs.begin() {
            let traceparent = job.message.traceparent().map(Arc::from);
            worker.start_handler(ticket, trace::continue_in_handler(traceparent, catch_panics(|| handler(job))));
        }
    };
    FinishOnDrop::new(WorkerLoop::new(settings, Box::new(drop))?).run(start_handlers).await
}

/// The future of a running worker.
type WorkerFuture = BoxFuture<'static, Result<WorkerEnd, Error>>;

/// Like [`Worker::run`], for a program that runs the handlers itself. It takes the jobs from the returned handle, without
/// waking the worker for each. `notify` is called from the returned future.
///
/// If the future is dropped, the worker shuts down in the background, and waits until the running jobs are finished.
pub fn run_in_host(
    worker: Worker,
    notify: impl Fn(HostEvent) + Send + 'static,
) -> Result<(HostedJobs, WorkerFuture), Error> {
    let worker = WorkerLoop::new(worker, Box::new(notify))?;
    let jobs = worker.jobs.clone();
    Ok((jobs, FinishOnDrop::new(worker).run(|_: &mut WorkerLoop| {}).boxed()))
}

/// Finishes a ticket when it is dropped together with its handler's future.
struct HandlerGuard {
    jobs: HostedJobs,
    ticket: u64,
    result: Option<Result<(), JobError>>,
}

impl HandlerGuard {
    fn finish(mut self, result: Result<(), JobError>) {
        self.result = Some(result);
    }
}

impl Drop for HandlerGuard {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or_else(|| Err(JobError::retry("the handler was cancelled")));
        self.jobs.finish(self.ticket, result);
    }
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
            if let Err(error) = worker.run_to_end(|_: &mut WorkerLoop| {}).await {
                worker.registration.fail(error);
            }
        })));
        Self(Some((Box::new(worker), sender)))
    }

    async fn run(mut self, start_handlers: impl FnMut(&mut WorkerLoop)) -> Result<WorkerEnd, Error> {
        let (worker, _) = self.0.as_mut().expect("a new guard has its worker");
        let ended = worker.run_to_end(start_handlers).await;
        if let Err(error) = &ended
            && worker.registration.is_stopped()
        {
            worker.registration.fail(error.clone());
        }
        self.0 = None;
        ended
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
    async fn run_to_end(&mut self, mut start_handlers: impl FnMut(&mut Self)) -> Result<WorkerEnd, Error> {
        loop {
            // No handler starts after the signal, even if a busy loop has used up its share of the scheduler.
            if !self.is_draining && unconstrained(&mut self.settings.shutdown).now_or_never().is_some() {
                self.begin_shutdown();
            }
            self.report_notices();
            self.do_chores();
            start_handlers(self);
            self.announce_ready_jobs();
            self.fetch_if_free();
            self.acknowledge_if_due();
            self.check_turn_if_needed();
            if self.unsettled_jobs == 0 && self.fetch.is_none() && self.steps.is_empty() {
                return self.result();
            }
            self.registration.set_unsettled_jobs(self.unsettled_jobs);
            self.set_timer();
            self.wait_for_completion().await;
        }
    }

    fn new(mut settings: Worker, notify_host: Box<dyn Fn(HostEvent) + Send>) -> Result<Self, Error> {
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
            jobs: HostedJobs::new(&settings),
            notify_host,
            handlers: BTreeMap::new(),
            fetch: None,
            steps: FuturesUnordered::new(),
            timer: pending().boxed(),
            timer_at: NEVER,
            is_refilling: false,
            checked_rooms: BTreeSet::new(),
            awaits_turn: false,
            unsettled_jobs: 0,
            returning_jobs: 0,
            deliveries_left: settings.count,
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

    fn announce_ready_jobs(&mut self) {
        let is_due = self.jobs.lock().take_announcement();
        if is_due {
            (self.notify_host)(HostEvent::JobsReady);
        }
    }

    fn set_timer(&mut self) {
        let mut queue = self.jobs.lock();
        let deadline = queue.next_deadline();
        if deadline < self.timer_at {
            self.timer = self.source.platform().sleep(deadline.saturating_sub(self.now()));
            self.timer_at = deadline;
        }
        queue.wake_at = self.timer_at;
    }

    /// Waits until a fetch, a background operation or the timer completes, the queue needs the loop, or the shutdown
    /// signal arrives, and handles that.
    #[compiled_once]
    async fn wait_for_completion(&mut self) {
        tokio::select! {
            biased;
            Some(fetched) = OptionFuture::from(self.fetch.as_mut()) => {
                self.fetch = None;
                self.found_nothing = self.settings.until_empty && fetched.as_ref().is_ok_and(Vec::is_empty);
                self.on_fetched(fetched);
            }
            Some(step) = self.steps.next() => self.on_completion(step),
            () = self.source.lease_lost.notified() => self.jobs.lock().abandon_lost_jobs(),
            () = self.jobs.changed() => {}
            () = &mut self.settings.shutdown, if !self.is_draining => self.begin_shutdown(),
            () = &mut self.timer => {
                self.timer = pending().boxed();
                self.timer_at = NEVER;
            }
        }
    }

    fn on_completion(&mut self, completion: Completion) {
        match completion {
            Completion::Exchanged(places, took, exchange) => {
                let Exchange { mut lost, fetched } = *exchange;
                self.is_refilling = false;
                self.jobs.lock().pace.record_round_trip(took);
                match (&mut lost).now_or_never() {
                    Some(lost) => self.on_acknowledged(places, lost),
                    None => self.steps.push(lost.map(|lost| Completion::Acknowledged(places, lost)).boxed()),
                }
                self.on_fetched(fetched);
            }
            Completion::Opened(deliveries) => self.on_decrypted(deliveries),
            Completion::Downloaded(job, lease, took, result) => {
                let mut queue = self.jobs.lock();
                queue.pace.record_download(took);
                queue.end_download(*job, lease, result);
            }
            Completion::HandlerEnded(ticket) => drop(self.handlers.remove(&ticket)),
            Completion::Acknowledged(places, lost) => self.on_acknowledged(places, lost),
            Completion::Returned(count, event) => {
                self.returning_jobs -= count;
                if let Some(Some(event)) = self.on_settled(count, event) {
                    (self.settings.on_event)(*event);
                }
            }
            Completion::CancelledFetchReleased => {}
            Completion::TurnChecked(consumer) => self.on_turn_checked(consumer),
        }
    }

    /// Begins the shutdown. From here on, a call fails if the cluster does not answer within the client's timeout.
    fn begin_shutdown(&mut self) {
        self.is_draining = true;
        self.jobs.lock().stop();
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

    fn do_chores(&mut self) {
        let chores = self.jobs.lock().take_chores(self.now());
        // One call releases all jobs, so that no other worker gets the later ones first.
        let mut released = Vec::new();
        for chore in chores {
            match chore {
                Chore::ReportDeferred(message, refusal) => {
                    self.deferred = Some((Received::clone(&message), refusal));
                    (self.settings.on_event)(WorkerEvent::Deferred { message: *message, refusal });
                }
                Chore::Download(job, lease) => self.start_download(job, lease),
                Chore::Fail(lease, error) => self.report_failure(lease, error),
                Chore::Release(lease) => released.push(lease),
                Chore::Defer(lease, notice) => {
                    notice.into_iter().for_each(|notice| self.source.queue_notice(*notice));
                    self.give_back(vec![lease], JobOutcome::Defer(BLOCKED_JOB_DELAY));
                }
                Chore::ShutDown(lease) => {
                    released.push(lease);
                    self.begin_shutdown();
                }
                Chore::Cancel(ticket) => {
                    self.handlers.get(&ticket).into_iter().for_each(AbortHandle::abort);
                    (self.notify_host)(HostEvent::Abandoned(ticket));
                }
                Chore::Forget(lease) => {
                    lease.warn_of_loss();
                    self.report_notices();
                    self.on_settled(1, Ok(()));
                }
            }
        }
        self.give_back(released, JobOutcome::Release);
    }

    fn fetch_if_free(&mut self) {
        let is_busy = self.fetch.is_some() || self.is_refilling || self.awaits_turn;
        if is_busy || self.is_draining || self.deliveries_left == 0 {
            return;
        }
        let mut queue = self.jobs.lock();
        let free = queue.idle_handlers().saturating_sub(self.returning_jobs);
        if free == 0 || self.has_run_out_of_jobs() {
            return;
        }
        // Only a result can make another job ready.
        if self.found_nothing && self.unsettled_jobs > 0 && !queue.has_successes() {
            return;
        }

        self.jobs_wanted = free.saturating_add(queue.pace.next_prefetch());
        queue.order.begin_fetch();
        let successes = queue.take_successes();
        drop(queue);

        let batch_size = self.jobs_wanted.max(self.unreadable_in_a_row).min(BATCH_MESSAGES_MAX);
        let count_max = self.deliveries_left.min(batch_size as u64) as u32;
        let prefetch = (count_max as usize).saturating_sub(free) as u32;
        let size = FetchSize { count_max, prefetch, worker_id: self.source.worker_id };
        self.was_idle_at_last_fetch = self.unsettled_jobs == 0;
        self.found_nothing = false;

        let mut groups = lease::group_by_consumer(successes);
        let Some(mut carried) = groups.pop() else { return self.start_fetch(size) };
        groups.extend((carried.len() > BATCH_MESSAGES_MAX).then(|| carried.split_off(BATCH_MESSAGES_MAX)));
        groups.into_iter().for_each(|leases| self.acknowledge(leases));
        self.start_exchange(carried, size);
    }

    fn start_fetch(&mut self, size: FetchSize) {
        let wait = if self.settings.until_empty { Duration::ZERO } else { FETCH_WAIT };
        let source = self.source.clone();
        let may_end = self.settings.until_empty && self.was_idle_at_last_fetch;
        self.fetch = Some(if may_end && !self.settings.leaves_undelivered {
            let unreadable = self.deferred.as_ref().map(|(message, refusal)| Error::unreadable(message, *refusal));
            let unreadable = unreadable.or_else(|| self.parked.as_ref().map(|(_, error)| error.clone()));
            source.fetch_remaining(size, unreadable).boxed()
        } else if may_end {
            source.fetch_ready(size, wait).boxed()
        } else {
            source.fetch(size, wait).boxed()
        });
    }

    /// Starts a fetch that acknowledges jobs of one room.
    fn start_exchange(&mut self, leases: Vec<Lease>, size: FetchSize) {
        self.is_refilling = true;
        let places = places_of(&leases);
        let source = self.source.clone();
        let began = self.now();
        self.steps.push(Box::pin(async move {
            let exchange = source.acknowledge_and_fetch(leases, size).await;
            Completion::Exchanged(places, source.platform().now() - began, Box::new(exchange))
        }));
    }

    fn on_fetched(&mut self, fetched: Result<LeasedMessages, Error>) {
        let sealed = match fetched {
            Ok(sealed) => sealed,
            Err(error) => return self.fail_and_shut_down(error),
        };
        let Some((_, first)) = sealed.first() else { return };
        if self.settings.parallel > 1 && self.checked_rooms.insert(first.room_id()) {
            self.source.warn_if_capped(first.room_id());
        }

        let bytes: usize = sealed.iter().map(|(fetched, _)| size_in_bytes(&fetched.message)).sum();
        self.jobs.lock().pace.record_batch(bytes / sealed.len());
        self.unreadable_in_a_row += sealed.len();
        self.is_refilling = true;
        self.steps.push(self.source.clone().open(sealed).map(Completion::Opened).boxed());
    }

    fn on_decrypted(&mut self, deliveries: Result<Vec<Delivery>, Error>) {
        self.is_refilling = false;
        let deliveries = match deliveries {
            Ok(deliveries) => deliveries,
            Err(error) => return self.fail_and_shut_down(error),
        };
        self.deliveries_left = self.deliveries_left.saturating_sub(deliveries.len() as u64);

        let now = self.now();
        let mut queue = self.jobs.lock();
        let mut surplus = Vec::new();
        for delivery in deliveries {
            let Delivery::Job(job, lease) = delivery else {
                queue.push(delivery, now);
                continue;
            };
            let place = |message: &Received| (message.room_id, message.sequence);
            self.deferred.take_if(|(deferred, _)| place(deferred) == place(&job.message));
            self.parked.take_if(|(subject, _)| *subject == job.message.subject);
            self.unreadable_in_a_row = 0;
            self.unsettled_jobs += 1;
            if self.jobs_wanted == 0 {
                surplus.push(lease);
                continue;
            }
            self.jobs_wanted -= 1;
            queue.push(Delivery::Job(job, lease), now);
        }
        drop(queue);
        self.give_back(surplus, JobOutcome::Release);
    }

    fn start_download(&mut self, mut job: Box<Job>, lease: Lease) {
        let began = self.now();
        lease.restart_job_timeout(began);
        let source = self.source.clone();
        self.steps.push(Box::pin(async move {
            let loaded = timeout(source.platform(), source.job_timeout, source.load_file(&mut job)).await;
            let loaded = loaded.unwrap_or_else(|| Err(JobError::retry("the download of the file timed out")));
            Completion::Downloaded(job, lease, source.platform().now() - began, loaded)
        }));
    }

    /// In a worker with `in_order`, asks for the consumer's state if the first queued job has not begun although all
    /// earlier ones are settled.
    fn check_turn_if_needed(&mut self) {
        let queue = self.jobs.lock();
        let Some(room) = queue.job_without_turn().map(Lease::room_id) else { return };
        if self.awaits_turn || self.unsettled_jobs > queue.count_waiting_jobs() {
            return;
        }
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
        let mut queue = self.jobs.lock();
        let Some((room, first)) = queue.job_without_turn().map(|lease| (lease.room_id(), lease.sequence)) else {
            return;
        };
        // If the consumer is gone, the job waits, and its release reports that.
        let acked_to = consumer.map_or(0, |consumer| consumer.acked_to);
        let Turn::After(pause) = queue.order.decide_turn(room, first, acked_to) else { return };

        // Redeliveries come in order, so the next fetch, of one job, gets the first unfinished one as soon as that is due.
        let leases = queue.take_waiting_jobs(0);
        drop(queue);
        self.give_back(leases, JobOutcome::Release);
        self.source.pause_room(room, pause);

        // The key of an earlier job may never come.
        if let Some((message, refusal)) = &self.deferred
            && self.settings.until_empty
            && message.room_id == room
            && message.sequence.0 >= acked_to
        {
            self.fail_and_shut_down(Error::unreadable(message, *refusal));
        }
    }

    /// Runs a handler, whose output is `None` if it has panicked.
    fn start_handler(&mut self, ticket: u64, work: BoxFuture<'static, Option<Result<(), JobError>>>) {
        let guard = HandlerGuard { jobs: self.jobs.clone(), ticket, result: None };
        let work = work.map(move |result| {
            guard.finish(result.unwrap_or_else(|| Err(JobError::retry("the handler panicked"))));
        });
        // A single handler gains nothing from a task of its own, and short jobs would pay for each thread switch.
        let work = if self.settings.parallel == 1 {
            work.left_future()
        } else {
            let (task, ended) = in_same_trace(work).remote_handle();
            self.source.platform().spawn(task.boxed());
            ended.right_future()
        };

        let (work, handle) = abortable(work);
        self.handlers.insert(ticket, handle);
        self.steps.push(work.map(move |_| Completion::HandlerEnded(ticket)).boxed());
    }

    /// Acknowledges the jobs that have succeeded with calls of their own, unless a fetch will soon carry their results.
    fn acknowledge_if_due(&mut self) {
        let mut queue = self.jobs.lock();
        let expects_fetch = !self.is_draining && (self.is_refilling || queue.has_busy_handlers());
        if !queue.has_successes() || expects_fetch && !queue.is_ack_due(self.now()) {
            return;
        }
        let successes = queue.take_successes();
        drop(queue);
        lease::group_by_consumer(successes).into_iter().for_each(|leases| self.acknowledge(leases));
    }

    /// Acknowledges jobs of one room.
    fn acknowledge(&mut self, leases: Vec<Lease>) {
        let places = places_of(&leases);
        let acknowledged = lease::settle(leases, JobOutcome::Done);
        self.steps.push(acknowledged.map(|lost| Completion::Acknowledged(places, lost)).boxed());
    }

    fn report_failure(&mut self, lease: Lease, error: JobError) {
        self.returning_jobs += 1;
        self.steps.push(Box::pin(async move {
            let failed = lease.fail(error).await;
            Completion::Returned(1, failed.map(|failed| failed.map(WorkerEvent::Failed).map(Box::new)))
        }));
    }

    /// Gives back jobs that no handler has finished. Their deliveries do not count.
    fn give_back(&mut self, leases: Vec<Lease>, outcome: JobOutcome) {
        self.returning_jobs += leases.len();
        self.deliveries_left = self.deliveries_left.saturating_add(leases.len() as u64);
        for leases in lease::group_by_consumer(leases) {
            let count = leases.len();
            let settled = lease::settle(leases, outcome);
            self.steps.push(settled.map(move |lost| Completion::Returned(count, lost.map(|_| None))).boxed());
        }
    }

    fn on_acknowledged(&mut self, places: JobPlaces, lost: Result<Vec<Sequence>, Error>) {
        let Some(lost) = self.on_settled(places.len(), lost) else { return };
        for (room_id, sequence) in places.into_iter().filter(|(_, sequence)| !lost.contains(sequence)) {
            (self.settings.on_event)(WorkerEvent::Acknowledged { room_id, sequence });
        }
    }

    /// Records that a call has settled `count` jobs or has failed to, and returns its answer.
    fn on_settled<T>(&mut self, count: usize, answer: Result<T, Error>) -> Option<T> {
        self.unsettled_jobs -= count;
        self.found_nothing = false;
        match answer {
            Ok(answer) => return Some(answer),
            Err(error) if self.source.can_continue_after(&error) => {}
            Err(error) => self.fail_and_shut_down(error),
        }
        None
    }
}

fn size_in_bytes(message: &Received) -> usize {
    message.body.len() + message.headers.iter().map(|header| header.name.len() + header.value.len()).sum::<usize>()
}
