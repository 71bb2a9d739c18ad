//! Publishing under ids: a room stores a message or a batch once, however often it is sent.

use std::slice;

use futures::{FutureExt, TryFutureExt};
use unibus_macros::compiled_once;
use unibus_proto::v1::Upload;

use super::publisher::{await_all_stored, into_batch_error};
use super::queue::Series;
use crate::e2e::AckFuture;
use crate::e2e::digest::{ContentHash, Digester, hash_messages};
use crate::message::outgoing::Outgoing;
use crate::rpc::verdict::CheckedAcks;
use crate::{Ack, Error, Message, MessageId, RoomPublisher};

#[compiled_once]
impl RoomPublisher {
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
        Ok(self.send_and_judge(id.into(), vec![message.into()]).await?.acks[0])
    }

    /// Sends messages that each have an id of their own.
    pub(super) async fn submit_with_own_ids(
        &self,
        series: &Series,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<Vec<AckFuture>, Error> {
        self.publisher.require_message_id_support()?;
        let digester = self.digester().await;
        let messages = messages.into_iter().map(|(id, message)| self.with_digest(&digester, id, message)).collect();
        self.submit_outgoing(messages, series).await
    }

    /// Prepares a single message with an id for the pipeline.
    pub(super) async fn identify(&self, id: MessageId, message: Message) -> Result<Outgoing, Error> {
        self.publisher.require_message_id_support()?;
        Ok(self.with_digest(&self.digester().await, id, message))
    }

    fn with_digest(&self, digester: &Digester, id: MessageId, message: Message) -> Outgoing {
        let id = match self.sealer {
            Some(_) => digester.attach(id, &hash_messages(slice::from_ref(&message))),
            // The nodes compare plaintext themselves.
            None => id,
        };
        Outgoing::from((id, message))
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
        self.publisher.require_message_id_support()?;

        let id = self.digester().await.attach(id, &hash_messages(&messages));
        if let Some(dropped) = Box::pin(self.detect_conflicting_batch(&id, &messages)).await? {
            return Ok(dropped);
        }
        let messages = (0..size).map(|index| id.in_batch(index, size)).zip(messages).map(Outgoing::from).collect();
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
                self.publisher.require_message_id_support()?;
                (self.digester().await.attach(id, content), message).into()
            }
        };
        outgoing.upload = upload;
        self.publisher.submit(vec![outgoing], &Series::default()).await?.swap_remove(0).await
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
}
