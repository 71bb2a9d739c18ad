//! The source of a worker's jobs: it fetches messages and decrypts them.

#![expect(clippy::disallowed_types, reason = "only the worker's loop waits on the `Notify`, so it has no wake order")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::ready;
use tokio::sync::{Mutex, Notify, OnceCell};
use unibus_host::warning::WarningCode;
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::limits::DEAD_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{self, settlement::Outcome};

use super::consumer::{FetchAnswer, FetchSize, OpenFetch, Report};
use super::lease::{self, Exchange, Lease};
use super::rooms_consumer::is_consumer_gone;
use super::{ConsumerSetup, Job, JobError, JobOutcome, Notice, Worker, consumers, parse_consumer_name, unreadable};
use crate::bus::parse_room_id;
use crate::e2e::{Opener, ReasonKey, Refusal};
use crate::transport::platform::{random, timeout};
use crate::transport::warnings;
use crate::{
    Client, Consumer, Error, ErrorCode, Fetched, Item, Position, Received, RoomKey, RoomsConsumer, SharedPlatform,
    Start, Unibus,
};

/// Maximum time for which one fetch waits for jobs. With a wildcard filter, the wait can continue this long after its
/// caller is gone.
pub(super) const FETCH_WAIT: Duration = Duration::from_secs(5);
/// Pause before a call that the cluster could not answer is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum wait of one fetch for jobs that a limit of the consumer holds back. It is short because another worker may take
/// the last of them.
const HELD_BACK_FETCH_WAIT: Duration = Duration::from_secs(1);
/// Maximum time for which results wait while the worker of a filter asks which room has the next turn. The answer may
/// depend on a shard that is unavailable.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between two warnings that a room has deleted unfinished jobs, which may happen every second.
const MISSED_NOTICE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of notices that wait for the program: twice the number of messages in a full fetch.
const NOTICES_MAX: usize = 512;
/// Timeout for recovering the messages of a cancelled fetch at shutdown. It allows several round trips of a distant
/// client, and delays the shutdown only briefly during an outage.
const CANCELLED_FETCH_RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of decrypted jobs whose sequences a worker remembers. It exceeds what a consumer lets a worker hold.
const READABLE_SEQUENCES_MAX: usize = 4_096;

/// Fetches and decrypts the jobs of one worker, and holds the state that its fetches and leases share.
pub(super) struct JobSource {
    pub(super) bus: Unibus,
    pub(super) filter: SubjectFilter,
    pub(super) name: ConsumerName,
    /// Identifies a running worker to the nodes, which let it hold at most half of a consumer's jobs.
    pub(super) worker_id: u64,
    pub(super) job_timeout: Duration,
    pub(super) content_max: u64,
    /// Signals that a renewal has found a lease to be over.
    pub(super) lease_lost: Notify,
    delivers_unloaded_files: bool,
    /// Number of handlers that may run at a time.
    parallel: usize,
    leaves_undelivered: bool,
    /// The worker's room; `None` if a wildcard filter selects its rooms.
    room: Option<RoomKey>,
    consumers: ConsumerHandles,
    open_fetch: Arc<OpenFetch>,
    opener: Mutex<Opener>,
    /// Set once the consumer is known to exist, and from the start if the worker may not create it. A consumer that is
    /// removed later is not created again, because it would deliver every job again.
    has_consumer: OnceCell<()>,
    /// Set once the device is ready to receive keys.
    ready_for_keys: OnceCell<()>,
    waits_out_outages: AtomicBool,
    /// The last known delivery limit of the consumer in each room.
    deliveries_max: parking_lot::Mutex<BTreeMap<RoomId, u32>>,
    /// The sequences of the newest jobs that this device has decrypted. A worker for a single room uses them to check
    /// that it acknowledges only jobs that it could read.
    readable: parking_lot::Mutex<BTreeSet<Sequence>>,
    notices: parking_lot::Mutex<VecDeque<Notice>>,
    /// The rooms that this device refuses, each with the time at which it is tried again.
    parked: parking_lot::Mutex<BTreeMap<Arc<str>, (RoomId, Duration)>>,
    /// The rooms in which an in-order worker waits for an earlier job, each with the time of its next fetch.
    paused: parking_lot::Mutex<BTreeMap<RoomId, Duration>>,
    /// For each room, the number of jobs deleted unfinished that was last reported to the program, and the time of that
    /// report.
    missed: parking_lot::Mutex<BTreeMap<Arc<str>, (u64, Duration)>>,
}

enum ConsumerHandles {
    OfRoom(Consumer),
    OfFilter(Box<Mutex<RoomsConsumer>>),
}

/// The messages of one fetch, all of one room and not decrypted yet.
pub(super) type LeasedMessages = Vec<(Fetched, Lease)>;

/// A fetched message after decryption.
pub(super) enum Delivery {
    /// The message is readable, and is now a job of this worker.
    Job(Job, Lease),
    /// The message cannot be decrypted, and has gone back to the consumer. Its body is empty.
    Deferred(Received, Refusal),
}

/// A message after an attempt to decrypt it. If the attempt has failed, the body is empty and the `Refusal` gives the
/// reason.
type Opened = (Received, Option<Refusal>);

pub(super) async fn open_message(opener: &mut Opener, message: Received) -> Result<Opened, Error> {
    match opener.open_unboxed(Item::Message(message)).await? {
        (Item::Message(message), None) => Ok((message, None)),
        (Item::Message(message), refusal) => Ok((Received { body: Bytes::new(), ..message }, refusal)),
        _ => unreachable!("a message opens as a message"),
    }
}

impl JobSource {
    pub(super) fn new(worker: &Worker) -> Result<Arc<Self>, Error> {
        let client = &worker.bus.client;
        let name = parse_consumer_name(&worker.name)?;
        let filter = consumers::parse_filter(&worker.rooms)?;
        let room = worker.room_id.map(RoomKey::Id).or_else(|| filter.as_subject().map(RoomKey::Subject));
        let rooms = client.consumer_of_rooms(&filter, name.clone());
        let open_fetch = rooms.open_fetch.clone();
        let consumers = match room.clone() {
            Some(room) => ConsumerHandles::OfRoom(client.consumer(room, name.clone())),
            None => ConsumerHandles::OfFilter(Box::new(Mutex::new(rooms))),
        };
        let creates_consumer = worker.creates_consumer && client.consumers_of().is_none();
        Ok(Arc::new(Self {
            bus: worker.bus.clone(),
            filter,
            name,
            worker_id: u64::from_le_bytes(random(&client.core.platform)),
            job_timeout: worker.job_timeout,
            content_max: worker.content_max,
            lease_lost: Notify::new(),
            delivers_unloaded_files: worker.delivers_unloaded_files,
            parallel: worker.parallel,
            leaves_undelivered: worker.leaves_undelivered,
            room,
            consumers,
            open_fetch,
            opener: Mutex::new(Opener::new(worker.bus.keys())),
            has_consumer: OnceCell::new_with((!creates_consumer).then_some(())),
            ready_for_keys: OnceCell::new(),
            waits_out_outages: AtomicBool::new(false),
            deliveries_max: parking_lot::Mutex::default(),
            readable: parking_lot::Mutex::default(),
            notices: parking_lot::Mutex::default(),
            parked: parking_lot::Mutex::default(),
            paused: parking_lot::Mutex::default(),
            missed: parking_lot::Mutex::default(),
        }))
    }

    pub(super) fn client(&self) -> &Client {
        &self.bus.client
    }

    pub(super) fn platform(&self) -> &SharedPlatform {
        &self.client().core.platform
    }

    /// The consumer of a worker for one room, or `None` if a filter selects the rooms.
    pub(super) fn single_room_consumer(&self) -> Option<&Consumer> {
        match &self.consumers {
            ConsumerHandles::OfRoom(consumer) => Some(consumer),
            ConsumerHandles::OfFilter(_) => None,
        }
    }

    /// Returns whether the worker continues after this error of a consumer. If one room of a filter is gone, the other
    /// rooms still have work.
    pub(super) fn can_continue_after(&self, error: &Error) -> bool {
        is_consumer_gone(error) && self.single_room_consumer().is_none()
    }

    pub(super) fn queue_notice(&self, notice: Notice) {
        warnings::log(&notice.warning().code.with(format!("consumer {}: {notice}", self.name)));
        let mut notices = self.notices.lock();
        if notices.len() == NOTICES_MAX {
            notices.pop_front();
        }
        notices.push_back(notice);
    }

    pub(super) fn take_notices(&self) -> Vec<Notice> {
        self.notices.lock().drain(..).collect()
    }

    /// Excludes a room from the fetches of a wildcard worker for `time`. Returns false if the room is excluded already.
    pub(super) fn park_room(&self, subject: Arc<str>, room: RoomId, time: Duration) -> bool {
        if self.parked_room_ids().contains(&room) {
            return false;
        }
        self.parked.lock().insert(subject, (room, self.platform().now() + time));
        true
    }

    fn parked_room_ids(&self) -> Vec<RoomId> {
        let mut parked = self.parked.lock();
        parked.retain(|_, (_, until)| self.platform().now() < *until);
        parked.values().map(|(room, _)| *room).collect()
    }

    /// Fetches nothing from a room for `time`.
    pub(super) fn pause_room(&self, room: RoomId, time: Duration) {
        self.paused.lock().insert(room, self.platform().now() + time);
    }

    /// Returns the paused rooms, and the time until the first of their pauses ends.
    fn paused_rooms(&self) -> (Vec<RoomId>, Option<Duration>) {
        let now = self.platform().now();
        let mut paused = self.paused.lock();
        paused.retain(|_, until| now < *until);
        (paused.keys().copied().collect(), paused.values().min().map(|until| *until - now))
    }

    fn report_missed(&self, subject: Arc<str>, total: u64) {
        let now = self.platform().now();
        let mut reported = self.missed.lock();
        if reported.get(&subject).is_none_or(|(known, at)| total != *known && now >= *at + MISSED_NOTICE_INTERVAL) {
            reported.insert(subject.clone(), (total, now));
            self.queue_notice(Notice::Missed { subject, total });
        }
    }

    /// Sets whether calls are retried without a time limit during an outage. This also applies to running calls.
    pub(super) fn wait_out_outages(&self, waits: bool) {
        self.waits_out_outages.store(waits, Ordering::Relaxed);
    }

    /// Sleeps before a retry if `error` is transient and the worker waits out outages. Otherwise it returns the error.
    async fn pause_or_fail(&self, error: Error) -> Result<(), Error> {
        if !error.is_transient() || !self.waits_out_outages.load(Ordering::Relaxed) {
            return Err(error);
        }
        self.platform().sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Makes a call, and repeats it during an outage if the worker waits those out.
    pub(super) async fn retry_during_outage<T, F>(&self, call: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            let error = match call().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            self.pause_or_fail(error).await?;
        }
    }

    /// Fetches messages, or none once `wait` has passed. Their leases are extended from here on,
    /// because looking for a key can take longer than the consumer's ack wait.
    pub(super) async fn fetch(self: Arc<Self>, size: FetchSize, wait: Duration) -> Result<LeasedMessages, Error> {
        let begun = self.platform().now();
        self.prepare_to_fetch().await?;
        let wait = wait.saturating_sub(self.platform().now() - begun);
        let fetch = || async {
            let (mut excluded, pause) = self.paused_rooms();
            match &self.consumers {
                ConsumerHandles::OfRoom(consumer) => {
                    if let Some(pause) = pause {
                        self.platform().sleep(pause).await;
                    }
                    Ok(Some((consumer.clone(), self.open_fetch.fetch(consumer, size, wait).await?)))
                }
                ConsumerHandles::OfFilter(rooms) => {
                    excluded.extend(self.parked_room_ids());
                    rooms.lock().await.fetch_except(&excluded, size, wait.min(pause.unwrap_or(wait))).await
                }
            }
        };
        let Some((consumer, fetched)) = self.retry_during_outage(fetch).await? else { return Ok(Vec::new()) };
        Ok(self.lease(&consumer, fetched))
    }

    /// Acknowledges 1 to 256 jobs of one room. If that room has the next turn, the same commit fetches its next messages.
    pub(super) async fn acknowledge_and_fetch(&self, leases: Vec<Lease>, size: FetchSize) -> Exchange {
        if self.take_turn(leases[0].room_id()).await {
            return lease::acknowledge_and_fetch(leases, size).await;
        }
        let mut lost = lease::settle(leases, JobOutcome::Done).boxed();
        if let Some(answer) = timeout(self.platform(), TURN_TIMEOUT, &mut lost).await {
            lost = ready(answer).boxed();
        }
        Exchange { lost, fetched: Ok(Vec::new()) }
    }

    /// Returns whether the next fetch may go to `room`.
    async fn take_turn(&self, room: RoomId) -> bool {
        let (mut excluded, _) = self.paused_rooms();
        let ConsumerHandles::OfFilter(rooms) = &self.consumers else { return excluded.is_empty() };
        excluded.extend(self.parked_room_ids());
        if excluded.contains(&room) {
            return false;
        }
        let mut rooms = rooms.lock().await;
        matches!(timeout(self.platform(), TURN_TIMEOUT, rooms.take_turn(room, &excluded)).await, Some(Ok(true)))
    }

    /// Before the first fetch, creates the consumer if it is missing, and prepares the device to receive keys.
    pub(super) async fn prepare_to_fetch(&self) -> Result<(), Error> {
        let create = || self.retry_during_outage(|| Box::pin(self.create_missing_consumer()));
        self.has_consumer.get_or_try_init(create).await?;
        let expect = || async { self.opener.lock().await.expect(&self.filter).await };
        self.ready_for_keys.get_or_try_init(expect).await.copied()
    }

    async fn create_missing_consumer(&self) -> Result<(), Error> {
        let client = self.client();
        let Some(room) = &self.room else {
            return match client.adopt_filter(&self.filter, &self.name).await {
                Err(error) if error.code == ErrorCode::ConsumerNotFound => {
                    self.bus.ensure_consumer(self.filter.as_str(), self.name.as_str(), ConsumerSetup::default()).await
                }
                adopted => adopted.map(drop),
            };
        };
        if client.find_consumer(room.clone(), &self.name).await?.is_none() {
            let settings = v1::ConsumerSettings::default();
            client.change_consumer(room.clone(), &self.name, settings, Some(Start::Earliest), false).await?;
        }
        Ok(())
    }

    /// Loads the file of a job as its body. After an error, the job must fail without reaching the program.
    pub(super) async fn load_file(&self, job: &mut Job) -> Result<(), JobError> {
        let error = loop {
            let Err(error) = self.bus.load_file(&mut job.message, self.content_max).await else { return Ok(()) };
            if let Err(error) = self.pause_or_fail(error).await {
                break error;
            }
        };
        if self.delivers_unloaded_files {
            job.content_error = Some(Box::new(error));
            return Ok(());
        }
        warnings::log(&WarningCode::HandlerFailed.with(format!("consumer {}: a job has failed: {error}", self.name)));
        Err(error.into())
    }

    /// Starts the leases of the messages that `consumer` has just fetched, and reports any jobs that it has missed.
    pub(super) fn lease(self: &Arc<Self>, consumer: &Consumer, fetched: FetchAnswer) -> LeasedMessages {
        if consumer.missed() > 0 {
            let subject = fetched.messages.first().map_or(self.filter.as_str(), |first| &first.message.subject);
            self.report_missed(subject.into(), consumer.missed());
        }
        let leases = lease::begin_leases(self, consumer, &fetched);
        fetched.messages.into_iter().zip(leases).collect()
    }

    /// Finds out in the background whether a room's consumer delivers fewer jobs at a time than the worker has handlers,
    /// and warns if so.
    pub(super) fn warn_if_capped(self: &Arc<Self>, room: RoomId) {
        let client = self.client().clone();
        let name = self.name.clone();
        let source = Arc::downgrade(self);
        self.platform().spawn(Box::pin(async move {
            let Ok(Some(own)) = client.find_consumer(room, &name).await else { return };
            let Some(source) = source.upgrade() else { return };
            let unacked_max = own.settings.unwrap_or_default().unacked_max;
            if (1..source.parallel).contains(&(unacked_max.div_ceil(2) as usize)) {
                source.queue_notice(Notice::Capped { subject: own.subject.into(), unacked_max });
            }
        }));
    }

    /// Like [`fetch`](Self::fetch), but keeps waiting while a limit of the consumer holds jobs back. Fails if a pause
    /// does.
    pub(super) async fn fetch_ready(
        self: Arc<Self>,
        size: FetchSize,
        mut wait: Duration,
    ) -> Result<LeasedMessages, Error> {
        loop {
            let sealed = self.clone().fetch(size, wait).await?;
            if !sealed.is_empty() {
                return Ok(sealed);
            }
            let is_held_back = |consumer: &v1::Consumer| {
                let has_jobs = consumer.throttled || consumer.undelivered > 0 && !self.leaves_undelivered;
                has_jobs && !self.parked.lock().contains_key(consumer.subject.as_str())
            };
            match self.retry_during_outage(|| self.find_consumer(&is_held_back)).await? {
                None => return Ok(sealed),
                Some(consumer) if consumer.paused && !consumer.throttled => {
                    return Err(paused_consumer_error(&consumer));
                }
                Some(_) => {}
            }
            wait = HELD_BACK_FETCH_WAIT;
        }
    }

    /// Fetches the messages that are ready, or else waits for those that will be redelivered. The result is empty only
    /// if there are neither. If `unreadable` is given, the call fails with that error instead of waiting. It also fails
    /// if only paused consumers have messages to redeliver.
    pub(super) async fn fetch_remaining(
        self: Arc<Self>,
        size: FetchSize,
        unreadable: Option<Error>,
    ) -> Result<LeasedMessages, Error> {
        let has_retries = |consumer: &v1::Consumer| consumer.waiting > 0;
        let will_retry = |consumer: &v1::Consumer| consumer.waiting > 0 && !consumer.paused;
        let mut wait = Duration::ZERO;
        loop {
            let sealed = self.clone().fetch_ready(size, wait).await?;
            if !sealed.is_empty() {
                return Ok(sealed);
            }
            let Some(consumer) = self.retry_during_outage(|| self.find_consumer(&has_retries)).await? else {
                return Ok(sealed);
            };
            if let Some(error) = unreadable {
                return Err(error);
            }
            if consumer.paused && self.retry_during_outage(|| self.find_consumer(&will_retry)).await?.is_none() {
                return Err(paused_consumer_error(&consumer));
            }
            wait = FETCH_WAIT;
        }
    }

    /// Returns the consumer's state in one room of the worker in which it satisfies the predicate `wanted`.
    async fn find_consumer(
        &self,
        wanted: &(dyn Fn(&v1::Consumer) -> bool + Sync),
    ) -> Result<Option<v1::Consumer>, Error> {
        if let Some(room) = &self.room {
            return Ok(self.client().find_consumer(room.clone(), &self.name).await?.filter(wanted));
        }

        // One call covers all rooms, unless more have the consumer than it lists.
        let listed = self.client().list_consumers_named(None, &self.name).await?;
        let is_selected = |consumer: &&v1::Consumer| consumer.subject.parse().is_ok_and(|it| self.filter.matches(&it));
        let found = listed.consumers.iter().filter(is_selected).find(|consumer| wanted(consumer));
        // The list begins with those that have most to do, so none has work after one that has none.
        let is_idle = |last: &v1::Consumer| last.undelivered == 0 && last.unacked == 0 && last.dead == 0;
        if found.is_some() || !listed.more || listed.consumers.last().is_some_and(is_idle) {
            return Ok(found.cloned());
        }
        for room in self.client().list_rooms(Some(&self.filter)).await? {
            match self.client().find_consumer(parse_room_id(&room)?, &self.name).await.map(|it| it.filter(wanted)) {
                Ok(Some(found)) => return Ok(Some(found)),
                Err(error) if error.is_transient() => return Err(error),
                // The room is gone, or is of a kind that has no consumers for this user.
                _ => {}
            }
        }
        Ok(None)
    }

    /// Releases the messages that a cancelled [`fetch`](Self::fetch) has taken. If that fails, they are delivered again after
    /// the consumer's ack wait.
    pub(super) async fn release_cancelled_fetch(self: Arc<Self>) {
        let Some(Ok(fetched)) =
            timeout(self.platform(), CANCELLED_FETCH_RECOVERY_TIMEOUT, self.open_fetch.recover()).await
        else {
            return;
        };
        let Some(first) = fetched.messages.first() else { return };
        let consumer = self.client().consumer(first.message.room_id, self.name.clone());
        drop(consumer.report(&fetched.held_messages(), &Report::of(Outcome::Release)).await);
    }

    /// Decrypts fetched messages and returns the unreadable ones to the consumer. After an error, all of them are released,
    /// so that a broken key store uses up no deliveries. The result is empty if one room of a filter is gone.
    ///
    /// Not cancel safe, unless the source is dropped as well.
    pub(super) async fn open(self: Arc<Self>, sealed: LeasedMessages) -> Result<Vec<Delivery>, Error> {
        let (fetched, leases): (Vec<_>, Vec<_>) = sealed.into_iter().unzip();
        let (opened, room_refusal) = match self.decrypt(fetched).await {
            Ok(opened) => opened,
            Err(error) => {
                let released = lease::settle(leases, JobOutcome::Release).await;
                // `FORBIDDEN` from decryption may be about keys, so only the consumer's answer shows a lost membership.
                let is_removed = matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed);
                let continues = is_removed && self.can_continue_after(&error)
                    || released.is_err_and(|why| self.can_continue_after(&why));
                return if continues { Ok(Vec::new()) } else { Err(error) };
            }
        };

        let mut deliveries = Vec::with_capacity(opened.len());
        let mut unreadable = Vec::new();
        for ((message, refusal), mut lease) in opened.into_iter().zip(leases) {
            match refusal {
                None => {
                    lease.reason_key = ReasonKey::of(&message);
                    let position = Position::of(&message, lease.history());
                    let lease_id = lease.held_message().lease_id;
                    let job = Job { message, deliveries: lease.deliveries, position, lease_id, content_error: None };
                    deliveries.push(Delivery::Job(job, lease));
                }
                Some(refusal) => {
                    deliveries.push(Delivery::Deferred(message.clone(), refusal));
                    unreadable.push((message, refusal, lease));
                }
            }
        }
        let error = match unreadable::settle_unreadable(&self, unreadable, room_refusal).await {
            Ok(deferred) => {
                deliveries.retain(|delivery| match delivery {
                    Delivery::Job(..) => true,
                    Delivery::Deferred(message, _) => deferred.contains(&message.sequence),
                });
                return Ok(deliveries);
            }
            Err(error) => error,
        };

        let readable = deliveries.into_iter().filter_map(|delivery| match delivery {
            Delivery::Job(_, lease) => Some(lease),
            Delivery::Deferred(..) => None,
        });
        let readable: Vec<_> = readable.collect();
        drop(lease::settle(readable, JobOutcome::Release).await);
        if self.can_continue_after(&error) { Ok(Vec::new()) } else { Err(error) }
    }

    /// Decrypts messages, and records in the key store that they were seen. That happens before the program gets them,
    /// so that no acknowledgement can precede the record. Also returns the reason if this device refuses their whole
    /// room.
    async fn decrypt(&self, fetched: Vec<Fetched>) -> Result<(Vec<Opened>, Option<Error>), Error> {
        let items: Vec<_> = fetched.iter().map(|fetched| Item::Message(fetched.message.clone())).collect();
        let mut opener = self.opener.lock().await;
        opener.open_ahead(&items).await;

        let mut opened = Vec::with_capacity(fetched.len());
        let mut room_refusal = None;
        for Fetched { message, .. } in fetched {
            let (message, refusal) = loop {
                match open_message(&mut opener, message.clone()).await {
                    Ok(opened) => break opened,
                    Err(error) => self.pause_or_fail(error).await?,
                }
            };
            if refusal.is_some() && room_refusal.is_none() {
                room_refusal = opener.room_refusal(&message).await;
            }
            opened.push((message, refusal));
        }
        opener.finish().await?;

        let mut readable = self.readable.lock();
        readable.extend(opened.iter().filter(|(_, refusal)| refusal.is_none()).map(|(message, _)| message.sequence));
        while readable.len() > READABLE_SEQUENCES_MAX {
            readable.pop_first();
        }
        Ok((opened, room_refusal))
    }

    /// Fails if this device cannot decrypt one of these messages, because nobody can then have worked on it through
    /// this worker.
    pub(super) async fn require_decryptable(&self, sequences: &[Sequence]) -> Result<(), Error> {
        let unknown: Vec<_> = sequences.iter().filter(|sequence| !self.readable.lock().contains(sequence)).collect();
        let Some(subject) = self.filter.as_subject().filter(|_| !unknown.is_empty()) else { return Ok(()) };
        if !self.client().room(&subject).await?.policy.is_some_and(|policy| policy.encrypt) {
            return Ok(());
        }
        for &sequence in unknown {
            let message = match self.client().message_at(&subject, sequence).await {
                // A job that was finished before may have been deleted, and finishing it again does no harm.
                Err(error) if error.code == ErrorCode::OutOfRange => None,
                found => found?,
            };
            let Some(message) = message else { continue };
            if let (message, Some(refusal)) = open_message(&mut *self.opener.lock().await, message).await? {
                return Err(Error::unreadable(&message, refusal));
            }
        }
        Ok(())
    }

    /// Returns the consumer's delivery limit, and whether a job that has failed becomes a dead letter. `is_final`
    /// means that the handler wants no retry.
    pub(super) async fn decide_dead_letter(
        &self,
        room: RoomId,
        deliveries: u32,
        is_final: bool,
    ) -> Result<(u32, bool), Error> {
        let known = self.deliveries_max.lock().get(&room).copied();
        if let Some(deliveries_max) = known.filter(|&known| deliveries < known && !is_final) {
            return Ok((deliveries_max, false));
        }

        // The limit may have been raised, so no job is given up on an old value.
        let find = || self.client().find_consumer_limits(room.into(), &self.name);
        let state = self.retry_during_outage(find).await?.unwrap_or_default();
        let deliveries_max = state.settings.unwrap_or_default().deliveries_max;
        self.deliveries_max.lock().insert(room, deliveries_max);
        Ok((deliveries_max, (is_final || deliveries >= deliveries_max) && state.dead < state.dead_max.max(DEAD_MAX)))
    }
}

fn paused_consumer_error(v1::Consumer { name, subject, undelivered, waiting, .. }: &v1::Consumer) -> Error {
    let left = undelivered.saturating_add(u64::from(*waiting));
    let message = format!(
        "work until consumer {name} of {subject} is empty: the consumer is paused, and {left} of its jobs are not \
         delivered; to resume it, run: unibusctl consumer resume {subject} {name}"
    );
    Error::new(ErrorCode::Forbidden, message)
}
