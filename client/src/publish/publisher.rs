//! Opens a publisher, and hands its messages to the first stage of the [pipeline](super).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{join_all, ready};
use parking_lot::Mutex;
use unibus_macros::compiled_once;
use unibus_proto::code::Outcome;
use unibus_proto::id::{GroupId, ProducerId, RoomId};
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING};
use unibus_proto::v1;

use super::actor::{Producer, PublishTask};
use super::earlier::CLOCK_AHEAD_MAX;
use super::ephemeral::EphemeralTask;
use super::feed::WindowHandle;
use super::inbox::inbox;
use super::queue::{SealingQueue, SealingStage, Series};
use super::signer::Signer;
use crate::e2e::RoomSealer;
use crate::message::ack::AckFuture;
use crate::message::outgoing::Outgoing;
use crate::transport::nodes::RequestNode;
use crate::transport::platform::random;
use crate::transport::{retries, trace};
use crate::{Ack, Client, Error, ErrorCode, Message, Receipt, ResumePoint, RoomKey};

/// The settings of a publisher that is about to be opened. See
/// [`Unibus::publisher_with`](crate::Unibus::publisher_with).
pub struct PublisherBuilder {
    client: Client,
    room: RoomKey,
    /// The room, if the caller has just looked it up, so that opening needs no second lookup.
    looked_up_room: Option<Box<v1::Room>>,
    producer_id: Option<ProducerId>,
    remembered_for: Option<Duration>,
    /// The point at which an interrupted publisher stopped, if the new publisher continues its work.
    resume_from: Option<ResumePoint>,
    continues_run: bool,
    timeout: Duration,
    ttl: Option<Duration>,
    series: Series,
    /// True if the [`RoomPublisher`](crate::RoomPublisher) sends the protocol's headers instead of leaving them out.
    pub(crate) keeps_protocol_headers: bool,
}

impl Client {
    /// Prepares a publisher for a room. By default it gets a new producer id.
    #[doc(hidden)]
    pub fn publisher(&self, room: impl Into<RoomKey>) -> PublisherBuilder {
        let timeout = self.core.config.patience;
        let (client, room) = (self.clone(), room.into());
        PublisherBuilder {
            client,
            room,
            looked_up_room: None,
            producer_id: None,
            remembered_for: None,
            resume_from: None,
            continues_run: false,
            timeout,
            ttl: None,
            series: Series::default(),
            keeps_protocol_headers: false,
        }
    }
}

#[compiled_once]
impl PublisherBuilder {
    /// Publishes under this producer id. No other publisher may use the id at the same time.
    #[doc(hidden)]
    pub fn producer_id(mut self, id: ProducerId) -> Self {
        self.producer_id = Some(id);
        self
    }

    /// Derives the producer id from this name and this device. A later run with the same name that sends the same
    /// messages from the first on gets the acknowledgements of the earlier run, and nothing is stored twice.
    pub fn named(self, name: &str) -> Self {
        let id = self.client.producer_named(name);
        self.producer_id(id)
    }

    /// Sets how long nodes remember the producer after its last message, between a minute and a day: a message that
    /// is sent again within that time is not stored twice. The default is a day for a producer that the caller has
    /// chosen, and long enough for the retries of this publisher for all others. A user has at most 10,000 remembered
    /// producers in a room.
    pub fn kept(mut self, remembered_for: Duration) -> Self {
        self.remembered_for = Some(remembered_for.clamp(PRODUCER_OPENING, PRODUCER_LIFETIME));
        self
    }

    /// Continues after the last message that an earlier run of the producer has published.
    /// [`RoomPublisher::published_before`](crate::RoomPublisher::published_before) returns the number of those
    /// messages, which must not be sent again. Use this for messages whose bytes would differ if they were sent again,
    /// as in encrypted rooms.
    pub fn go_on(mut self) -> Self {
        self.continues_run = true;
        self
    }

    /// Resumes an interrupted run after its last stored message, even if its acknowledgements were lost. The caller
    /// must have the same messages, and skips as many as
    /// [`RoomPublisher::published_before`](crate::RoomPublisher::published_before) returns.
    pub fn resume(mut self, point: ResumePoint) -> Self {
        self.resume_from = Some(point);
        self.producer_id(point.producer).kept(PRODUCER_LIFETIME).go_on()
    }

    /// Uses a room that was just looked up, which saves a second lookup.
    pub(crate) fn in_room(mut self, room: v1::Room) -> Self {
        self.looked_up_room = Some(Box::new(room));
        self
    }

    /// Returns whether the caller has chosen the producer, which may have published before.
    pub(crate) fn has_caller_chosen_id(&self) -> bool {
        self.producer_id.is_some()
    }

    /// Sets the time after which the publisher gives up if its oldest message has no answer, or if its room cannot be
    /// looked up. The default is that of the client.
    pub fn patience(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the [time to live](crate::Publication::with_ttl) of the messages and files that have none of their own.
    ///
    /// Opening the publisher fails if the room is ephemeral, or if a node is too old to support a time to live.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Lets submitted messages go on after the nodes have refused an earlier one, also in an encrypted room.
    pub(super) fn with_independent_messages(mut self) -> Self {
        self.series = Series::INDEPENDENT;
        self
    }

    /// Looks up the room, within the publisher's time limit.
    pub(super) async fn look_up_room(&self) -> Result<v1::Room, Error> {
        let retries_end = self.client.core.deadline_for_step(self.timeout);
        retries::with_deadline(retries_end, self.client.look_up_room_for_publishing(self.room.clone())).await
    }

    /// Looks up the room and starts the publisher.
    #[doc(hidden)]
    pub async fn open(mut self) -> Result<Publisher, Error> {
        let room = match self.looked_up_room.take() {
            Some(room) => *room,
            None => self.look_up_room().await?,
        };
        if self.ttl.is_some() {
            require_ttl_support(&room)?;
        }
        let core = self.client.core.clone();
        let invalid = |error| Error::new(ErrorCode::VersionSkew, format!("get room: {error}"));
        let room_id = RoomId::from_bytes(&room.room_id).map_err(invalid)?;
        let producer_id = self.producer_id.unwrap_or_else(|| ProducerId(random(&core.platform)));
        if room.leader != 0 {
            core.nodes().note_leader(GroupId(room.shard), room.leader);
        }
        let (commands, inbox) = inbox();
        let (platform, has_caller_chosen_id) = (core.platform.clone(), self.producer_id.is_some());
        let (mut first_number, mut refused) = (1, 0);
        let mut point =
            ResumePoint { producer: producer_id, opened_ms: core.cluster_ms(), before: 0, history: room.history };
        let shared = Arc::new(Mutex::new(point));
        let no_space_error = Arc::new(Mutex::new(None));
        let losses = Arc::new(AtomicU64::new(0));
        let is_retired = Arc::new(AtomicBool::new(false));
        let request_node = Arc::<RequestNode>::default();
        if room.policy.is_some_and(|policy| !policy.persist) {
            if has_caller_chosen_id {
                return Err(not_resumable_error(&room));
            }
            let actor = EphemeralTask::new(core, room_id, producer_id, self.timeout, request_node.clone(), inbox);
            platform.spawn_io(Box::pin(actor.run()));
        } else {
            if self.continues_run {
                point = self.resume_from.unwrap_or(point);
                first_number = core.first_number(&room, &point).await?;
                if first_number > 1 && self.resume_from.is_none() {
                    point.opened_ms = 0;
                }
                if first_number > 1 && room.policy.is_some_and(|policy| policy.encrypt) {
                    let since_ms = point.opened_ms.saturating_sub(CLOCK_AHEAD_MAX.as_millis() as u64);
                    refused = self.client.count_refused(&room, producer_id, first_number, since_ms).await?;
                }
            }
            *shared.lock() = point;
            // A message is sent again only within the time limit of the publisher.
            let own = || 2 * self.timeout.min(PRODUCER_LIFETIME / 4) + PRODUCER_OPENING;
            let remembered_for = self.remembered_for.or_else(|| (!has_caller_chosen_id).then(own));
            let producer = Producer {
                id: producer_id,
                has_caller_chosen_id,
                remembered_for,
                first_number,
                point: shared.clone(),
                no_space_error: no_space_error.clone(),
                losses: losses.clone(),
                is_retired: is_retired.clone(),
            };
            let actor = PublishTask::new(core, room_id, GroupId(room.shard), producer, self.timeout, inbox);
            platform.spawn_io(Box::pin(actor.run()));
        }
        let is_signed = room.policy.is_some_and(|policy| policy.sign);
        Ok(Publisher {
            signer: is_signed.then(|| Box::new(Signer::new(&self.client, room_id))),
            room,
            published_before: point.published_count(first_number) - refused,
            last_earlier_number: (self.continues_run || !has_caller_chosen_id).then_some(first_number - 1),
            is_resumed: self.resume_from.is_some(),
            point: shared,
            no_space_error,
            timeout: self.timeout,
            ttl: self.ttl,
            is_retired,
            request_node,
            window: WindowHandle::new(commands, losses),
            queue: SealingQueue::default(),
            sealing: None,
            series: self.series,
        })
    }

    /// Like [`open`](Self::open). If `sealer` is given, the publisher gets a background task that encrypts all its
    /// messages with it.
    #[compiled_once]
    pub(crate) async fn open_with_sealer(self, sealer: Option<RoomSealer>) -> Result<Publisher, Error> {
        let mut publisher = self.open().await?;
        publisher.sealing = sealer.map(|sealer| SealingStage::start(sealer, &publisher));
        Ok(publisher)
    }
}

/// Publishes to one room as one producer. Dropping it still sends the enqueued messages; [`Publisher::close`] waits
/// for that.
///
/// A message that gets no answer within the timeout may or may not have been stored. No later message can be sent
/// without breaking the order, so all unanswered messages fail, and the publisher with them. In an ephemeral room, only
/// the messages whose outcome is unknown fail.
#[derive(Debug)]
#[doc(hidden)]
pub struct Publisher {
    pub(super) room: v1::Room,
    signer: Option<Box<Signer>>,
    point: Arc<Mutex<ResumePoint>>,
    no_space_error: Arc<Mutex<Option<Error>>>,
    published_before: u64,
    /// The producer sequence number after which this publisher continues; `None` if it sends the messages of earlier
    /// runs again.
    pub(super) last_earlier_number: Option<u64>,
    /// True if the publisher continues a run from its [`ResumePoint`].
    pub(super) is_resumed: bool,
    pub(super) timeout: Duration,
    /// The time to live of the messages that have none of their own.
    pub(super) ttl: Option<Duration>,
    is_retired: Arc<AtomicBool>,
    /// The node to which the messages of an ephemeral room go. Only requesters and repliers name one.
    pub(crate) request_node: Arc<RequestNode>,
    pub(super) window: WindowHandle,
    queue: SealingQueue,
    /// The handle to the background task that encrypts the messages; `None` if they are sent unencrypted.
    pub(super) sealing: Option<SealingStage>,
    /// Holds the first error among the messages that were submitted without waiting for each acknowledgement. In an
    /// encrypted room, no further such message is sent after that error.
    pub(crate) series: Series,
}

#[compiled_once]
impl Publisher {
    /// The room, as it was when the publisher was opened.
    pub fn room(&self) -> &v1::Room {
        &self.room
    }

    /// The id of the current producer. After a long silence a new producer replaces it, unless the caller chose the id.
    pub fn producer_id(&self) -> ProducerId {
        self.resume_point().producer
    }

    /// Returns the point from which a later publisher with the same messages can continue if this one is interrupted.
    pub fn resume_point(&self) -> ResumePoint {
        *self.point.lock()
    }

    /// Returns the number of messages that earlier publishers have published under the same producer id, if this
    /// publisher [continues](PublisherBuilder::go_on) after them.
    pub fn published_before(&self) -> u64 {
        self.published_before
    }

    /// Returns the nodes' refusal if a full room or disk is holding the messages back.
    pub(crate) fn no_space_error(&self) -> Option<Error> {
        self.no_space_error.lock().clone()
    }

    /// Returns whether the publisher has failed for good, or its outbox has [given it up](Self::retire).
    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }

    /// Makes the publisher's outbox use another publisher for further messages.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    /// Publishes a message and waits until it is stored or, in an ephemeral room, sent.
    pub async fn send(&self, message: impl Into<Message>) -> Result<Ack, Error> {
        self.enqueue(message).await?.await
    }

    /// Sends a message and returns the future of its acknowledgement. Waits only while too many messages are
    /// unacknowledged. Messages are stored, or sent, in the order of these calls.
    pub async fn enqueue(&self, message: impl Into<Message>) -> Result<Receipt, Error> {
        self.enqueue_outgoing(Outgoing::from(message.into())).await
    }

    pub(super) async fn enqueue_outgoing(&self, mut message: Outgoing) -> Result<Receipt, Error> {
        message.ttl = message.ttl.or(self.ttl);
        match &self.sealing {
            Some(stage) => Ok(self.queue.push(stage, vec![message], &Series::default()).await?.swap_remove(0)),
            None => self.enqueue_unencrypted(message).await,
        }
    }

    /// Sends messages and returns the futures of their answers. Waits only while too many messages are in flight. In an
    /// encrypted room, no message of `series` is sent after an earlier one has failed.
    pub(crate) async fn submit(&self, mut messages: Vec<Outgoing>, series: &Series) -> Result<Vec<AckFuture>, Error> {
        messages.iter_mut().for_each(|message| message.ttl = message.ttl.or(self.ttl));
        if let Some(stage) = &self.sealing {
            let receipts = self.queue.push(stage, messages, series).await?;
            return Ok(receipts.into_iter().map(FutureExt::boxed).collect());
        }
        let mut answers = Vec::with_capacity(messages.len());
        for message in messages {
            answers.push(self.enqueue_unencrypted(message).await?.boxed());
        }
        Ok(answers)
    }

    /// Sends messages, and returns once no later message can overtake them. With the encryption task `sealing`, the
    /// call waits until all are stored, because a change of members may require encrypting them again.
    pub(crate) async fn enqueue_in_order(&self, messages: Vec<impl Into<Outgoing>>) -> Result<Vec<AckFuture>, Error> {
        let messages = messages.into_iter().map(Into::into).collect();
        let answers = self.submit(messages, &Series::default()).await?;
        if self.sealing.is_none() {
            return Ok(answers);
        }
        Ok(await_all_stored(answers).await?.into_iter().map(|ack| ready(Ok(ack)).boxed()).collect())
    }

    /// Signs a message if the room requires that, validates it, and queues it for sending without encryption.
    async fn enqueue_unencrypted(&self, mut outgoing: Outgoing) -> Result<Receipt, Error> {
        if let Some(signer) = &self.signer {
            signer.sign(&mut outgoing.message);
            // The signature may leave no space for the trace, which it covers.
            if outgoing.message.drop_oversized_trace() {
                signer.sign(&mut outgoing.message);
            }
        }
        outgoing.check()?;
        outgoing.traceparent = trace::current();
        self.window.enqueue(outgoing).await
    }

    pub(crate) fn room_id(&self) -> RoomId {
        RoomId::from_bytes(&self.room.room_id).expect("it was checked when the publisher opened")
    }

    /// Fails unless the room can remember message ids.
    pub(crate) fn require_message_id_support(&self) -> Result<(), Error> {
        if self.room.policy.is_some_and(|policy| !policy.persist) {
            let message = "message id: the room is ephemeral and remembers no ids; publish without one";
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        Ok(())
    }

    /// Like [`enqueue`](Self::enqueue), for a part of a file, which is already encrypted. Readers find the part only
    /// through a message that names its sequence.
    pub async fn enqueue_part(&self, body: Bytes) -> Result<Receipt, Error> {
        self.enqueue_part_of(None, body).await
    }

    /// Like [`enqueue_part`](Self::enqueue_part), and tells the nodes to which upload the part belongs.
    pub(crate) async fn enqueue_part_of(&self, upload: Option<v1::Upload>, body: Bytes) -> Result<Receipt, Error> {
        let size = Message::new(body.clone()).size() + upload.as_ref().map_or(0, prost::Message::encoded_len);
        self.window
            .push(
                v1::OutgoingMessage { body, part: true, upload, ..Default::default() },
                size,
                self.ttl,
                trace::current(),
            )
            .await
    }

    /// Waits until every message enqueued so far has its answer; fails if the publisher has failed.
    pub async fn flush(&self) -> Result<(), Error> {
        self.queue.flush().await;
        self.series.error().map_or(Ok(()), Err)?;
        self.window.flush().await
    }

    /// Waits like [`flush`](Self::flush), and ends the publisher.
    pub async fn close(self) -> Result<(), Error> {
        self.flush().await
    }
}

/// Waits for all answers to a batch, and returns the acknowledgements or the first error. That error's outcome is
/// unknown if some messages of the batch may be stored.
pub(crate) async fn await_all_stored(
    answers: Vec<impl Future<Output = Result<Ack, Error>>>,
) -> Result<Vec<Ack>, Error> {
    let answers = join_all(answers).await;
    let is_refused = |answer: &Result<Ack, Error>| answer.as_ref().is_err_and(|error| error.outcome == Outcome::None);
    let is_none_stored = answers.iter().all(is_refused);
    let acks: Result<Vec<Ack>, Error> = answers.into_iter().collect();
    acks.map_err(|error| if is_none_stored { error } else { into_batch_error(error) })
}

/// Converts the error of one message into the error of its batch, whose other messages may be stored.
pub(super) fn into_batch_error(error: Error) -> Error {
    if error.outcome == Outcome::Unknown {
        return error;
    }
    Error { message: format!("{}; other messages of the call may be stored", error.message), ..error }
        .after_partial_effect()
}

/// Fails if a room is ephemeral, so that nothing in it could expire.
pub(super) fn require_ttl_support(room: &v1::Room) -> Result<(), Error> {
    if room.policy.is_some_and(|policy| !policy.persist) {
        let message = format!(
            "publish to {}: a time to live is set, but the room is ephemeral and stores no messages that could expire; \
             omit the time to live",
            room.subject
        );
        return Err(Error::new(ErrorCode::Invalid, message));
    }
    Ok(())
}

fn not_resumable_error(room: &v1::Room) -> Error {
    let message = format!(
        "publish to {}: the room is ephemeral and keeps no record of what a producer has already sent, so an \
         interrupted publish cannot be resumed; publish without a producer name or resume point",
        room.subject
    );
    Error::new(ErrorCode::Invalid, message)
}

pub(super) fn publisher_ended_error() -> Error {
    Error::new(ErrorCode::Invalid, "the publisher has ended; open a new one")
}
