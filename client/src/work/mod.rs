//! Workers: programs that take jobs from a consumer. They get decrypted messages only, and a job stays with its worker
//! while the worker is busy with it.
//!
//! [`Worker`] holds the settings. `run.rs` keeps the `queue.rs` of its handlers filled as far as `pace.rs` allows, and
//! `jobs.rs` lets a program pull jobs instead. Both get their jobs from `source.rs`, which fetches and decrypts them, and
//! `lease.rs` renews and settles them. `unreadable.rs` gives back those that cannot be decrypted, `order.rs` decides when
//! a job has its turn, and `claims.rs` keeps it apart from earlier handlers. `content.rs` has the rules for files, and
//! `running.rs` lets a closing bus wait for its workers. `job.rs` and `notice.rs` have the types that a program sees.
//!
//! `consumers.rs` creates consumers, and `dead.rs` reads dead letters. Below all this, `consumer/` has the calls for
//! one room, and `rooms_consumer/` fetches from the rooms of a filter.

mod claims;
pub(crate) mod consumer;
mod consumers;
mod content;
mod dead;
mod job;
mod jobs;
mod lease;
mod notice;
mod order;
mod pace;
pub(crate) mod queue;
mod reasons;
pub(crate) mod rooms_consumer;
pub(crate) mod run;
mod running;
mod source;
mod unreadable;

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use unibus_macros::compiled_once;
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::limits::CONTENT_BYTES_DEFAULT;
use unibus_proto::v1::{Consumer, ConsumerSettings};

pub use self::consumers::{Backlog, ConsumerSetup};
pub use self::dead::{DeadLetter, DeadLetters};
pub use self::job::{FailedJob, Job, JobError, JobOutcome, WorkerEnd, WorkerEvent};
pub use self::jobs::{Jobs, LeasedJob};
pub use self::notice::Notice;
use self::source::JobSource;
use crate::bus::{Unibus, invalid_error};
use crate::{Error, RoomKey, Start};

/// Default job timeout. It is far longer than usual jobs take, yet a hung job is retried on the same day.
const JOB_TIMEOUT: Duration = Duration::from_secs(3_600);

fn parse_consumer_name(text: &str) -> Result<ConsumerName, Error> {
    text.parse().map_err(|why| invalid_error(&format!("consumer {text:?}"), why))
}

#[compiled_once]
impl Unibus {
    /// Creates a consumer that begins at `start`, or else at the earliest message. If the consumer exists, the call
    /// changes the settings that are not 0 and, if `moves` is set, the position. Returns the consumer, and whether it
    /// was created.
    ///
    /// Cancel safe: a cancelled call may have taken effect, and can be repeated.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let room: unibus_client::proto::subject::Subject = "ops.jobs".parse()?;
    /// bus.change_consumer(room, "w", Default::default(), Some(unibus_client::Start::Earliest), false).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn change_consumer(
        &self,
        room: impl Into<RoomKey>,
        name: &str,
        settings: ConsumerSettings,
        start: Option<Start>,
        moves: bool,
    ) -> Result<(Consumer, bool), Error> {
        let name = parse_consumer_name(name)?;
        let (consumer, answer) = self.client.change_consumer(room, &name, settings, start, moves).await?;
        Ok((consumer, answer.created))
    }

    /// Prepares a worker for the consumer `name` of a room, or of all rooms that a filter selects. Rooms that match the
    /// filter later get the consumer too. Nothing is sent yet.
    ///
    /// If the consumer does not exist when the worker begins, the worker creates it at the earliest message. For other
    /// settings, call [`ensure_consumer`](Self::ensure_consumer) first.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// let worker = bus.worker("ops.jobs", "w").parallel(8);
    /// worker.run(|job| async move { Ok(tokio::fs::write("last-job", &job.message.body).await?) }).await?;
    /// # Ok(()) }
    /// ```
    pub fn worker(&self, rooms: &str, name: &str) -> Worker {
        Worker {
            bus: self.clone(),
            rooms: rooms.into(),
            name: name.into(),
            room_id: None,
            job_timeout: JOB_TIMEOUT,
            parallel: 1,
            prefetch: usize::MAX,
            in_order: false,
            count: u64::MAX,
            until_empty: false,
            creates_consumer: true,
            content_max: CONTENT_BYTES_DEFAULT,
            delivers_unloaded_files: false,
            leaves_undelivered: false,
            waits_out_outages: true,
            shutdown: pending().boxed(),
            on_event: Box::new(drop),
        }
    }
}

/// The settings of a worker that has not begun yet. [`run`](Self::run) calls a handler for each job, and
/// [`jobs`](Self::jobs) lets the program pull them.
///
/// A message that cannot be decrypted never becomes a job and is never acknowledged. If its key is missing, the consumer
/// delivers it again after 30 seconds, and the delivery does not count. [`Notice`] describes the other cases.
///
/// If the consumer has a key header, jobs with the same key run one after another, however many run in parallel.
#[must_use = "it begins with `run` or `jobs`"]
pub struct Worker {
    bus: Unibus,
    rooms: String,
    name: String,
    room_id: Option<RoomId>,
    job_timeout: Duration,
    parallel: usize,
    prefetch: usize,
    in_order: bool,
    count: u64,
    until_empty: bool,
    creates_consumer: bool,
    content_max: u64,
    delivers_unloaded_files: bool,
    /// True if `until_empty` ends although jobs wait for a retry, or a pause or other workers hold them back.
    pub(crate) leaves_undelivered: bool,
    waits_out_outages: bool,
    shutdown: BoxFuture<'static, ()>,
    on_event: Box<dyn FnMut(WorkerEvent) + Send>,
}

impl Worker {
    /// Sets the maximum number of handlers that run at a time. The default and the minimum is 1.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").parallel(8);
    /// # }
    /// ```
    pub fn parallel(self, handlers: usize) -> Self {
        Self { parallel: handlers.max(1), ..self }
    }

    /// Limits the number of jobs that are fetched in addition to those for the free handlers. By default, a worker
    /// fetches as many ahead as it finishes in about 100 ms. With 0, a crash repeats only the jobs that were running or
    /// being acknowledged.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.log", "indexer").prefetch(0);
    /// # }
    /// ```
    pub fn prefetch(self, jobs: usize) -> Self {
        Self { prefetch: jobs, ..self }
    }

    /// Makes [`run`](Self::run) handle one job at a time, in the order of its room. A job begins only when all earlier
    /// ones are done or dead letters, whichever worker had them. So it waits for a job that is retried or lacks its key,
    /// and after a crash for the consumer's ack wait. The other rooms of a filter go on meanwhile.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.alerts", "pager").in_order();
    /// # }
    /// ```
    pub fn in_order(self) -> Self {
        Self { in_order: true, ..self }
    }

    /// Sets the size in bytes up to which a job that is a file has the file's content as its body. The default is
    /// 25 MiB. If a file is larger or its download fails, its job fails without reaching the program.
    ///
    /// With 0, no file is loaded, and the program downloads files with [`Unibus::file_of`].
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("scans.new", "ocr").content_max(200 << 20);
    /// # }
    /// ```
    pub fn content_max(self, bytes: u64) -> Self {
        Self { content_max: bytes, ..self }
    }

    /// Passes a job whose file was not loaded to the program, with the reason in [`Job::content_error`]. It serves
    /// languages in which reading a body can fail.
    #[doc(hidden)]
    pub fn deliver_unloaded_files(self) -> Self {
        Self { delivers_unloaded_files: true, ..self }
    }

    /// Makes the worker fail with `CONSUMER_NOT_FOUND` instead of creating its consumer.
    #[doc(hidden)]
    pub fn require_consumer(self) -> Self {
        Self { creates_consumer: false, ..self }
    }

    /// Sets the time after which a job's lease is no longer extended. A handler that still runs then is cancelled,
    /// and its job has failed. The default is one hour, and `Duration::MAX` sets no limit.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").job_timeout(std::time::Duration::from_secs(600));
    /// # }
    /// ```
    pub fn job_timeout(self, limit: Duration) -> Self {
        Self { job_timeout: limit, ..self }
    }

    /// Ends [`run`](Self::run) after this many deliveries, including failed and deferred ones.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").count(1);
    /// # }
    /// ```
    pub fn count(self, deliveries: u64) -> Self {
        Self { count: deliveries, ..self }
    }

    /// Ends [`run`](Self::run) when every job is done or a dead letter, except those that other workers hold. The worker
    /// waits for retries, and for jobs that a limit of the consumer holds back.
    ///
    /// The key of a job that cannot be decrypted may never come, so `run` then ends with an error that has a
    /// [refusal](Error::refusal), or with the error of a [parked](Notice::Parked) room. The error is `FORBIDDEN` if a
    /// paused consumer has retries or undelivered jobs.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").until_empty();
    /// # }
    /// ```
    pub fn until_empty(self) -> Self {
        Self { until_empty: true, ..self }
    }

    /// Another name for [`until_empty`](Self::until_empty).
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").until_done();
    /// # }
    /// ```
    pub fn until_done(self) -> Self {
        self.until_empty()
    }

    /// Ends [`run`](Self::run) with an error when the cluster does not answer within the client's timeout. By default
    /// the worker waits until the cluster is back.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").until_empty().fail_on_outage();
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn fail_on_outage(self) -> Self {
        Self { waits_out_outages: false, ..self }
    }

    /// Ends [`run`](Self::run) when `signal` completes. Running handlers finish and their results are reported. Jobs
    /// that have not begun go back to the consumer, and their deliveries do not count.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").shutdown_on(async { drop(tokio::signal::ctrl_c().await) });
    /// # }
    /// ```
    pub fn shutdown_on(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { shutdown: signal.boxed(), ..self }
    }

    /// Makes [`run`](Self::run) call `observer` with the outcome of each delivery, once the cluster has recorded it.
    /// The worker waits for the observer.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus) {
    /// let worker = bus.worker("ops.jobs", "w").on_event(|event| eprintln!("{event:?}"));
    /// # }
    /// ```
    pub fn on_event(self, observer: impl FnMut(WorkerEvent) + Send + 'static) -> Self {
        Self { on_event: Box::new(observer), ..self }
    }

    /// Takes jobs from this room only. Without it, a worker follows its subject to a room that replaces a removed one.
    ///
    /// ```no_run
    /// # fn tour(bus: unibus_client::Unibus, message: unibus_client::Received) {
    /// let worker = bus.worker(&message.subject, "w").in_room(message.room_id);
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn in_room(self, room: RoomId) -> Self {
        Self { room_id: Some(room), ..self }
    }

    /// Calls `handler` for each job. If it returns `Ok`, the job is acknowledged. If it fails, panics or exceeds the
    /// [`job_timeout`](Self::job_timeout), the job is retried, or becomes a dead letter after its last delivery.
    /// [`JobError`] describes what the nodes learn about a failure. If the job is [lost](Notice::Lost) to another
    /// worker, the handler's future is dropped.
    ///
    /// While jobs are quick, the worker fetches them ahead and acknowledges them together. Do blocking work in
    /// `spawn_blocking`, because a handler that blocks its thread can keep the worker from giving such jobs back.
    ///
    /// An error of the cluster or of the key store is returned after the running handlers have finished. The error is
    /// `CONSUMER_NOT_FOUND` if the consumer is removed.
    ///
    /// Cancel safe: dropping the future shuts the worker down as [`shutdown_on`](Self::shutdown_on) does, and its running
    /// handlers finish in the background. [`Unibus::close`] waits for them, and also shuts down a worker that still runs.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// let handler = |job: unibus_client::Job| async move {
    ///     println!("{}", std::str::from_utf8(&job.message.body)?);
    ///     Ok(())
    /// };
    /// bus.worker("ops.>", "w").run(handler).await?;
    /// # Ok(()) }
    /// ```
    pub async fn run<F>(self, handler: impl FnMut(Job) -> F) -> Result<WorkerEnd, Error>
    where
        F: Future<Output = Result<(), JobError>> + Send + 'static,
    {
        run::run(self, handler).await
    }

    /// Returns a handle with which the program pulls and settles jobs itself. Settings for `run` do not apply, except
    /// for [`job_timeout`](Self::job_timeout) and [`content_max`](Self::content_max). Nothing is sent yet.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// let jobs = bus.worker("ops.jobs", "w").jobs()?;
    /// jobs.next().await?.ack().await?;
    /// # Ok(()) }
    /// ```
    pub fn jobs(self) -> Result<Jobs, Error> {
        Ok(Jobs::new(JobSource::new(&self)?))
    }
}
