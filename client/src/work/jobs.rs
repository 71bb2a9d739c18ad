//! The pull form of a worker: the program fetches jobs and reports their results itself.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::position::Sequence;

use super::content::count_jobs_that_fit;
use super::lease::{self, Lease};
use super::source::{Delivery, FETCH_WAIT, JobSource};
use super::{Job, JobError, JobOutcome, Notice};
use crate::bus::invalid_error;
use crate::e2e::Refusal;
use crate::transport::{retries, warnings};
use crate::{Consumer, Error, ErrorCode, Received, in_same_trace};

/// Maximum number of undecryptable messages that are remembered until the program calls [`Jobs::take_deferred`].
const DEFERRED_MESSAGES_MAX: usize = 100;

/// A handle from [`Worker::jobs`](super::Worker::jobs), with which a program pulls the jobs of a consumer. Clones share
/// the keys, and may fetch at the same time.
#[derive(Clone)]
pub struct Jobs {
    source: Arc<JobSource>,
    deferred: Arc<Mutex<VecDeque<(Received, Refusal)>>>,
}

/// A [`Job`] that stays with this program until it is settled or dropped, or until the
/// [`job_timeout`](super::Worker::job_timeout) has passed. A dropped job is delivered again after the consumer's ack
/// wait.
///
/// If the job has gone to another worker meanwhile, settling it changes nothing, and logs a [`Notice::Lost`].
#[must_use = "a job that is not settled is delivered again"]
pub struct LeasedJob {
    job: Job,
    lease: Lease,
}

#[compiled_once]
impl Jobs {
    pub(super) fn new(source: Arc<JobSource>) -> Self {
        Self { source, deferred: Arc::default() }
    }

    /// Waits for the next job.
    ///
    /// Cancel safe, like [`fetch`](Self::fetch).
    ///
    /// ```no_run
    /// # async fn tour(jobs: unibus_client::Jobs) -> Result<(), unibus_client::Error> {
    /// let job = jobs.next().await?;
    /// println!("delivery {} of {:?}", job.deliveries, job.message.body);
    /// job.ack().await?;
    /// # Ok(()) }
    /// ```
    pub async fn next(&self) -> Result<LeasedJob, Error> {
        loop {
            if let Some(job) = self.fetch_until(1, FETCH_WAIT, Duration::MAX).await?.pop() {
                return Ok(job);
            }
        }
    }

    /// Waits for jobs and returns up to `count_max` of them (at most 256), all of one room. The list is empty once
    /// `wait` has passed, and also if the delivered messages are all deferred or have failed. In an outage, the call ends
    /// about five seconds after `wait`, or after the client's timeout if `wait` is zero.
    ///
    /// Files are [loaded](super::Worker::content_max), and a batch ends before they exceed 64 MiB in total.
    ///
    /// Cancel safe: a dropped call stops waiting. Jobs that it has already received go back to the consumer, and their
    /// deliveries do not count. Jobs that are still in transit are delivered again after the consumer's ack wait.
    ///
    /// ```no_run
    /// # async fn tour(jobs: unibus_client::Jobs) -> Result<(), unibus_client::Error> {
    /// for job in jobs.fetch(16, std::time::Duration::from_secs(5)).await? {
    ///     job.ack().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn fetch(&self, count_max: u32, wait: Duration) -> Result<Vec<LeasedJob>, Error> {
        self.fetch_until(count_max, wait, retries::deadline_for_wait(self.source.platform(), wait)).await
    }

    /// Like [`fetch`](Self::fetch), but retries failed calls until the time `retries_end`.
    async fn fetch_until(
        &self,
        count_max: u32,
        wait: Duration,
        retries_end: Duration,
    ) -> Result<Vec<LeasedJob>, Error> {
        // Decryption must run to its end, so a task does the work. It releases the jobs that the caller has not taken.
        let fetched = Arc::new(Mutex::new(Vec::new()));
        let (caller, mut result) = mpsc::channel(1);
        let jobs = self.clone();
        let untaken = fetched.clone();
        self.source.platform().spawn(Box::pin(in_same_trace(async move {
            let fetch = Box::pin(jobs.fetch_while_awaited(&caller, count_max, wait));
            let result = match retries::with_deadline(retries_end, fetch).await {
                Ok(found) => Ok(Box::pin(jobs.load_files(&caller, found)).await),
                Err(error) => Err(error),
            };
            let result = result.map(|found| *untaken.lock() = found);
            drop(caller.send(result).await);
            caller.closed().await;
            let untaken = std::mem::take(&mut *untaken.lock());
            drop(jobs.settle(untaken, JobOutcome::Release).await);
        })));

        result.recv().await.ok_or_else(task_ended_error)??;
        Ok(std::mem::take(&mut *fetched.lock()))
    }

    /// Fetches jobs and [detaches](LeasedJob::detach) them, on behalf of a program that may not get the answer. A
    /// repeated call with the same `key`, even from another process, returns the same jobs while they are unsettled,
    /// and does not count as a delivery. The error is `INVALID` for a worker with a wildcard filter. No files are loaded.
    ///
    /// Cancel safe: jobs that were taken wait for a repeat, until the consumer's ack wait is over.
    ///
    /// ```no_run
    /// # async fn tour(jobs: unibus_client::Jobs) -> Result<(), unibus_client::Error> {
    /// let batch = jobs.fetch_detached("request 7f3a", 16, std::time::Duration::ZERO).await?;
    /// # Ok(()) }
    /// ```
    #[doc(hidden)]
    pub async fn fetch_detached(&self, key: &str, count_max: u32, wait: Duration) -> Result<Vec<Job>, Error> {
        let Some(consumer) = self.source.single_room_consumer() else {
            let step = format!("fetch jobs of {} with a key", self.source.filter);
            return Err(invalid_error(&step, "a repeat could reach another room; create a worker for one room"));
        };
        let platform = self.source.platform();
        let ends = platform.now().saturating_add(wait);
        let retries_end = retries::deadline_for_wait(platform, wait);
        retries::with_deadline(retries_end, self.source.prepare_to_fetch()).await?;
        loop {
            let left = ends.saturating_sub(platform.now());
            let fetch = consumer.fetch_with_key(key, count_max, left.min(FETCH_WAIT));
            let fetched = retries::with_deadline(retries_end, fetch).await?;
            let sealed = self.source.lease(consumer, fetched);
            if sealed.is_empty() && left <= FETCH_WAIT {
                return Ok(Vec::new());
            }

            // Decryption must run to its end.
            let (caller, opened) = oneshot::channel();
            let open = retries::with_deadline(retries_end, self.source.clone().open(sealed));
            platform.spawn(Box::pin(in_same_trace(async move { drop(caller.send(open.await)) })));
            let deliveries = opened.await.map_err(|_| task_ended_error())??;
            if !deliveries.is_empty() {
                return Ok(deliveries
                    .into_iter()
                    .filter_map(|delivery| self.lease_or_note_deferred(delivery))
                    .map(LeasedJob::detach)
                    .collect());
            }
        }
    }

    /// Fetches until messages are delivered, `wait` has passed, or the caller is gone.
    async fn fetch_while_awaited(
        &self,
        caller: &mpsc::Sender<Result<(), Error>>,
        count_max: u32,
        wait: Duration,
    ) -> Result<Vec<LeasedJob>, Error> {
        let platform = self.source.platform();
        let ends = platform.now().saturating_add(wait);
        while !caller.is_closed() {
            let left = ends.saturating_sub(platform.now());
            let sealed = tokio::select! {
                // Messages that have already arrived are taken, so that they can be released.
                biased;
                sealed = self.source.clone().fetch(count_max.into(), left.min(FETCH_WAIT)) => sealed?,
                () = caller.closed() => break,
            };
            if !sealed.is_empty() {
                let deliveries = self.source.clone().open(sealed).await?;
                // Messages that were set aside or given up are out of the way, and jobs may follow them.
                if deliveries.is_empty() {
                    continue;
                }
                return Ok(deliveries
                    .into_iter()
                    .filter_map(|delivery| self.lease_or_note_deferred(delivery))
                    .collect());
            }
            if left <= FETCH_WAIT {
                break;
            }
        }
        Ok(Vec::new())
    }

    /// Loads the files of a batch, and returns the jobs that remain in it. A job whose file cannot be loaded fails, and
    /// those that do not fit are released. If the caller is gone, the files of the remaining jobs are not loaded.
    async fn load_files(&self, caller: &mpsc::Sender<Result<(), Error>>, mut jobs: Vec<LeasedJob>) -> Vec<LeasedJob> {
        let surplus = jobs.split_off(count_jobs_that_fit(jobs.iter().map(|job| &job.job), self.source.content_max));
        // If a result cannot be reported, its job is delivered again after the ack wait.
        drop(self.settle(surplus, JobOutcome::Release).await);

        let mut batch = Vec::with_capacity(jobs.len());
        for LeasedJob { mut job, lease } in jobs {
            let loaded = tokio::select! {
                biased;
                () = caller.closed() => Ok(()),
                loaded = self.source.load_file(&mut job) => loaded,
            };
            match loaded {
                Ok(()) => batch.push(LeasedJob { job, lease }),
                Err(error) => drop(lease.fail(error).await),
            }
        }
        batch
    }

    /// Converts a delivery into a leased job. Returns `None` for a message that could not be decrypted, and records
    /// that message for `take_deferred`.
    fn lease_or_note_deferred(&self, delivery: Delivery) -> Option<LeasedJob> {
        match delivery {
            Delivery::Job(job, lease) => Some(LeasedJob { job, lease }),
            Delivery::Deferred(message, refusal) => {
                let Received { subject, sequence, .. } = &message;
                let text = format!("sequence {sequence} of {subject} cannot be decrypted and is deferred: {refusal}");
                warnings::log(&WarningCode::MessageUnreadable.with(text));
                let mut deferred = self.deferred.lock();
                if deferred.len() == DEFERRED_MESSAGES_MAX {
                    deferred.pop_front();
                }
                deferred.push_back((message, refusal));
                None
            }
        }
    }

    /// Returns the messages that fetches could not decrypt since the last call, with empty bodies and with the reasons.
    /// They are delivered again later. Only the newest 100 are remembered.
    #[doc(hidden)]
    pub fn take_deferred(&self) -> Vec<(Received, Refusal)> {
        self.deferred.lock().drain(..).collect()
    }

    /// Returns the warnings of the fetches since the last call. Only the newest 512 are remembered.
    #[doc(hidden)]
    pub fn take_notices(&self) -> Vec<Notice> {
        self.source.take_notices()
    }

    /// Reports the same outcome for many jobs, with one call for each room and consumer. If a call fails, the others
    /// are still made, and the first error is returned.
    ///
    /// Cancel safe: the outcome is either recorded, or the jobs are delivered again.
    ///
    /// ```no_run
    /// # async fn tour(jobs: unibus_client::Jobs) -> Result<(), unibus_client::Error> {
    /// let batch = jobs.fetch(100, std::time::Duration::ZERO).await?;
    /// jobs.settle(batch, unibus_client::JobOutcome::Done).await?;
    /// # Ok(()) }
    /// ```
    #[doc(hidden)]
    pub async fn settle(&self, jobs: Vec<LeasedJob>, outcome: JobOutcome) -> Result<(), Error> {
        let mut result = Ok(());
        for leases in lease::group_by_consumer(jobs.into_iter().map(|job| job.lease).collect()) {
            result = result.and(lease::settle(leases, outcome).await.map(drop));
        }
        result
    }

    /// Reports the outcome of jobs that are known only by their sequences, such as [detached](LeasedJob::detach) ones.
    /// The error is `INVALID` for a worker with a wildcard filter, because each room has its own sequences. A job that this
    /// device cannot decrypt is never acknowledged or given up: the error then has a [refusal](Error::refusal).
    ///
    /// Cancel safe: the outcome is either recorded, or the jobs are delivered again.
    ///
    /// ```no_run
    /// # async fn tour(jobs: unibus_client::Jobs) -> Result<(), unibus_client::Error> {
    /// let job = jobs.next().await?.detach();
    /// jobs.settle_sequences(vec![job.message.sequence], unibus_client::JobOutcome::Done).await?;
    /// # Ok(()) }
    /// ```
    #[doc(hidden)]
    pub async fn settle_sequences(&self, sequences: Vec<Sequence>, outcome: JobOutcome) -> Result<(), Error> {
        let consumer = self.consumer_to_settle(&sequences, Some(outcome)).await?;
        lease::settle_by_sequence(&self.source, consumer, sequences, outcome).await
    }

    /// Like [`settle_sequences`](Self::settle_sequences), for jobs that are each named by their sequence and
    /// [lease id](Job::lease_id). Returns those whose delivery is over, for which nothing has changed.
    ///
    /// Cancel safe: the outcome is either recorded, or the jobs are delivered again.
    #[doc(hidden)]
    pub async fn settle_detached(&self, jobs: &[(Sequence, u64)], outcome: JobOutcome) -> Result<Vec<Sequence>, Error> {
        let sequences: Vec<_> = jobs.iter().map(|(sequence, _)| *sequence).collect();
        let consumer = self.consumer_to_settle(&sequences, Some(outcome)).await?;
        lease::report_detached(&self.source, consumer, jobs, Some(outcome)).await
    }

    /// Restarts the ack wait of detached jobs. Returns those whose delivery is over.
    ///
    /// Cancel safe.
    #[doc(hidden)]
    pub async fn renew_detached(&self, jobs: &[(Sequence, u64)]) -> Result<Vec<Sequence>, Error> {
        let consumer = self.consumer_to_settle(&[], None).await?;
        lease::report_detached(&self.source, consumer, jobs, None).await
    }

    /// Returns the consumer in which sequences name jobs, after checking that this device may give them `outcome`.
    async fn consumer_to_settle(
        &self,
        sequences: &[Sequence],
        outcome: Option<JobOutcome>,
    ) -> Result<&Consumer, Error> {
        let Some(consumer) = self.source.single_room_consumer() else {
            let step = format!("settle jobs of {} by sequence", self.source.filter);
            return Err(invalid_error(&step, "each room has its own sequences; create a worker for one room"));
        };
        if matches!(outcome, Some(JobOutcome::Done | JobOutcome::DeadLetter)) {
            self.source.require_decryptable(sequences).await?;
        }
        Ok(consumer)
    }
}

fn task_ended_error() -> Error {
    Error::new(ErrorCode::Internal, "fetch jobs: the task that fetches has ended without a result")
}

#[compiled_once]
impl LeasedJob {
    /// Acknowledges the job, so that it is not delivered again.
    ///
    /// Cancel safe: the job is either acknowledged or delivered again.
    ///
    /// ```no_run
    /// # async fn tour(job: unibus_client::LeasedJob) -> Result<(), unibus_client::Error> {
    /// job.ack().await?;
    /// # Ok(()) }
    /// ```
    pub async fn ack(self) -> Result<(), Error> {
        lease::settle(vec![self.lease], JobOutcome::Done).await.map(drop)
    }

    /// Reports a failure. The job is delivered again after the consumer's retry delay, or becomes a dead letter if
    /// this was its last delivery.
    ///
    /// Cancel safe: the failure is either recorded, or the lease expires, which has the same effect without a reason.
    ///
    /// ```no_run
    /// # async fn tour(job: unibus_client::LeasedJob) -> Result<(), unibus_client::Error> {
    /// job.retry_later("the database is down").await?;
    /// # Ok(()) }
    /// ```
    pub async fn retry_later(self, reason: &str) -> Result<(), Error> {
        self.lease.fail(JobError::retry(reason)).await.map(drop)
    }

    /// Like [`retry_later`](Self::retry_later), after `delay`, which is 7 days at most.
    ///
    /// Cancel safe: the failure is either recorded, or the job is delivered again after the consumer's ack wait.
    ///
    /// ```no_run
    /// # async fn tour(job: unibus_client::LeasedJob) -> Result<(), unibus_client::Error> {
    /// job.retry_in(std::time::Duration::from_secs(90), "the API answered 429").await?;
    /// # Ok(()) }
    /// ```
    pub async fn retry_in(self, delay: Duration, reason: &str) -> Result<(), Error> {
        self.lease.fail(JobError::retry_in(delay, reason)).await.map(drop)
    }

    /// Makes the job a dead letter.
    ///
    /// Cancel safe: the job either becomes a dead letter or is delivered again.
    ///
    /// ```no_run
    /// # async fn tour(job: unibus_client::LeasedJob) -> Result<(), unibus_client::Error> {
    /// job.dead_letter("the body is not JSON").await?;
    /// # Ok(()) }
    /// ```
    pub async fn dead_letter(self, reason: &str) -> Result<(), Error> {
        self.lease.fail(JobError::dead_letter(reason)).await.map(drop)
    }

    /// Stops extending the lease and returns the job, to pass it on to another program. Its outcome must reach
    /// [`Jobs::settle_sequences`] within the consumer's ack wait.
    ///
    /// ```no_run
    /// # fn tour(job: unibus_client::LeasedJob) {
    /// let message = job.detach().message;
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn detach(self) -> Job {
        self.job
    }
}

impl Deref for LeasedJob {
    type Target = Job;

    fn deref(&self) -> &Job {
        &self.job
    }
}
