//! The source of a worker's jobs: it fetches messages, decrypts them, and defers those that it cannot decrypt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, OnceCell};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::limits::DEAD_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1;

use super::lease::{self, Lease};
use super::{Job, JobOutcome, Worker, consumer_name};
use crate::bus::{invalid, room_id};
use crate::e2e::{Opener, Refusal};
use crate::raw::consumer::OpenFetch;
use crate::raw::rooms_consumer::is_gone;
use crate::transport::platform::timeout;
use crate::{Client, Consumer, Error, ErrorCode, Fetched, Item, Platform, Position, Received, RoomKey, RoomsConsumer};

/// Longest wait of one fetch. A wait in the rooms of a filter can outlive its caller by this time.
pub(super) const FETCH_WAIT: Duration = Duration::from_secs(5);
/// Pause before a call that the cluster could not answer is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Delay before a message that cannot be decrypted is delivered again. Its key may have arrived by then.
const MISSING_KEY_DELAY: Duration = Duration::from_secs(30);
/// Longest time for which a worker that shuts down looks for the messages of its cancelled fetch: several round trips of a
/// distant client, and a short delay of the shutdown during an outage.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Decrypted jobs that a worker remembers: more than a consumer lets it hold.
const READABLE_MAX: usize = 4_096;

/// State that the fetches and leases of one worker share.
pub(super) struct Source<P: Platform> {
    pub(super) client: Client<P>,
    pub(super) filter: SubjectFilter,
    pub(super) name: ConsumerName,
    pub(super) job_timeout: Duration,
    /// The room of a worker that has only one.
    room: Option<RoomKey>,
    consumers: Consumers<P>,
    open_fetch: Arc<OpenFetch<P>>,
    opener: Mutex<Opener<P>>,
    /// Set once the device is ready to receive keys.
    expects_keys: OnceCell<()>,
    waits_out_outages: AtomicBool,
    /// The last known delivery limit of the consumer in each room.
    deliveries_max: parking_lot::Mutex<BTreeMap<RoomId, u32>>,
    /// The newest jobs that were decrypted for a worker of one room.
    readable: parking_lot::Mutex<BTreeSet<Sequence>>,
}

enum Consumers<P: Platform> {
    OfRoom(Consumer<P>),
    OfFilter(Box<Mutex<RoomsConsumer<P>>>),
}

/// The messages of one fetch, all of one room and not decrypted yet.
pub(super) type Sealed<P> = Vec<(Fetched, Lease<P>)>;

/// A fetched message after decryption.
pub(super) enum Delivery<P: Platform> {
    /// It is a job of this worker.
    Job(Job, Lease<P>),
    /// It cannot be decrypted and has gone back to the consumer. Its body is empty.
    Deferred(Received, Refusal),
}

/// Returns a message as a program may see it: decrypted, or with an empty body and the reason.
pub(super) async fn open_message<P: Platform>(
    opener: &mut Opener<P>,
    message: Received,
) -> Result<(Received, Option<Refusal>), Error> {
    match opener.open(Item::Message(message)).await? {
        (Item::Message(message), None) => Ok((message, None)),
        (Item::Message(message), refusal) => Ok((Received { body: Bytes::new(), ..message }, refusal)),
        _ => unreachable!("a message opens as a message"),
    }
}

impl<P: Platform> Source<P> {
    pub(super) fn new(worker: &Worker<P>) -> Result<Arc<Self>, Error> {
        let client = worker.bus.client.clone();
        let name = consumer_name(&worker.name)?;
        let filter: SubjectFilter =
            worker.rooms.parse().map_err(|why| invalid(&format!("filter {:?}", worker.rooms), why))?;
        let room = worker.room_id.map(RoomKey::Id).or_else(|| filter.as_subject().map(RoomKey::Subject));
        let rooms = client.consumer_of_rooms(&filter, name.clone());
        let open_fetch = rooms.open_fetch.clone();
        let consumers = match room.clone() {
            Some(room) => Consumers::OfRoom(client.consumer(room, name.clone())),
            None => Consumers::OfFilter(Box::new(Mutex::new(rooms))),
        };
        Ok(Arc::new(Self {
            client,
            filter,
            name,
            job_timeout: worker.job_timeout,
            room,
            consumers,
            open_fetch,
            opener: Mutex::new(Opener::new(worker.bus.keys())),
            expects_keys: OnceCell::new(),
            waits_out_outages: AtomicBool::new(false),
            deliveries_max: parking_lot::Mutex::default(),
            readable: parking_lot::Mutex::default(),
        }))
    }

    pub(super) fn platform(&self) -> &P {
        &self.client.core.platform
    }

    /// The consumer of a worker for one room, or `None` if a filter selects the rooms.
    pub(super) fn only_consumer(&self) -> Option<&Consumer<P>> {
        match &self.consumers {
            Consumers::OfRoom(consumer) => Some(consumer),
            Consumers::OfFilter(_) => None,
        }
    }

    /// Returns whether the worker continues after this error of a consumer. If one room of a filter is gone, the other
    /// rooms still have work.
    pub(super) fn outlives(&self, error: &Error) -> bool {
        is_gone(error) && self.only_consumer().is_none()
    }

    /// Sets whether calls are repeated without a time limit. It also applies to calls that have begun.
    pub(super) fn wait_out_outages(&self, waits: bool) {
        self.waits_out_outages.store(waits, Ordering::Relaxed);
    }

    /// Pauses if the call that failed with `error` is to be repeated, and returns the error otherwise.
    async fn pause_or_fail(&self, error: Error) -> Result<(), Error> {
        if !error.is_transient() || !self.waits_out_outages.load(Ordering::Relaxed) {
            return Err(error);
        }
        self.platform().sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Makes a call, and repeats it during an outage if the worker waits those out.
    pub(super) async fn retrying<T, F>(&self, call: impl Fn() -> F) -> Result<T, Error>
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

    /// Fetches up to `count_max` messages, or none once `wait` has passed. Their leases are extended from here on,
    /// because looking for a key can take longer than the consumer's ack wait.
    pub(super) async fn fetch(self: Arc<Self>, count_max: u32, wait: Duration) -> Result<Sealed<P>, Error> {
        let expect_keys = || async { self.opener.lock().await.expect(&self.filter).await };
        self.expects_keys.get_or_try_init(expect_keys).await?;

        let fetch = || async {
            match &self.consumers {
                Consumers::OfRoom(consumer) => {
                    Ok(Some((consumer.clone(), self.open_fetch.fetch(consumer, count_max, wait).await?)))
                }
                Consumers::OfFilter(rooms) => rooms.lock().await.fetch(count_max, wait).await,
            }
        };
        let Some((consumer, fetched)) = self.retrying(fetch).await? else { return Ok(Vec::new()) };
        let leases = lease::begin(&self, &consumer, &fetched);
        Ok(fetched.into_iter().zip(leases).collect())
    }

    /// Fetches the messages that are ready, or else waits for those that are delivered again later. The result is empty
    /// only if there are neither. With `unreadable`, the call fails with that error instead of waiting.
    pub(super) async fn fetch_remaining(
        self: Arc<Self>,
        count_max: u32,
        unreadable: Option<Error>,
    ) -> Result<Sealed<P>, Error> {
        let mut wait = Duration::ZERO;
        loop {
            let sealed = self.clone().fetch(count_max, wait).await?;
            if !sealed.is_empty() || !self.retrying(|| self.has_waiting_jobs()).await? {
                return Ok(sealed);
            }
            if let Some(error) = unreadable {
                return Err(error);
            }
            wait = FETCH_WAIT;
        }
    }

    /// Returns whether a job waits for another delivery in any room of the worker.
    async fn has_waiting_jobs(&self) -> Result<bool, Error> {
        let waits = |consumer: &v1::Consumer| consumer.name == self.name.as_str() && consumer.waiting > 0;
        if let Some(room) = &self.room {
            return Ok(self.client.consumers(room.clone()).await?.iter().any(waits));
        }

        // One call covers all rooms, unless the user has more consumers than it lists.
        if self.client.consumers_of().is_none() {
            let listed = self.client.list_consumers(None, false).await?;
            let is_selected =
                |consumer: &&v1::Consumer| consumer.subject.parse().is_ok_and(|it| self.filter.matches(&it));
            let is_found = listed.consumers.iter().filter(is_selected).any(waits);
            if is_found || !listed.more {
                return Ok(is_found);
            }
        }
        for room in self.client.list_rooms(Some(&self.filter)).await? {
            match self.client.consumers(room_id(&room)?).await {
                Ok(consumers) if consumers.iter().any(waits) => return Ok(true),
                Err(error) if error.is_transient() => return Err(error),
                // The room is gone, or is of a kind that has no consumers for this user.
                _ => {}
            }
        }
        Ok(false)
    }

    /// Releases the messages that a cancelled [`fetch`](Self::fetch) has taken. If that fails, they are delivered again after
    /// the consumer's ack wait.
    pub(super) async fn release_cancelled(self: Arc<Self>) {
        let Some(Ok(fetched)) = timeout(self.platform(), RECOVERY_TIMEOUT, self.open_fetch.recover()).await else {
            return;
        };
        let Some(first) = fetched.first() else { return };
        let consumer = self.client.consumer(first.message.room_id, self.name.clone());
        let sequences: Vec<_> = fetched.iter().map(|fetched| fetched.message.sequence).collect();
        drop(consumer.release(sequences).await);
    }

    /// Decrypts fetched messages and defers those that cannot be decrypted. After an error, all of them are released,
    /// so that a broken key store uses up no deliveries. The result is empty if one room of a filter is gone.
    ///
    /// Not cancel safe, unless the source is dropped as well.
    pub(super) async fn open(self: Arc<Self>, sealed: Sealed<P>) -> Result<Vec<Delivery<P>>, Error> {
        let (fetched, leases): (Vec<_>, Vec<_>) = sealed.into_iter().unzip();
        let opened = match self.decrypt(fetched).await {
            Ok(opened) => opened,
            Err(error) => {
                let released = lease::settle(leases, JobOutcome::Release).await;
                // `FORBIDDEN` from decryption may be about keys, so only the consumer's answer shows a lost membership.
                let is_removed = matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed);
                let continues = is_removed && self.outlives(&error) || released.is_err_and(|why| self.outlives(&why));
                return if continues { Ok(Vec::new()) } else { Err(error) };
            }
        };

        let mut deliveries = Vec::with_capacity(opened.len());
        let mut unreadable = Vec::new();
        for ((message, refusal), lease) in opened.into_iter().zip(leases) {
            match refusal {
                None => {
                    let position = Position::of(&message, lease.history());
                    deliveries.push(Delivery::Job(Job { message, deliveries: lease.deliveries, position }, lease));
                }
                Some(refusal) => {
                    deliveries.push(Delivery::Deferred(message, refusal));
                    unreadable.push(lease);
                }
            }
        }
        let Err(error) = lease::settle(unreadable, JobOutcome::Defer(MISSING_KEY_DELAY)).await else {
            return Ok(deliveries);
        };

        let readable = deliveries.into_iter().filter_map(|delivery| match delivery {
            Delivery::Job(_, lease) => Some(lease),
            Delivery::Deferred(..) => None,
        });
        let readable: Vec<_> = readable.collect();
        drop(lease::settle(readable, JobOutcome::Release).await);
        if self.outlives(&error) { Ok(Vec::new()) } else { Err(error) }
    }

    /// Decrypts messages and saves that they were seen. Saving before a program gets them means that no
    /// acknowledgement can come first.
    async fn decrypt(&self, fetched: Vec<Fetched>) -> Result<Vec<(Received, Option<Refusal>)>, Error> {
        let items: Vec<_> = fetched.iter().map(|fetched| Item::Message(fetched.message.clone())).collect();
        let mut opener = self.opener.lock().await;
        opener.open_ahead(&items).await;

        let mut opened = Vec::with_capacity(fetched.len());
        for Fetched { message, .. } in fetched {
            loop {
                match open_message(&mut opener, message.clone()).await {
                    Ok(message) => break opened.push(message),
                    Err(error) => self.pause_or_fail(error).await?,
                }
            }
        }
        opener.finish().await?;

        let mut readable = self.readable.lock();
        readable.extend(opened.iter().filter(|(_, refusal)| refusal.is_none()).map(|(message, _)| message.sequence));
        while readable.len() > READABLE_MAX {
            readable.pop_first();
        }
        Ok(opened)
    }

    /// Refuses messages that this device cannot decrypt: nobody can have worked on them through this worker.
    pub(super) async fn check_readable(&self, sequences: &[Sequence]) -> Result<(), Error> {
        let unknown: Vec<_> = sequences.iter().filter(|sequence| !self.readable.lock().contains(sequence)).collect();
        let Some(subject) = self.filter.as_subject().filter(|_| !unknown.is_empty()) else { return Ok(()) };
        if !self.client.room(&subject).await?.policy.is_some_and(|policy| policy.encrypt) {
            return Ok(());
        }
        for &sequence in unknown {
            let message = match self.client.message_at(&subject, sequence).await {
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
    pub(super) async fn judge(&self, room: RoomId, deliveries: u32, is_final: bool) -> Result<(u32, bool), Error> {
        let known = self.deliveries_max.lock().get(&room).copied();
        if let Some(deliveries_max) = known.filter(|&known| deliveries < known && !is_final) {
            return Ok((deliveries_max, false));
        }

        // The limit may have been raised, so no job is given up on an old value.
        let consumers = self.retrying(|| self.client.consumers(room)).await?;
        let state = consumers.into_iter().find(|consumer| consumer.name == self.name.as_str()).unwrap_or_default();
        let deliveries_max = state.settings.unwrap_or_default().deliveries_max;
        self.deliveries_max.lock().insert(room, deliveries_max);
        Ok((deliveries_max, (is_final || deliveries >= deliveries_max) && state.dead < state.dead_max.max(DEAD_MAX)))
    }
}
