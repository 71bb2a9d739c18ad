//! Batches of jobs that the host program fetches and settles itself. A `fetch` call keeps running while its jobs are
//! unsettled, so the host can always stop the renewal of their leases by cancelling that call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use unibus_client::proto::id::RoomId;
use unibus_client::proto::limits::BATCH_MESSAGES_MAX;
use unibus_client::proto::warning::WarningCode;
use unibus_client::{Error, Job, JobOutcome, Jobs, LeasedJob};

use super::consumers::ConsumerSpec;
use super::reply::{Frame, Replies};
use super::request::{Input, Outcome};
use super::tasks::{build_job_frame, loading_files};
use super::wait::{self, Wait};
use super::warnings::{describe_notice, queue_notice_warning, queue_warning};
use super::{Context, Shared, catch_panic, closed_error, invalid_error, locked};

/// Maximum number of consumers whose handles are cached between `fetch` calls. An evicted consumer is looked up again
/// when needed.
const CACHED_CONSUMERS_MAX: usize = 256;
/// Default time in milliseconds that the host program has to report the results of a fetched batch of jobs. It equals
/// the default timeout of a worker's job.
const DEFAULT_TIMEOUT_MS: u64 = 3_600_000;
/// The failure reason that is recorded for jobs whose batch the host program cancelled without reporting their results.
const MISSING_JOB_RESULT_REASON: &str = "the batch ended without a result for the job";

/// The arguments of the `fetch` call, which leases a batch of jobs.
#[derive(Deserialize)]
pub struct Fetch {
    #[serde(flatten)]
    setup: ConsumerSpec,
    count: u32,
    #[serde(rename = "wait_ms")]
    pub wait: Wait,
    content_max: Option<u64>,
}

/// The arguments of the `settle_jobs` call, which acknowledges, retries, gives up or releases several fetched jobs at
/// once.
#[derive(Deserialize)]
pub struct SettleJobs {
    tasks: BTreeSet<u64>,
    outcome: Outcome,
    reason: Option<String>,
    delay_ms: Option<u64>,
}

/// An engine's state for the `fetch` call: the cached consumers, and the fetched jobs whose results the host program
/// has not reported yet.
#[derive(Default)]
pub struct FetchState {
    prepared_consumers: Mutex<BTreeMap<PreparedConsumer, Jobs>>,
    unsettled_jobs: Mutex<BTreeMap<u64, (LeasedJob, OwningFetch)>>,
}

/// The arguments of a `fetch` that its cached handle depends on: the consumer, the pinned room and `content_max`.
type PreparedConsumer = (ConsumerSpec, Option<RoomId>, Option<u64>);

/// The `fetch` call that leased a job whose result the host program has not reported yet.
#[derive(Clone)]
struct OwningFetch {
    source: Jobs,
    /// A channel sender that keeps the `fetch` call running. Each job of the batch holds a clone, and the call ends
    /// when the last clone is dropped.
    _running: mpsc::Sender<()>,
}

impl FetchState {
    /// Reports the same outcome to the cluster for all of the given jobs. Fails without changing anything if one of
    /// them has been reported already or its batch has timed out. Returns the consumer's warnings, such as those of jobs
    /// that were lost to another worker.
    pub async fn settle(
        &self,
        SettleJobs { tasks, outcome, reason, delay_ms }: SettleJobs,
    ) -> Result<Vec<Value>, Error> {
        let (jobs, batches): (Vec<_>, Vec<_>) = {
            let mut unsettled_jobs = locked(&self.unsettled_jobs);
            if !tasks.iter().all(|task| unsettled_jobs.contains_key(task)) {
                return Err(invalid_error(
                    "settle jobs: the batch has exceeded the timeout of its fetch, or a job was settled before; \
                     nothing was changed, and unsettled jobs are delivered again",
                ));
            }
            tasks.iter().filter_map(|task| unsettled_jobs.remove(task)).unzip()
        };
        let Some(OwningFetch { source, .. }) = batches.first() else { return Ok(Vec::new()) };

        let reason = reason.unwrap_or_default();
        let mut failures = Vec::new();
        match outcome {
            Outcome::Done => source.settle(jobs, JobOutcome::Done).await?,
            Outcome::Release => source.settle(jobs, JobOutcome::Release).await?,
            Outcome::Dead => failures.extend(jobs.into_iter().map(|job| job.dead_letter(&reason).boxed())),
            Outcome::Failed => failures.extend(jobs.into_iter().map(|job| match delay_ms {
                Some(delay_ms) => job.retry_in(Duration::from_millis(delay_ms), &reason).boxed(),
                None => job.retry_later(&reason).boxed(),
            })),
        }
        join_all(failures).await.into_iter().collect::<Result<(), _>>()?;
        Ok(source.take_notices().into_iter().map(describe_notice).collect())
    }

    fn take_unsettled_jobs(&self, tasks: &[u64]) -> Vec<LeasedJob> {
        let mut unsettled_jobs = locked(&self.unsettled_jobs);
        tasks.iter().filter_map(|task| unsettled_jobs.remove(task)).map(|(job, _)| job).collect()
    }
}

/// Runs the `fetch` call, which passes a batch of jobs to the host program. Holds the jobs' leases until that program
/// reports their results, cancels the call or closes the engine.
pub async fn run_fetch(fetch: Fetch, pinned: Option<RoomId>, context: Context) -> Result<Frame, Error> {
    if !(1..=BATCH_MESSAGES_MAX).contains(&(fetch.count as usize)) {
        return Err(invalid_error(format!(
            "fetch jobs: found the count {}, expected 1 to {BATCH_MESSAGES_MAX}",
            fetch.count
        )));
    }
    // Cancelling aborts the task of the call, but the release must go on, and a later `close` must wait for it.
    let holding = tokio::spawn(catch_panic(Box::pin(hold_job_batch(fetch, pinned, context))));
    holding.await.unwrap_or_else(|_| Err(closed_error()))
}

async fn hold_job_batch(
    fetch: Fetch,
    pinned: Option<RoomId>,
    Context { shared, replies, inputs }: Context,
) -> Result<Frame, Error> {
    let closing = shared.close_signal.subscribe();
    let mut end = Box::pin(wait_for_end(inputs, closing.clone()));
    let (source, jobs) = tokio::select! {
        biased;
        fetched = Box::pin(fetch_from_consumer(&shared, &replies, &fetch, pinned)) => fetched?,
        _ = &mut end => return Err(closed_error()),
    };

    let (running, mut settled) = mpsc::channel(1);
    let batch = OwningFetch { source: source.clone(), _running: running };
    let copies: Vec<Job> = jobs.iter().map(|job| Job::clone(job)).collect();
    let tasks: Vec<u64> = jobs.iter().map(|_| shared.task_sources.next_task_number()).collect();
    locked(&shared.batches.unsettled_jobs)
        .extend(tasks.iter().copied().zip(jobs.into_iter().map(move |job| (job, batch.clone()))));

    let mut is_handed_over = false;
    let hand_over = async {
        for (task, job) in tasks.iter().zip(copies) {
            let encrypted = shared.is_encrypted(job.message.room_id).await;
            replies.push_item(build_job_frame(*task, &job, encrypted));
        }
        replies.push_ready();
        is_handed_over = true;
        let timeout = Duration::from_millis(fetch.setup.timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS));
        tokio::time::timeout(timeout, settled.recv()).await.ok();
    };
    let ended = tokio::select! {
        biased;
        () = Box::pin(hand_over) => None,
        ended = &mut end => Some(ended),
    };

    // A delivery counts if the job may be the reason why the program has not settled it. Otherwise, such a job would
    // never become a dead letter.
    let unsettled_jobs = shared.batches.take_unsettled_jobs(&tasks);
    match ended {
        None => return Ok(Frame::empty()),
        Some(BatchEnd::Cancelled) if is_handed_over => {
            join_all(unsettled_jobs.into_iter().map(|job| job.retry_later(MISSING_JOB_RESULT_REASON).boxed())).await;
        }
        Some(_) => drop(source.settle(unsettled_jobs, JobOutcome::Release).await),
    }
    Err(closed_error())
}

/// The reason why a `fetch` call ends before its jobs are settled.
enum BatchEnd {
    /// The host has cancelled the call, and its program may have worked on the jobs.
    Cancelled,
    /// The jobs are not at fault: the program has not seen them, or has closed the engine.
    Withdrawn,
}

async fn wait_for_end(
    mut inputs: mpsc::UnboundedReceiver<(Input, Bytes)>,
    mut closing: watch::Receiver<bool>,
) -> BatchEnd {
    let asked = async {
        loop {
            match inputs.recv().await {
                Some((Input::Drain, _)) => return BatchEnd::Withdrawn,
                Some((Input::Release, _)) | None => return BatchEnd::Cancelled,
                Some(_) => {}
            }
        }
    };
    tokio::select! {
        end = asked => end,
        _ = closing.wait_for(|is_closing| *is_closing) => BatchEnd::Withdrawn,
    }
}

/// Fetches jobs from the consumer. Unreadable messages and the worker's notices go to the host as warnings.
async fn fetch_from_consumer(
    shared: &Shared,
    replies: &Replies,
    fetch: &Fetch,
    pinned: Option<RoomId>,
) -> Result<(Jobs, Vec<LeasedJob>), Error> {
    let prepared_consumers = &shared.batches.prepared_consumers;
    let key = (fetch.setup.clone(), pinned, fetch.content_max);
    let bus = shared.bus()?;
    let known = locked(prepared_consumers).get(&key).cloned();
    let source = match known {
        Some(source) => source,
        None => {
            let worker =
                wait::retry_within_wait(bus, Some(fetch.wait), fetch.setup.prepare_worker(bus, pinned)).await?;
            loading_files(worker, fetch.content_max).jobs()?
        }
    };

    let fetched = source.fetch(fetch.count, fetch.wait.remaining()).await;
    for (message, refusal) in source.take_deferred() {
        queue_warning(replies, WarningCode::MessageUnreadable, &Error::unreadable(&message, refusal));
    }
    for notice in source.take_notices() {
        queue_notice_warning(replies, notice);
    }

    // After an error, the next fetch creates the consumer again if it is gone.
    let mut prepared_consumers = locked(prepared_consumers);
    prepared_consumers.remove(&key);
    let jobs = fetched?;
    if prepared_consumers.len() >= CACHED_CONSUMERS_MAX {
        prepared_consumers.pop_first();
    }
    prepared_consumers.insert(key, source.clone());
    Ok((source, jobs))
}
