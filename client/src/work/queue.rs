//! The jobs inside a worker, from their decryption to their result. Any thread may begin and finish them, and leaves
//! everything that needs the cluster to the worker's loop, as a [`Chore`].
//!
//! A job stays in the queue until a handler begins it, so the worker can give it back until then. The consumer keeps the
//! order of keys, and a [`Claim`] covers the handlers that outlive their delivery.

#![expect(clippy::disallowed_types, reason = "only the worker's loop waits on the `Notify`, so it has no wake order")]

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::claims::{Claim, Claims};
use super::job::FailureAction;
use super::lease::Lease;
use super::order::JobOrder;
use super::pace::Pace;
use super::source::Delivery;
use super::{Job, JobError, Notice, Worker};
use crate::e2e::Refusal;
use crate::{Received, SharedPlatform};

/// Maximum time for which a finished job waits for a fetch that carries its result. A crash repeats the jobs that have
/// finished within this time.
const ACK_DELAY: Duration = Duration::from_millis(50);
/// The deadline of a timer that is not set.
pub(super) const NEVER: Duration = Duration::MAX;

/// A handle with which a program begins and finishes the jobs of a worker, from any thread and without waiting.
#[derive(Clone)]
pub struct HostedJobs(Arc<SharedQueue>);

struct SharedQueue {
    platform: SharedPlatform,
    queue: Mutex<JobQueue>,
    /// Wakes the worker's loop.
    wake: Notify,
}

/// A message from a worker to the program that runs its handlers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostEvent {
    /// A job is ready. This comes once at first, and once after each [`HostedJobs::begin`] that has returned `None`.
    JobsReady,
    /// The job with this ticket has timed out or is lost, so its handler should end. No handler begins for the same job
    /// or key until the ticket is finished.
    Abandoned(u64),
}

impl HostedJobs {
    pub(super) fn new(settings: &Worker) -> Self {
        let platform = settings.bus.client.core.platform.clone();
        Self(Arc::new(SharedQueue { platform, queue: Mutex::new(JobQueue::new(settings)), wake: Notify::new() }))
    }

    /// Takes the next job if it is ready and a handler is free, and returns it with the ticket for
    /// [`finish`](Self::finish). Its job timeout starts now.
    pub fn begin(&self) -> Option<(u64, Job)> {
        let mut queue = self.lock();
        let begun = queue.begin(self.0.platform.now());
        if begun.is_some() || !queue.chores.is_empty() {
            self.wake_loop_if_needed(&queue);
        }
        begun
    }

    /// Reports that a handler has ended. The result of an abandoned or unknown ticket is ignored.
    pub fn finish(&self, ticket: u64, result: Result<(), JobError>) {
        let mut queue = self.lock();
        queue.finish(ticket, result.map(|()| self.0.platform.now()));
        self.wake_loop_if_needed(&queue);
    }

    fn wake_loop_if_needed(&self, queue: &JobQueue) {
        if !queue.chores.is_empty() || !queue.has_busy_handlers() || queue.next_deadline() < queue.wake_at {
            self.0.wake.notify_one();
        }
    }

    /// Locks the queue. Call no code of the program meanwhile, because that may finish a job.
    pub(super) fn lock(&self) -> MutexGuard<'_, JobQueue> {
        self.0.queue.lock()
    }

    /// Completes when the worker's loop has something to do.
    pub(super) async fn changed(&self) {
        self.0.wake.notified().await;
    }
}

/// A task that the queue leaves to the worker's loop.
pub(super) enum Chore {
    /// Tell the program of a message that cannot be decrypted.
    ReportDeferred(Box<Received>, Refusal),
    /// Load the file of a job, which occupies a handler until [`JobQueue::end_download`].
    Download(Box<Job>, Lease),
    Fail(Lease, JobError),
    Release(Lease),
    /// Give back a job that must wait for an earlier handler of the same job or key.
    Defer(Lease, Option<Box<Notice>>),
    /// Release the job of a handler that has asked for a shutdown, and shut down.
    ShutDown(Lease),
    /// Cancel the handler with this ticket.
    Cancel(u64),
    /// Forget a running job that no longer belongs to this worker.
    Forget(Lease),
}

struct RunningJob {
    lease: Lease,
    claim: Claim,
    began: Duration,
}

/// The queued, running and finished jobs of one worker.
pub(super) struct JobQueue {
    parallel: usize,
    in_order: bool,
    content_max: u64,
    job_timeout: Duration,
    pub(super) order: JobOrder,
    pub(super) pace: Pace,
    claims: Claims,
    /// The deliveries of the last fetch that wait for a handler.
    waiting: VecDeque<Delivery>,
    /// The time at which the waiting jobs for which no handler is free are released, because other workers may be idle.
    release_at: Duration,
    /// The time from which no waiting job begins. A worker that was frozen until then may have lost their leases.
    stale_at: Duration,
    downloads: usize,
    /// Jobs whose files are loaded, and which get the next handlers.
    loaded: VecDeque<(Job, Lease)>,
    /// The running jobs by their tickets, which ascend with the time at which they began.
    running: BTreeMap<u64, RunningJob>,
    next_ticket: u64,
    /// The running jobs below this ticket have been found slow.
    slow_below: u64,
    /// The claims of the cancelled handlers that have not ended yet, by their tickets.
    abandoned: BTreeMap<u64, Claim>,
    /// The jobs that have succeeded. They are acknowledged at `ack_at` at the latest.
    succeeded: Vec<Lease>,
    ack_at: Duration,
    chores: Vec<Chore>,
    /// True if the program waits for [`HostEvent::JobsReady`].
    is_host_waiting: bool,
    is_stopped: bool,
    /// The time at which the worker's loop wakes by itself.
    pub(super) wake_at: Duration,
}

impl JobQueue {
    fn new(settings: &Worker) -> Self {
        Self {
            parallel: settings.parallel,
            in_order: settings.in_order,
            content_max: settings.content_max,
            job_timeout: settings.job_timeout,
            order: JobOrder::default(),
            pace: Pace::new(settings.parallel, settings.prefetch),
            claims: Claims::default(),
            waiting: VecDeque::new(),
            release_at: NEVER,
            stale_at: NEVER,
            downloads: 0,
            loaded: VecDeque::new(),
            running: BTreeMap::new(),
            next_ticket: 0,
            slow_below: 0,
            abandoned: BTreeMap::new(),
            succeeded: Vec::new(),
            ack_at: NEVER,
            chores: Vec::new(),
            is_host_waiting: true,
            is_stopped: false,
            wake_at: NEVER,
        }
    }

    /// Queues a delivery that has been decrypted at `now`.
    pub(super) fn push(&mut self, delivery: Delivery, now: Duration) {
        if let Delivery::Job(_, lease) = &delivery {
            self.release_at = now + self.pace.slow_job_time();
            self.stale_at = now + lease.renewal_interval();
        }
        self.waiting.push_back(delivery);
    }

    fn free_handlers(&self) -> usize {
        self.parallel.saturating_sub(self.running.len() + self.downloads + self.loaded.len())
    }

    /// Returns the number of handlers that only a fetch can occupy.
    pub(super) fn idle_handlers(&self) -> usize {
        if self.waiting.is_empty() && self.chores.is_empty() { self.free_handlers() } else { 0 }
    }

    /// Returns whether all handlers are occupied, or a free one can begin a job at once.
    pub(super) fn has_busy_handlers(&self) -> bool {
        !self.is_stopped && (self.free_handlers() == 0 || self.has_ready_job())
    }

    /// Returns the first waiting job, if it has its turn and a handler is free.
    fn due_job(&self) -> Option<&Job> {
        let Some(Delivery::Job(job, lease)) = self.waiting.front() else { return None };
        let has_turn = !self.in_order || self.order.has_turn(lease.room_id(), lease.sequence);
        (has_turn && !self.is_stopped && self.free_handlers() > 0).then_some(job)
    }

    fn has_ready_job(&self) -> bool {
        let is_ready = |job: &Job| !job.message.needs_loading(self.content_max);
        !self.is_stopped && !self.loaded.is_empty() || self.due_job().is_some_and(is_ready)
    }

    fn pop_waiting(&mut self) -> Option<Delivery> {
        let delivery = self.waiting.pop_front()?;
        if let Delivery::Job(..) = delivery {
            self.order.use_turn();
        }
        if self.waiting.is_empty() {
            self.release_at = NEVER;
            self.stale_at = NEVER;
        }
        Some(delivery)
    }

    fn pop_ready_job(&mut self, now: Duration) -> Option<(Job, Lease)> {
        if !self.has_ready_job() || now >= self.stale_at {
            return None;
        }
        self.loaded.pop_front().or_else(|| match self.pop_waiting()? {
            Delivery::Job(job, lease) => Some((job, lease)),
            Delivery::Deferred(..) => unreachable!("the first delivery is a ready job"),
        })
    }

    fn begin(&mut self, now: Duration) -> Option<(u64, Job)> {
        while let Some((job, lease)) = self.pop_ready_job(now) {
            if lease.is_lost() {
                self.chores.push(Chore::Release(lease));
                continue;
            }
            match self.claims.claim(&job.message, lease.key_header()) {
                Ok(claim) => {
                    let ticket = self.next_ticket;
                    self.next_ticket += 1;
                    lease.restart_job_timeout(now);
                    self.running.insert(ticket, RunningJob { lease, claim, began: now });
                    return Some((ticket, job));
                }
                Err(conflict) => {
                    let notice = Notice::Blocked { subject: job.message.subject, sequence: lease.sequence };
                    self.chores.push(Chore::Defer(lease, conflict.is_first.then(|| Box::new(notice))));
                }
            }
        }
        self.is_host_waiting = true;
        None
    }

    /// Frees a handler. `result` has the time of a success.
    fn finish(&mut self, ticket: u64, result: Result<Duration, JobError>) {
        self.abandoned.remove(&ticket);
        let Some(RunningJob { lease, began, .. }) = self.running.remove(&ticket) else { return };
        match result {
            Ok(now) => {
                self.order.record_success(lease.room_id(), lease.sequence);
                self.pace.record_success(now.saturating_sub(began));
                self.succeeded.push(lease);
                self.ack_at = self.ack_at.min(now + ACK_DELAY);
            }
            Err(error) if error.action == FailureAction::Shutdown => {
                self.is_stopped = true;
                self.chores.push(Chore::ShutDown(lease));
            }
            Err(error) => self.chores.push(Chore::Fail(lease, error)),
        }
    }

    /// Ends a [`Chore::Download`].
    pub(super) fn end_download(&mut self, job: Job, lease: Lease, result: Result<(), JobError>) {
        self.downloads -= 1;
        match result {
            Err(error) if !self.is_stopped => self.chores.push(Chore::Fail(lease, error)),
            _ => self.loaded.push_back((job, lease)),
        }
    }

    /// Lets no more jobs begin.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Returns the time at which [`take_chores`](Self::take_chores) or an acknowledgement is next due.
    pub(super) fn next_deadline(&self) -> Duration {
        let first_began = |from: u64| self.running.range(from..).next().map_or(NEVER, |(_, job)| job.began);
        let timeout_at = first_began(0).saturating_add(self.job_timeout);
        let slow_at = first_began(self.slow_below).saturating_add(self.pace.slow_job_time());
        self.release_at.min(self.stale_at).min(self.ack_at).min(timeout_at).min(slow_at)
    }

    /// Acts on the deadlines that have passed, and returns all chores.
    pub(super) fn take_chores(&mut self, now: Duration) -> Vec<Chore> {
        self.check_running_jobs(now);
        self.release_overdue_jobs(now);
        // Undecryptable messages are reported between the handlers, so that the program sees all deliveries in order.
        while self.free_handlers() > 0
            && (matches!(self.waiting.front(), Some(Delivery::Deferred(..)))
                || self.due_job().is_some_and(|job| job.message.needs_loading(self.content_max)))
            && let Some(delivery) = self.pop_waiting()
        {
            self.chores.push(match delivery {
                Delivery::Deferred(message, refusal) => Chore::ReportDeferred(Box::new(message), refusal),
                Delivery::Job(job, lease) => {
                    self.downloads += 1;
                    Chore::Download(Box::new(job), lease)
                }
            });
        }
        std::mem::take(&mut self.chores)
    }

    fn check_running_jobs(&mut self, now: Duration) {
        while let Some((&ticket, job)) = self.running.first_key_value()
            && now >= job.began.saturating_add(self.job_timeout)
        {
            let lease = self.abandon(ticket);
            self.chores.push(Chore::Fail(lease, JobError::retry("the handler timed out")));
        }
        while let Some((&ticket, job)) = self.running.range(self.slow_below..).next()
            && now >= job.began + self.pace.slow_job_time()
        {
            self.slow_below = ticket + 1;
            job.lease.confirm_begin();
        }
    }

    fn release_overdue_jobs(&mut self, now: Duration) {
        let is_over = self.is_stopped || now >= self.stale_at;
        if !is_over && now < self.release_at {
            return;
        }
        let mut leases = self.take_waiting_jobs(if is_over { 0 } else { self.free_handlers() });
        if self.is_stopped {
            leases.extend(self.loaded.drain(..).map(|(_, lease)| lease));
        }
        self.chores.extend(leases.into_iter().map(Chore::Release));
    }

    /// Removes the waiting jobs, except for the first `kept` ones, and stops fetching ahead.
    pub(super) fn take_waiting_jobs(&mut self, mut kept: usize) -> Vec<Lease> {
        self.pace.reset();
        self.release_at = NEVER;
        if kept == 0 {
            self.stale_at = NEVER;
        }
        let mut leases = Vec::new();
        for delivery in std::mem::take(&mut self.waiting) {
            match delivery {
                Delivery::Job(_, lease) if kept == 0 => leases.push(lease),
                delivery => {
                    kept -= usize::from(matches!(delivery, Delivery::Job(..)));
                    self.waiting.push_back(delivery);
                }
            }
        }
        leases
    }

    /// Cancels the handlers whose jobs a renewal has found to be lost.
    pub(super) fn abandon_lost_jobs(&mut self) {
        let lost = self.running.iter().filter(|(_, job)| job.lease.is_lost()).map(|(ticket, _)| *ticket);
        for ticket in lost.collect::<Vec<_>>() {
            let lease = self.abandon(ticket);
            self.chores.push(Chore::Forget(lease));
        }
    }

    fn abandon(&mut self, ticket: u64) -> Lease {
        let RunningJob { lease, claim, .. } = self.running.remove(&ticket).expect("the ticket of a running job");
        self.abandoned.insert(ticket, claim);
        self.chores.push(Chore::Cancel(ticket));
        lease
    }

    /// Returns whether the program must be told that a job is ready, and assumes that it is.
    pub(super) fn take_announcement(&mut self) -> bool {
        self.has_ready_job() && std::mem::take(&mut self.is_host_waiting)
    }

    pub(super) fn has_successes(&self) -> bool {
        !self.succeeded.is_empty()
    }

    pub(super) fn is_ack_due(&self, now: Duration) -> bool {
        now >= self.ack_at
    }

    /// Removes the jobs that have succeeded, so that the caller acknowledges them.
    pub(super) fn take_successes(&mut self) -> Vec<Lease> {
        self.ack_at = NEVER;
        std::mem::take(&mut self.succeeded)
    }

    /// Returns the first waiting job of a worker with `in_order`, unless that job is known to have its turn.
    pub(super) fn job_without_turn(&self) -> Option<&Lease> {
        let Some(Delivery::Job(_, lease)) = self.waiting.front() else { return None };
        (self.in_order && !self.order.has_turn(lease.room_id(), lease.sequence)).then_some(lease)
    }

    pub(super) fn count_waiting_jobs(&self) -> usize {
        self.waiting.iter().filter(|delivery| matches!(delivery, Delivery::Job(..))).count()
    }
}
