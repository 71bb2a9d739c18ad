//! Publishing under ids: a room stores a message or a batch once, however often it is sent.

use std::slice;
use std::time::Duration;

use futures::{FutureExt, TryFutureExt};
use unibus_machine::line_id;
use unibus_proto::feature::{BATCH_IDS_LEVEL, IDS_LEVEL};
use unibus_proto::id::ProducerId;
use unibus_proto::limits::{MESSAGE_ID_BYTES_MAX, PRODUCER_LIFETIME};
use unibus_proto::signed::sha256;
use unibus_proto::v1::Upload;

use super::publisher::{await_all_stored, into_batch_error};
use super::queue::Series;
use super::verdict::CheckedAcks;
use crate::e2e::AckFuture;
use crate::e2e::digest::{ContentHash, hash_messages};
use crate::message::outgoing::Outgoing;
use crate::{Ack, Error, ErrorCode, Message, MessageId, Platform, PublisherBuilder, RoomPublisher};

/// Maximum number of attempts to publish under an idempotency key while other programs compete for the same key.
const KEY_CONFLICT_ATTEMPTS_MAX: usize = 8;

impl<P: Platform> RoomPublisher<P> {
    /// Like [`send`](Self::send), but a message whose [id](MessageId) the room remembers is not stored again. Its answer
    /// is then a `duplicate` with the sequence of the first message. Other content under the same id fails with
    /// `ID_REUSED`, unless the id [keeps the first](MessageId::keep_first). The publisher stays usable after that error.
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
        let _running = self.begin_call(1).await;
        self.send_one_with_id(id.into(), message.into()).await
    }

    async fn send_one_with_id(&self, id: MessageId, message: Message) -> Result<Ack, Error> {
        Ok(self.send_and_judge(id, vec![message]).await?.acks[0])
    }

    /// Sends messages that each have an id of their own.
    pub(super) async fn submit_with_own_ids(
        &self,
        series: &Series,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<Vec<AckFuture>, Error> {
        self.publisher.require_message_id_support(&self.client).await?;
        let knows_digests = self.publisher.level() >= BATCH_IDS_LEVEL;
        let digester = self.digester().await;
        let outgoing = |(id, message): (MessageId, Message)| {
            let id = match (knows_digests, &self.sealer) {
                (false, _) => id.alias(""),
                (true, Some(_)) => digester.attach(id, &hash_messages(slice::from_ref(&message))),
                // The nodes compare plaintext themselves.
                (true, None) => id,
            };
            Outgoing::from((id, message))
        };
        let messages = messages.into_iter().map(outgoing).collect();
        self.submit_outgoing(messages, series).await
    }

    /// Like [`send_with_id`](Self::send_with_id), for any number of messages under one id. The room stores each of them
    /// once and in order, also if several programs send the batch at the same time. Other messages may come between.
    ///
    /// A failed call may have stored the first messages, and repeating it stores the rest. If other messages have
    /// interrupted the batch 64 times, the acknowledgement of a duplicate in its middle has the sequence 0.
    ///
    /// Cancel safe: a cancelled call may have published messages, and repeating it stores none twice.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// publisher.send_batch("order-17", vec!["placed".into(), "paid".into()]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send_batch(&self, id: impl Into<MessageId>, messages: Vec<Message>) -> Result<Vec<Ack>, Error> {
        Ok(self.send_checked(id, messages).await?.acks)
    }

    /// Like [`send_batch`](Self::send_batch), and also returns how the content compares with what was first published
    /// under the id. A duplicate that cannot be compared is a success, with the warning `DUPLICATE_UNCHECKED`.
    ///
    /// Cancel safe: a cancelled call may have published messages, and repeating it stores none twice.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let id = unibus_client::MessageId::new("order-17").keep_first();
    /// let sent = publisher.send_checked(id, vec!["paid at noon".into()]).await?;
    /// println!("{:?}", sent.content);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send_checked(&self, id: impl Into<MessageId>, messages: Vec<Message>) -> Result<CheckedAcks, Error> {
        let _running = self.begin_call(messages.len()).await;
        self.send_and_judge(id.into(), messages).await
    }

    async fn send_and_judge(&self, id: MessageId, messages: Vec<Message>) -> Result<CheckedAcks, Error> {
        let answer = Box::pin(self.send_under_id(id.clone(), messages.clone())).await;
        self.judge(id, messages, answer).await
    }

    /// Sends a message or a batch under one id, and waits for the nodes' answers.
    async fn send_under_id(&self, id: MessageId, mut messages: Vec<Message>) -> Result<Vec<Ack>, Error> {
        let size = messages.len();
        if size == 1 {
            let mut answers = self.submit_with_own_ids(&Series::default(), vec![(id, messages.remove(0))]).await?;
            return Ok(vec![answers.swap_remove(0).await?]);
        }
        id.check()?;
        messages.iter().try_for_each(Message::check)?;
        self.publisher.require_message_id_support(&self.client).await?;

        let ids: Vec<MessageId> = if self.publisher.has_feature_level(&self.client, BATCH_IDS_LEVEL).await? {
            let id = self.digester().await.attach(id, &hash_messages(&messages));
            if let Some(dropped) = Box::pin(self.detect_conflicting_batch(&id, &messages)).await? {
                return Ok(dropped);
            }
            (0..size).map(|index| id.in_batch(index, size)).collect()
        } else if let Some(producer) = id.producer().filter(|_| !self.is_encrypted())
            && self.client.answered(self.room(), producer).await? > 0
        {
            // The first attempt was made with `send_once`.
            return self.send_plaintext_as_producer(producer, PRODUCER_LIFETIME, messages).await;
        } else {
            (0..size).map(|index| id.derived_for_index(index)).collect()
        };
        let messages = ids.into_iter().zip(messages).map(Outgoing::from).collect();
        let answers = self.submit_outgoing(messages, &Series::default()).await;
        await_all_stored(answers.map_err(into_batch_error)?).await
    }

    /// Publishes the message that names a file, with `id` for deduplication. The nodes compare duplicates by the file's
    /// hash `content`, because the message's body holds a random key and so differs each time.
    pub(crate) async fn send_file(
        &self,
        id: Option<(MessageId, &ContentHash)>,
        message: Message,
        upload: Option<Upload>,
    ) -> Result<Ack, Error> {
        let _running = self.begin_call(1).await;
        let mut outgoing = match id {
            None => Outgoing::from(message),
            Some((id, content)) => {
                let id = match id.producer() {
                    _ if self.publisher.level() >= BATCH_IDS_LEVEL => self.digester().await.attach(id, content),
                    Some(producer) if self.publisher.level() < IDS_LEVEL => {
                        return self.send_as_producer(producer, PRODUCER_LIFETIME, message).await;
                    }
                    _ => id.alias(""),
                };
                self.publisher.require_message_id_support(&self.client).await?;
                (id, message).into()
            }
        };
        outgoing.upload = upload;
        self.publisher.submit(vec![outgoing], &Series::default()).await?.swap_remove(0).await
    }

    /// Returns the message id for an idempotency key of any length. The id also matches what this device has published
    /// under that key with [`send_once`](Self::send_once).
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// publisher.send_batch(publisher.id_of_key("order-17"), vec!["placed".into(), "paid".into()]).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn id_of_key(&self, key: &str) -> MessageId {
        let fits = (1..=MESSAGE_ID_BYTES_MAX).contains(&key.len());
        let text = if fits { key.to_owned() } else { hex::encode(sha256(key.as_bytes())) };
        MessageId::new(text).with_producer(self.client.producer_named(key))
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
        let answers = self.submit_checked(messages).await?;
        Ok(answers.into_iter().map(|answer| answer.map_ok(|(ack, _)| ack).boxed()).collect())
    }

    /// Returns whether all nodes support message ids, which they do once the upgrade from an older version is complete.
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
    #[doc(hidden)]
    pub async fn knows_ids(&self) -> Result<bool, Error> {
        self.publisher.has_feature_level(&self.client, IDS_LEVEL).await
    }

    /// Publishes messages under an idempotency key. If any program of this device has published them under that key
    /// before, the call returns the earlier acknowledgements. Different messages under the same key are refused.
    /// Prefer [`send_batch`](Self::send_batch), unless the cluster may not [support
    /// ids](Self::knows_ids).
    ///
    /// For a single message, the key is its [id](Self::send_with_id). For several messages, and in a cluster without
    /// ids, the key names a producer. The nodes remember a producer for the time `kept`, from a minute to a day, and
    /// remember at most 10,000 producers per user and room.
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
    #[doc(hidden)]
    pub async fn send_once(&self, key: &str, kept: Duration, messages: Vec<Message>) -> Result<Vec<Ack>, Error> {
        let _running = self.begin_call(messages.len()).await;
        let messages: Vec<_> = messages.into_iter().map(|message| self.without_forwarded(message)).collect();
        if let [message] = &messages[..]
            && (1..=MESSAGE_ID_BYTES_MAX).contains(&key.len())
            && self.knows_ids().await?
        {
            return Ok(vec![self.send_one_with_id(self.id_of_key(key), message.clone()).await?]);
        }
        if !self.is_encrypted() {
            return self.send_plaintext_as_producer(self.client.producer_named(key), kept, messages).await;
        }

        // A producer cannot repeat several sealed messages, because they differ each time.
        let is_single = messages.len() == 1;
        let uses_ids = !is_single && self.knows_ids().await?;
        let mut acks = Vec::with_capacity(messages.len());
        for (index, message) in (0..).zip(messages) {
            let name = if is_single { key.to_owned() } else { line_id(key, index) };
            let sent = match uses_ids {
                true => self.send_one_with_id(self.id_of_key(&name), message).await,
                false => {
                    let sent = self.send_as_producer(self.client.producer_named(&name), kept, message.clone()).await;
                    let judged = self.judge(self.id_of_key(&name), vec![message], sent.map(|ack| vec![ack])).await;
                    judged.map(|judged| judged.acks[0])
                }
            };
            acks.push(sent.map_err(|error| if index > 0 { into_batch_error(error) } else { error })?);
        }
        Ok(acks)
    }

    /// Publishes unencrypted messages as the first messages of `producer`, so that a repeated call stores nothing
    /// twice.
    async fn send_plaintext_as_producer(
        &self,
        producer: ProducerId,
        kept: Duration,
        messages: Vec<Message>,
    ) -> Result<Vec<Ack>, Error> {
        let publisher = self.builder_for_producer(producer, kept).open().await?;
        let mut receipts = Vec::with_capacity(messages.len());
        for message in messages {
            receipts.push(publisher.enqueue(message).await?);
        }
        await_all_stored(receipts).await
    }

    /// Publishes a message as the only message of `producer`, so that a repeated call stores nothing twice.
    async fn send_as_producer(&self, producer: ProducerId, kept: Duration, message: Message) -> Result<Ack, Error> {
        if !self.is_encrypted() {
            return self.builder_for_producer(producer, kept).open().await?.send(message).await;
        }
        for _ in 0..KEY_CONFLICT_ATTEMPTS_MAX {
            let builder = self.builder_for_producer(producer, kept).go_on().opened_within(PRODUCER_LIFETIME);
            let publisher = builder.open_with_sealer(self.sealer.clone()).await?;
            if let Some(seen) = publisher.last_earlier_message() {
                let sequence = seen.sequence;
                let time_ms = seen.time_ms;
                return Ok(Ack { sequence, duplicate: true, time_ms, voters: 0, sent_to: None });
            }
            match publisher.send(message.clone()).await {
                // Another program stored the same message meanwhile.
                Err(error) if error.code == ErrorCode::IdReused => {}
                answer => return answer,
            }
        }
        Err(Error::new(
            ErrorCode::Overloaded,
            format!(
                "publish: gave up after {KEY_CONFLICT_ATTEMPTS_MAX} attempts, each of which conflicted with a \
                 concurrent request that uses the same idempotency key; try again"
            ),
        ))
    }

    /// Prepares a publisher for this room that uses `producer`, which the nodes remember for the time `kept`.
    fn builder_for_producer(&self, producer: ProducerId, kept: Duration) -> PublisherBuilder<P> {
        let publisher = self.client.publisher(self.publisher.room_id()).producer_id(producer);
        let publisher = if let Some(ttl) = self.ttl { publisher.ttl(ttl) } else { publisher };
        // A day is the default. Leaving it unset gives the producer a longer time to open than any explicit value.
        if kept < PRODUCER_LIFETIME { publisher.kept(kept) } else { publisher }
    }
}
