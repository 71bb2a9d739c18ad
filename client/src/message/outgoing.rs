//! A message inside the publishing pipeline.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::v1;

use crate::{Ack, Error, Message, MessageId};

/// A message on its way to a room, with its id if it has one.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub message: Message,
    pub id: Option<MessageId>,
    /// The time to live, if the message expires.
    pub ttl: Option<Duration>,
    /// The W3C trace context of the call that published the message.
    pub traceparent: Option<Arc<str>>,
    /// The position of the message to which this one replies. The nodes check that no restore has lost that message.
    reply_to: Option<Box<v1::Position>>,
    /// The upload that this message completes.
    pub upload: Option<v1::Upload>,
    /// The sequence of the entry of a backup that this message copies; 0 = none.
    pub original_sequence: u64,
    /// True if nothing waits for the acknowledgement, so that a node may defer it. Only ephemeral rooms do that.
    pub defers_ack: bool,
}

impl From<Message> for Outgoing {
    fn from(mut message: Message) -> Self {
        let reply_to = message.take_reply_position().map(|position| Box::new(position.wire()));
        message.drop_oversized_trace();
        Self {
            message,
            id: None,
            ttl: None,
            traceparent: None,
            reply_to,
            upload: None,
            original_sequence: 0,
            defers_ack: false,
        }
    }
}

impl From<(MessageId, Message)> for Outgoing {
    fn from((id, message): (MessageId, Message)) -> Self {
        Self { id: Some(id), ..message.into() }
    }
}

impl Outgoing {
    /// Fails with `INVALID` if a node would refuse the message or its id. Checking before sending keeps such a message
    /// from using up one of the publisher's message numbers.
    pub fn check(&self) -> Result<(), Error> {
        self.id.as_ref().map_or(Ok(()), MessageId::check)?;
        self.message.check()
    }

    /// Returns an upper bound of the message's encoded size in a request, in bytes.
    pub fn size(&self) -> usize {
        let reply_to = self.reply_to.as_deref().map_or(0, prost::Message::encoded_len);
        let upload = self.upload.as_ref().map_or(0, prost::Message::encoded_len);
        self.message.size() + reply_to + upload + self.id.as_ref().map_or(0, |id| prost::Message::encoded_len(&*id.0))
    }

    /// Returns a copy of the message with another body, usually the encrypted one. Its acknowledgement is not deferred.
    pub fn with_body(&self, body: Vec<u8>) -> Self {
        Self {
            message: Message { headers: self.message.headers.clone(), body: body.into() },
            id: self.id.clone(),
            ttl: self.ttl,
            traceparent: self.traceparent.clone(),
            reply_to: self.reply_to.clone(),
            upload: self.upload,
            original_sequence: self.original_sequence,
            defers_ack: false,
        }
    }

    /// Returns whether later readers find this message at the sequence in `ack`, so that other messages may state that
    /// place. They do not find an expired message, and a duplicate by id has the sequence of an earlier one.
    pub fn is_findable_at(&self, ack: &Ack) -> bool {
        self.ttl.is_none() && !(ack.duplicate && self.id.is_some())
    }

    pub fn into_wire(self) -> v1::OutgoingMessage {
        v1::OutgoingMessage {
            id: self.id.map(|id| id.0),
            reply_to: self.reply_to,
            upload: self.upload,
            original_sequence: self.original_sequence,
            ..self.message.into_wire()
        }
    }
}
