//! Jobs whose handlers take time, freeze their worker or kill it, and queues with a dead letter.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_client::{ConsumerSetup, Job, JobError, Message, Start};
use unibus_proto::subject::Subject;
use unibus_proto::v1::ConsumerSettings;
use unibus_sim_node::sim::runtime::Handle;

use super::rooms::settings;
use crate::model::KEY_HEADER;
use crate::route::{Fault, Keeping, Mishap, Protection, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::world::World;

const CONSUMER: &str = "work";
const ACK_WAIT: Duration = Duration::from_secs(4);
/// Duration of outages and of a worker's absence. It exceeds every lease.
const LONG_FAULT: Duration = Duration::from_secs(13);
/// The time in which a healthy cluster deletes what is finished or abandoned.
pub const DELETION_LAG: Duration = Duration::from_secs(4);
const SLOW_JOBS: u8 = 6;
const KEYS: u8 = 2;
const QUICK_JOBS: u8 = 48;
/// Number of keys among quick jobs. A worker fetches at most one job of each key ahead.
const QUICK_KEYS: u8 = 16;
const QUICK_JOB_TIME: Duration = Duration::from_millis(1);
/// The deliveries of a job that kills its worker. With two, a neighbour that lost one in each crash would be dead too.
const POISON_DELIVERIES: u32 = 2;

/// The runs of the handlers of slow jobs. A job is known by its number.
#[derive(Default)]
struct Runs {
    running: Vec<u8>,
    /// The jobs in the order in which they began.
    begun: Vec<u8>,
    finished: BTreeSet<u8>,
    /// Pairs of jobs with the same key that have run at the same time.
    overlaps: Vec<(u8, u8)>,
}

/// A run of a handler, which ends when it is dropped.
struct Run(Arc<Mutex<Runs>>, u8);

impl Run {
    fn begin(runs: &Arc<Mutex<Runs>>, job: u8) -> Self {
        let mut known = runs.lock();
        let beside = known.running.iter().find(|other| *other % KEYS == job % KEYS).map(|other| (*other, job));
        known.overlaps.extend(beside);
        known.running.push(job);
        known.begun.push(job);
        Self(runs.clone(), job)
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let running = &mut self.0.lock().running;
        running.remove(running.iter().position(|job| *job == self.1).expect("it runs"));
    }
}

fn number_of(job: &Job) -> u8 {
    job.message.body.first().copied().unwrap_or(u8::MAX)
}

/// Checks that all quick jobs have begun, and those of each key in their order.
fn check_quick_jobs(mut begun: Vec<u8>) -> Checked {
    begun.sort_by_key(|job| job % QUICK_KEYS);
    ensure!(Owned, begun.is_sorted_by_key(|job| (job % QUICK_KEYS, *job)), "the jobs began in the order {begun:?}");
    begun.dedup();
    ensure!(Kept, begun.len() == usize::from(QUICK_JOBS), "the queue is done after only the jobs {begun:?}");
    Ok(())
}

impl World {
    /// Creates a work queue of one user with a consumer and `count` jobs of `keys` keys, once all faults are over. Returns
    /// `None` if the user may not.
    async fn own_queue(&mut self, user: User, count: u8, keys: u8) -> Checked<Option<Subject>> {
        if !self.is_active(user) {
            return Ok(None);
        }
        self.site.await_calm().await?;
        let bus = self.bus(user);
        let subject = self.own_room(user, settings(Protection::Encrypted, Keeping::UntilDone).private(true)).await?;
        let terms = ConsumerSettings { ack_wait_ms: ACK_WAIT.as_millis() as u64, ..ConsumerSettings::default() };
        let setup = ConsumerSetup::default().key(KEY_HEADER).settings(terms);
        Box::pin(bus.ensure_consumer(subject.as_str(), CONSUMER, setup)).await?;
        let publisher = Box::pin(bus.publisher(subject.as_str())).await?;
        for job in 0..count {
            Box::pin(publisher.send(Message::new(vec![job]).header(KEY_HEADER, (job % keys).to_string()))).await?;
        }
        Ok(Some(subject))
    }

    /// Has two workers run jobs that outlast the ack wait. Unless a worker is cut off from a working cluster, each job runs
    /// once, and the jobs of a key run one after another.
    pub async fn slow_jobs(&mut self, user: User, mishap: Mishap) -> Checked<bool> {
        let Some(subject) = self.own_queue(user, SLOW_JOBS, KEYS).await? else { return Ok(false) };
        let bus = self.bus(user);
        let runs = Arc::new(Mutex::new(Runs::default()));
        let workers = Handle::current().open_domain("slow workers");
        for _ in 0..2 {
            let runs = runs.clone();
            let duration = Duration::from_millis(self.random.between(3_000, 6_000));
            let worker = bus.worker(subject.as_str(), CONSUMER).parallel(self.random.between(1, 3) as usize);
            let handler = move |job: Job| {
                let run = Run::begin(&runs, number_of(&job));
                async move {
                    sleep(duration).await;
                    run.0.lock().finished.insert(run.1);
                    Ok::<_, JobError>(())
                }
            };
            drop(Handle::current().spawn_in(workers, async move { drop(Box::pin(worker.run(handler)).await) }));
        }

        sleep(Duration::from_millis(self.random.between(500, 7_000))).await;
        let endpoint = self.programs[&user].endpoint;
        let node = self.random.below(3) as usize;
        let befall = |fault| self.site.inflict(fault, node, endpoint, Duration::ZERO, LONG_FAULT);
        match mishap {
            Mishap::Outage => befall(Fault::PowerCutAll),
            Mishap::DeadNode => befall(Fault::Kill),
            Mishap::CutOff => befall(Fault::LoseAnswers),
            Mishap::Settings => {
                let terms = ConsumerSettings { ack_wait_ms: 3_000, unacked_max: 1, ..ConsumerSettings::default() };
                Box::pin(bus.change_consumer(&subject, CONSUMER, terms, None, false)).await?;
            }
        }
        self.site.heal().await?;
        while self.site.insist(async || bus.room(subject.as_str()).await).await?.size_bytes > 0 {
            sleep(Duration::from_secs(1)).await;
        }
        Handle::current().kill(workers);
        self.remove_own_room(user, &subject).await?;

        let Runs { begun, finished, overlaps, .. } = &mut *runs.lock();
        ensure!(Kept, finished.len() == usize::from(SLOW_JOBS), "the queue is empty after only the jobs {finished:?}");
        if mishap != Mishap::CutOff {
            ensure!(Owned, overlaps.is_empty(), "these jobs have run side by side: {overlaps:?}");
            ensure!(Owned, begun.len() == finished.len(), "jobs have run twice: {begun:?}");
        }
        begun.sort_by_key(|job| job % KEYS);
        ensure!(Owned, begun.is_sorted_by_key(|job| (job % KEYS, *job)), "the jobs began in the order {begun:?}");
        Ok(true)
    }

    /// Freezes a worker amid quick jobs until another one has taken them over. When it thaws, it must begin none of the
    /// jobs that it had fetched ahead.
    pub async fn freezing_job(&mut self, user: User) -> Checked<bool> {
        let Some(subject) = self.own_queue(user, QUICK_JOBS, QUICK_KEYS).await? else { return Ok(false) };
        let bus = self.bus(user);
        let begun = Arc::new(Mutex::new(Vec::new()));
        let freezing = self.random.below(QUICK_JOBS.into()) as u8;
        let frozen = Handle::current().open_domain("freezing worker");
        let other = Handle::current().open_domain("other worker");
        let start_worker = |process| {
            let begun = begun.clone();
            let handler = move |job: Job| {
                let mut begun = begun.lock();
                if number_of(&job) == freezing && !begun.contains(&freezing) {
                    Handle::current().pause(process, true);
                }
                begun.push(number_of(&job));
                async {
                    sleep(QUICK_JOB_TIME).await;
                    Ok::<_, JobError>(())
                }
            };
            let worker = bus.worker(subject.as_str(), CONSUMER);
            drop(Handle::current().spawn_in(process, async move { drop(Box::pin(worker.run(handler)).await) }));
        };

        start_worker(frozen);
        while !Handle::current().is_paused(frozen) {
            sleep(Duration::from_millis(100)).await;
        }
        start_worker(other);
        sleep(LONG_FAULT).await;
        Handle::current().pause(frozen, false);
        sleep(ACK_WAIT).await;
        while self.site.insist(async || bus.room(subject.as_str()).await).await?.size_bytes > 0 {
            sleep(Duration::from_secs(1)).await;
        }
        Handle::current().kill(frozen);
        Handle::current().kill(other);
        self.remove_own_room(user, &subject).await?;

        check_quick_jobs(begun.lock().clone())?;
        Ok(true)
    }

    /// Restarts a worker whenever one of its quick jobs kills it. Only that job may become a dead letter.
    pub async fn poison_job(&mut self, user: User) -> Checked<bool> {
        let Some(subject) = self.own_queue(user, QUICK_JOBS, QUICK_KEYS).await? else { return Ok(false) };
        let bus = self.bus(user);
        let room = subject.as_str();
        let terms = ConsumerSettings { deliveries_max: POISON_DELIVERIES, ..ConsumerSettings::default() };
        Box::pin(bus.change_consumer(&subject, CONSUMER, terms, None, false)).await?;
        let begun = Arc::new(Mutex::new(Vec::new()));
        let poison = self.random.below(QUICK_JOBS.into()) as u8;

        loop {
            let process = Handle::current().open_domain("poisoned worker");
            let begun = begun.clone();
            let handler = move |job: Job| {
                begun.lock().push(number_of(&job));
                async move {
                    if number_of(&job) == poison {
                        // Nothing leaves the process from here on, and it is killed below.
                        Handle::current().pause(process, true);
                        pending::<()>().await;
                    }
                    Ok::<_, JobError>(())
                }
            };
            let worker = bus.worker(room, CONSUMER);
            drop(Handle::current().spawn_in(process, async move { drop(Box::pin(worker.run(handler)).await) }));
            sleep(Duration::from_millis(self.random.between(2_000, 6_000))).await;
            while !Handle::current().is_paused(process) && self.has_open_jobs(user, room).await? {
                sleep(Duration::from_secs(1)).await;
            }
            Handle::current().kill(process);
            if !self.has_open_jobs(user, room).await? {
                break;
            }
        }
        let dead = self.site.insist(async || bus.backlog(room, CONSUMER).await).await?.dead;
        self.remove_own_room(user, &subject).await?;

        let begun = begun.lock().clone();
        let crashes = begun.iter().filter(|job| **job == poison).count() as u32;
        ensure!(Owned, dead == 1, "a job that kills its worker has made {dead} dead letters");
        // The first delivery does not count if it was prefetched.
        let is_limited = (POISON_DELIVERIES..=POISON_DELIVERIES + 1).contains(&crashes);
        ensure!(Counts, is_limited, "a job has killed {crashes} workers");
        check_quick_jobs(begun)?;
        Ok(true)
    }

    async fn has_open_jobs(&self, user: User, room: &str) -> Checked<bool> {
        let bus = self.bus(user);
        let backlog = self.site.insist(async || bus.backlog(room, CONSUMER).await).await?;
        Ok(backlog.undelivered > 0 || backlog.running > 0 || backlog.waiting > 0)
    }

    /// Lets a worker freeze with a job that another one then gives up, and has the first worker report late. Then checks
    /// that the queue keeps nothing but that dead letter.
    pub async fn frozen_worker(&mut self, user: User) -> Checked<bool> {
        let Some(subject) = self.own_queue(user, 9, KEYS).await? else { return Ok(false) };
        let bus = self.bus(user);
        let room = subject.as_str();
        let frozen = bus.worker(room, CONSUMER).job_timeout(Duration::ZERO).jobs()?;
        let stale = Box::pin(frozen.next()).await?;
        let sequence = stale.message.sequence.0;
        sleep(ACK_WAIT + Duration::from_secs(1)).await;

        let handler = |job: Job| async move {
            if job.message.sequence.0 == sequence { Err(JobError::dead_letter("as planned")) } else { Ok(()) }
        };
        Box::pin(bus.worker(room, CONSUMER).until_done().run(handler)).await?;
        match self.random.below(2) {
            0 => Box::pin(stale.ack()).await?,
            _ => Box::pin(stale.retry_later("too late")).await?,
        }
        let backlog = Box::pin(bus.backlog(room, CONSUMER)).await?;
        ensure!(Owned, backlog.dead == 1, "a late result has changed a dead letter: {backlog:?}");
        ensure!(Owned, frozen.take_notices().len() == 1, "the frozen worker has not learnt of its loss");

        sleep(DELETION_LAG).await;
        let page = Box::pin(bus.read(room, Start::Earliest, 100)).await?;
        let left: Vec<_> = page.messages.iter().map(|opened| opened.message.sequence.0).collect();
        ensure!(Counts, left == [sequence], "beside the dead letter {sequence}, the queue keeps {left:?}");
        Box::pin(bus.ensure_consumer(room, "successor", ConsumerSetup::default())).await?;
        let backlog = Box::pin(bus.backlog(room, "successor")).await?;
        ensure!(Counts, backlog.undelivered == 1, "a new consumer gets finished jobs: {backlog:?}");
        self.remove_own_room(user, &subject).await?;
        Ok(true)
    }
}
