//! A publisher that an application opens for itself. Encrypted and plaintext rooms take the same calls.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{RwLockReadGuard, mpsc};
use unibus_macros::compiled_once;
use unibus_proto::subject::Subject;
use unibus_proto::v1;

use super::checking::Unchecked;
use super::delayed::DelayedWrites;
use super::pending::PendingPublishes;
use super::queue::Series;
use crate::bus::{Unibus, parse_subject};
use crate::e2e::RoomSealer;
use crate::e2e::digest::Digester;
use crate::message::ack::AckFuture;
use crate::message::outgoing::Outgoing;
use crate::{Ack, Client, Error, Message, MessageId, Publication, Publisher, PublisherBuilder, Receipt, ResumePoint};

/// Publishes to one room as a producer of its own, and stops at its first error. An [`Outbox`](crate::Outbox) goes on.
///
/// ```no_run
/// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
/// let publisher = bus.publisher("ops.log").await?;
/// println!("{} has {} earlier messages", publisher.room().subject, publisher.published_before());
/// let batch_size = if publisher.is_encrypted() { 256 } else { 1 };
/// publisher.send("started").await?;
/// println!("resume at {}", publisher.resume_point());
/// # Ok(())
/// # }
/// ```
pub struct RoomPublisher {
    pub(crate) client: Client,
    pub(crate) publisher: Arc<Publisher>,
    /// Encrypts the messages for the room's members; `None` in a plaintext room.
    pub(super) sealer: Option<RoomSealer>,
    pub(super) pending: Arc<PendingPublishes>,
    /// The time to live of the messages that are sent through this handle.
    pub(super) ttl: Option<Duration>,
    pub(super) keeps_protocol_headers: bool,
    /// The queue of the checking stage, whose task starts with the first pipelined message that has an id.
    pub(super) checking: OnceLock<mpsc::Sender<Unchecked>>,
    pub(super) delayed: Arc<DelayedWrites>,
}

#[compiled_once]
impl Unibus {
    /// Opens a publisher. It encrypts its messages if the room is encrypted, and keeps their order.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let publisher = bus.publisher("team.secrets").await?;
    /// publisher.send("hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publisher(&self, room: &str) -> Result<RoomPublisher, Error> {
        self.publisher_with(room, |publisher| publisher).await
    }

    /// Opens a publisher with settings, such as a name, an earlier run to continue, or a timeout. If earlier runs have
    /// published, the caller skips as many messages as [`RoomPublisher::published_before`] returns.
    /// [`RoomPublisher::earlier_messages`] compares them with the stored ones.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let publisher = bus.publisher_with("ops.log", |publisher| publisher.named("import")).await?;
    /// println!("skip {} messages", publisher.published_before());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publisher_with(
        &self,
        room: &str,
        set: impl FnOnce(PublisherBuilder) -> PublisherBuilder,
    ) -> Result<RoomPublisher, Error> {
        let subject = parse_subject(room)?;
        self.open_publisher(&subject, set(self.client.publisher(&subject))).await
    }

    #[compiled_once]
    async fn open_publisher(&self, subject: &Subject, builder: PublisherBuilder) -> Result<RoomPublisher, Error> {
        let room = builder.look_up_room().await?;
        let sealer = RoomSealer::resolve(self.keys(), subject, &room).await?;
        let builder = builder.in_room(room);

        // A sealed message has other bytes each time, so nodes recognize the messages of an earlier run only by their
        // number.
        let goes_on = sealer.is_some() && builder.has_caller_chosen_id();
        let builder = if goes_on { builder.go_on() } else { builder };
        let keeps_protocol_headers = builder.keeps_protocol_headers;
        let publisher = Arc::new(builder.open_with_sealer(sealer.clone()).await?);
        let pending = self.client.core.shared();
        Ok(RoomPublisher {
            client: self.client.clone(),
            ttl: publisher.ttl,
            publisher,
            sealer,
            pending,
            keeps_protocol_headers,
            checking: OnceLock::new(),
            delayed: Arc::new(DelayedWrites::new(self.keys.clone())),
        })
    }
}

#[compiled_once]
impl RoomPublisher {
    /// Returns another handle to this publisher, which does not keep the queue of its checking stage open.
    pub(super) fn without_checking_stage(&self) -> Self {
        Self {
            client: self.client.clone(),
            publisher: self.publisher.clone(),
            sealer: self.sealer.clone(),
            pending: self.pending.clone(),
            ttl: self.ttl,
            keeps_protocol_headers: self.keeps_protocol_headers,
            checking: OnceLock::new(),
            delayed: self.delayed.clone(),
        }
    }

    /// Sets the time to live of the next messages of this handle. `None` stands for the publisher's default.
    pub(super) fn set_ttl(&mut self, ttl: Option<Duration>) -> Result<(), Error> {
        if ttl.is_some() {
            super::publisher::require_ttl_support(self.room())?;
        }
        self.ttl = ttl.or(self.publisher.ttl);
        Ok(())
    }

    /// Removes the protocol's headers, which an application's message has if it forwards those of a received one.
    pub(super) fn without_forwarded(&self, message: Message) -> Message {
        if self.keeps_protocol_headers { message } else { message.without_protocol_headers() }
    }

    /// Completes an application's message for the pipeline.
    fn complete(&self, message: impl Into<Outgoing>) -> Outgoing {
        let mut outgoing = message.into();
        outgoing.message = self.without_forwarded(outgoing.message);
        outgoing.ttl = self.ttl;
        outgoing
    }

    /// Sends an application's messages, and returns the futures of their answers.
    pub(super) async fn submit_outgoing(
        &self,
        messages: Vec<Outgoing>,
        series: &Series,
    ) -> Result<Vec<AckFuture>, Error> {
        self.publisher.submit(messages.into_iter().map(|message| self.complete(message)).collect(), series).await
    }

    /// Returns the hasher that adds a digest of the content to this publisher's message ids, by which the nodes detect
    /// an id that is reused for other content.
    pub(crate) async fn digester(&self) -> Digester {
        match &self.sealer {
            Some(sealer) => sealer.digester(self.room()).await,
            None => Digester::Public,
        }
    }

    /// Sends a message for an outbox, which itself makes `Unibus::close` wait for the answer.
    pub(super) async fn submit_untracked(&self, message: Outgoing) -> Result<Receipt, Error> {
        self.client.core.vitals.published.add(1);
        self.publisher.enqueue_outgoing(self.complete(message)).await
    }

    /// Adds `messages` to the counter of published messages, and returns a guard. `Unibus::close` waits until the guard
    /// is dropped.
    pub(super) async fn begin_call(&self, messages: usize) -> RwLockReadGuard<'_, ()> {
        self.client.core.vitals.published.add(messages);
        self.pending.begin_call().await
    }

    /// Like [`send`](Self::send), for the messages of requests. They keep the protocol's headers, and do not count as
    /// published.
    ///
    /// With `defers_ack`, an ephemeral room's acknowledgement may come late, and later messages do not wait for it.
    pub(crate) async fn send_uncounted(&self, message: Message, defers_ack: bool) -> Result<Ack, Error> {
        let _running = self.pending.begin_call().await;
        let mut outgoing = Outgoing::from(message);
        outgoing.defers_ack = defers_ack;
        self.publisher.enqueue_outgoing(outgoing).await?.await
    }

    /// Publishes a message and waits until a majority of the nodes has fsynced it, or until it is sent if the room
    /// stores nothing. After an error, open another publisher.
    ///
    /// Not cancel safe: the message of a cancelled call may or may not be published.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("stored at sequence {}", publisher.send("hello").await?.sequence);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send(&self, message: impl Into<Publication>) -> Result<Ack, Error> {
        let mut publication = message.into();
        if let Some(due) = publication.due.take() {
            return Ok(Box::pin(self.send_delayed(publication, due)).await?.0);
        }
        let Publication { message, id, ttl, .. } = publication;
        if ttl.is_none() {
            return self.send_message(id, message).await;
        }
        let mut expiring = self.without_checking_stage();
        expiring.set_ttl(ttl)?;
        expiring.send_message(id, message).await
    }

    async fn send_message(&self, id: Option<MessageId>, message: Message) -> Result<Ack, Error> {
        if let Some(id) = id {
            return Box::pin(self.send_with_id(id, message)).await;
        }
        let _running = self.begin_call(1).await;
        self.publisher.enqueue_outgoing(self.complete(message)).await?.await
    }

    /// Sends messages in order and returns the futures of their answers. Waits while too many messages are in flight.
    /// In an encrypted room, the messages are already stored when this returns.
    ///
    /// Not cancel safe: some of the first messages of a cancelled call may be published.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// for answer in publisher.enqueue(vec!["one".into(), "two".into()]).await? {
    ///     answer.await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn enqueue(&self, messages: Vec<Message>) -> Result<Vec<AckFuture>, Error> {
        let _running = self.begin_call(messages.len()).await;
        let messages: Vec<_> = messages.into_iter().map(|message| self.complete(message)).collect();
        let answers = self.publisher.enqueue_in_order(messages).await?;
        Ok(self.pending.track(self.publisher.producer_id(), answers))
    }

    /// Sends messages in order and returns the futures of their answers. The call waits only while too many messages
    /// are in flight, so the messages of successive calls travel together. Await the answers before the program ends.
    ///
    /// Not cancel safe: some of the first messages of a cancelled call may be published.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut answers = publisher.submit(vec!["one".into()]).await?;
    /// answers.extend(publisher.submit(vec!["two".into()]).await?);
    /// futures::future::try_join_all(answers).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn submit(&self, messages: Vec<Message>) -> Result<Vec<AckFuture>, Error> {
        let _running = self.begin_call(messages.len()).await;
        let messages = messages.into_iter().map(Outgoing::from).collect();
        let answers = self.submit_outgoing(messages, &self.publisher.series).await?;
        Ok(self.pending.track(self.publisher.producer_id(), answers))
    }

    /// Asks the nodes how many messages of this producer they have stored or refused, including those of earlier runs.
    /// In a plaintext room, the nodes compare at least the last 1,024 of those messages with any that are sent again.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), unibus_client::Error> {
    /// println!("earlier runs have sent {} messages", publisher.answered().await?);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn answered(&self) -> Result<u64, Error> {
        self.client.answered(self.room(), self.publisher.producer_id()).await
    }

    /// Returns whether the room is end-to-end encrypted.
    ///
    /// See the example of [`RoomPublisher`].
    pub fn is_encrypted(&self) -> bool {
        self.sealer.is_some()
    }

    /// The room, as it was when the publisher was opened.
    ///
    /// See the example of [`RoomPublisher`].
    pub fn room(&self) -> &v1::Room {
        self.publisher.room()
    }

    /// The point from which another run with the same messages can continue.
    ///
    /// See the example of [`RoomPublisher`].
    pub fn resume_point(&self) -> ResumePoint {
        self.publisher.resume_point()
    }

    /// Returns the number of messages that earlier runs have published, and that must not be sent again.
    ///
    /// It is 0 for a new producer. It is also 0 for a named producer in a plaintext room, where the nodes recognize
    /// repeated messages, unless the publisher was opened with [`go_on`](PublisherBuilder::go_on).
    ///
    /// See the example of [`RoomPublisher`].
    pub fn published_before(&self) -> u64 {
        self.publisher.published_before()
    }

    /// Tells the nodes that this run has ended and will not be resumed. They then forget its producer within two
    /// minutes, instead of keeping it for the [full time](PublisherBuilder::kept). Call it when all messages are
    /// answered.
    ///
    /// Cancel safe: after a cancelled call, the nodes may remember the run for the full time.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// publisher.send("the last message").await?;
    /// publisher.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn release(&self) -> Result<(), Error> {
        self.client.release(&self.publisher).await
    }

    /// Like [`release`](Self::release), for a program that is about to exit: it does not wait for the answer of a
    /// distant node. If the request is lost, nodes remember the run for its whole time.
    ///
    /// Cancel safe: after a cancelled call, nodes may remember the run for its whole time.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// publisher.send("the last message").await?;
    /// publisher.release_unconfirmed().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn release_unconfirmed(&self) -> Result<(), Error> {
        self.client.release_unconfirmed(&self.publisher).await
    }
}
