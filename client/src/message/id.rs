//! The id of a message, by which a room recognises it when it is published again.

use std::time::Duration;

use unibus_machine::line_id;
use unibus_proto::id::{GroupId, ProducerId, RoomId};
use unibus_proto::limits::MESSAGE_ID_BYTES_MAX;
use unibus_proto::v1;
use unibus_proto::v1::message_service_client::MessageServiceClient;

use super::Message;
use crate::transport::core::unary;
use crate::transport::platform::Platform;
use crate::{Client, Error, ErrorCode};

/// Interval and number of the lookups that wait for a feature level: a cluster raises it within 8 s.
const LEVEL_LOOK: Duration = Duration::from_millis(250);
const LEVEL_LOOKS_MAX: u32 = 32;

/// An id that you choose for a message, a batch, a file or a schedule, such as an order number. A room stores only the
/// first message with an id, and answers later ones with that message's sequence. It remembers an id for a day, or for
/// at least two minutes if it gets more than 250,000 ids in a day.
///
/// Ids of different users are independent, unless they are [room-wide](Self::room_wide). Nodes can read ids, also in
/// encrypted rooms; readers do not get them.
#[derive(Clone, Debug, PartialEq)]
pub struct MessageId(pub(crate) Box<v1::MessageId>);

impl MessageId {
    /// An id of 1 to 1,024 bytes.
    pub fn new(text: impl Into<String>) -> Self {
        Self(Box::new(v1::MessageId { text: text.into(), ..v1::MessageId::default() }))
    }

    /// Shares the id with all publishers of the room who do the same. Any of them can then suppress the message by using
    /// its id first.
    pub fn room_wide(mut self) -> Self {
        self.0.room_wide = true;
        self
    }

    /// Adds a second id of up to 1,024 bytes, so that the message is a duplicate if the room knows either. This bridges a
    /// change in how you derive ids. Batches, and clusters below feature level 13, ignore it.
    pub fn alias(mut self, text: impl Into<String>) -> Self {
        self.0.alias = text.into();
        self
    }

    /// The id of the message at `index` in a batch of `size` messages.
    pub(crate) fn in_batch(&self, index: usize, size: usize) -> Self {
        let mut id = self.clone().alias("");
        id.0.batch_index = index as u32;
        id.0.batch_size = size as u32;
        id
    }

    /// The id of a batch's message in a cluster that knows no batches.
    pub(crate) fn of_line(&self, index: usize) -> Self {
        let id = Self::new(line_id(&self.0.text, index as u32));
        if self.0.room_wide { id.room_wide() } else { id }
    }

    /// The producer that [`after`](Self::after) has named.
    pub(crate) fn producer(&self) -> Option<ProducerId> {
        ProducerId::from_bytes(&self.0.producer_id).ok()
    }

    /// Names the producer that stood for this id while the cluster knew no ids.
    pub(crate) fn after(mut self, producer: ProducerId) -> Self {
        self.0.producer_id = producer.to_bytes();
        self
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let found = if self.0.alias.len() > MESSAGE_ID_BYTES_MAX { self.0.alias.len() } else { self.0.text.len() };
        if (1..=MESSAGE_ID_BYTES_MAX).contains(&found) {
            return Ok(());
        }
        let message = format!("publish: the message id has {found} bytes, expected 1 to {MESSAGE_ID_BYTES_MAX}");
        Err(Error::new(ErrorCode::Invalid, message))
    }
}

impl From<&str> for MessageId {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl From<String> for MessageId {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

/// The result of comparing a duplicate with what was first published under its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Comparison {
    /// Headers and body are the same.
    Same,
    /// The content differs, so the room has dropped content that it does not have.
    Different,
    /// The nodes cannot compare the two, and the first is deleted or unreadable.
    Unknown,
}

impl Comparison {
    /// Returns `same`, `different` or `unknown`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Same => "same",
            Self::Different => "different",
            Self::Unknown => "unknown",
        }
    }

    pub(crate) fn of(content: v1::ContentMatch) -> Self {
        match content {
            v1::ContentMatch::Same => Self::Same,
            v1::ContentMatch::Different => Self::Different,
            v1::ContentMatch::Unspecified => Self::Unknown,
        }
    }
}

unary!(read look_up_ids, MessageServiceClient, publish, v1::PublishRequest, v1::PublishResponse);

impl<P: Platform> Client<P> {
    /// Looks up at most 256 ids in a cluster that has the feature level for that.
    pub(crate) async fn find_ids(&self, room: &v1::Room, ids: Vec<MessageId>) -> Result<Vec<v1::FoundId>, Error> {
        let find_ids = ids.into_iter().map(|id| *id.0).collect();
        let request = v1::PublishRequest { room_id: room.room_id.clone(), find_ids, ..Default::default() };
        Ok(self.core.look_up_ids(&self.core.leader_target(GroupId(room.shard)), request).await?.found_ids)
    }

    /// Returns the cluster's feature level, and fails if it is below `level`, which `ids` need. Waits for a cluster that
    /// is about to raise it.
    pub(crate) async fn require_id_level(&self, room: RoomId, level: u32, ids: &str) -> Result<u32, Error> {
        for _ in 0..LEVEL_LOOKS_MAX {
            let found = self.room(room).await?.feature_level;
            if found >= level {
                return Ok(found);
            }
            self.check_level("message id", level, &format!("remember {ids}")).await?;
            self.core.platform.sleep(LEVEL_LOOK).await;
        }
        let message = format!(
            "{ids} stay off until every node runs a version that knows them; nothing was stored; start or upgrade the \
             nodes that `unibusctl status` shows as missing"
        );
        Err(Error::new(ErrorCode::VersionSkew, message))
    }
}

/// A message on its way to a room, with its id if it has one.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub message: Message,
    pub id: Option<MessageId>,
    /// The message that it answers, for the nodes to check.
    reply_to: Option<Box<v1::Position>>,
}

impl From<Message> for Outgoing {
    fn from(mut message: Message) -> Self {
        let reply_to = message.take_reply_position().map(|position| Box::new(position.wire()));
        Self { message, id: None, reply_to }
    }
}

impl From<(MessageId, Message)> for Outgoing {
    fn from((id, message): (MessageId, Message)) -> Self {
        Self { id: Some(id), ..message.into() }
    }
}

impl Outgoing {
    /// Refuses what a node would refuse, before the message takes a number.
    pub fn check(&self) -> Result<(), Error> {
        self.id.as_ref().map_or(Ok(()), MessageId::check)?;
        self.message.check()
    }

    /// The largest number of bytes that it takes in a request.
    pub fn size(&self) -> usize {
        let reply_to = self.reply_to.as_deref().map_or(0, prost::Message::encoded_len);
        self.message.size() + reply_to + self.id.as_ref().map_or(0, |id| prost::Message::encoded_len(&*id.0))
    }

    /// The same message with its sealed body.
    pub fn with_body(&self, body: Vec<u8>) -> Self {
        Self {
            message: Message { headers: self.message.headers.clone(), body: body.into() },
            id: self.id.clone(),
            reply_to: self.reply_to.clone(),
        }
    }

    pub fn into_wire(self) -> v1::OutgoingMessage {
        v1::OutgoingMessage { id: self.id.map(|id| id.0), reply_to: self.reply_to, ..self.message.into_wire() }
    }
}
