//! Publishing under an idempotency key: messages that are sent again are stored once.
//!
//! The key becomes the id of the message, batch or file, so the nodes detect duplicates.

use std::time::Duration;

use futures::FutureExt;
use unibus_client::{Ack, ErrorCode, FileWriter, Message, MessageId, RoomPublisher};
use unibus_proto::v1::Header;

use super::room::Room;
use super::writer::Published;
use crate::base::exit::{Failure, Result};
use crate::base::time::now_ms;

/// A key that the caller chooses so that a repeated publish is stored only once.
pub struct IdempotencyKey {
    pub name: String,
    /// An alternative idempotency key: a message that was stored under either key counts as a duplicate. It is empty if
    /// there is none.
    pub alias: String,
    /// If true, other content under a known key is a duplicate instead of an error.
    pub keeps_first: bool,
}

impl From<String> for IdempotencyKey {
    fn from(name: String) -> Self {
        Self { name, alias: String::new(), keeps_first: false }
    }
}

impl IdempotencyKey {
    fn id(&self) -> MessageId {
        let id = MessageId::of_key(&self.name).alias(&self.alias);
        if self.keeps_first { id.keep_first() } else { id }
    }

    /// Returns the id for a schedule, which has no alias.
    pub fn into_id(self) -> MessageId {
        let id = MessageId::new(self.name);
        if self.keeps_first { id.keep_first() } else { id }
    }
}

impl Room {
    /// Publishes messages under an idempotency key. If the key was used before, it returns the earlier acknowledgements
    /// instead.
    pub(super) async fn publish_once(
        &self,
        key: &IdempotencyKey,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        let step = format!("publish to {}", self.subject);
        if !self.is_stored {
            let message = format!(
                "{step}: an ephemeral room cannot detect duplicates, so the request cannot have an idempotency key"
            );
            return Err(Failure::of_code(ErrorCode::Invalid, message).remedy("omit the idempotency key"));
        }

        let messages = &messages;
        let send = |publisher: RoomPublisher| async move { publisher.send_checked(key.id(), messages.clone()).await };
        let sent = self.with_publisher(ttl, |publisher| send(publisher).boxed()).await?;
        let published = Published::of(&sent.acks).expect("there is a message");
        Ok(Published { content: sent.content, keeps_first: key.keeps_first, ..published })
    }

    /// Starts the upload of a file. Pass a dedicated `publisher`, because a shared one may fail during a long upload.
    pub async fn begin_file<'a>(
        &self,
        publisher: &'a RoomPublisher,
        name: &str,
        key: Option<&IdempotencyKey>,
        headers: &[Header],
    ) -> Result<FileWriter<'a>> {
        let writer = match key {
            Some(key) => self.bus.begin_file_with_id(publisher, name, key.id()).await?,
            None => self.bus.begin_file(publisher, name).await?,
        };
        Ok(headers.iter().fold(writer, |writer, header| writer.header(&header.name, &header.value)))
    }

    /// Completes the upload of a file. `key` must be the one that was passed to
    /// [`begin_file`](Self::begin_file).
    pub async fn finish_file(&self, writer: FileWriter<'_>, key: Option<&IdempotencyKey>) -> Result<Published> {
        let file = Box::pin(writer.finish()).await?;
        let duplicate = file.duplicate.is_some();
        let ack =
            Ack { sequence: file.sequence, duplicate, time_ms: now_ms(), voters: 0, sent_to: None, delayed: None };
        let keeps_first = key.is_some_and(|key| key.keeps_first);
        Ok(Published { first: ack, last: ack, content: file.content, keeps_first })
    }
}
