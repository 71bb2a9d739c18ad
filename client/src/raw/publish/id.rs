//! The id of a message, by which a room recognises it when it is published again.

use unibus_proto::id::ProducerId;
use unibus_proto::limits::MESSAGE_ID_BYTES_MAX;
use unibus_proto::v1;

use super::Message;
use crate::{Error, ErrorCode};

/// The feature level of message ids.
pub(crate) const IDS_LEVEL: u32 = 9;

/// An id that you choose for a message, such as an order number. A room stores only the first message with an id, and
/// answers later ones with that message's sequence. It remembers an id for a day, or for at least two minutes if it
/// gets more than 250,000 ids in a day.
///
/// Ids of different users are independent, unless they are [room-wide](Self::room_wide). Nodes can read ids, also in
/// encrypted rooms; readers do not get them.
#[derive(Clone, Debug, PartialEq)]
pub struct MessageId(Box<v1::MessageId>);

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

    /// Names the producer that stood for this id while the cluster knew no ids.
    pub(crate) fn after(mut self, producer: ProducerId) -> Self {
        self.0.producer_id = producer.to_bytes();
        self
    }

    fn check(&self) -> Result<(), Error> {
        let found = self.0.text.len();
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

/// A message on its way to a room, with its id if it has one.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub message: Message,
    pub id: Option<MessageId>,
}

impl From<Message> for Outgoing {
    fn from(message: Message) -> Self {
        Self { message, id: None }
    }
}

impl From<(MessageId, Message)> for Outgoing {
    fn from((id, message): (MessageId, Message)) -> Self {
        Self { message, id: Some(id) }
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
        self.message.size() + self.id.as_ref().map_or(0, |id| prost::Message::encoded_len(&*id.0))
    }

    /// The same message with its sealed body.
    pub fn with_body(&self, body: Vec<u8>) -> Self {
        Self { message: Message { headers: self.message.headers.clone(), body: body.into() }, id: self.id.clone() }
    }

    pub fn into_wire(self) -> v1::OutgoingMessage {
        v1::OutgoingMessage { id: self.id.map(|id| id.0), ..self.message.into_wire() }
    }
}
