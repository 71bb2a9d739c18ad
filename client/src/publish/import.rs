//! Copies the timeline of a backup into a room: messages and the parts of files, by one producer.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use prost::Message as _;
use unibus_macros::compiled_once;
use unibus_proto::id::ProducerId;
use unibus_proto::limits::PRODUCER_LIFETIME;
use unibus_proto::v1::{OutgoingMessage, Upload};

use crate::bus::{Unibus, parse_subject};
use crate::e2e::{AckFuture, RoomSealer};
use crate::message::outgoing::Outgoing;
use crate::transport::trace;
use crate::{Error, Message, Publisher};

/// Publishes the entries of a backup to a room whose [copy has begun](crate::Client::begin_room_copy). Unlike a
/// [`RoomPublisher`](crate::RoomPublisher), it keeps all headers, and accepts the stored parts of files.
/// [`Unibus::close`] does not wait for an importer, so await its answers.
#[doc(hidden)]
pub struct Importer {
    publisher: Publisher,
}

/// A message of a backup, or the bytes of a file's part.
#[doc(hidden)]
pub struct ImportedEntry<T> {
    /// The entry's sequence in the original room. It must be above that of all earlier entries.
    pub original_sequence: u64,
    /// The message, or the part exactly as it was stored.
    pub content: T,
    /// The id that readers got with the message.
    pub id: Option<String>,
    /// The remaining time to live, if the entry expires.
    pub ttl: Option<Duration>,
    /// The upload to which the part belongs, or which the message completes.
    pub upload: Option<Upload>,
}

#[compiled_once]
impl Unibus {
    /// Opens an importer with the `producer` that the room's copy names.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let importer = bus.importer("team.archive", bus.client().new_producer_id()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn importer(&self, room: &str, producer: ProducerId) -> Result<Importer, Error> {
        let subject = parse_subject(room)?;
        let room = self.client.look_up_room_for_publishing((&subject).into()).await?;
        let sealer = RoomSealer::resolve(self.keys(), &subject, &room).await?;
        let builder = self.client.publisher(&subject).in_room(room).producer_id(producer).kept(PRODUCER_LIFETIME);
        Ok(Importer { publisher: builder.open_with_sealer(sealer).await? })
    }
}

#[compiled_once]
impl Importer {
    /// Sends messages in order, encrypted if the room is, and returns their pending answers.
    ///
    /// Not cancel safe: some messages of a cancelled call may be stored.
    ///
    /// ```no_run
    /// # async fn tour(importer: unibus_client::Importer) -> Result<(), Box<dyn std::error::Error>> {
    /// let entry = unibus_client::ImportedEntry { original_sequence: 7, content: "one".into(), id: None, ttl: None, upload: None };
    /// futures::future::try_join_all(importer.enqueue(vec![entry]).await?).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue(&self, messages: Vec<ImportedEntry<Message>>) -> Result<Vec<AckFuture>, Error> {
        let to_outgoing = |entry: ImportedEntry<Message>| {
            let mut outgoing = Outgoing::from(entry.content);
            outgoing.original_sequence = entry.original_sequence;
            outgoing.original_id = entry.id.unwrap_or_default();
            outgoing.ttl = entry.ttl;
            outgoing.upload = entry.upload;
            outgoing
        };
        self.publisher.enqueue_in_order(messages.into_iter().map(to_outgoing).collect()).await
    }

    /// Sends a part of a file, and returns its pending answer.
    ///
    /// Cancel safe: the part of a cancelled call is not sent.
    ///
    /// ```no_run
    /// # async fn tour(importer: unibus_client::Importer, part: unibus_client::ImportedEntry<bytes::Bytes>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let answer = importer.enqueue_part(part).await?;
    /// answer.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue_part(&self, part: ImportedEntry<Bytes>) -> Result<AckFuture, Error> {
        let ImportedEntry { original_sequence, content, ttl, upload, .. } = part;
        let part =
            OutgoingMessage { body: content, part: true, upload, original_sequence, ..OutgoingMessage::default() };
        let size = part.encoded_len();
        Ok(self.publisher.window.push(part, size, ttl, trace::current()).await?.boxed())
    }
}
