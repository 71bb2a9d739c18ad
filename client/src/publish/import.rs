//! Copying a timeline into a room: messages and the parts of files, numbered by one producer.

use bytes::Bytes;
use futures::FutureExt;
use unibus_macros::compiled_once;
use unibus_proto::v1::Upload;

use crate::bus::{Unibus, parse_subject};
use crate::e2e::{AckFuture, RoomSealer};
use crate::{Error, Message, Publisher};

/// Publishes the entries of another timeline, such as that of a backup, and continues where an earlier run stopped.
/// Unlike a [`RoomPublisher`](crate::RoomPublisher), it also accepts the stored parts of files. [`Unibus::close`] does
/// not wait for an importer, so await its answers.
#[doc(hidden)]
pub struct Importer {
    publisher: Publisher,
}

#[compiled_once]
impl Unibus {
    /// Opens an importer. It continues an earlier run of this device that had the same `name`, for up to a day.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// # let messages: Vec<unibus_client::Message> = Vec::new();
    /// let importer = bus.importer("team.archive", "import of 2026").await?;
    /// let rest = messages.into_iter().skip(importer.published_before() as usize).collect();
    /// futures::future::try_join_all(importer.enqueue(rest).await?).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn importer(&self, room: &str, name: &str) -> Result<Importer, Error> {
        let subject = parse_subject(room)?;
        let room = self.client.look_up_room_for_publishing((&subject).into()).await?;
        let sealer = RoomSealer::resolve(self.keys(), &subject, &room).await?;
        let publisher =
            self.client.publisher(&subject).in_room(room).named(name).go_on().open_with_sealer(sealer).await?;
        Ok(Importer { publisher })
    }
}

#[compiled_once]
impl Importer {
    /// Returns the number of messages and file parts that earlier imports with the same name have published. The caller
    /// must skip that many.
    ///
    /// ```no_run
    /// # async fn tour(importer: unibus_client::Importer) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("skip {} entries", importer.published_before());
    /// # Ok(())
    /// # }
    /// ```
    pub fn published_before(&self) -> u64 {
        self.publisher.published_before()
    }

    /// Sends messages in order, encrypted if the room is, and returns their pending answers.
    ///
    /// Not cancel safe: some messages of a cancelled call may be stored.
    ///
    /// ```no_run
    /// # async fn tour(importer: unibus_client::Importer) -> Result<(), Box<dyn std::error::Error>> {
    /// for answer in importer.enqueue(vec!["one".into(), "two".into()]).await? {
    ///     answer.await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue(&self, messages: Vec<Message>) -> Result<Vec<AckFuture>, Error> {
        self.enqueue_with_uploads(messages.into_iter().map(|message| (message, None)).collect()).await
    }

    /// Like [`enqueue`](Self::enqueue). A message that comes with an upload completes it.
    #[compiled_once]
    pub(crate) async fn enqueue_with_uploads(
        &self,
        messages: Vec<(Message, Option<Upload>)>,
    ) -> Result<Vec<AckFuture>, Error> {
        self.publisher.enqueue_in_order(messages).await
    }

    /// Sends a part of a file exactly as it was stored, and returns its pending answer.
    ///
    /// Cancel safe: the part of a cancelled call is not sent.
    ///
    /// ```no_run
    /// # async fn tour(importer: unibus_client::Importer, part: bytes::Bytes)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let answer = importer.enqueue_part(part).await?;
    /// answer.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue_part(&self, part: Bytes) -> Result<AckFuture, Error> {
        self.enqueue_part_of(None, part).await
    }

    /// Like [`enqueue_part`](Self::enqueue_part), and tells the nodes to which upload the part belongs.
    #[compiled_once]
    pub(crate) async fn enqueue_part_of(&self, upload: Option<Upload>, part: Bytes) -> Result<AckFuture, Error> {
        Ok(self.publisher.enqueue_part_of(upload, part).await?.boxed())
    }
}
