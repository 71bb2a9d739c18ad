//! Publishing through the front door: encrypted and plaintext rooms take the same calls.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::id::RoomId;
use unibus_proto::limits::{MESSAGE_ID_BYTES_MAX, PRODUCER_LIFETIME};
use unibus_proto::v1;

use super::close::Pending;
use crate::e2e::{AckFuture, Seals};
use crate::raw::rooms::is_guest_in;
use crate::{
    Ack, Client, Error, ErrorCode, Message, MessageId, Platform, Publisher, PublisherBuilder, ResumePoint, Seen,
    TokioPlatform,
};

/// Attempts to publish while other programs with the same key come between.
const ATTEMPTS_MAX: usize = 8;

/// Publishes to one room.
///
/// ```no_run
/// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
/// let publisher = bus.publisher("ops.log").await?;
/// println!("{} has {} earlier messages", publisher.room().subject, publisher.published_before());
/// let batch_size = if publisher.likes_many() { 256 } else { 1 };
/// publisher.send("started").await?;
/// println!("resume at {}", publisher.resume_point());
/// # Ok(())
/// # }
/// ```
pub struct RoomPublisher<P: Platform = TokioPlatform> {
    client: Client<P>,
    publisher: Publisher,
    seals: Seals<P>,
    pending: Arc<Pending>,
}

impl<P: Platform> RoomPublisher<P> {
    pub(crate) async fn open(client: Client<P>, seals: Seals<P>, builder: PublisherBuilder<P>) -> Result<Self, Error> {
        // A sealed message has other bytes each time, so nodes recognize the messages of an earlier run only by their
        // number.
        let goes_on = seals.likes_many() && builder.is_chosen();
        let publisher = if goes_on { builder.go_on() } else { builder }.open().await?;
        let pending = client.core.shared();
        Ok(Self { client, publisher, seals, pending })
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
    pub async fn send(&self, message: impl Into<Message>) -> Result<Ack, Error> {
        let _running = self.pending.call().await;
        self.seals.send(&self.publisher, message.into()).await
    }

    /// Sends messages in order and returns their pending answers; waits while too many are in flight. Those of an
    /// encrypted room are already stored when this returns.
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
    pub async fn enqueue(&self, messages: Vec<Message>) -> Result<Vec<AckFuture>, Error> {
        let _running = self.pending.call().await;
        let answers = self.seals.enqueue(&self.publisher, messages).await?;
        Ok(self.pending.track(self.publisher.producer_id(), answers))
    }

    /// Like [`enqueue`](Self::enqueue), but in every kind of room it waits only while too many messages are in flight. So
    /// messages that are handed over one by one travel together. Await the answers before the program ends.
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
        let _running = self.pending.call().await;
        let answers = self.seals.submit(&self.publisher, messages).await?;
        Ok(self.pending.track(self.publisher.producer_id(), answers))
    }

    /// Asks the nodes how many messages of this producer they have stored or refused, including those of earlier runs.
    /// In a plaintext room, they compare at least the last 1,024 of them with messages that are sent again.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), unibus_client::Error> {
    /// println!("earlier runs have sent {} messages", publisher.answered().await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn answered(&self) -> Result<u64, Error> {
        self.client.answered(&self.publisher).await
    }

    /// Checks that a repeated run has the same input: `message` must be the one at position `count`, from 1 to
    /// [`published_before`](Self::published_before). The nodes cannot compare the messages of an encrypted room, so this
    /// reads the stored one, and fails with `ID_REUSED` if it differs. Returns false if there is nothing to compare with,
    /// as when the stored one is deleted or unreadable.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher, lines: Vec<String>) -> Result<(), unibus_client::Error> {
    /// let known = lines.len().min(publisher.published_before() as usize);
    /// if let Some(last) = lines[..known].last() {
    ///     publisher.check_earlier(known as u64, &last.clone().into()).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn check_earlier(&self, count: u64, message: &Message) -> Result<bool, Error> {
        let (Some(sealer), Some(mut later)) = (self.seals.sealer(), self.published_before().checked_sub(count)) else {
            return Ok(false);
        };
        let subject = super::subject(&self.room().subject)?;
        let producer = self.publisher.producer_id();
        let is_wanted = |seen: &Seen| {
            let is_it = seen.producer == producer && later == 0;
            later = later.saturating_sub(u64::from(seen.producer == producer));
            is_it
        };
        let Some(seen) = self.client.look_back(&subject, is_wanted).await? else { return Ok(false) };
        let stored = match is_guest_in(self.room()) {
            true => self.client.own_message_at(self.room(), seen.sequence).await?,
            false => self.client.message_at(&subject, seen.sequence).await?,
        };
        let Some(stored) = stored else { return Ok(false) };
        let opened = sealer.fork().open(stored).await?;
        if opened.refusal.is_some() {
            return Ok(false);
        }
        if (&opened.message.body, &opened.message.headers) == (&message.body, &message.headers) {
            return Ok(true);
        }
        let why = format!(
            "message {count} differs from the one that an earlier run of this producer stored at sequence {}; nothing \
             was stored; use a new producer name for different input",
            seen.sequence
        );
        Err(Error::new(ErrorCode::IdReused, why))
    }

    /// Like [`send`](Self::send), but a message whose [id](MessageId) the room remembers is not stored again. Its answer
    /// is then a `duplicate` with the sequence of the first message. In a plaintext room, other content under the same id
    /// fails with `ID_REUSED`; the nodes cannot compare the messages of an encrypted room.
    ///
    /// Cancel safe: a cancelled call may have published the message, and repeating it stores nothing twice.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let first = publisher.send_with_id("order-17", "paid").await?;
    /// let again = publisher.send_with_id("order-17", "paid").await?;
    /// assert!(again.duplicate && again.sequence == first.sequence);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send_with_id(&self, id: impl Into<MessageId>, message: impl Into<Message>) -> Result<Ack, Error> {
        let _running = self.pending.call().await;
        self.seals.send_with_id(&self.client, &self.publisher, id.into(), message.into()).await
    }

    /// Like [`submit`](Self::submit), for messages with [ids](Self::send_with_id).
    ///
    /// Not cancel safe: some of the first messages of a cancelled call may be published.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let orders = vec![("order-17".into(), "paid".into()), ("order-18".into(), "paid".into())];
    /// futures::future::try_join_all(publisher.submit_with_ids(orders).await?).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn submit_with_ids(&self, messages: Vec<(MessageId, Message)>) -> Result<Vec<AckFuture>, Error> {
        let _running = self.pending.call().await;
        let answers = self.seals.submit_with_ids(&self.client, &self.publisher, messages).await?;
        Ok(self.pending.track(self.publisher.producer_id(), answers))
    }

    /// Returns whether all nodes know message ids, which they do once the upgrade from an older version is complete.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// if publisher.knows_ids().await? {
    ///     publisher.send_with_id("order-17", "paid").await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn knows_ids(&self) -> Result<bool, Error> {
        self.publisher.knows_ids(&self.client).await
    }

    /// Returns whether many messages in one call take little longer than one, as in encrypted rooms.
    ///
    /// See the example of [`RoomPublisher`].
    pub fn likes_many(&self) -> bool {
        self.seals.likes_many()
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

    /// Number of messages that earlier runs have published, and that must not be sent again. Always 0 for a new
    /// producer, and for a named one in a plaintext room, whose nodes recognize the messages.
    ///
    /// See the example of [`RoomPublisher`].
    pub fn published_before(&self) -> u64 {
        self.publisher.published_before()
    }

    /// Tells nodes that the run has ended and will not be resumed: see [`Client::release`].
    ///
    /// Cancel safe: after a cancelled call, nodes may remember the run for its whole time.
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
    pub async fn release_unconfirmed(&self) -> Result<(), Error> {
        self.client.release_unconfirmed(&self.publisher).await
    }

    /// Publishes messages that may have been published under this key before, by any program of this device; then it
    /// returns the earlier answers. Other messages under the same key are refused, except in encrypted rooms, which take
    /// one message a key and whose nodes cannot compare it.
    ///
    /// The key of a single message is its [id](Self::send_with_id). The key of several messages names a producer, as
    /// does any key in a cluster that knows no ids yet. Nodes remember a producer for the time `kept`, from a minute to a
    /// day, and at most 10,000 of a user in a room.
    ///
    /// Other messages of this publisher may be sent at the same time.
    ///
    /// Cancel safe: a cancelled call may have published messages, and repeating it with the same key stores none twice.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let kept = std::time::Duration::from_secs(3_600);
    /// publisher.send_once("order-17", kept, vec!["paid".into()]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send_once(&self, key: &str, kept: Duration, messages: Vec<Message>) -> Result<Vec<Ack>, Error> {
        let _running = self.pending.call().await;
        if let [message] = &messages[..]
            && (1..=MESSAGE_ID_BYTES_MAX).contains(&key.len())
            && self.knows_ids().await?
        {
            let id = MessageId::new(key).after(self.client.producer_named(key));
            return Ok(vec![self.seals.send_with_id(&self.client, &self.publisher, id, message.clone()).await?]);
        }
        if !self.seals.likes_many() {
            let publisher = self.keyed(key, kept)?.open().await?;
            let mut receipts = Vec::with_capacity(messages.len());
            for message in messages {
                receipts.push(publisher.enqueue(message).await?);
            }
            return futures::future::try_join_all(receipts).await;
        }
        let [message] = <[Message; 1]>::try_from(messages).map_err(|messages| {
            let found = messages.len();
            Error::new(
                ErrorCode::Invalid,
                format!(
                    "found {found} messages with one idempotency key, but an encrypted room allows only one message \
                     per key"
                ),
            )
        })?;
        for _ in 0..ATTEMPTS_MAX {
            let publisher = self.keyed(key, kept)?.go_on().opened_within(PRODUCER_LIFETIME).open().await?;
            if let Some(seen) = publisher.last_before() {
                let (sequence, time_ms) = (seen.sequence, seen.time_ms);
                return Ok(vec![Ack { sequence, duplicate: true, time_ms, voters: 0, sent_to: None }]);
            }
            match self.seals.send(&publisher, message.clone()).await {
                // Another program stored the same message meanwhile.
                Err(error) if error.code == ErrorCode::IdReused => {}
                answer => return answer.map(|ack| vec![ack]),
            }
        }
        Err(Error::new(
            ErrorCode::Overloaded,
            format!(
                "publish: gave up after {ATTEMPTS_MAX} attempts, each of which conflicted with a concurrent request \
                 that uses the same idempotency key; try again"
            ),
        ))
    }

    /// A publisher for the messages of a key.
    fn keyed(&self, key: &str, kept: Duration) -> Result<PublisherBuilder<P>, Error> {
        let id = RoomId::from_bytes(&self.room().room_id);
        let id = id.map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))?;
        let publisher = self.client.publisher(id).named(key);
        let publisher = if let Some(ttl) = self.publisher.ttl() { publisher.ttl(ttl) } else { publisher };
        // A day is the default, and lets a producer be opened later than any other time.
        Ok(if kept < PRODUCER_LIFETIME { publisher.kept(kept) } else { publisher })
    }
}
